//! Tests what `once` does with a command's output, and how scripts learn what a call did.

use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

fn once(home: &Home, key: &str, options: &str, script: &str) -> Finished {
    let line = format!("{LOCKKEEPER} once {key} --local {options} -- sh -c \"$0\"");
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
    once(&home, "long", "", "true").assert(0, &["only the end of the output was kept"]);
}

#[test]
fn replay_reports_merged_and_missing_output() {
    let home = Home::new();
    for (key, options) in [("merged", "2>&1"), ("missing", "--no-store-output")] {
        once(&home, key, options, "echo out; echo err >&2").assert(0, &[]);
        let replayed = once(&home, key, "--progress json", "false");
        replayed.assert(0, &[]);
        let mut events = replayed.stderr.lines().filter_map(|it| it.parse::<Value>().ok());
        assert_eq!(events.next_back().unwrap()["output"], key);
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
fn background_process_survives_and_keeps_its_output() {
    let script = "(until [ -e go ] || [ ! -e \"$PWD\" ]; do sleep 0.02; done; echo out; \
                  echo err >&2; touch alive) &";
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
    once(&home, "x", "--again --replayed-exit-code 10 >out 2>errors", "false").assert(10, &[]);
}

#[test]
fn completion_is_recorded_while_the_reader_of_the_output_is_stalled() {
    let home = Home::new();
    let (mut reader, writer) = std::io::pipe().unwrap();
    // The output exceeds this pipe's capacity, but fits into the command's own pipe.
    rustix::pipe::fcntl_setpipe_size(&writer, 4_096).unwrap();
    let job = ["once", "x", "--local", "-q", "--", "sh", "-c", "seq 5000 >&2; echo $$ > ran"];
    let mut first = home.spawn_with_stderr(&mut home.command(&job), Some(writer.into()));
    home.wait_for_number("ran");
    let expected: String = (1..=5_000).map(|number| format!("{number}\n")).collect();
    once(&home, "x", "--again --wait 60s", "false").assert(0, &[&expected]);
    assert_eq!(std::io::read_to_string(&mut reader).unwrap(), expected);
    first.assert(0, &[]);
}
