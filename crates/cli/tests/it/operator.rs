//! Tests the operator commands that inspect and revoke locks and sessions.

use rustix::process::Signal;
use serde_json::Value;

use crate::home::{Finished, Home, wait_for};

const UNTIL_GO: &str = "until [ -e go ]; do sleep 0.02; done";

fn json(finished: &Finished) -> Value {
    finished.assert(0, &[]);
    serde_json::from_str(&finished.stdout).unwrap_or_else(|_| panic!("no JSON: {finished:?}"))
}

#[test]
fn who_shows_the_holder_and_the_waiters() {
    let home = Home::new();
    assert_eq!(home.run(&["who", "x"]).stdout, "x is free and has no waiters\n");
    let mut holder = home.start(&["--purpose", "release 8.2", "--ttl", "30s"], UNTIL_GO);
    let token = home.wait_for_holder();
    let mut waiter = home.start(&["-s", "--purpose", "a look"], "true");
    home.wait_for_waiters(1);

    let text = home.run(&["who", "x"]).stdout;
    let token = token.to_string();
    for part in ["x is held by", "release 8.2", "of 30s left", &token, "1 waiter", "a look"] {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
    let lock = home.who();
    let hold = &lock["holders"][0];
    assert_eq!(hold["purpose"], "release 8.2");
    assert_eq!(hold["ttl_ms"], 30_000);
    assert_eq!(hold["mode"]["kind"], "exclusive");
    assert_eq!(hold["owner"]["pid"], holder.pid());
    assert!(hold["lease_left_ms"].as_u64().is_some_and(|left| left <= 30_000), "{hold}");
    let next = &lock["waiters"][0];
    assert_eq!((&next["place"], &next["mode"]["kind"]), (&1.into(), &"shared".into()));
    // The owner is visible to all clients, so it omits the command's arguments.
    assert_eq!(next["owner"]["program"], "sh");
    home.touch("go");
    assert_eq!([holder.wait(), waiter.wait()], [Some(0); 2]);
}

#[test]
fn times_are_shown_in_the_time_zone_set_by_the_tz_variable() {
    let home = Home::new();
    let mut holder = home.start(&[], UNTIL_GO);
    home.wait_for_holder();
    let hour = |zone: &str| {
        let mut who = home.command(&["who", "x", "--local"]);
        let printed = Finished::run(who.env("TZ", zone)).stdout;
        let since = printed
            .lines()
            .find(|line| line.contains("since"))
            .expect("a line with the start time");
        let clock = since.split_whitespace().find(|word| word.len() == 8 && word.contains(':'));
        clock.and_then(|clock| clock[..2].parse::<u32>().ok()).expect("an hour")
    };
    assert_eq!(hour("Asia/Tokyo"), (hour("UTC") + 9) % 24);
    home.touch("go");
    assert_eq!(holder.wait(), Some(0));
}

#[test]
fn ls_lists_locks_in_use() {
    let home = Home::new();
    assert_eq!(home.run(&["ls"]).stdout, "no lock is in use\n");
    let _holders: Vec<_> = ["a/1", "a/2", "b/1"]
        .iter()
        .map(|name| {
            let holder = home.spawn(&["lock", name, "--local"]);
            wait_for("the lock is held", || (!holder.output_text().is_empty()).then_some(()));
            holder
        })
        .collect();
    let names = |finished: &Finished| -> Vec<String> {
        let locks = json(finished)["locks"].as_array().expect("locks").clone();
        locks.iter().map(|lock| lock["lock"].as_str().expect("a name").to_owned()).collect()
    };
    assert_eq!(names(&home.run(&["ls", "-o", "json"])), ["a/1", "a/2", "b/1"]);
    assert_eq!(names(&home.run(&["ls", "a/", "-o", "json"])), ["a/1", "a/2"]);
    assert!(names(&home.run(&["ls", "--waiting", "-o", "json"])).is_empty());
    let few = json(&home.run(&["ls", "--max", "1", "-o", "json"]));
    assert_eq!((few["locks"].as_array().map(Vec::len), &few["more"]), (Some(1), &true.into()));
    let table = home.run(&["ls"]).stdout;
    assert_eq!(table.lines().count(), 4, "{table}");
    assert!(table.starts_with("LOCK"), "{table}");

    let _waiters = ["b/1", "a/2", "a/2"].map(|name| {
        let waiter = home.spawn(&["lock", name, "--local"]);
        wait_for("the request is queued", || waiter.output_text().find("queue"));
        waiter
    });
    assert_eq!(names(&home.run(&["ls", "--waiting", "-o", "json"])), ["a/2", "b/1"]);
    assert_eq!(names(&home.run(&["ls", "b", "--waiting", "-o", "json"])), ["b/1"]);
}

#[test]
fn unlock_requires_the_fencing_token_and_confirmation() {
    let home = Home::new();
    home.run(&["unlock", "x", "--if-token", "1"])
        .assert(75, &["x is not held", "[LK-STALE-TOKEN]"]);
    let mut holder = home.start(&["--purpose", "stuck"], UNTIL_GO);
    let token = home.wait_for_holder().to_string();
    let mut next = home.start(&["--purpose", "patient"], "true");
    home.wait_for_waiters(1);

    home.run(&["unlock", "x"])
        .assert(64, &["--if-token is required to revoke x", &token, "[LK-USAGE]"]);
    home.run(&["unlock", "x", "-y", "--now", "--reason", "stuck job"])
        .assert(64, &[&format!("unlock x --if-token {token} --yes --now '--reason=stuck job'")]);
    home.run(&["unlock", "x", "--if-token", "1"]).assert(75, &["token 1", "[LK-STALE-TOKEN]"]);
    let dry = home.run(&["unlock", "x", "--if-token", &token, "--dry-run"]);
    dry.assert(0, &[]);
    for part in ["stuck", "is first in the queue of x", "patient", "Nothing was changed"] {
        assert!(dry.stdout.contains(part), "{part:?} is not in {dry:?}");
    }
    home.run(&["unlock", "x", "--if-token", &token]).assert(64, &["--yes"]);
    assert!(!holder.has_exited(), "the holder must be unaffected so far");

    let done = home.run(&["unlock", "x", "--if-token", &token, "--yes"]);
    done.assert(0, &[]);
    assert!(done.stdout.contains("released by its holder"), "{done:?}");
    holder.assert(76, &["REVOKED", "Stopped the command (TERM", "[LK-REVOKED]"]);
    assert_eq!(next.wait(), Some(0));
}

#[test]
fn forced_unlock_warns_that_mutual_exclusion_is_not_guaranteed() {
    let home = Home::new();
    let mut holder = home.start(&[], UNTIL_GO);
    let token = home.wait_for_holder().to_string();
    let done = home.run(&["unlock", "x", "--if-token", &token, "--yes", "--now"]);
    done.assert(0, &[]);
    assert!(done.stdout.contains("for up to 20s, so two clients may work"), "{done:?}");
    holder.assert(76, &["LOST: an operator force-released the lock", "[LK-LOST]"]);
}

#[test]
fn session_commands_list_show_and_end_sessions() {
    let home = Home::new();
    assert_eq!(home.run(&["session", "ls"]).stdout, "there are no sessions\n");
    let mut holder = home.start(&["--purpose", "nightly"], UNTIL_GO);
    home.wait_for_holder();
    let sessions = json(&home.run(&["session", "ls", "-o", "json"]));
    let id = sessions["sessions"][0]["session"].as_str().expect("an id");
    let shown = json(&home.run(&["session", "show", id, "-o", "json"]));
    assert_eq!(shown["holds"][0]["lock"], "x");
    assert_eq!(shown["owner"]["purpose"], "nightly");
    assert!(home.run(&["session", "show", id]).stdout.contains("held, token"));

    home.run(&["session", "end", id]).assert(64, &["--yes"]);
    home.run(&["session", "end", id, "--yes"]).assert(0, &[]);
    holder.assert(76, &["[LK-REVOKED]"]);
    wait_for("the session ends", || {
        (home.run(&["session", "show", id]).code == Some(64)).then_some(())
    });
    home.run(&["session", "show", "1"]).assert(64, &["no session", "[LK-NOT-FOUND]"]);
}

#[test]
fn watch_prints_grant_and_release_events() {
    let home = Home::new();
    let mut watcher = home.spawn(&["watch", "x", "-o", "json", "--local"]);
    let mut events = Vec::new();
    // The watch starts asynchronously. Acquire the lock repeatedly until the first event arrives.
    wait_for("the watch is active", || {
        home.lock(&["--purpose", "seen"], &["true"]).assert(0, &[]);
        (!watcher.output_text().is_empty()).then_some(())
    });
    home.lock(&[], &["true"]).assert(0, &[]);
    wait_for("a grant and a release", || {
        events = watcher
            .output_text()
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .collect::<Vec<_>>();
        let has = |name: &str| events.iter().any(|event| event["event"] == name);
        (has("granted") && has("released")).then_some(())
    });
    assert!(events.iter().all(|event| event["lock"] == "x" && event["token"].is_u64()));
    watcher.signal(Signal::INT);
    assert_eq!(watcher.wait(), Some(0));
}

#[test]
fn status_shows_the_leader_and_members() {
    let home = Home::new();
    let status = json(&home.run(&["cluster", "status", "-o", "json"]));
    assert_eq!(status["leader"], 1);
    assert_eq!(status["members"].as_array().map(Vec::len), Some(1));
    let text = home.run(&["status"]).stdout;
    assert!(text.contains("1 voting server; server 1 leads"), "{text}");
}

#[test]
fn cluster_status_shows_the_feature_level() {
    let (home, level) = (Home::new(), lockkeeper_core::FeatureLevel::SUPPORTED.get());
    let status = || json(&home.run(&["cluster", "status", "-o", "json"]));
    wait_for("the raised level", || (status()["feature_level"] == level).then_some(()));
    assert_eq!(status()["supported_feature_level"], level);
    let text = home.run(&["cluster", "status"]).stdout;
    assert!(text.contains(&format!("\nfeature level {level}\n")), "{text}");
}

#[test]
fn control_characters_in_names_and_purposes_are_escaped() {
    let home = Home::new();
    let refused = home.run(&["try", "bell\u{7}"]);
    refused.assert(64, &["bell\\u{7}", "[LK-BAD-REQUEST]"]);
    assert!(!refused.stderr.contains('\u{7}'), "{refused:?}");
    let purpose = "red\u{1b}[31m";
    let mut holder = home.start(&["--purpose", purpose], UNTIL_GO);
    home.wait_for_holder();
    for command in [&["who", "x"][..], &["ls"], &["session", "ls"]] {
        let printed = home.run(command).stdout;
        assert!(printed.contains("red\\u{1b}[31m") && !printed.contains('\u{1b}'), "{printed}");
    }
    home.touch("go");
    assert_eq!(holder.wait(), Some(0));
}
