//! Tests `lockkeeper lock` as a replacement for `flock`. Each scenario runs in an interactive shell
//! under both `flock -o` and `lockkeeper lock`, and must give the same results.
//! `docs/guides/shell.md` lists the intentional differences.

use std::fs;

use crate::home::{Home, LOCKKEEPER, wait_for};
use crate::terminal::{INTERRUPT, SUSPEND, Terminal};

/// A shell scenario in which `$L` is the lock command. It writes its results to the file `out`.
struct Scenario {
    what: &'static str,
    steps: &'static [Step],
}

enum Step {
    /// Types a line into the shell.
    Enter(&'static str),
    /// Waits until a file exists, and then removes it.
    Await(&'static str),
    Press(u8),
    /// Creates a file.
    Touch(&'static str),
}

use Step::{Await, Enter, Press, Touch};

const SCENARIOS: &[Scenario] = &[
    Scenario {
        what: "exit codes and termination by a signal",
        steps: &[
            Enter("for end in 'exit 0' 'exit 7' 'exit 255' 'kill -9 $$' 'kill -TERM $$'; do"),
            Enter("$L sh -c \"$end\"; echo $? >> out; done; touch done"),
        ],
    },
    Scenario {
        what: "arguments, directory, umask, environment and extra descriptors",
        steps: &[
            Enter("export A='b c'; umask 027; exec 7>> out"),
            Enter(
                "$L sh -c 'printf \"<%s>\" \"$@\" \"$A\"; umask; pwd -P | wc -l' \
                 - 'a b' '' '*' >> out",
            ),
            Enter("$L sh -c 'echo seven >&7'; touch done"),
        ],
    },
    Scenario {
        what: "input from a file, a pipe and /dev/null; output into a pipe",
        steps: &[
            Enter("echo file > in; $L cat < in >> out; echo pipe | $L cat | tr p P >> out"),
            Enter(
                "$L cat < /dev/null >> out; $L yes | head -1 >> out; echo ${PIPESTATUS[*]} >> out",
            ),
            Enter("touch done"),
        ],
    },
    Scenario {
        what: "a script without a shebang line",
        steps: &[
            Enter(
                "echo 'echo \"$1\" >> out; exit 3' > job; chmod +x job; $L ./job a; echo $? >> out",
            ),
            Enter("PATH=$PATH:.; $L job b; echo $? >> out; touch done"),
        ],
    },
    Scenario {
        what: "no output on success",
        steps: &[Enter("$L true > said 2>&1; wc -c < said >> out; touch done")],
    },
    Scenario {
        what: "a terminal prompt while stdin and stdout are redirected",
        steps: &[
            Enter(
                "$L sh -c 'touch asked; read -r a < /dev/tty; echo \"$a\" >> out' \
                 < /dev/null > /dev/null",
            ),
            Await("asked"),
            Enter("a secret"),
            Enter("touch done"),
        ],
    },
    Scenario {
        what: "a pager reads from the terminal while the command runs",
        steps: &[
            Enter(
                "$L sh -c 'echo; until [ -s out ]; do sleep 0.02; done' | \
                 { read -r; touch up; read -r key < /dev/tty; echo $key >> out; }; touch done",
            ),
            Await("up"),
            Enter("q"),
        ],
    },
    Scenario {
        what: "a shell with job control",
        steps: &[
            Enter("$L bash --norc -i -c 'sleep 0.01 & wait; jobs -l; echo in' > said 2>&1"),
            Enter("sed 's/ [0-9]*$//' said >> out; touch done"),
        ],
    },
    Scenario {
        what: "the same session and process group as the job",
        steps: &[
            Enter("mine=$(cut -d' ' -f6 /proc/$$/stat)"),
            Enter(
                "$L sh -c 'set -- $(cat /proc/$$/stat); [ \"$6\" = \"$0\" ]; echo $? >> out' $mine",
            ),
            Enter("$L sh -c 'set -- $(cat /proc/$$/stat); [ \"$5\" = \"$8\" ]; echo $? >> out'"),
            Enter("touch done"),
        ],
    },
    Scenario {
        what: "one Ctrl-C reaches the command once",
        steps: &[
            // The parent sleeps once it has finished starting the command.
            Enter(
                "$L bash -c 'trap \"echo int >> out\" INT; \
                 until grep -q ^State:.S /proc/$PPID/status; do :; done; touch up; \
                 until [ -e go ]; do sleep 0.02; done; sleep 0.3; touch up'",
            ),
            Await("up"),
            Press(INTERRUPT),
            Touch("go"),
            Await("up"),
            Enter("touch done"),
        ],
    },
    Scenario {
        what: "one Ctrl-C ends a script's loop",
        steps: &[
            Enter(
                "bash -c 'for i in 1 2 3; do echo $i >> out; \
                 '\"$L\"' sh -c \"touch up; exec sleep 1000\"; done'",
            ),
            Await("up"),
            Press(INTERRUPT),
            Enter("touch done"),
        ],
    },
    Scenario {
        what: "Ctrl-Z, then resume in the background",
        steps: &[
            Enter("$L sh -c 'touch up; until [ -e go ]; do sleep 0.02; done; exit 4'"),
            Await("up"),
            Press(SUSPEND),
            Enter("jobs | grep -c Stopped >> out; bg; jobs | grep -c Running >> out; touch up"),
            Await("up"),
            // After an external command, bash may report the job and forget its exit status.
            Enter(": > go; wait $!; echo $? >> out; touch done"),
        ],
    },
    Scenario {
        what: "Ctrl-Z, then resume in the foreground",
        steps: &[
            Enter("$L sh -c 'touch up; until [ -e go ]; do sleep 0.02; done; exit 4'"),
            Await("up"),
            Press(SUSPEND),
            Touch("go"),
            Enter("fg; echo $? >> out; touch done"),
        ],
    },
    Scenario {
        what: "a command in the background that reads from the terminal is stopped",
        steps: &[
            Enter("set -b; $L cat > got &"),
            Enter("until jobs | grep -q Stopped; do sleep 0.05; done; echo mine >> out"),
            Enter("wc -c < got >> out; kill %1; fg; touch done"),
        ],
    },
    Scenario {
        what: "a daemon started by the command does not keep the lock",
        steps: &[
            Enter("$L sh -c 'setsid sleep 1000 < /dev/null > /dev/null 2>&1 & echo $! > pid'"),
            Enter("$L sh -c 'kill -0 $(cat pid); echo $? >> out'; kill $(cat pid); touch done"),
        ],
    },
    Scenario {
        what: "SIGHUP under nohup",
        steps: &[Enter(
            "nohup $L sh -c 'kill -HUP $$; echo alive >> out' 2> /dev/null; touch done",
        )],
    },
];

#[test]
fn commands_behave_the_same_under_lockkeeper_as_under_flock() {
    for Scenario { what, steps } in SCENARIOS {
        let under = |lock: &str| {
            let home = Home::new();
            let mut terminal = Terminal::open(&home, 80);
            terminal.enter(&format!("L='{lock}'"));
            for step in *steps {
                match step {
                    Enter(line) => terminal.enter(line),
                    Press(key) => terminal.press(*key),
                    Touch(file) => home.touch(file),
                    Await(file) => await_file(&home, file),
                }
            }
            await_file(&home, "done");
            home.read("out")
        };
        let expected = under("flock -o lock");
        assert!(!expected.is_empty(), "{what}: there is nothing to compare");
        assert_eq!(under(&format!("{LOCKKEEPER} lock x --local --")), expected, "{what}");
    }
}

fn await_file(home: &Home, name: &str) {
    wait_for(name, || fs::remove_file(home.path(name)).ok());
}
