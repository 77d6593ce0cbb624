//! Detects whether the cluster from which this cluster was restored is still running. The two
//! clusters could grant the same lock, so the restored cluster grants no locks while the old one
//! runs.
//!
//! A restore fails if a server of the old cluster responds. However, the old servers may only have
//! been partitioned at the time, so the leader keeps probing them for the lifetime of the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockkeeper_core::OldCluster;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::admission::is_majority;
use crate::members::ClusterAdmin;
use crate::raft::peer::handshake;

/// Interval between two rounds of probes.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);

/// Returns the clusters from which this cluster was restored.
pub(super) fn all(admin: &ClusterAdmin) -> Arc<[OldCluster]> {
    admin.consensus.replica.lock().state.old_clusters().clone()
}

/// Waits until a majority of an old cluster's voters responds.
pub(crate) async fn await_running(admin: &ClusterAdmin) -> OldCluster {
    loop {
        if let Some(old) = find_running(admin).await {
            return old;
        }
        sleep(INTERVAL).await;
    }
}

/// Returns an old cluster as soon as a majority of its voters has responded.
pub(crate) async fn find_running(admin: &ClusterAdmin) -> Option<OldCluster> {
    let old_clusters = all(admin);
    let mut probes = FuturesUnordered::new();
    for old in old_clusters.iter() {
        for (id, address) in old.voters.iter().filter(|(_, address)| !address.is_empty()) {
            let probe = handshake::cluster_at(&admin.context.environment, *id, address);
            probes.push(async move { (probe.await == Some(old.cluster)).then_some(old) });
        }
    }
    let mut responses = Vec::new();
    while let Some(found) = probes.next().await {
        let Some(old) = found else { continue };
        responses.push(old.cluster);
        if is_majority(responses.iter().filter(|id| **id == old.cluster).count(), old.voters.len())
        {
            return Some(old.clone());
        }
    }
    None
}

/// Formats the old clusters' servers for an error message, omitting addresses of current members.
pub(crate) fn running_servers(admin: &ClusterAdmin) -> String {
    let members: Vec<String> = {
        let metrics = admin.consensus.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(_, node)| node.peer_address.clone()).collect()
    };
    let old_clusters = all(admin);
    let mut voters: Vec<&(u64, String)> = old_clusters.iter().flat_map(|old| &old.voters).collect();
    voters.sort_unstable();
    voters.dedup();
    let others = voters.into_iter().filter(|(_, address)| !members.contains(address));
    let named: Vec<String> =
        others.map(|(id, address)| format!("server {id} at {address}")).collect();
    named.join(", ")
}
