//! A scenario in which a client renews leases one after another, and waits for each response.

use std::sync::{Arc, OnceLock};

use lockkeeper_core::{Command, Revision, SessionId};
use lockkeeper_node::ClientConnection;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;

const HOLDER: SessionId = SessionId(1);
const ROUNDS: usize = 100;

/// On an idle cluster, a renewal must not wait for the next Raft heartbeat. The median is compared,
/// because the simulated network occasionally delays a message.
pub(super) fn are_no_slower_than_writes(cluster: &mut Cluster) -> Result<(), String> {
    let leader = stable_leader(cluster)?;
    cluster.commit_session(leader, HOLDER, 600_000)?;
    for server in [leader, cluster.peers_of(leader)[0]] {
        let result = Arc::new(OnceLock::new());
        let own = Arc::clone(&result);
        cluster.spawn(server, |node| async move {
            let connection = ClientConnection::new(node.clone());
            let (mut renewals, mut writes, mut is_ok) = (Vec::new(), Vec::new(), true);
            for _ in 0..ROUNDS {
                let start = Instant::now();
                is_ok &= node.renew(HOLDER).await;
                renewals.push(start.elapsed());
                let start = Instant::now();
                is_ok &=
                    connection.execute(&Command::RaiseRevision { to: Revision(0) }).await.is_ok();
                writes.push(start.elapsed());
            }
            renewals.sort();
            writes.sort();
            own.get_or_init(|| is_ok.then(|| (renewals[ROUNDS / 2], writes[ROUNDS / 2])));
        });
        let medians = cluster.wait_for("all renewals are done", |_| result.get().copied())?;
        let (renewal, write) = medians.ok_or("a renewal or a write failed")?;
        if renewal > write {
            return Err(format!("a renewal took {renewal:?}, but a write only {write:?}"));
        }
    }
    Ok(())
}
