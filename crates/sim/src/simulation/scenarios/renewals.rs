//! A scenario in which a client renews leases one after another, and waits for each response.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockkeeper_core::{Command, Revision, SessionId};
use lockkeeper_node::ClientConnection;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;

const HOLDER: SessionId = SessionId(1);
const ROUNDS: usize = 400;

/// The simulated disks add no delay here, so a renewal and a write take equally long, except while
/// a lost packet blocks the connection to one follower. That adds less than this margin to either
/// mean, whereas one more message in sequence adds 2 ms.
const MARGIN: Duration = Duration::from_millis(1);

/// On an idle cluster, a renewal must take no more round trips than a write.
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
            own.get_or_init(|| is_ok.then(|| (typical(renewals), typical(writes))));
        });
        let means = cluster.wait_for("all renewals are done", |_| result.get().copied())?;
        let (renewal, write) = means.ok_or("a renewal or a write failed")?;
        if renewal > write + MARGIN {
            return Err(format!("a renewal took {renewal:?}, but a write only {write:?}"));
        }
    }
    Ok(())
}

/// Returns the mean without the slowest 5%, because the network occasionally delays a message.
fn typical(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.truncate(times.len() / 20 * 19);
    times.iter().sum::<Duration>() / times.len() as u32
}
