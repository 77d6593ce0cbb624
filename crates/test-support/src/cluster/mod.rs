//! Server processes that a test can start, signal, kill and restart.
//!
//! ```text
//! let mut cluster = Cluster::of_three(env!("CARGO_BIN_EXE_lockkeeper"));
//! let leader = cluster.leader();
//! cluster.kill(leader);
//! cluster.run(&["lock", "x", "--", "true"]).assert(0, &[]);
//! cluster.start_member(leader, &[]);
//! ```
//!
//! Server IDs start at 1. Each ID has its own IP address, data directory and log, which are known
//! before the server starts. For a special setup, pass any command to [`Cluster::spawn`].

mod operator;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::ports::Subnet;
use crate::wait::wait_for;

/// Relaxed Raft timers, which avoid spurious elections on a busy test machine.
const RELAXED_TIMERS: [(&str, &str); 2] =
    [("LOCKKEEPER_HEARTBEAT_INTERVAL", "60ms"), ("LOCKKEEPER_ELECTION_TIMEOUT", "300ms,600ms")];

/// The number of lines of each running server's log that a failed test prints.
const PRINTED_LOG_LINES: usize = 200;

/// Server processes and their files, which are removed on drop. A change to a public field applies
/// to the servers that are started afterwards.
pub struct Cluster {
    /// The server binary. Operator commands keep using the binary that the constructor received.
    pub program: PathBuf,
    /// The servers' environment variables. They initially select relaxed Raft timers.
    pub variables: BTreeMap<&'static str, String>,
    /// Whether the servers listen at [`Self::zookeeper_address`].
    pub serves_zookeeper: bool,
    /// Whether the servers listen at [`Self::consul_address`].
    pub serves_consul: bool,
    cli: PathBuf,
    subnet: Subnet,
    commands: BTreeMap<u64, Command>,
    running: BTreeMap<u64, Child>,
    directory: TempDir,
    keeps_files: bool,
}

impl Cluster {
    /// Prepares a cluster without starting a server.
    pub fn new(program: impl AsRef<Path>) -> Self {
        Self::new_in(program, tempfile::tempdir().expect("a temporary directory"))
    }

    /// Like [`Self::new`], with the given directory for logs and data.
    pub fn new_in(program: impl AsRef<Path>, directory: TempDir) -> Self {
        Self {
            program: program.as_ref().to_owned(),
            variables: RELAXED_TIMERS.map(|(name, value)| (name, value.to_owned())).into(),
            serves_zookeeper: false,
            serves_consul: false,
            cli: program.as_ref().to_owned(),
            subnet: Subnet::reserve(),
            commands: BTreeMap::new(),
            running: BTreeMap::new(),
            directory,
            keeps_files: false,
        }
    }

    /// Bootstraps servers 1 to 3 together, and waits for a leader.
    pub fn of_three(program: impl AsRef<Path>) -> Self {
        let mut cluster = Self::new(program);
        (1..=3).for_each(|id| cluster.start_member(id, &[]));
        (1..=3).for_each(|id| _ = cluster.wait_for_leader(id));
        cluster
    }

    /// Bootstraps server 1 alone, and adds servers until the cluster has `count` members.
    pub fn grown_to(program: impl AsRef<Path>, count: u64) -> Self {
        let mut cluster = Self::new(program);
        cluster.start(1, &[]);
        cluster.wait_for_leader(1);
        for id in 2..=count {
            cluster.start(id, &["--join"]);
            cluster.run(&["cluster", "add", &cluster.member(id)]).assert(0, &[]);
        }
        cluster
    }

    /// Like [`Self::start`], and passes [`Self::members`] as `--cluster`.
    pub fn start_member(&mut self, id: u64, flags: &[&str]) {
        self.start(id, &[&["--cluster", &self.members()], flags].concat());
    }

    /// Runs [`Self::command`], and waits until the server listens for clients and peers.
    pub fn start(&mut self, id: u64, flags: &[&str]) {
        self.spawn(id, self.command(id, flags));
        for flag in ["--listen", "--listen-peer"] {
            let address = self.commands[&id].get_args().skip_while(|it| *it != flag).nth(1);
            let address = address.expect("the flag has a value").display().to_string();
            wait_for(&format!("server {id} listens at {address}"), || {
                if let Some(status) = self.exit_status(id) {
                    panic!("server {id} exited with {status}");
                }
                TcpStream::connect(&address).ok()
            });
        }
    }

    /// Builds a server's command. `flags` can override `--id`, `--listen` and `--listen-peer`.
    /// A server without TLS gets `--insecure`. Creates the data directory if it is missing.
    pub fn command(&self, id: u64, flags: &[&str]) -> Command {
        fs::create_dir_all(self.data_dir(id)).expect("a data directory");

        let mut command = Command::new(&self.program);
        command.args(["server", "--data-dir"]).arg(self.data_dir(id)).args(flags);
        let has_tls = flags.contains(&"--tls") || self.variables.contains_key("LOCKKEEPER_TLS");
        if !has_tls && !flags.contains(&"--insecure") {
            command.arg("--insecure");
        }
        for (flag, default) in [
            ("--id", id.to_string()),
            ("--listen", self.client_address(id)),
            ("--listen-peer", self.peer(id)),
        ] {
            if !flags.contains(&flag) {
                command.args([flag, &default]);
            }
        }
        if self.serves_zookeeper {
            command.env("LOCKKEEPER_ZOOKEEPER_LISTEN", self.zookeeper_address(id));
        }
        if self.serves_consul {
            command.env("LOCKKEEPER_CONSUL_LISTEN", self.consul_address(id));
        }
        command.envs(&self.variables);
        command
    }

    /// Runs any command as server `id`, without waiting for it.
    pub fn spawn(&mut self, id: u64, mut command: Command) {
        let log = File::options().create(true).append(true).open(self.log_file(id));
        let log = log.expect("a log file");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a log file")).stderr(log);
        self.commands.insert(id, command);
        self.respawn(id);
    }

    /// Runs a stopped server's last command again, without waiting for it.
    pub fn respawn(&mut self, id: u64) {
        assert!(!self.is_started(id), "server {id} must be stopped first");
        let command = self.commands.get_mut(&id).expect("the server has run before");
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        self.running.insert(id, child);
    }

    /// Returns whether the test has started the server, and has not stopped or killed it since.
    pub fn is_started(&self, id: u64) -> bool {
        self.running.contains_key(&id)
    }

    /// Returns the process ID of a started server.
    pub fn pid(&self, id: u64) -> Pid {
        Pid::from_child(&self.running[&id])
    }

    /// Returns the exit status of a started server whose process has exited.
    pub fn exit_status(&mut self, id: u64) -> Option<ExitStatus> {
        self.running.get_mut(&id)?.try_wait().expect("the process status")
    }

    /// Sends a signal to a server, for example to suspend or resume it.
    pub fn signal(&self, id: u64, signal: Signal) {
        kill_process(self.pid(id), signal).expect("the signal is sent");
    }

    /// Stops a server with SIGTERM, and asserts that it exits successfully.
    pub fn stop(&mut self, id: u64) {
        self.signal(id, Signal::TERM);
        let status = wait_for("the server exits", || self.exit_status(id));
        assert!(status.success(), "server {id} exited with {status}");
        self.running.remove(&id);
    }

    /// Kills a started server with SIGKILL unless it has exited, and waits for it.
    pub fn kill(&mut self, id: u64) {
        let mut child = self.running.remove(&id).expect("the server was started");
        child.kill().expect("the server can be killed");
        child.wait().expect("the server exits");
    }

    /// Returns a server's IP address. The test may use its other ports.
    pub fn host(&self, id: u64) -> String {
        self.subnet.host(id).to_string()
    }

    /// Returns the `HOST:PORT` for the native protocol, the etcd API and HTTP.
    pub fn client_address(&self, id: u64) -> String {
        format!("{}:2479", self.host(id))
    }

    /// Returns the `HOST:PORT` for ZooKeeper clients.
    pub fn zookeeper_address(&self, id: u64) -> String {
        format!("{}:2477", self.host(id))
    }

    /// Returns the `HOST:PORT` for Consul clients.
    pub fn consul_address(&self, id: u64) -> String {
        format!("{}:2478", self.host(id))
    }

    /// Returns the `HOST:PORT` for peers.
    pub fn peer(&self, id: u64) -> String {
        format!("{}:2480", self.host(id))
    }

    /// Returns `ID=PEER_ADDRESS`, the argument of `cluster add`.
    pub fn member(&self, id: u64) -> String {
        format!("{id}={}", self.peer(id))
    }

    /// Returns the `--cluster` value for servers 1 to 3.
    pub fn members(&self) -> String {
        [1, 2, 3].map(|id| self.member(id)).join(",")
    }

    /// Returns the directory with the logs and data. The test may add its own files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Keeps the directory after the cluster is dropped, and returns it.
    pub fn keep_files(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.keeps_files = true;
        self.directory()
    }

    /// Returns a server's data directory.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.directory().join(format!("data-{id}"))
    }

    /// Returns a server's output so far, including the output from before its restarts.
    pub fn log(&self, id: u64) -> String {
        String::from_utf8_lossy(&fs::read(self.log_file(id)).unwrap_or_default()).into_owned()
    }

    fn log_file(&self, id: u64) -> PathBuf {
        self.directory().join(format!("server-{id}.log"))
    }
}

impl Drop for Cluster {
    #[expect(clippy::print_stderr, reason = "a failed test prints the logs")]
    fn drop(&mut self) {
        while let Some(&id) = self.running.keys().next() {
            self.kill(id);
            if std::thread::panicking() && !self.keeps_files {
                let log = self.log(id);
                let lines: Vec<_> = log.lines().collect();
                let last = &lines[lines.len().saturating_sub(PRINTED_LOG_LINES)..];
                self.directory.disable_cleanup(true);
                eprintln!("--- end of {}\n{}", self.log_file(id).display(), last.join("\n"));
            }
        }
    }
}
