//! Server processes on separate loopback addresses, and helpers that run operator commands against
//! them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use lockkeeper_test_support::ports::loopback_host;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::home::{Finished, LOCKKEEPER, wait_for};

/// Relaxed Raft timers, which avoid spurious elections on a busy test machine.
const TIMERS: [(&str, &str); 2] =
    [("LOCKKEEPER_HEARTBEAT_INTERVAL", "60ms"), ("LOCKKEEPER_ELECTION_TIMEOUT", "300ms,600ms")];

/// A group of server processes, indexed by server ID. Each has its own address. The processes are
/// killed when the group is dropped.
pub(crate) struct ServerGroup {
    directory: TempDir,
    number: u32,
    running: BTreeMap<u64, Child>,
}

impl ServerGroup {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let directory = tempfile::tempdir().expect("a temporary directory");
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Self { directory, number, running: BTreeMap::new() }
    }

    /// Starts server 1 and adds further servers until the cluster has `count` members.
    pub(crate) fn of(count: u64) -> Self {
        let mut group = Self::new();
        group.start(1, &[]);
        group.wait_for_leader(1);
        for id in 2..=count {
            group.start(id, &["--join"]);
            group.run(&["cluster", "add", &group.member(id)]).assert(0, &[]);
        }
        group
    }

    pub(crate) fn host(&self, id: u64) -> String {
        loopback_host(u64::from(self.number) * 8 + id)
    }

    pub(crate) fn peer(&self, id: u64) -> String {
        format!("{}:2480", self.host(id))
    }

    /// Returns `ID=PEER_ADDRESS`, the argument format of `cluster add`.
    pub(crate) fn member(&self, id: u64) -> String {
        format!("{id}={}", self.peer(id))
    }

    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        self.directory.path().join(format!("data-{id}"))
    }

    pub(crate) fn log(&self, id: u64) -> String {
        let path = self.directory.path().join(format!("{id}.log"));
        fs::read_to_string(path).unwrap_or_default()
    }

    pub(crate) fn start(&mut self, id: u64, flags: &[&str]) {
        let peer = self.peer(id);
        self.start_at(id, &peer, flags);
    }

    /// Starts a server whose peer listener is at `peer`.
    pub(crate) fn start_at(&mut self, id: u64, peer: &str, flags: &[&str]) {
        self.start_as(id, id, peer, flags);
    }

    /// Starts a server that uses the host and data directory of server `id`, but has the server ID
    /// `as_id`.
    pub(crate) fn start_as(&mut self, id: u64, as_id: u64, peer: &str, flags: &[&str]) {
        let path = self.directory.path().join(format!("{id}.log"));
        let log = File::options().create(true).append(true).open(path).expect("a log file");
        let client = format!("{}:2479", self.host(id));
        let child = Command::new(LOCKKEEPER)
            .envs(TIMERS)
            .args([
                "server",
                "--id",
                &as_id.to_string(),
                "--listen",
                &client,
                "--listen-peer",
                peer,
            ])
            .arg("--data-dir")
            .arg(self.data_dir(id))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a log file"))
            .stderr(log)
            .spawn()
            .expect("the server starts");
        self.running.insert(id, child);
        for address in [&client, peer] {
            wait_for(&format!("server {id} listens at {address}"), || {
                let child = self.running.get_mut(&id).expect("the server was started");
                let finished = child.try_wait().expect("the process status");
                assert!(finished.is_none(), "server {id} has exited:\n{}", self.log(id));
                TcpStream::connect(address).ok()
            });
        }
    }

    pub(crate) fn kill(&mut self, id: u64) {
        let mut child = self.running.remove(&id).expect("the server runs");
        child.kill().expect("the server can be killed");
        child.wait().expect("the server exits");
    }

    /// Sends a signal to a server, for example to suspend or resume it.
    pub(crate) fn signal(&self, id: u64, signal: Signal) {
        let pid = Pid::from_child(&self.running[&id]);
        kill_process(pid, signal).expect("the signal is sent");
    }

    pub(crate) fn url(&self) -> String {
        let hosts = self.running.keys().map(|&id| format!("{}:2479", self.host(id)));
        format!("lockkeeper://{}", hosts.collect::<Vec<_>>().join(","))
    }

    /// Runs a CLI command with a URL that lists all running servers.
    pub(crate) fn run(&self, arguments: &[&str]) -> Finished {
        self.run_at(&self.url(), arguments)
    }

    pub(crate) fn run_at(&self, url: &str, arguments: &[&str]) -> Finished {
        let mut command = Command::new(LOCKKEEPER);
        Finished::run(command.args(arguments).env("LOCKKEEPER_URL", url).stdin(Stdio::null()))
    }

    /// Returns the URL of the admin socket of a server that has TLS enabled.
    pub(crate) fn administrator(&self, id: u64) -> String {
        format!("unix:{}", self.data_dir(id).join("admin.sock").display())
    }

    /// Allows all clients to acquire all locks.
    pub(crate) fn allow_anyone(&self) {
        let allow = ["access", "allow", "anyone", "write", "*"];
        self.run_at(&self.administrator(1), &allow).assert(0, &[]);
    }

    pub(crate) fn assert_lock_works(&self) {
        self.run(&["lock", "x", "--wait", "60s", "--", "true"]).assert(0, &[]);
    }

    pub(crate) fn status(&self, id: u64) -> Option<Value> {
        let url = format!("lockkeeper://{}:2479", self.host(id));
        let printed = self.run_at(&url, &["cluster", "status", "-o", "json"]);
        serde_json::from_str(&printed.stdout).ok()
    }

    /// Also waits for the cluster ID, which a new cluster commits only after its first election.
    pub(crate) fn wait_for_leader(&self, at: u64) -> u64 {
        wait_for("a leader", || {
            let status = self.status(at)?;
            status["cluster_id"].as_str().filter(|id| !id.is_empty())?;
            status["leader"].as_u64().filter(|&leader| leader > 0)
        })
    }

    /// Returns the IDs of the voters, as reported by the server with ID `at`.
    pub(crate) fn voters(&self, at: u64) -> Vec<u64> {
        let status = self.status(at).unwrap_or_default();
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let voters = members.iter().filter(|member| member["is_voter"] == true);
        voters.filter_map(|member| member["node"].as_u64()).collect()
    }

    pub(crate) fn wait_for_log(&self, id: u64, text: &str) {
        wait_for(&format!("server {id} logs {text:?}"), || self.log(id).find(text));
    }

    /// Waits until the `/readyz` response of a server contains `text`.
    pub(crate) fn wait_for_readyz(&self, id: u64, text: &str) {
        wait_for(&format!("/readyz of server {id} contains {text:?}"), || {
            self.readyz(id).filter(|printed| printed.contains(text))
        });
    }

    /// Returns the `/readyz` response, or `None` if the server does not respond.
    pub(crate) fn readyz(&self, id: u64) -> Option<String> {
        self.get(id, "/readyz")
    }

    /// Returns the response to a plaintext GET request, or `None` if the server does not respond.
    pub(crate) fn get(&self, id: u64, path: &str) -> Option<String> {
        let mut stream = TcpStream::connect((self.host(id), 2479)).ok()?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response)
    }
}

impl Drop for ServerGroup {
    fn drop(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            if std::thread::panicking() {
                eprintln!("--- log of server {id}\n{}", self.log(id));
            }
            self.kill(id);
        }
    }
}
