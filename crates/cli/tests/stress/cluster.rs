//! Three server processes with limited memory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lockkeeper_test_support::ports::{free_addresses, loopback_host};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tempfile::TempDir;

const CLIENT_BYTES_MAX: &str = "32MiB";

/// The limit on a server's data segment. An allocation beyond it aborts the server.
const MEMORY_CAP_BYTES: u64 = 1_536 << 20;

/// The limit on a server's peak resident memory. Besides `client_bytes_max`, it covers the stored
/// data, the cached log and memory that the allocator has not returned yet. Each phase with unread
/// responses requests more than twice as much.
const RESIDENT_MIB_MAX: u64 = 384;

/// The listeners of one server.
#[derive(Clone)]
pub(crate) struct Addresses {
    /// The address for the native protocol and the etcd API.
    pub(crate) client: String,
    pub(crate) zookeeper: String,
    pub(crate) consul: String,
    peer: String,
}

/// The servers, which are killed on drop.
pub(crate) struct Cluster {
    pub(crate) addresses: [Addresses; 3],
    binary: PathBuf,
    holder_ttl: Duration,
    processes: Vec<Child>,
    directory: TempDir,
}

impl Cluster {
    /// Starts the servers without waiting for them.
    pub(crate) fn start(binary: &Path, holder_ttl: Duration) -> Result<Self> {
        let addresses = [0, 1, 2].map(|index| {
            let [client, zookeeper, consul, peer] = free_addresses(&loopback_host(index));
            Addresses { client, zookeeper, consul, peer }
        });
        let directory = TempDir::with_prefix("lockkeeper-stress-")?;
        let binary = binary.to_owned();
        let mut cluster = Self { addresses, binary, holder_ttl, processes: Vec::new(), directory };
        cluster.restart()?;
        Ok(cluster)
    }

    /// Kills all servers and starts them again, so that they replay their logs.
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.kill();
        for index in 0..self.addresses.len() {
            let process = self.command(index)?.spawn();
            let process = process.with_context(|| format!("starting {}", self.binary.display()))?;
            let pid = Pid::from_child(&process);
            self.processes.push(process);
            for (resource, max) in [(Resource::Data, MEMORY_CAP_BYTES), (Resource::Core, 0)] {
                prlimit(Some(pid), resource, Rlimit { current: Some(max), maximum: Some(max) })?;
            }
        }
        Ok(())
    }

    fn command(&self, index: usize) -> Result<Command> {
        let (id, own) = (index + 1, &self.addresses[index]);
        let members = (1..).zip(&self.addresses).map(|(id, it)| format!("{id}={}", it.peer));
        let log = File::options().create(true).append(true).open(self.log_file(index))?;
        // With a TTL of 2 s, elections time out after 300 to 600 ms.
        let ttl_ms = self.holder_ttl.as_millis();
        let election_timeout = format!("{}ms,{}ms", ttl_ms * 3 / 20, ttl_ms * 3 / 10);
        let mut command = Command::new(&self.binary);
        command
            .args(["server", "--etcd", "--id", &id.to_string(), "--listen", &own.client])
            .args(["--listen-peer", &own.peer, "--cluster", &members.collect::<Vec<_>>().join(",")])
            .arg("--data-dir")
            .arg(self.directory.path().join(format!("data-{id}")))
            .env_clear()
            .env("LOCKKEEPER_CLIENT_BYTES_MAX", CLIENT_BYTES_MAX)
            .env("LOCKKEEPER_HEARTBEAT_INTERVAL", "60ms")
            .env("LOCKKEEPER_ELECTION_TIMEOUT", election_timeout)
            .env("LOCKKEEPER_ZOOKEEPER_LISTEN", &own.zookeeper)
            .env("LOCKKEEPER_CONSUL_LISTEN", &own.consul)
            .env("LOCKKEEPER_CONSUL_SESSION_TTL_MIN", "500ms")
            // All clients connect from the same address.
            .env("LOCKKEEPER_ZOOKEEPER_MAX_CLIENT_CONNECTIONS", "0")
            .env("LOCKKEEPER_ZOOKEEPER_MIN_SESSION_TIMEOUT", "1s")
            .env("LOCKKEEPER_ZOOKEEPER_MAX_SESSION_TIMEOUT", "10m")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }

    pub(crate) fn pid(&self, index: usize) -> Pid {
        Pid::from_child(&self.processes[index])
    }

    /// Fails if a server has exited or logged a panic.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        for index in 0..self.processes.len() {
            let log = fs::read(self.log_file(index))?;
            let log = String::from_utf8_lossy(&log);
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                bail!("server {} panicked: {line}", index + 1);
            }
            if let Some(status) = self.processes[index].try_wait()? {
                let cause = log.lines().rfind(|line| !line.starts_with("note:"));
                bail!("server {} exited with {status}: {}", index + 1, cause.unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Returns the highest resident memory of any server since the previous call, in MiB. Fails if
    /// it exceeds the limit.
    pub(crate) fn check_memory(&self) -> Result<u64> {
        let mut peaks = Vec::new();
        for process in &self.processes {
            let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
            let line = status.lines().find(|line| line.starts_with("VmHWM:"));
            let kib = line.and_then(|line| line.split_whitespace().nth(1));
            peaks.push(kib.context("a server has exited")?.parse::<u64>()? >> 10);
            // Resets VmHWM to the current resident size. See proc_pid_clear_refs(5).
            fs::write(format!("/proc/{}/clear_refs", process.id()), "5")?;
        }
        let peak = peaks.iter().copied().max().unwrap_or(0);
        ensure!(
            peak <= RESIDENT_MIB_MAX,
            "the servers used {peaks:?} MiB of memory, but the limit is {RESIDENT_MIB_MAX} MiB"
        );
        Ok(peak)
    }

    /// Keeps the logs and data after the servers stop, and returns their directory.
    pub(crate) fn keep_files(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.directory.path()
    }

    fn log_file(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("server-{}.log", index + 1))
    }

    fn kill(&mut self) {
        for mut process in self.processes.drain(..) {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill();
    }
}
