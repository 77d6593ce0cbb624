//! Tests the operator commands on the locks and sessions of Consul clients.

use std::fs;

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::consul::Client;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

/// Runs a command as the administrator, and returns its output.
#[track_caller]
fn run(group: &Cluster, line: &str) -> String {
    let finished = group.run_at(&group.administrator(1), &line.split(' ').collect::<Vec<_>>());
    finished.assert(0, &[]);
    finished.stdout
}

/// Starts a server that enforces access rules, and connects as `ci`, which may write `a`.
fn start(home: &Home) -> (Cluster, Client) {
    let mut group = Cluster::new(LOCKKEEPER);
    Finished::run(&mut home.command(&["cert", "new", "cluster.pem"])).assert(0, &[]);
    let (tls, address) = (home.path("cluster.pem"), format!("{}:8500", group.host(1)));
    group.start(1, &["--tls", tls.to_str().unwrap(), "--consul", &address]);
    let token = wait_for("an access token", || {
        let created =
            group.run_at(&group.administrator(1), &["access", "token", "ci", "write", "a"]);
        created.stdout.split(['/', '@']).find(|part| part.starts_with("lk1_")).map(str::to_owned)
    });
    let mut client = Client::connect(address);
    client.token = token;
    (group, client)
}

#[test]
fn session_without_a_ttl_is_flagged_and_ends_immediately() {
    let home = Home::new();
    let (group, mut client) = start(&home);
    let session = client.create_session(r#"{"Name":"deploy"}"#);
    assert!(client.acquire("a/1", &session) && client.acquire("a/2", &session));
    assert!(run(&group, "who a/1").contains("Consul clients"));
    assert!(run(&group, "ls").contains("consul"));
    let listed = run(&group, "session ls");
    let row = listed.lines().find(|line| line.contains("NEVER EXPIRES")).expect(&listed);
    assert!(row.trim_end().ends_with('2'), "{row}");
    let ended = run(&group, &format!("session end {} --yes", &session.replace('-', "")[..16]));
    assert!(
        ["a/1, token", "a/2, token", "ends immediately"].iter().all(|it| ended.contains(it))
            && ended.ends_with("ended\n"),
        "{ended}"
    );
    assert_eq!(client.get(&format!("session/info/{session}")).text, "[]");
}

#[test]
fn quota_allows_a_release_and_withdrawing_a_right_ends_the_holder() {
    let home = Home::new();
    let (group, mut client) = start(&home);
    let session = client.create_session(r#"{"TTL":"10m"}"#);
    assert!(client.acquire("a/1", &session) && client.acquire("a/2", &session));
    run(&group, "access quota ci --bytes 100 --sessions 1");
    assert!(client.call("PUT", "kv/a/3", "").text.contains("quota is full"));
    assert!(client.call("PUT", "session/create", "").text.contains("quota of 1 sessions"));
    assert!(client.put(&format!("kv/a/1?release={session}"), ""));
    run(&group, "access withdraw ci a --end");
    assert_eq!(client.call("PUT", &format!("session/renew/{session}"), "").status, 404);
}

#[test]
fn restored_server_wakes_queries_and_waits_for_twice_the_longest_ttl_and_lock_delay() {
    let (home, mut old, mut new) =
        (Home::new(), Cluster::new(LOCKKEEPER), Cluster::new(LOCKKEEPER));
    fs::write(home.path("config.toml"), "ttl_max = \"20m\"\n").unwrap();
    let [config, backup] = ["config.toml", "backup"].map(|it| home.path(it).display().to_string());
    let connect = |group: &mut Cluster| {
        let address = format!("{}:8500", group.host(1));
        group.start(1, &["--config", &config, "--consul", &address]);
        wait_for("the Consul port", || std::net::TcpStream::connect(&address).ok());
        Client::connect(address)
    };
    let mut client = connect(&mut old);
    wait_for("a write", || (client.call("PUT", "kv/a", "first").status == 200).then_some(()));
    old.run(&["cluster", "snapshot", &backup]).assert(0, &[]);
    assert!(client.put("kv/a", "second"));
    let seen = client.get("kv/a").index();
    old.kill(1);

    let data_dir = new.data_dir(1).display().to_string();
    let restore = ["cluster", "restore", "--drill", &backup, "--data-dir", &data_dir];
    Finished::run(&mut home.command(&restore)).assert(0, &[]);
    let mut client = connect(&mut new);
    wait_for("the grace period", || new.log(1).contains("left_s=2460").then_some(()));
    assert_eq!(client.get(&format!("kv/a?raw&index={seen}")).text, "first");
    let session = client.create_session("");
    assert!(!client.acquire("a", &session));
}
