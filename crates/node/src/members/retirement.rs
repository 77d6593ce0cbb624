//! The tasks that retire an old cluster: one on the successor's servers, one on the old servers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lockkeeper_core::ClusterId;
use tokio::time::{sleep, timeout};

use crate::admission::Retirement;
use crate::members::ClusterAdmin;
use crate::raft::peer::retirement::{self, STEP_TIMEOUT};
use crate::storage::markers::RETIRED_BY;
use crate::{Fault, Member};

/// The pause between rounds. With the default timers, a restarted cluster needs longer than this to
/// elect a leader.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the voters of the clusters that this cluster retires.
fn old_servers(admin: &ClusterAdmin) -> Vec<(ClusterId, Member)> {
    let (state, mut servers) = (&admin.consensus.replica.lock().state, Vec::new());
    for old in state.old_clusters().iter().filter(|old| state.retires(old.cluster)) {
        for (id, address) in old.voters.iter().filter(|(_, address)| !address.is_empty()) {
            servers.push((old.cluster, Member { id: *id, peer_address: address.clone() }));
        }
    }
    servers
}

/// Sends the retirement to each old address that no running member of this cluster has taken over.
pub(super) async fn notify_old_servers(admin: &ClusterAdmin) {
    let (consensus, mut servers) = (&admin.consensus, old_servers(admin));
    for (_, node) in consensus.members().0.nodes().filter(|(id, _)| consensus.is_reachable(**id)) {
        servers.retain(|(_, server)| server.peer_address != node.peer_address);
    }
    let calls: Vec<_> =
        servers.iter().map(|(old, server)| retirement::retire(consensus, *old, server)).collect();
    join_all(calls).await;
}

/// Repeats the retirement for the lifetime of the cluster. Followers leave this to their leader,
/// which can act on a report immediately.
pub(super) async fn keep_notifying(admin: Arc<ClusterAdmin>) {
    // A server that has yet to join does not know whether its cluster retires another one.
    let has_state = || admin.consensus.replica.lock().state.cluster().is_some();
    while !has_state() || !old_servers(&admin).is_empty() {
        sleep(INTERVAL).await;
        if admin.consensus.active_leader().is_none_or(|leader| leader == admin.context.config.id) {
            notify_old_servers(&admin).await;
        }
    }
}

/// Stops this server once it is retired. Neither its disk nor the successor can delay that by more
/// than [`STEP_TIMEOUT`].
pub(super) async fn exit_when_retired(admin: Arc<ClusterAdmin>) {
    let gate = admin.gate();
    let Retirement { successor, callee, .. } = gate.wait_for(|it| it.retirement().cloned()).await;
    let marker = format!("{RETIRED_BY}{successor}");
    let reporting = async {
        match &callee {
            Some(callee) => retirement::report(&admin.consensus, successor, callee).await,
            None => gate.wait_until(|it| it.retirement().is_some_and(|it| it.is_reported)).await,
        }
    };
    let storing = timeout(STEP_TIMEOUT, admin.storage.create_marker(&marker));
    let (stored, _) = join(storing, timeout(STEP_TIMEOUT, reporting)).await;
    if let Err(error) = stored.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        tracing::error!(%error, marker, "cannot store the retirement: do not restart this server");
    }
    admin.context.fail(Fault::Retired { successor });
}
