//! `acquire`, `renew` and `release`, and the notices of a `lock` without a command.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use lockkeeper_test_support::cluster::Cluster;
use rustix::process::Signal;
use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

const ACQUIRE: [&str; 5] = ["acquire", "x", "--ttl", "1h", "--handle-file"];

fn acquire(home: &Home, arguments: &[&str]) -> Finished {
    home.run(&[&ACQUIRE, arguments].concat())
}

fn with_handle(home: &Home, command: &str, file: &str) -> Finished {
    home.run(&[command, "--handle-file", file])
}

#[test]
fn lock_is_held_between_separate_processes_on_the_embedded_server() {
    let home = Home::new();
    let acquired = acquire(&home, &["h"]);
    acquired.assert(0, &[]);
    assert_eq!(acquired.stdout.trim().parse(), Ok(home.wait_for_holder()));
    assert_eq!(fs::metadata(home.path("h")).unwrap().permissions().mode() & 0o777, 0o600);
    home.lock(&["-n"], &["true"]).assert(75, &["[LK-BUSY]"]);
    acquire(&home, &["other", "-n", "-E", "3"]).assert(3, &["[LK-BUSY]"]);
    with_handle(&home, "release", "other").assert(0, &["was not held"]);
    acquire(&home, &["other", "--wait", "300ms"]).assert(75, &["position 1", "[LK-TIMEOUT]"]);
    with_handle(&home, "release", "other").assert(0, &["was not held"]);
    assert_eq!(home.who()["waiter_count"], 0);

    // As an editor on Windows would save it.
    let handle = format!("\u{feff}{}\r\n", home.read("h").trim());
    let mut renew = home.command(&["renew", "--local", "-o", "json"]);
    let renewed = Finished::run(renew.env("LOCKKEEPER_HANDLE", handle));
    assert!(serde_json::from_str::<Value>(&renewed.stdout).unwrap()["valid_ms"].as_u64() > Some(0));
    with_handle(&home, "release", "h").assert(0, &[]);
    with_handle(&home, "release", "h").assert(0, &["was not held"]);
    with_handle(&home, "renew", "h").assert(76, &["[LK-LOST]"]);
    acquire(&home, &["h", "-n"]).assert(0, &[]);
}

#[test]
fn handle_file_is_written_before_the_grant_and_never_replaced_while_in_use() {
    let home = Home::new();
    acquire(&home, &["first"]).assert(0, &[]);
    let first = home.read("first");
    acquire(&home, &["first"]).assert(64, &["still in use for x"]);
    fs::write(home.path("notes"), "keep this").unwrap();
    acquire(&home, &["notes"]).assert(64, &["does not contain a handle"]);
    assert_eq!((home.read("first"), home.read("notes")), (first, "keep this".to_owned()));
    with_handle(&home, "release", "missing").assert(74, &["missing"]);
    home.touch("empty");
    with_handle(&home, "release", "empty").assert(0, &["was not held"]);
    let (elsewhere, file) = (Home::new(), home.path("first").display().to_string());
    acquire(&elsewhere, &[&file]).assert(64, &["another cluster"]);
    with_handle(&elsewhere, "release", &file).assert(64, &["another cluster"]);

    let start = |file| {
        let waiter = home.spawn(&[&ACQUIRE[..], &[file, "--local"]].concat());
        home.wait_for_waiters(1);
        waiter
    };
    let mut cancelled = start("cancelled");
    acquire(&home, &["cancelled"]).assert(64, &["in use by another"]);
    cancelled.signal(Signal::TERM);
    cancelled.assert(143, &[]);
    assert_eq!(home.who()["waiter_count"], 0);

    let mut killed = start("killed");
    killed.signal(Signal::STOP);
    fs::remove_file(home.path("first.shared")).unwrap();
    with_handle(&home, "release", "first").assert(0, &[]);
    killed.signal(Signal::KILL);
    killed.wait();
    with_handle(&home, "release", "killed").assert(0, &[]);
    with_handle(&home, "release", "killed").assert(0, &["was not held"]);
    home.lock(&["-n"], &["true"]).assert(0, &[]);
}

#[test]
fn rejected_run_cannot_release_the_lock_of_a_run_with_the_same_handle_file() {
    let home = Home::new();
    let second_run = |file: &str| {
        let script = format!(
            "set -e; trap '\"$0\" release --local --handle-file {file}' EXIT
             \"$0\" --local {} {file}",
            ACQUIRE.join(" ")
        );
        let finished = Finished::run(home.shell().args(["-c", &script, LOCKKEEPER]));
        finished.assert(64, &["was used by two runs at once", &format!("delete {file}.shared")]);
    };
    let token = acquire(&home, &["holder"]).stdout;
    let mut waiter = home.spawn(&[&ACQUIRE[..], &["waiter", "--local"]].concat());
    home.wait_for_waiters(1);
    second_run("holder");
    second_run("waiter");
    assert_eq!(home.who()["waiter_count"], 1);
    with_handle(&home, "renew", "holder").assert(0, &[]);

    home.run(&["unlock", "x", "--yes", "--now", "--if-token", token.trim()]).assert(0, &[]);
    waiter.assert(0, &[]);
    with_handle(&home, "release", "holder").assert(76, &["[LK-LOST]"]);
    with_handle(&home, "release", "waiter").assert(64, &["its lock was not released"]);
    fs::remove_file(home.path("waiter.shared")).unwrap();
    with_handle(&home, "release", "waiter").assert(0, &[]);
    // The marker ends with its handle.
    acquire(&home, &["holder", "-n"]).assert(0, &[]);
    with_handle(&home, "release", "holder").assert(0, &[]);
}

#[test]
fn release_reports_a_lost_lock_until_the_file_is_used_again() {
    let home = Home::new();
    let token = acquire(&home, &["h"]).stdout;
    // Releases 0.3.0 and 0.4.0 read and write this format.
    let handle = home.read("h");
    assert_eq!(handle.lines().count(), 1);
    home.run(&["unlock", "x", "--yes", "--now", "--if-token", token.trim()]).assert(0, &[]);
    acquire(&home, &["next"]).assert(0, &[]);

    with_handle(&home, "release", "h").assert(76, &["[LK-LOST]", "--ttl"]);
    let repeated = home.run(&["release", "--handle-file", "h", "-o", "json"]);
    repeated.assert(76, &[]);
    assert_eq!(repeated.stdout.trim(), r#"{"was_held":false}"#);
    let mut from_variable = home.command(&["release", "--local"]);
    Finished::run(from_variable.env("LOCKKEEPER_HANDLE", handle)).assert(76, &["[LK-LOST]"]);

    acquire(&home, &["h", "-n"]).assert(75, &[]);
    with_handle(&home, "release", "h").assert(0, &["was not held"]);
    with_handle(&home, "release", "next").assert(0, &[]);
}

#[test]
fn unlock_reports_the_remaining_time_without_waiting_for_it() {
    let home = Home::new();
    let token = acquire(&home, &["h"]).stdout;
    let unlocked = home.run(&["unlock", "x", "--yes", "--if-token", token.trim()]);
    assert!(unlocked.stdout.contains("x: revoked, and released in "), "{unlocked:?}");
    with_handle(&home, "renew", "h").assert(76, &["[LK-REVOKED]"]);
    home.run(&["unlock", "x", "--yes", "--now", "--if-token", token.trim()]).assert(0, &[]);
    acquire(&home, &["h", "-n"]).assert(0, &[]);
}

#[test]
fn any_server_continues_a_hold_or_a_wait_but_only_with_a_quorum() {
    let (home, mut servers) = (Home::new(), Cluster::of_three(LOCKKEEPER));
    let leader = servers.leader();
    let (second, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let [at_leader, at_second, at_third] = [leader, second, third].map(|id| servers.url_of(&[id]));
    let run =
        |url: &str, arguments: &[&str]| Finished::run(home.command(arguments).args(["--url", url]));
    run(&at_second, &[&ACQUIRE[..], &["h"]].concat()).assert(0, &[]);
    let all = servers.url_of(&[leader, second, third]);
    let mut waiter = home.spawn(&[&ACQUIRE[..], &["next", "--url", &all]].concat());
    wait_for("the wait", || waiter.output_text().contains("position 1").then_some(()));

    servers.kill(leader);
    run(&at_third, &["renew", "--handle-file", "h"]).assert(0, &[]);
    run(&at_second, &["release", "--handle-file", "h"]).assert(0, &[]);
    waiter.assert(0, &[]);
    servers.respawn(leader);
    run(&at_leader, &["renew", "--handle-file", "next"]).assert(0, &[]);

    let leader = servers.leader();
    (1..=3).filter(|id| *id != leader).for_each(|id| servers.kill(id));
    let renewed =
        run(&servers.url_of(&[leader]), &["renew", "--handle-file", "next", "-o", "json"]);
    renewed.assert(69, &[]);
    assert_eq!(renewed.stdout, "");
}

#[test]
fn leader_change_never_ends_a_raised_lease_early() {
    let (home, mut servers) = (Home::new(), Cluster::of_three(LOCKKEEPER));
    let (file, sent) = (home.path("h").display().to_string(), Instant::now());
    servers.run(&["acquire", "x", "--ttl", "16s", "--handle-file", &file]).assert(0, &[]);
    servers.kill(servers.leader());
    servers.run(&["lock", "x", "--wait", "2m", "--", "true"]).assert(0, &[]);
    assert!(sent.elapsed() > Duration::from_secs(16));
    servers.run(&["renew", "--handle-file", &file]).assert(76, &[]);
}

#[test]
fn lock_without_a_command_names_its_release_rule_and_cause() {
    let home = Home::new();
    let script =
        r#""$0" --local lock x 2> log > token & until grep -q acquire log; do sleep 0.02; done"#;
    Finished::run(home.shell().args(["-c", script, LOCKKEEPER])).assert(0, &[]);
    let log =
        wait_for("the release", || Some(home.read("log")).filter(|it| it.contains("releasing")));
    for part in
        ["or its parent process exits", "`lockkeeper acquire`", "because its parent process exited"]
    {
        assert!(log.contains(part), "{log}");
    }
    let mut limited = home.spawn(&["--local", "lock", "x", "--until-signal", "--max-hold", "2s"]);
    limited.assert(0, &["a signal, or --max-hold has passed", "because --max-hold has passed"]);
}

#[test]
fn acquire_reports_that_it_waits_for_a_server() {
    let (home, mut servers) = (Home::new(), Cluster::new(LOCKKEEPER));
    servers.start(1, &[]);
    let url = servers.url();
    servers.kill(1);
    let mut waiter = home.spawn(&[&ACQUIRE[..], &["h", "--url", &url]].concat());
    wait_for("the notice", || waiter.output_text().contains("waiting for a server").then_some(()));
    servers.respawn(1);
    waiter.assert(0, &[]);
}

#[test]
fn handle_from_before_a_restore_has_lost_its_lock() {
    let (home, mut group) = (Home::new(), Cluster::grown_to(LOCKKEEPER, 1));
    let (handle, backup) = (home.path("handle"), home.path("backup"));
    let (handle, backup) = (handle.to_str().unwrap(), backup.to_str().unwrap());
    let acquire = [&ACQUIRE[..], &[handle]].concat();
    group.run(&acquire).assert(0, &[]);
    group.run(&["cluster", "snapshot", backup]).assert(0, &[]);
    group.kill(1);
    fs::remove_dir_all(group.data_dir(1)).unwrap();
    let directory = format!("--data-dir={}", group.data_dir(1).display());
    group
        .run(&["cluster", "restore", "--drill", backup, &directory, "--clients-are-stopped"])
        .assert(0, &[]);
    group.start(1, &[]);

    group.run(&["renew", "--handle-file", handle]).assert(76, &[]);
    group.run(&["release", "--handle-file", handle]).assert(76, &["[LK-LOST]"]);
    group.run(&acquire).assert(0, &[]);
}
