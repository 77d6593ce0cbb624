//! A dedicated etcd server on free loopback ports.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::ports::free_ports;
use crate::wait::{Poller, TIMEOUT};

/// A single etcd process, which is killed on drop.
pub struct Etcd {
    command: Command,
    child: Child,
    port: u16,
    _data: TempDir,
}

impl Etcd {
    /// Starts a server and waits until it serves reads.
    pub fn start() -> Self {
        Self::start_with(|_| Vec::new())
    }

    /// Like [`Self::start`], with more flags. `flags` receives the plaintext client URL, which must
    /// stay in `--listen-client-urls`.
    pub fn start_with(flags: impl FnOnce(&str) -> Vec<String>) -> Self {
        let data = tempfile::tempdir().unwrap();
        let [port, peers] = free_ports();
        let [clients, peers] = [port, peers].map(|port| format!("http://127.0.0.1:{port}"));
        let log = fs::File::create(data.path().join("log")).unwrap();
        let mut command = Command::new(program("etcd"));
        command
            .args(["--name", "one", "--data-dir"])
            .arg(data.path().join("data"))
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &format!("one={peers}"), "--unsafe-no-fsync"])
            .args(flags(&clients))
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let etcd = Self { child: command.spawn().unwrap(), command, port, _data: data };
        etcd.wait();
        etcd
    }

    /// Stops the server, starts it with the same data, and waits until it serves reads.
    pub fn restart(&mut self) {
        self.signal(Signal::TERM);
        self.child.wait().unwrap();
        self.child = self.command.spawn().unwrap();
        self.wait();
    }

    fn wait(&self) {
        let poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(20) };
        poller.until("etcd starts", || {
            self.etcdctl(&["get", "x"]).output().is_ok_and(|it| it.status.success())
        });
    }

    /// Returns the client port.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the client address as `host:port`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the server's `etcd://` URL. Further options follow after `&`.
    pub fn url(&self) -> String {
        Self::url_at(&self.address())
    }

    /// Returns the URL for a server or its proxy at `address`. It accepts Debian's etcd, whose
    /// lease bugs need a leader change.
    pub fn url_at(address: &str) -> String {
        format!("etcd://{address}?allow_lease_bugs=true")
    }

    /// Builds an `etcdctl` command for this server, with stdout piped.
    pub fn etcdctl(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program("etcdctl"));
        command.env("ETCDCTL_API", "3").arg("--endpoints").arg(self.address());
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
        command
    }

    /// Sends a signal to the server process.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Finds a program on `PATH` or in the directory where `make tools` installs it.
pub fn program(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let tools = crate::profile_dir().join("../tools/bin");
    let mut folders = std::env::split_paths(&path).chain([tools]);
    let found = folders.find_map(|folder| Some(folder.join(name)).filter(|path| path.exists()));
    found.unwrap_or_else(|| panic!("{name} is missing: make tools"))
}
