//! Stages incidents, and checks that `explain`, the console and the metrics behind the alert rules
//! all report them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::pki::{CertSpec, Pki};
use serde_json::Value;

use crate::home::{Home, LOCKKEEPER, wait_for};

const UNTIL_GO: &str = "until [ -e go ]; do sleep 0.02; done";

/// Returns the causes of the problems that need action.
fn causes(servers: &Cluster, url: &str) -> Vec<String> {
    let printed = servers.run_at(url, &["explain", "-o", "json"]).stdout;
    let explanation: Value = serde_json::from_str(&printed).unwrap_or_default();
    let problems = explanation["problems"].as_array().into_iter().flatten();
    let problems = problems.filter(|it| it["needs_action"] == true);
    problems.map(|it| it["cause"].as_str().unwrap().to_owned()).collect()
}

fn assert_reported(servers: &Cluster, server: (&str, u64), cause: &str) {
    assert_all_reported(servers, server, &[cause]);
}

/// Waits until `explain` through `url`, and the console and the metrics of server `id`, agree.
fn assert_all_reported(servers: &Cluster, (url, id): (&str, u64), expected: &[&str]) {
    wait_for(&format!("explain reports {expected:?}"), || {
        (causes(servers, url) == expected).then_some(())
    });

    // The console shows a job's problems on one card, under the first cause.
    let page = servers.get(id, "/").unwrap();
    assert!(page.contains(&format!("data-cause=\"{}\"", expected[0])), "{page}");
    for cause in expected {
        let series = format!("lockkeeper_problems{{cause=\"{cause}\"}} 1\n");
        wait_for(&series, || servers.get(id, "/metrics").filter(|it| it.contains(&series)));
    }
}

/// Starts a server whose wall clock is ahead by the offset in the file `clock`.
fn start_with_fake_clock(home: &Home) -> Cluster {
    let mut servers = Cluster::new(LOCKKEEPER);
    set_clock(home, "+0");
    servers.variables.extend([
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned()),
        ("FAKETIME_TIMESTAMP_FILE", home.path("clock").display().to_string()),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        ("DONT_FAKE_MONOTONIC", "1".to_owned()),
    ]);
    servers.start(1, &[]);
    servers.wait_for_leader(1);
    servers
}

fn set_clock(home: &Home, offset: &str) {
    fs::write(home.path("clock.new"), format!("{offset}\n")).unwrap();
    fs::rename(home.path("clock.new"), home.path("clock")).unwrap();
}

fn wait_for_run(servers: &Cluster, key: &str) {
    let show = || servers.run(&["once", "show", key]).stdout;
    wait_for("the run", || show().contains("running").then_some(()));
}

#[test]
fn dead_server_is_reported_by_the_leader_and_by_a_follower() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let leader = servers.leader();
    let (dead, follower) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    assert_eq!(servers.run(&["explain"]).stdout, "Nothing needs attention\n");
    servers.kill(dead);
    assert_reported(&servers, (&servers.url_of(&[follower]), leader), "server_down");
}

/// Starts three servers. Server 1 bootstraps the cluster, and is the only one with `variables`.
fn start_with_faulty_first_server(variables: &[(&'static str, &str)]) -> Cluster {
    let mut servers = Cluster::new(LOCKKEEPER);
    (2..=3).for_each(|id| servers.start_member(id, &[]));
    servers.variables.extend(variables.iter().map(|&(name, value)| (name, value.to_owned())));
    servers.start_member(1, &[]);
    servers.variables.retain(|name, _| variables.iter().all(|(own, _)| own != name));
    servers.wait_for_readyz(2, "200 OK");
    servers
}

#[test]
fn server_that_is_low_on_space_is_reported_and_still_serves_its_clients() {
    let reserve = [("LOCKKEEPER_FREE_SPACE_BYTES_MIN", "1000000000GiB")];
    let servers = start_with_faulty_first_server(&reserve);
    assert_reported(&servers, (&servers.url_of(&[2]), 2), "server_unfit");
    servers.run_at(&servers.url_of(&[1]), &["lock", "a", "--", "true"]).assert(0, &[]);
    servers.wait_for_readyz(1, "503");
}

#[test]
fn servers_stay_behind_their_load_balancer_while_a_majority_is_low_on_space() {
    let mut servers = Cluster::new(LOCKKEEPER);
    servers.start_member(3, &[]);
    servers.variables.insert("LOCKKEEPER_FREE_SPACE_BYTES_MIN", "1000000000GiB".to_owned());
    (1..=2).for_each(|id| servers.start_member(id, &[]));
    let is_ready =
        |id| servers.get(id, "/readyz?exclude=disk_space").filter(|it| it.contains("200 OK"));
    for id in 1..=3 {
        servers.wait_for_readyz(id, "nearly full");
        wait_for("the chart's readiness probe passes", || is_ready(id));
    }
}

#[test]
fn locks_are_granted_with_one_server_down_and_one_low_on_space() {
    let reserve = [("LOCKKEEPER_FREE_SPACE_BYTES_MIN", "1000000000GiB")];
    let mut servers = start_with_faulty_first_server(&reserve);
    let leader = wait_for("a fit leader", || Some(servers.leader()).filter(|id| *id != 1));
    // The other fit server misses entries, so only server 1 can win the next election.
    let other = 5 - leader;
    servers.kill(other);
    let lock = ["lock", "a", "--wait=60s", "--", "true"];
    servers.run(&lock).assert(0, &[]);
    servers.kill(leader);
    servers.respawn(other);
    // A request that has waited through the election is granted even before this transfer.
    wait_for("a fit leader", || (servers.wait_for_leader(other) == other).then_some(()));
    wait_for("a grant", || servers.run(&lock).code.filter(|code| *code == 0));
}

#[test]
fn faketime_one_wrong_clock_is_reported_and_does_not_affect_jobs() {
    let servers = start_with_faulty_first_server(&[
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME", "+30d"),
        ("DONT_FAKE_MONOTONIC", "1"),
    ]);
    assert_reported(&servers, (&servers.url_of(&[2]), 2), "clock_skew");
    let url = servers.url_of(&[1]);
    servers.run_at(&url, &["once", "a", "--every", "1h", "--", "true"]).assert(0, &[]);
    servers.run_at(&url, &["once", "check", "a"]).assert(0, &[]);
    let metrics = servers.get(2, "/metrics").unwrap();
    assert!(metrics.contains("lockkeeper_clock_skew_seconds{server=\"1\"} 259"), "{metrics}");
}

#[test]
fn faketime_cluster_time_returns_from_the_future() {
    let home = Home::new();
    let mut servers = start_with_fake_clock(&home);
    let token = |servers: &Cluster| -> u64 {
        let output = servers.run(&["lock", "a", "--", "printenv", "LOCKKEEPER_TOKEN"]);
        output.stdout.trim().parse().unwrap()
    };
    let runs = home.path("runs");
    let append = format!("echo run >> {}", runs.display());
    let hourly = ["once", "hourly", "--every", "1h", "--", "sh", "-c", &append];
    let payment = ["once", "payment", "--keep=forever", "--", "sh", "-c", &append];
    servers.run(&hourly).assert(0, &[]);
    set_clock(&home, "+30d");
    servers.stop(1);
    servers.start(1, &[]);
    servers.wait_for_leader(1);
    servers.run(&payment).assert(0, &[]);
    let future = token(&servers);
    let is_overdue = || servers.run(&["once", "ls"]).stdout.contains("OVERDUE");
    assert!(is_overdue());

    set_clock(&home, "+0");
    wait_for("the correct time", || (!is_overdue()).then_some(()));
    servers.run(&["once", "check", "hourly"]).assert(0, &[]);
    servers.run(&hourly).assert(0, &[]);
    servers.run(&payment).assert(0, &[]);
    assert_eq!(fs::read_to_string(runs).unwrap(), "run\nrun\n");
    assert!(token(&servers) > future);
}

#[test]
fn explain_responds_while_the_other_servers_are_frozen() {
    let mut servers = Cluster::new(LOCKKEEPER);
    // With the default timers, the wait for a leader and the probe together exceed 3 s.
    servers.variables.clear();
    (1..=3).for_each(|id| servers.start_member(id, &[]));
    servers.wait_for_readyz(1, "200 OK");
    (2..=3).for_each(|id| servers.signal(id, rustix::process::Signal::STOP));
    servers.wait_for_readyz(1, "503");
    let url = servers.url_of(&[1]);
    wait_for("explain reports both causes", || {
        let mut found = causes(&servers, &url);
        found.dedup();
        (found == ["no_quorum", "server_down"]).then_some(())
    });
    (2..=3).for_each(|id| servers.kill(id));
}

#[test]
fn missing_member_list_of_server_1_is_reported_through_any_server() {
    let mut servers = Cluster::grown_to(LOCKKEEPER, 3);
    let url = servers.url_of(&[3, 2, 1]);
    assert_reported(&servers, (&url, 1), "no_member_list");
    assert!(servers.run_at(&url, &["explain"]).stdout.contains(&servers.members()));
    servers.stop(1);
    servers.start_member(1, &[]);
    let explain = || servers.run_at(&url, &["explain"]).stdout;
    wait_for("no problem", || (explain() == "Nothing needs attention\n").then_some(()));
}

#[test]
fn certificate_is_reported_before_and_after_it_expires() {
    let (home, pki, mut servers) = (Home::new(), Pki::new(), Cluster::new(LOCKKEEPER));
    let (tls, host, socket) = (home.path("tls"), servers.host(1), home.path("socket"));
    let spec = CertSpec { names: &[&host], ..CertSpec::SERVER };
    pki.write_expiring(&tls, spec, Duration::from_secs(20 * 86_400));
    servers.variables.insert("LOCKKEEPER_LISTEN_UNIX", socket.display().to_string());
    servers.start(1, &["--tls", tls.to_str().unwrap()]);
    servers.wait_for_readyz(1, "200 OK");
    servers.allow_anyone();
    assert_eq!(fs::metadata(socket).unwrap().permissions().mode() & 0o777, 0o666);
    let url = servers.administrator(1);
    assert_reported(&servers, (&url, 1), "certificate_expiring");

    pki.write(&tls, CertSpec { years: (2020, 2021), ..spec });
    assert_reported(&servers, (&url, 1), "certificate_expired");
    let readyz = servers.get(1, "/readyz").unwrap();
    assert!(readyz.contains("503") && readyz.contains("expired at 2021-01-01"), "{readyz}");
    let status = servers.run_at(&url, &["cluster", "status"]).stdout;
    assert!(status.contains("expired at 2021-01-01"), "{status}");
}

#[test]
fn faketime_hung_job_is_reported_by_name_without_a_waiter() {
    let home = Home::new();
    let servers = start_with_fake_clock(&home);
    let (url, key) = (servers.url(), "night \"ly\" \\");
    let job = ["once", key, "--url", &url, "--schedule", "@yearly", "--tz", "UTC"];
    servers.run(&[&job[..], &["--replayed-exit-code=0", "--", "true"]].concat()).assert(0, &[]);
    servers.run(&["once", "tick", "--every", "1s", "--", "true"]).assert(0, &[]);
    let hang = ["once", "tick", "--url", &url, "--every", "1s", "--", "false"];
    wait_for("a failed run", || (servers.run(&hang).code == Some(1)).then_some(()));
    // A retry can change the interval, so the job does not become overdue.
    let retry = ["once", "tick", "--url", &url, "--every", "1d", "--again", "--", "sh", "-c"];
    let mut running = home.spawn(&[&retry[..], &[UNTIL_GO]].concat());
    wait_for_run(&servers, "tick");
    assert_eq!(causes(&servers, &url), ["interrupted"]);
    set_clock(&home, "+600");
    assert_all_reported(&servers, (&url, 1), &["interrupted", "long_run"]);
    let series = "job_problems{key=\"tick\",cause=\"long_run\"} 1\n";
    wait_for(series, || servers.get(1, "/metrics").filter(|it| it.contains(series)));
    home.touch("go");
    assert_eq!(running.wait(), Some(0));
    set_clock(&home, "+400d");
    let series = r#"job_problems{key="night \"ly\" \\",cause="overdue"} 1"#;
    wait_for(series, || servers.get(1, "/metrics").filter(|it| it.contains(series)));
}

#[test]
fn faketime_second_host_of_a_job_is_no_problem_but_a_stuck_lock_is() {
    let home = Home::new();
    let servers = start_with_fake_clock(&home);
    let url = servers.url();
    let start = |words: &[&str]| {
        home.spawn(&[words, &["--url", &url, "--", "sh", "-c", UNTIL_GO]].concat())
    };
    let wait_for_waiters = |name: &str, count: &str| {
        wait_for(count, || servers.run(&["who", name]).stdout.contains(count).then_some(()));
    };
    let _hosts = [(); 2].map(|()| start(&["once", "nightly", "--every", "1d"]));
    wait_for_run(&servers, "nightly");
    wait_for_waiters("nightly", "1 waiter");
    set_clock(&home, "+2700");
    assert_eq!(servers.run(&["explain"]).stdout, "Nothing needs attention\n");

    let _holder = start(&["lock", "slow"]);
    wait_for_waiters("slow", "pid");
    let _waiter = start(&["lock", "slow"]);
    wait_for_waiters("slow", "1 waiter");
    set_clock(&home, "+5400");
    assert_reported(&servers, (&url, 1), "long_hold");
}

#[test]
fn history_and_explain_say_how_a_job_ended() {
    let servers = Cluster::grown_to(LOCKKEEPER, 1);
    let call = |options: &[&str]| servers.run(&[&["once", "job", "--keep=1d"], options].concat());
    call(&["--", "sh", "-c", "exit 3"]).assert(3, &[]);
    call(&["--again", "--", "/missing"]).assert(127, &[]);
    call(&["--again", "--", "true"]).assert(0, &[]);
    let ends = wait_for("three holds", || {
        let history = servers.run(&["history", "job"]).stdout;
        let ends =
            history.lines().filter_map(|line| Some(line.split_once("; job: ")?.1.to_owned()));
        Some(ends.collect::<Vec<_>>()).filter(|ends| ends.len() == 3)
    });
    assert_eq!(ends, ["failed (exit code 3)", "no run", "completed"]);
    assert!(servers.run(&["explain", "job"]).stdout.ends_with(": completed\n"));
    assert!(servers.run(&["explain", "jbo"]).stdout.contains("no job is recorded"));
}

#[test]
fn waiter_that_may_read_only_its_lock_names_the_current_holder() {
    let (home, mut servers) = (Home::new(), Cluster::new(LOCKKEEPER));
    home.command(&["cert", "new", "cluster.pem"]).output().unwrap();
    servers.start(1, &["--tls", home.path("cluster.pem").to_str().unwrap()]);
    servers.wait_for_readyz(1, "200 OK");
    let allow = ["access", "allow", "anyone", "write", "x"];
    servers.run_at(&servers.administrator(1), &allow).assert(0, &[]);
    let url = servers.url();
    let clients = ["first", "second", "third"].map(|purpose| {
        let options = ["--url", &url, "--purpose", purpose, "--progress", "plain"];
        let client = home.spawn(&[&["lock", "x"], &options[..], &["--", "sleep", "600"]].concat());
        wait_for(purpose, || servers.run(&["who", "x"]).stdout.contains(purpose).then_some(()));
        client
    });
    clients[0].signal(rustix::process::Signal::TERM);
    let is_current = |line: &str| line.contains("position 1") && line.contains("\"second\"");
    wait_for("the new holder", || clients[2].output_text().lines().any(is_current).then_some(()));
    assert!(!servers.log(1).contains("request denied"), "{}", servers.log(1));
}

#[test]
fn faketime_every_report_shows_the_same_hung_jobs() {
    let home = Home::new();
    let mut servers = start_with_fake_clock(&home);
    servers.stop(1);
    servers.variables.insert("LOCKKEEPER_LONG_HOLDS_EXPECTED", "slow".to_owned());
    servers.start(1, &[]);
    servers.wait_for_leader(1);
    let run = |line: &str| servers.run(&Vec::from_iter(line.split(' ')));
    run("once short --every=300d -- true").assert(0, &[]);
    run("once marked --every=300d -- false").assert(1, &[]);
    run("once mark-completed marked --yes").assert(0, &[]);
    let calls = ["first --every=300d", "marked --force", "short --force", "single", "slow"];
    let _running = calls.map(|call| {
        let script = [
            "--keep=1d",
            "--url",
            &servers.url(),
            "--",
            "sh",
            "-c",
            &format!("touch '{call}'; {UNTIL_GO}"),
        ];
        let running =
            home.spawn(&Vec::from_iter(["once"].into_iter().chain(call.split(' ')).chain(script)));
        wait_for("the run", || home.path(call).exists().then_some(()));
        running
    });
    run("once check --all").assert(0, &[]);
    for (offset, hung) in [("+23h", "short"), ("+25h", "first, marked, short, single")] {
        set_clock(&home, offset);
        let (names, count) = (format!(": {hung}."), hung.split(' ').count());
        wait_for(&names, || run("once check --all").stderr.find(&names));
        run("once check first marked short single slow").assert(65, &[&names]);
        assert_eq!(run("once ls").stdout.matches("HUNG").count(), count);
        assert_eq!(causes(&servers, &servers.url()), vec!["long_run"; count]);
        assert_eq!(servers.get(1, "/jobs").unwrap().matches(", hung").count(), count);
        let series = format!("lockkeeper_problems{{cause=\"long_run\"}} {count}\n");
        wait_for(&series, || servers.get(1, "/metrics")?.find(&series));
        servers.wait_for_log(1, if count == 1 { "key=\"short\"" } else { "key=\"marked\"" });
    }
    assert_eq!(servers.log(1).matches("key=\"short\"").count(), 1);
    home.touch("go");
}
