//! Tests the restore grace period. While clients of the old cluster may still hold locks, a
//! restored cluster grants no locks and reports the reason.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::home::{Finished, Home, Running, wait_for};
use crate::zookeeper::Session;

/// A single-server cluster and its client addresses.
pub(crate) struct Server {
    process: Running,
    address: String,
    zookeeper: String,
}

impl Server {
    pub(crate) fn start(home: &Home, directory: &str) -> Self {
        std::fs::create_dir_all(home.path(directory)).unwrap();
        let mut command = home.command(&["server", "--insecure", "--data-dir"]);
        command.arg(home.path(directory));
        command.args(["--listen", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"]);
        command.args(["--zookeeper", "127.0.0.1:0"]);
        command.env("LOCKKEEPER_ZOOKEEPER_MIN_SESSION_TIMEOUT", "1s");
        command.env("LOCKKEEPER_ZOOKEEPER_MAX_SESSION_TIMEOUT", "3s");
        let mut process = home.spawn_command(&mut command);
        let addresses = wait_for("the server logs its addresses", || {
            assert!(!process.has_exited(), "the server exited: {}", process.output_text());
            let printed = process.output_text();
            let (_, line) = printed.split_once("serving clients")?;
            let line = line.split_once('\n')?.0.to_owned();
            Some(line.split("127.0.0.1:").skip(1).map(port).collect::<Vec<_>>())
        });
        let [address, zookeeper] = [0, 1].map(|at: usize| format!("127.0.0.1:{}", addresses[at]));
        Self { process, address, zookeeper }
    }

    pub(crate) fn run(&self, home: &Home, line: &[&str]) -> Finished {
        Finished::run(
            home.command(line).env("LOCKKEEPER_URL", format!("lockkeeper://{}", self.address)),
        )
    }

    fn ready(&self) -> String {
        self.get("/readyz")
    }

    pub(crate) fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).expect("the server is listening");
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("the request is sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("the response is read");
        response
    }

    pub(crate) fn stop(mut self) {
        self.process.signal(Signal::TERM);
        self.process.assert(0, &[]);
    }
}

fn port(text: &str) -> String {
    text.chars().take_while(char::is_ascii_digit).collect()
}

/// Writes a backup to the file `b` while a client holds a lock with a 60 s TTL, and then stops the
/// server. Returns the lock's fencing token.
fn back_up(home: &Home) -> u64 {
    let old = Server::start(home, "old");
    let line = ["lock", "x", "--ttl", "60s", "--wait", "60s", "--", "sh", "-c"];
    let script = format!(
        "{} cluster snapshot b >/dev/null && echo $LOCKKEEPER_TOKEN",
        crate::home::LOCKKEEPER
    );
    let finished = old.run(home, &[&line[..], &[&script]].concat());
    finished.assert(0, &[]);
    let restore = Finished::run(&mut home.command(&[
        "cluster",
        "restore",
        "--drill",
        "b",
        "--data-dir",
        "new",
    ]));
    restore.assert(
        75,
        &["(or a cluster restored from it) is still running: server 1 at ", "[LK-MEMBERSHIP]"],
    );
    old.stop();
    finished.stdout.trim().parse().expect("a token")
}

#[test]
fn restore_grace_period_is_reported_by_readyz_and_all_commands() {
    let home = Home::new();
    let token = back_up(&home);
    let restore = |options: &[&str]| {
        let line = ["cluster", "restore", "--drill", "b", "--data-dir", "new"];
        Finished::run(&mut home.command(&[&line, options].concat()))
    };
    restore(&["--longest-lease", "59s"]).assert(78, &["1m", "59s", "[LK-CONFIG]"]);
    restore(&["--gone", "7"]).assert(64, &["had no server 7", "[LK-USAGE]"]);
    let restored = restore(&["--longest-lease", "2h", "--gone", "1"]);
    restored.assert(0, &[]);
    for part in ["--listen-peer 127.0.0.1:", "for 2h", "until ", "end-silence"] {
        assert!(restored.stdout.contains(part), "{part:?} is not in {restored:?}");
    }

    let server = Server::start(&home, "new");
    wait_for("/readyz reports the end of the grace period", || {
        let ready = server.ready();
        (ready.contains(" 503 ") && ready.contains("no lock is granted until 2")).then_some(())
    });
    let tried = server.run(&home, &["try", "y", "--", "true"]);
    tried.assert(69, &["restored from a backup", "until 2", "end-silence", "[LK-SILENT]"]);
    let waited = server.run(&home, &["lock", "y", "--wait", "1s", "--", "true"]);
    waited.assert(69, &["no locks are granted until", "[LK-SILENT]"]);
    for line in [&["who", "y"][..], &["status"], &["cluster", "status"]] {
        let printed = server.run(&home, line);
        assert!(printed.stdout.contains("no locks are granted until "), "{line:?}: {printed:?}");
    }
    let status = server.run(&home, &["status", "-o", "json"]);
    let status: Value = serde_json::from_str(&status.stdout).expect("JSON");
    assert!(status["silent_until"].is_string(), "{status}");

    server.run(&home, &["cluster", "end-silence"]).assert(64, &["--clients-are-stopped"]);
    server.run(&home, &["cluster", "end-silence", "--clients-are-stopped"]).assert(0, &[]);
    assert!(server.ready().contains(" 200 "));
    let script = "echo $LOCKKEEPER_TOKEN";
    let taken = server.run(&home, &["try", "x", "--", "sh", "-c", script]);
    let next: u64 = taken.stdout.trim().parse().expect("a token");
    assert!(next > token, "{next} after {token}");
    server.stop();
}

/// The printed start command must be safe to paste into a shell.
#[test]
fn restore_of_a_backup_needs_retire_or_drill() {
    let home = Home::new();
    let old = Server::start(&home, "old");
    old.run(&home, &["cluster", "snapshot", "b"]).assert(0, &[]);
    let status = old.run(&home, &["cluster", "status"]).stdout;
    let id = &status.split_once("cluster ").expect("a cluster ID").1[..32];
    old.stop();
    let restore = |options: &str| {
        let line = format!("cluster restore --data-dir new {options}");
        Finished::run(&mut home.command(&Vec::from_iter(line.split(' '))))
    };
    let (retire, other) = (format!("--retire {id}"), format!("--retire {}", "f".repeat(32)));
    for (options, code, parts) in [
        ("b".to_owned(), 64, &[&retire, "--drill", "[LK-USAGE]"][..]),
        (format!("b {other}"), 64, &[&retire]),
        (format!("b {retire} {other}"), 78, &["cannot retire"]),
        (format!("b {retire} --drill"), 64, &["cannot be used with"]),
        ("--from-data old --drill".to_owned(), 64, &["cannot be used with"]),
    ] {
        restore(&options).assert(code, parts);
        assert!(!home.path("new").exists(), "{options}");
    }
    for (options, retirements) in [
        ("b --drill".to_owned(), 0),
        (format!("b {retire}"), 1),
        ("--from-data old".to_owned(), 1),
        (format!("--from-data old {retire}"), 1),
    ] {
        let restored = restore(&options);
        restored.assert(0, &[]);
        let count = restored.stdout.matches(&format!("retires cluster {id}")).count();
        assert_eq!(count, retirements, "{restored:?}");
        std::fs::remove_dir_all(home.path("new")).unwrap();
    }
}

#[test]
fn restore_from_data_directory_prints_a_quoted_start_command() {
    let home = Home::new();
    Server::start(&home, "old").stop();
    let line = ["cluster", "restore", "--from-data", "old", "--data-dir", "new one"];
    let restored = Finished::run(&mut home.command(&line));
    restored.assert(0, &[]);
    assert!(restored.stdout.contains("--data-dir 'new one'"), "{restored:?}");
}

/// ZooKeeper clients acquire locks by creating znodes. The server therefore rejects new ZooKeeper
/// sessions as long as a session from before the restore may still be alive. Clients retry, as they
/// do when there is no quorum.
#[test]
fn restored_server_rejects_zookeeper_sessions_until_old_sessions_have_timed_out() {
    let home = Home::new();
    let old = Server::start(&home, "old");
    old.run(&home, &["cluster", "snapshot", "b"]).assert(0, &[]);
    old.stop();
    Finished::run(&mut home.command(&["cluster", "restore", "--drill", "b", "--data-dir", "new"]))
        .assert(0, &[]);
    let begun = Instant::now();
    let server = Server::start(&home, "new");
    assert!(
        Session::open(&server.zookeeper).is_none(),
        "a session was opened during the grace period"
    );
    let mut session = wait_for("a session", || Session::open(&server.zookeeper));
    assert!(begun.elapsed() >= Duration::from_secs(3), "after {:?}", begun.elapsed());
    session.create("/lock", 0);
    // The grace period continues for native clients, whose maximum TTL is longer.
    server.run(&home, &["try", "y", "--", "true"]).assert(69, &["[LK-SILENT]"]);
    server.stop();
}
