//! A scenario in which a server process is suspended while it syncs its log.

use std::time::Duration;

use lockkeeper_core::SessionId;

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;
use crate::simulation::MILLI;

const TTL_MS: u32 = 600_000;

/// Keeps the fsync pending until the watchdog has run after the pause.
const DISK_LATENCY: Duration = Duration::from_millis(400);

/// A server that was suspended during an fsync must keep running, and commit again.
pub(super) fn reports_no_stuck_disk(cluster: &mut Cluster) -> Result<(), String> {
    let leader = stable_leader(cluster)?;
    cluster.commit_session(leader, SessionId(1), TTL_MS)?;
    let server = cluster.rng.below(cluster.servers.len() as u64) as usize;
    let disk = cluster.servers[server].disk.clone();
    disk.stall(DISK_LATENCY);
    let writes = disk.log_writes();
    cluster.open_session(leader, SessionId(2), TTL_MS);
    cluster.wait_for("a log write has started", |_| (disk.log_writes() > writes).then_some(()))?;
    let duration = cluster.rng.between(5_500, 8_000) * MILLI;
    cluster.pause(&[server], duration);
    cluster.run_for(1_000, 1_500);
    if let Some(reason) = cluster.servers[server].ended() {
        return Err(format!("the server exited after its pause: {reason}"));
    }
    disk.heal();
    cluster.commit_session(server, SessionId(3), TTL_MS)
}
