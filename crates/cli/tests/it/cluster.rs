//! Tests that a three-server cluster keeps its guarantees when servers or lock holders are killed.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockkeeper::Client;
use lockkeeper_test_support::cluster::Cluster;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::home::{Home, LOCKKEEPER, TIMEOUT, guardian_of, kill, wait_for};

/// Runs the binary to completion.
fn lockkeeper(arguments: &[&str]) -> std::process::Output {
    Command::new(LOCKKEEPER)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("the program runs")
}

/// Starts the binary. The process is killed when the handle is dropped.
fn start(arguments: &[&str]) -> Running {
    start_program(Path::new(LOCKKEEPER), arguments)
}

/// Like [`start`], but runs the binary at `program`.
pub(crate) fn start_program(program: &Path, arguments: &[&str]) -> Running {
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program starts");
    Running(child)
}

pub(crate) struct Running(Child);

impl Running {
    fn pid(&self) -> i32 {
        i32::try_from(self.0.id()).expect("a process id")
    }

    fn signal(&self, signal: Signal) {
        kill(self.pid(), signal);
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.0.try_wait().expect("the process status").is_some()
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_for("the process exits", || self.0.try_wait().expect("the process status")).code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the JSON output of `who` for a lock, or `None` if the command prints no JSON.
fn who(url: &str, lock: &str) -> Option<Value> {
    let output = lockkeeper(&["who", lock, "-o", "json", "--url", url]);
    serde_json::from_slice(&output.stdout).ok()
}

pub(crate) fn holder_token(url: &str, lock: &str) -> Option<u64> {
    who(url, lock)?["holders"].get(0)?["token"].as_u64()
}

fn waiter_count(url: &str, lock: &str) -> usize {
    who(url, lock).map_or(0, |lock| lock["waiters"].as_array().map_or(0, Vec::len))
}

#[test]
fn next_waiter_acquires_the_lock_when_the_holder_is_killed() {
    let servers = Cluster::of_three(LOCKKEEPER);
    let url = servers.url();
    let files = TempDir::new().expect("a directory");
    let report = files.path().join("second");

    let first = start(&["lock", "batch", "--url", &url, "--ttl", "60s", "--", "sleep", "1000"]);
    let token = wait_for("the first client holds the lock", || holder_token(&url, "batch"));
    let script = format!("echo $LOCKKEEPER_TOKEN > {}", report.display());
    let mut second = start(&["lock", "batch", "--url", &url, "--", "sh", "-c", &script]);
    wait_for("the second client is queued", || (waiter_count(&url, "batch") == 1).then_some(()));

    // The TTL is 60 s, so a faster handover shows that the guardian released the lock.
    let killed = Instant::now();
    first.signal(Signal::KILL);
    assert_eq!(second.exit_code(), Some(0));
    assert!(killed.elapsed() < Duration::from_secs(50), "the lock was only freed by lease expiry");
    let next: u64 = std::fs::read_to_string(report).expect("the report").trim().parse().unwrap();
    assert!(next > token, "the fencing token must increase, but went from {token} to {next}");
}

#[test]
fn suspended_holder_loses_the_lock_and_its_fencing_token_is_rejected() {
    let servers = Cluster::of_three(LOCKKEEPER);
    let url = servers.url();
    let files = TempDir::new().expect("a directory");
    let newest = files.path().join("newest");
    // A fenced resource: it rejects a write whose fencing token is older than the last one.
    let write = format!(
        "old=$(cat {0} 2>/dev/null || echo 0); [ \"$LOCKKEEPER_TOKEN\" -ge \"$old\" ] || exit 42; \
         echo $LOCKKEEPER_TOKEN > {0}",
        newest.display()
    );

    let mut first = start(&["lock", "batch", "--url", &url, "--ttl", "6s", "--", "sleep", "1000"]);
    let token = wait_for("the first client holds the lock", || holder_token(&url, "batch"));
    // Suspend both processes, as a machine pause would. Either one alone would stop the command in
    // time.
    let guardian = guardian_of(first.pid());
    first.signal(Signal::STOP);
    kill(guardian, Signal::STOP);
    let second = lockkeeper(&["lock", "batch", "--url", &url, "--", "sh", "-c", &write]);
    assert_eq!(second.status.code(), Some(0), "{}", String::from_utf8_lossy(&second.stderr));

    kill(guardian, Signal::CONT);
    first.signal(Signal::CONT);
    assert_eq!(first.exit_code(), Some(76), "the suspended holder must report the lost lock");
    let late = Command::new("sh")
        .args(["-c", &write])
        .env("LOCKKEEPER_TOKEN", token.to_string())
        .status()
        .expect("sh runs");
    assert_eq!(late.code(), Some(42), "the stale write must be rejected");
}

/// Tasks that repeatedly acquire a few locks through all servers. The periods in which a lock is
/// held must not overlap, and its fencing tokens must increase.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    runtime: tokio::runtime::Runtime,
    tasks: Vec<tokio::task::JoinHandle<Vec<Held>>>,
    counted: Arc<std::sync::atomic::AtomicU64>,
}

struct Held {
    lock: usize,
    token: u64,
    from: Instant,
    to: Instant,
}

impl Load {
    pub(crate) fn start(url: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let stop = Arc::new(AtomicBool::new(false));
        let counted = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let tasks = (0..8)
            .map(|_| {
                let (url, stop, counted) = (url.to_owned(), stop.clone(), counted.clone());
                runtime.spawn(async move {
                    let client = Client::builder()
                        .url(url)
                        .ttl(Duration::from_secs(20))
                        .connect_timeout(TIMEOUT)
                        .connect()
                        .await
                        .expect("a server can be reached");
                    let mut held = Vec::new();
                    for turn in 0_usize.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let lock = turn % 3;
                        let name = format!("load/{lock}");
                        let guard =
                            client.lock(&name).acquire().await.expect("the lock is granted");
                        let from = Instant::now();
                        tokio::task::yield_now().await;
                        let token = guard.token();
                        held.push(Held { lock, token, from, to: Instant::now() });
                        guard.release().await.expect("the release succeeds");
                        counted.fetch_add(1, Ordering::Relaxed);
                    }
                    client.close().await;
                    held
                })
            })
            .collect();
        Self { stop, runtime, tasks, counted }
    }

    /// Waits until the tasks have made further progress. `more` is the number of additional locks
    /// that they must acquire.
    pub(crate) fn wait_for_progress(&self, more: u64) {
        let target = self.counted.load(Ordering::Relaxed) + more;
        wait_for("the workload makes progress", || {
            (self.counted.load(Ordering::Relaxed) >= target).then_some(())
        });
    }

    pub(crate) fn verify(self) {
        self.stop.store(true, Ordering::Relaxed);
        let mut all: Vec<Held> = Vec::new();
        for task in self.tasks {
            all.extend(self.runtime.block_on(task).expect("no task failed"));
        }
        assert!(!all.is_empty());
        all.sort_by_key(|held| (held.lock, held.token));
        for pair in all.windows(2).filter(|pair| pair[0].lock == pair[1].lock) {
            assert!(
                pair[0].token < pair[1].token,
                "fencing token {} was issued twice",
                pair[0].token
            );
            assert!(
                pair[0].to <= pair[1].from,
                "holds {} and {} of load/{} overlap",
                pair[0].token,
                pair[1].token,
                pair[0].lock
            );
        }
    }
}

#[test]
fn killing_servers_under_load_loses_no_locks() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let url = servers.url();
    let mut keeper = start(&["lock", "kept", "--url", &url, "--ttl", "30s", "--", "sleep", "1000"]);
    let token = wait_for("the long-running client holds its lock", || holder_token(&url, "kept"));
    let load = Load::start(&url);
    load.wait_for_progress(100);
    for round in 0..4 {
        let leader = servers.leader();
        let victim = if round % 2 == 0 { leader } else { leader % 3 + 1 };
        servers.kill(victim);
        load.wait_for_progress(100);
        servers.start_member(victim, &[]);
        wait_for("the server is back", || {
            servers.status(victim).filter(|status| status["leader"] != 0)
        });
        load.wait_for_progress(100);
    }
    assert_eq!(holder_token(&url, "kept"), Some(token), "the held lock was kept throughout");
    assert!(!keeper.has_exited(), "the holder's command must still be running");
    load.verify();
}

#[test]
fn locks_queues_tokens_and_sessions_survive_a_restart_of_all_servers() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let url = servers.url();
    let files = TempDir::new().expect("a directory");
    let go = files.path().join("go");
    let script = format!("until [ -e {} ]; do sleep 0.05; done", go.display());
    let holding = ["lock", "batch", "--url", &url, "--ttl", "60s", "--", "sh", "-c", &script];
    let mut first = start(&holding);
    let token = wait_for("the first client holds the lock", || holder_token(&url, "batch"));
    let mut second = start(&["lock", "batch", "--url", &url, "--ttl", "60s", "--", "true"]);
    wait_for("the second client is queued", || (waiter_count(&url, "batch") == 1).then_some(()));

    for id in 1..=3 {
        servers.kill(id);
    }
    for id in 1..=3 {
        servers.start_member(id, &[]);
    }
    servers.leader();
    let after = wait_for("the lock is visible after the restart", || who(&url, "batch"));
    assert_eq!(after["holders"][0]["token"].as_u64(), Some(token));
    assert_eq!(after["waiters"].as_array().map(Vec::len), Some(1));

    std::fs::write(&go, "").expect("create the file `go`");
    assert_eq!(first.exit_code(), Some(0), "the holder must be unaffected");
    assert_eq!(second.exit_code(), Some(0), "the waiter must acquire the lock");
    let third = lockkeeper(&["lock", "batch", "--url", &url, "--", "sh", "-c", "exit 7"]);
    assert_eq!(third.status.code(), Some(7));
}

#[test]
fn server_without_quorum_grants_no_lock_and_reports_no_quorum() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    servers.kill(1);
    servers.kill(2);
    let url = servers.url_of(&[3]);
    let wait = ["lock", "batch", "--wait", "20s", "--url", &url, "--", "echo", "granted"];
    let output = lockkeeper(&wait);
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(69), "{printed}");
    assert!(output.stdout.is_empty(), "the command didn't run");
    assert!(printed.contains("[LK-NO-QUORUM]"), "{printed}");

    servers.start_member(1, &[]);
    servers.leader();
    let output = lockkeeper(&["try", "batch", "--url", &url, "--", "echo", "granted"]);
    assert_eq!(output.stdout, b"granted\n", "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn watch_reconnects_to_another_server() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let home = Home::new();
    let url = servers.url();
    let take = |lock: &str| lockkeeper(&["lock", lock, "--url", &url, "--", "true"]);
    let mut watcher = home.spawn(&["watch", "--url", &url]);
    wait_for("the watch is active", || {
        take("before");
        watcher.output_text().contains("before").then_some(())
    });
    // Restart every server in turn, because the watcher may be connected to any of them.
    for id in 1..=3 {
        servers.stop(id);
        servers.start_member(id, &[]);
        servers.leader();
    }
    wait_for("the watch has reconnected", || {
        take("after");
        watcher.output_text().contains("after").then_some(())
    });
    assert!(watcher.output_text().contains("are not shown"), "the gap in events must be reported");
    watcher.signal(Signal::INT);
    assert_eq!(watcher.wait(), Some(0));
}

#[test]
fn exit_code_of_the_command_is_returned_even_if_all_servers_are_down() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let home = Home::new();
    let script = "touch up; until [ -e go ]; do sleep 0.02; done; exit 5";
    let url = servers.url();
    let line = ["lock", "x", "--url", &url, "--ttl", "8s", "--", "sh", "-c", script];
    let mut holder = home.spawn(&line);
    wait_for("the command runs", || home.path("up").exists().then_some(()));
    (1..=3).for_each(|id| servers.kill(id));
    home.touch("go");
    holder.assert(5, &["the lock expires at"]);
}

#[test]
fn members_can_be_added_and_removed_under_load() {
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let url = servers.url();
    let load = Load::start(&url);
    load.wait_for_progress(50);
    servers.start(4, &["--join"]);
    let added = lockkeeper(&["cluster", "add", &servers.member(4), "--url", &url]);
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    load.wait_for_progress(50);
    let leader = servers.leader();
    let removed =
        lockkeeper(&["cluster", "remove", &leader.to_string(), "--url", &servers.url_of(&[4])]);
    assert!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
    servers.kill(leader);
    load.wait_for_progress(50);
    let next = servers.leader();
    let status = servers.status(next).expect("a status");
    assert_eq!(status["members"].as_array().map(Vec::len), Some(3), "{status}");
    load.verify();
}

#[test]
fn demo_runs_successfully() {
    let output = lockkeeper(&["demo"]);
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}\n{errors}");
    assert!(printed.contains("rejects the stale write"), "{printed}");
    assert_eq!(printed.matches("runs the batch").count(), 4, "{printed}");
    assert_eq!(printed.matches("receives the stored result").count(), 2, "{printed}");
}
