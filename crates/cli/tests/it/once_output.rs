//! Tests what `once` does with a command's output, and how scripts learn what a call did.

use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

fn once(home: &Home, key: &str, options: &str, script: &str) -> Finished {
    let line = format!(
        "{LOCKKEEPER} once {key} --keep forever --input job --local {options} -- sh -c \"$0\""
    );
    Finished::run(home.shell().args(["-c", &line, script]))
}

#[test]
fn scripts_can_tell_a_run_from_a_complete_or_truncated_replay() {
    let home = Home::new();
    let options = "--progress json --replayed-exit-code 10 --truncated-exit-code 11";
    for (key, script, code, event, output) in [
        ("short", "echo a", 0, "ran", None),
        ("short", "echo a", 10, "replayed", Some("complete")),
        ("long", "seq 20000", 0, "ran", None),
        ("long", "seq 20000", 11, "replayed", Some("truncated")),
    ] {
        let finished = once(&home, key, options, script);
        finished.assert(code, &[]);
        let mut events = finished.stderr.lines().filter_map(|it| it.parse::<Value>().ok());
        let last = events.next_back().unwrap();
        assert_eq!((last["event"].as_str(), last["output"].as_str()), (Some(event), output));
    }
}

#[test]
fn replay_gives_the_stdout_of_the_job_or_fails() {
    let home = Home::new();
    let both = "echo out; echo err >&2";
    for (key, first, script, reported, loss) in [
        ("long", "", "seq 20000", "truncated", Some("only the end of its output")),
        ("merged", "2>&1", both, "merged", Some("together with its stderr")),
        ("missing", "--no-store-output", both, "missing", Some("was not stored")),
        ("noisy", "", "echo out; seq 20000 >&2", "truncated", None),
        ("recurring --every 1d", "", "seq 20000", "truncated", Some("only the end of its output")),
        ("marked", "", "false", "missing", Some("marked as completed without a result")),
    ] {
        if key == "marked" {
            once(&home, key, first, script).assert(1, &[]);
            home.run(&["once", "mark-completed", key, "--yes"]).assert(0, &[]);
        } else {
            once(&home, key, first, script).assert(0, &[]);
        }
        for options in ["", "> file"] {
            let replayed = once(&home, key, options, "false");
            match loss {
                Some(loss) => {
                    replayed.assert(65, &[loss, "--truncated-exit-code", "[LK-NO-RESULT]"]);
                    assert_eq!(replayed.stdout, "");
                }
                None => replayed.assert(0, &[]),
            }
        }
        for accepting in ["2>&1", "> /dev/null", "--no-store-output"] {
            once(&home, key, accepting, "false").assert(0, &[]);
        }
        let replayed = once(&home, key, "--progress json --truncated-exit-code 0", "false");
        replayed.assert(0, &[]);
        let mut events = replayed.stderr.lines().filter_map(|it| it.parse::<Value>().ok());
        assert_eq!(events.find(|it| it["event"] == "replayed").unwrap()["output"], reported);
    }
}

#[test]
fn output_is_not_stored_on_request() {
    let home = Home::new();
    assert_eq!(once(&home, "x", "--no-store-output", "echo secret").stdout, "secret\n");
    let replayed = once(&home, "x", "--truncated-exit-code 11", "true");
    replayed.assert(11, &["the output was not stored"]);
    assert_eq!(replayed.stdout, "");
    assert!(!home.run(&["once", "show", "x"]).stdout.contains("secret"));
}

#[test]
fn merged_streams_keep_their_order() {
    let home = Home::new();
    let script = "for i in $(seq 200); do echo out $i; echo err $i >&2; done";
    let expected: String = (1..=200).map(|i| format!("out {i}\nerr {i}\n")).collect();
    for _ in ["run", "replay"] {
        assert_eq!(once(&home, "x", "-q 2>&1", script).stdout, expected);
    }
    once(&home, "x", "--truncated-exit-code 11", script).assert(11, &["stdout includes stderr"]);
}

#[test]
fn daemon_survives_and_keeps_its_output() {
    let script = "(trap '' HUP; until [ -e go ] || [ ! -e \"$PWD\" ]; do sleep 0.02; done; \
                  echo out; echo err >&2; touch alive) &";
    // Without a redirection, the streams are pipes, which the test reads until they are closed.
    for (redirection, expected) in
        [(">>log 2>&1", "out\nerr\n"), (">>log 2>>errors", "out\nerr\n"), ("", "")]
    {
        let home = Home::new();
        once(&home, "x", redirection, script).assert(0, &[]);
        home.touch("go");
        wait_for("the background process writes", || {
            let printed = home.read("log") + &home.read("errors");
            (home.path("alive").exists() && printed == expected).then_some(())
        });
    }
}

#[test]
fn successful_command_is_completed_whatever_it_prints() {
    let home = Home::new();
    let script = r"head -c 200000 /dev/zero | tr '\0' '\377'; head -c 200000 /dev/zero >&2";
    once(&home, "x", ">out 2>errors", script).assert(0, &[]);
    once(&home, "x", "--again --replayed-exit-code 10 >out 2>&1", "false").assert(10, &[]);
}

#[test]
fn completion_is_recorded_while_the_reader_of_the_output_is_stalled() {
    let home = Home::new();
    let (mut reader, writer) = std::io::pipe().unwrap();
    // The output exceeds this pipe's capacity, but fits into the command's own pipe.
    rustix::pipe::fcntl_setpipe_size(&writer, 4_096).unwrap();
    let job = [
        "once",
        "x",
        "--keep=forever",
        "--input=job",
        "--local",
        "-q",
        "--",
        "sh",
        "-c",
        "seq 5000 >&2; echo $$ > ran",
    ];
    let mut first = home.spawn_with_stderr(&mut home.command(&job), Some(writer.into()));
    home.wait_for_number("ran");
    let expected: String = (1..=5_000).map(|number| format!("{number}\n")).collect();
    once(&home, "x", "--again --wait 60s", "false").assert(0, &[&expected]);
    assert_eq!(std::io::read_to_string(&mut reader).unwrap(), expected);
    first.assert(0, &[]);
}

#[test]
fn job_never_stores_what_others_write_to_the_same_file() {
    let job = |key: &str, steps: &str| {
        let options = "--keep 1d --input job --local -q";
        format!("{LOCKKEEPER} once {key} {options} -- sh -c 'echo {key}; {steps}'")
    };
    // Reading a FIFO starts no process, which would share the file.
    let has_started = "read line < started";
    let first = job("a", "echo > started; read line < go");

    for (script, stored) in [
        (format!("echo header; {}; echo footer", job("a", "true")), &["a"][..]),
        (format!("{first} & {has_started}; echo note; echo > go; wait"), &[]),
        (format!("{first} & {has_started}; {}; echo > go; wait", job("b", "true")), &["b"]),
        (format!("({has_started}; echo note; echo > go) & {first}; wait"), &["a"]),
    ] {
        let home = Home::new();
        // The first call starts the embedded server.
        once(&home, "other", "", "true").assert(0, &[]);
        Finished::run(
            home.shell().args(["-c", &format!("mkfifo started go; exec > out; {script}")]),
        )
        .assert(0, &[]);

        for key in
            ["a", "b"].into_iter().filter(|key| home.read("out").lines().any(|it| it == *key))
        {
            let replay = once(&home, key, "", "false");
            let expected = if stored.contains(&key) { format!("{key}\n") } else { String::new() };
            assert_eq!(replay.stdout, expected, "{script}");
            assert_eq!(replay.code == Some(0), stored.contains(&key), "{script}: {replay:?}");
        }
    }
}
