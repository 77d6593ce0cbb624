//! What becomes of the workers and daemons that a command leaves running.

use std::os::unix::process::CommandExt;
use std::thread;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::home::{Home, LOCKKEEPER, Running, is_alive, kill, wait_for, wait_until_dead};

/// Writes its process ID, and runs until the file `go` exists or the test has ended.
const WORK: &str = "echo $$ > pid; until [ -e go ] || [ ! -e \"$PWD\" ]; do sleep 0.02; done";

/// What comes before the command, how it starts a descendant, and whether that is a daemon.
const DESCENDANTS: [(&str, &str, bool); 8] = [
    ("", "", false),
    ("", "timeout 1000", false),
    ("", "setsid", true),
    ("", "nohup", true),
    // A descendant that only inherits something from the command has declared nothing.
    ("setsid", "", false),
    ("nohup", "", false),
    ("nohup", "nohup", false),
    ("nohup", "setsid", true),
];

#[derive(Clone, Copy, Debug)]
enum Fate {
    Awaited,
    Stopped,
    Survives,
}

fn start(home: &Home, arguments: &str, wrapper: &str, script: &str) -> Running {
    std::fs::write(home.path("work"), WORK).unwrap();
    let line = format!("exec {LOCKKEEPER} {arguments} --local -- {wrapper} bash -c \"$0\"");
    home.spawn_command(home.shell().args(["-c", &line, script]))
}

fn wait_for_output(holder: &Running, part: &str) {
    wait_for(part, || holder.output_text().contains(part).then_some(()));
}

fn check(arguments: &str, (wrapper, launcher): (&str, &str), (end, code): (&str, i32), fate: Fate) {
    let home = Home::new();
    let script = format!("{launcher} sh work & until [ -s pid ]; do sleep 0.02; done; {end}");
    let case = format!("{arguments} -- {wrapper} {script}: {fate:?}");
    let mut holder = start(&home, arguments, wrapper, &script);
    let pid = home.wait_for_number("pid");

    if let Fate::Awaited = fate {
        wait_for_output(&holder, "waiting for process");
        assert_eq!(home.who()["holder_count"], 1, "{case}");
        home.touch("go");
    }

    assert_eq!(holder.wait(), Some(code), "{case}");
    assert_eq!(is_alive(pid), matches!(fate, Fate::Survives), "{case}");
    home.wait_until_free();
}

#[test]
fn fate_of_a_descendant_follows_from_its_kind_the_outcome_and_the_option() {
    for (index, (wrapper, launcher, is_daemon)) in DESCENDANTS.into_iter().enumerate() {
        let command = ["lock x", "once x --keep 1d"][index % 2];
        thread::scope(|cases| {
            for end @ (_, code) in [("exit 0", 0), ("exit 3", 3), ("kill -KILL $$", 137)] {
                let by_default = match (is_daemon, code) {
                    (true, _) => Fate::Survives,
                    (false, 0) => Fate::Awaited,
                    (false, _) => Fate::Stopped,
                };
                let options = [
                    ("", by_default),
                    ("--wait-for command", Fate::Survives),
                    ("--wait-for all", Fate::Awaited),
                ];
                for (option, fate) in options {
                    let arguments = format!("{command} {option}");
                    cases.spawn(move || check(&arguments, (wrapper, launcher), end, fate));
                }
            }
        });
    }
}

#[test]
fn quiet_wait_names_the_process_and_ends_when_it_becomes_a_daemon() {
    let home = Home::new();
    let script = "(until [ -e detach ]; do sleep 0.02; done; exec nohup sh work) & echo $! > child";
    let mut holder = start(&home, "lock x -q", "", script);
    let child = home.wait_for_number("child");
    wait_for_output(&holder, &format!("waiting for process {child} (bash)"));

    home.touch("detach");

    holder.assert(0, &["nohup", "setsid", "--wait-for command"]);
    assert!(is_alive(child));
}

#[test]
fn failed_deployment_stops_its_worker_but_not_its_service() {
    let home = Home::new();
    let script = "nohup sh work & (trap '' TERM; exec sleep 1000) & echo $! > worker; \
                  until [ -s pid ] && [ -e fail ]; do sleep 0.02; done; exit 3";
    let mut holder = start(&home, "lock x --grace 200ms", "", script);
    let (service, worker) = (home.wait_for_number("pid"), home.wait_for_number("worker"));
    let mut next = home.start(&[], &format!("! kill -0 {worker}"));
    home.wait_for_waiters(1);

    home.touch("fail");

    assert_eq!(next.wait(), Some(0));
    holder.assert(3, &["the command failed; stopping the processes"]);
    assert!(is_alive(service));
}

#[test]
fn job_completes_only_with_its_workers() {
    // The subshell of the pipeline owns the worker, so `wait` does not wait for it.
    let script =
        "echo a | while read x; do sh work & done; wait; setsid sleep 1000 & echo $! > daemon";
    for is_stopped in [false, true] {
        let home = Home::new();
        let mut holder = start(&home, "once x --keep 1d", "", script);
        let (worker, daemon) = (home.wait_for_number("pid"), home.wait_for_number("daemon"));
        wait_for_output(&holder, "waiting for process");

        if is_stopped {
            holder.signal(Signal::TERM);
        } else {
            home.touch("go");
        }

        let code = if is_stopped { 65 } else { 0 };
        holder.assert(code, &[]);
        home.run(&["once", "check", "x"]).assert(code, &[]);
        assert!(!is_alive(worker) && is_alive(daemon));
        kill(daemon, Signal::KILL);
        wait_until_dead(daemon);
    }
}

#[test]
fn job_fails_with_a_worker_but_not_with_a_helper() {
    // The workers end soon after the command, or when the lock has said that it waits for them.
    let soon = "while kill -0 $$ 2> /dev/null; do sleep 0.02; done; sleep 0.2";
    let started = "until grep -q sleep /proc/$!/comm; do sleep 0.02; done";
    let cases = [
        ("", format!("({soon}; exit 3) &"), 3),
        ("", "(sh work; exit 3) &".to_owned(), 3),
        ("", format!("({soon}; (sleep 0.2; exit 3) &) &"), 3),
        ("", "(sh work; exec sh -c 'kill -9 $$') &".to_owned(), 137),
        ("", "true | (sh work; exit 3) &".to_owned(), 3),
        ("--wait-for all", format!("({soon}; exit 3) &"), 3),
        ("--wait-for command", format!("({soon}; exit 3) &"), 0),
        ("--wait-for all", format!("({soon}; exec setsid false) &"), 0),
        ("", format!("({soon}) &"), 0),
        ("", format!("true | ({soon}; exit 3) &"), 3),
        ("", format!("({soon}; kill -9 $BASHPID) &"), 137),
        ("", format!("({soon}; kill $BASHPID) &"), 143),
        ("", format!("sleep 100 & trap \"kill $!\" EXIT; {started}"), 0),
        ("", "sleep 100 & kill -9 $!".to_owned(), 0),
        ("", "exec 2> >(grep -v noise >&2); echo noise >&2".to_owned(), 1),
        ("", "exec 2> >(grep -v noise >&2 || true); echo noise >&2".to_owned(), 0),
        ("", "false & wait $! || true".to_owned(), 0),
    ];

    thread::scope(|scope| {
        for (option, script, code) in &cases {
            scope.spawn(move || {
                let home = Home::new();
                let call = format!("once x --keep 1d {option}");
                let message: &[_] = if *code == 0 { &[] } else { &["the run has failed"] };

                let mut holder = start(&home, &call, "", script);
                if script.contains("sh work") {
                    wait_for_output(&holder, "waiting for process");
                    home.touch("go");
                }

                holder.assert(*code, message);
                home.run(&["once", "check", "x"]).assert(if *code == 0 { 0 } else { 65 }, &[]);
            });
        }
    });
}

#[test]
fn log_pipe_receives_the_last_output_and_does_not_keep_the_lock() {
    for code in [0, 3] {
        let home = Home::new();
        let script = format!(
            "exec > >(tee log) 2>&1; nohup sh work > /dev/null 2>&1 & \
             until [ -s pid ]; do sleep 0.02; done; echo the end; exit {code}"
        );

        start(&home, "lock x", "", &script).assert(code, &[]);

        assert_eq!(home.read("log"), "the end\n");
        assert!(is_alive(home.wait_for_number("pid")));
    }
}

#[test]
fn job_whose_last_worker_dies_of_a_group_signal_is_interrupted() {
    for option in ["", "--wait-for all"] {
        let home = Home::new();
        let line = format!("exec {LOCKKEEPER} once x --keep 1d {option} --local -- sh -c \"$0\"");
        let mut shell = home.shell();
        let mut holder =
            home.spawn_command(shell.args(["-c", &line, "sleep 100 &"]).process_group(0));
        wait_for_output(&holder, "waiting for process");

        kill_process_group(Pid::from_raw(holder.pid()).unwrap(), Signal::TERM).unwrap();
        holder.assert(65, &["[LK-ONCE-INTERRUPTED]"]);
    }
}
