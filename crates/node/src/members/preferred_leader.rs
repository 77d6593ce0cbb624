//! Collects what the leader needs to find a preferred voter: the priorities, and [the
//! load](load_placement). A release without the priority query has the default priority.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::NodeId;
use crate::leadership::{Event, Settings};
use crate::members::{ClusterAdmin, load_placement};
use crate::raft::peer::queries::query_priority;

/// The time limit for a priority query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node stops, and starts again when the leader or the membership changes.
pub(crate) async fn run(admin: Arc<ClusterAdmin>) {
    let interval = Settings::of(&admin.context.config).transfer_delay_min();
    let mut roles = admin.consensus.roles();
    loop {
        let leads = admin.consensus.leading().is_some();
        tokio::select! {
            biased;
            changed = roles.changed() => if changed.is_err() {
                return;
            },
            voter = load_placement::await_better_leader(&admin, interval / 4), if leads => {
                admin.consensus.report(Event::FasterLeader(voter));
            }
            never = track_priorities(&admin, interval), if leads => match never {},
        }
    }
}

/// Queries the priorities when a peer reconnects. Also polls, because a restart within 500 ms goes
/// unnoticed.
async fn track_priorities(admin: &ClusterAdmin, interval: Duration) -> Infallible {
    let mut reconnects = admin.consensus.presence.subscribe_reconnects();
    loop {
        reconnects.mark_unchanged();
        query_priorities(admin).await;
        tokio::select! {
            _ = reconnects.changed() => {}
            () = sleep(interval) => {}
        }
    }
}

/// Queries the leader priorities of all reachable voters.
async fn query_priorities(admin: &ClusterAdmin) {
    let (consensus, own) = (&admin.consensus, admin.context.config.id);
    let voters = consensus.voters().unwrap_or_default();
    let others = voters.into_iter().filter(|&voter| voter != own && consensus.is_reachable(voter));
    let queries = others.map(|voter| async move {
        let address = consensus.address_of(voter)?;
        let response = timeout(RESPONSE_TIMEOUT, query_priority(consensus, voter, &address)).await;
        Some((voter, response.ok().flatten()?))
    });
    let responses = join_all(queries).await;
    let mut priorities = admin.priorities.lock();
    let mut known: BTreeMap<NodeId, u32> = responses.into_iter().flatten().collect();
    // Keep the last known priority of an unreachable voter.
    let voters = consensus.voters().unwrap_or_default();
    for (&voter, &priority) in priorities.iter().filter(|(voter, _)| voters.contains(voter)) {
        known.entry(voter).or_insert(priority);
    }
    *priorities = known;
}
