//! The configuration and health checks of three servers with limited memory.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lockkeeper_test_support::cluster::Cluster;
use rustix::process::{Resource, Rlimit, prlimit};
use tempfile::TempDir;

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
}

impl Addresses {
    pub(crate) fn of(cluster: &Cluster) -> [Self; 3] {
        [1, 2, 3].map(|id| Self {
            client: cluster.client_address(id),
            zookeeper: cluster.zookeeper_address(id),
            consul: cluster.consul_address(id),
        })
    }
}

/// Starts the servers without waiting for them.
pub(crate) fn start(
    binary: &Path,
    holder_ttl: Duration,
    client_bytes_max: &str,
) -> Result<Cluster> {
    let mut cluster = Cluster::new_in(binary, TempDir::with_prefix("lockkeeper-stress-")?);
    // With a TTL of 2 s, elections time out after 300 to 600 ms.
    let ttl_ms = holder_ttl.as_millis();
    let election_timeout = format!("{}ms,{}ms", ttl_ms * 3 / 20, ttl_ms * 3 / 10);
    for id in 1..=3 {
        let mut command = cluster.command(id, &["--etcd", "--cluster", &cluster.members()]);
        command
            .env_clear()
            .env("LOCKKEEPER_CLIENT_BYTES_MAX", client_bytes_max)
            .env("LOCKKEEPER_HEARTBEAT_INTERVAL", "60ms")
            .env("LOCKKEEPER_ELECTION_TIMEOUT", &election_timeout)
            .env("LOCKKEEPER_ZOOKEEPER_LISTEN", cluster.zookeeper_address(id))
            .env("LOCKKEEPER_CONSUL_LISTEN", cluster.consul_address(id))
            .env("LOCKKEEPER_CONSUL_SESSION_TTL_MIN", "500ms")
            // All clients connect from the same address.
            .env("LOCKKEEPER_ZOOKEEPER_MAX_CLIENT_CONNECTIONS", "0")
            // With a lower minimum, any leader change closes the connections, as in ZooKeeper.
            .env("LOCKKEEPER_ZOOKEEPER_MIN_SESSION_TIMEOUT", format!("{ttl_ms}ms"))
            .env("LOCKKEEPER_ZOOKEEPER_MAX_SESSION_TIMEOUT", "10m");
        cluster.spawn(id, command);
        limit_memory(&cluster, id)?;
    }
    Ok(cluster)
}

/// Kills all servers and starts them again, so that they replay their logs.
pub(crate) fn restart(cluster: &mut Cluster) -> Result<()> {
    (1..=3).for_each(|id| cluster.kill(id));
    for id in 1..=3 {
        cluster.respawn(id);
        limit_memory(cluster, id)?;
    }
    Ok(())
}

fn limit_memory(cluster: &Cluster, id: u64) -> Result<()> {
    for (resource, max) in [(Resource::Data, MEMORY_CAP_BYTES), (Resource::Core, 0)] {
        prlimit(
            Some(cluster.pid(id)),
            resource,
            Rlimit { current: Some(max), maximum: Some(max) },
        )?;
    }
    Ok(())
}

/// Fails if a server has exited or logged a panic.
pub(crate) fn check_running(cluster: &mut Cluster) -> Result<()> {
    for id in 1..=3 {
        let log = cluster.log(id);
        if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
            bail!("server {id} panicked: {line}");
        }
        if let Some(status) = cluster.exit_status(id) {
            let cause = log.lines().rfind(|line| !line.starts_with("note:"));
            bail!("server {id} exited with {status}: {}", cause.unwrap_or_default());
        }
    }
    Ok(())
}

/// Returns the highest resident memory of any server since the previous call, in MiB. Fails if
/// it exceeds the limit.
pub(crate) fn check_memory(cluster: &Cluster) -> Result<u64> {
    let mut peaks = Vec::new();
    for pid in (1..=3).map(|id| cluster.pid(id)) {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find(|line| line.starts_with("VmHWM:"));
        let kib = line.and_then(|line| line.split_whitespace().nth(1));
        peaks.push(kib.context("a server has exited")?.parse::<u64>()? >> 10);
        // Resets VmHWM to the current resident size. See proc_pid_clear_refs(5).
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
    }
    let peak = peaks.iter().copied().max().unwrap_or(0);
    ensure!(
        peak <= RESIDENT_MIB_MAX,
        "the servers used {peaks:?} MiB of memory, but the limit is {RESIDENT_MIB_MAX} MiB"
    );
    Ok(peak)
}
