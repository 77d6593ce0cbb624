//! Transfers leadership to the voter with the highest `leader_priority`. Ties are broken [by
//! request latency](load_placement).
//!
//! The leader queries the other voters' priorities when its term begins, when the membership
//! changes, and when a peer reconnects. It also polls, because a restart within 500 ms goes
//! unnoticed. It transfers leadership once the preferred voter has been continuously reachable for
//! some time and has all committed entries.
//!
//! - **Stability.** Elections ignore priorities, so failover is not slowed down. If a preferred
//!   server repeatedly loses leadership, transfers to it back off exponentially.
//! - **Witnesses.** A witness is a voter with priority 0. It campaigns only if a candidate lacks
//!   one of the witness's entries, or after several election timeouts without a leader. If elected,
//!   it transfers leadership as soon as another voter has caught up.
//!
//! A server that runs an earlier release does not support the priority query, and is assigned the
//! default priority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::members::{ClusterAdmin, leadership_transfer, load_placement};
use crate::raft::peer::fitness;
use crate::raft::peer::queries::query_priority;
use crate::{Monotonic, NodeId};

/// The minimum time that a preferred server must be continuously reachable before leadership is
/// transferred to it. The actual time is the longer of this value and ten election timeouts.
const STABLE_MIN: Duration = Duration::from_secs(5);

/// The maximum transfer delay, reached if a preferred server repeatedly loses leadership.
const STABLE_MAX: Duration = Duration::from_secs(600);

/// The time limit for a priority query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A witness (a voter with priority 0) campaigns once there has been no leader for this multiple of
/// the maximum election timeout.
const WITNESS_TIMEOUTS: u32 = 5;

/// How long a preferred server must be continuously reachable before the next transfer.
struct TransferDelay {
    min: Duration,
    now: Duration,
    /// When this node last transferred leadership.
    transferred_at: Option<Monotonic>,
}

impl TransferDelay {
    fn new(election_max: Duration) -> Self {
        let min = STABLE_MIN.max(10 * election_max);
        Self { min, now: min, transferred_at: None }
    }

    /// Called when this node becomes the leader. Doubles the delay if this node transferred
    /// leadership recently.
    fn lead(&mut self, now: Monotonic) {
        let Some(transferred_at) = self.transferred_at.take() else { return };
        let is_soon = now.since(transferred_at) < STABLE_MAX;
        self.now = if is_soon { (2 * self.now).min(STABLE_MAX) } else { self.min };
    }
}

/// Transfers leadership to a preferred server whenever this node is the leader.
pub(crate) async fn run(admin: Arc<ClusterAdmin>) {
    let mut delay = TransferDelay::new(admin.context.config.timers.election_max);
    let mut metrics = admin.consensus.roles();
    loop {
        let leading = admin.consensus.leading();
        let changed = async {
            while admin.consensus.leading() == leading {
                if metrics.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };
        if leading.is_none() {
            changed.await;
            continue;
        }
        delay.lead(admin.context.now());
        let by_load = load_placement::await_better_leader(&admin, delay.min / 4, delay.now);
        tokio::select! {
            () = changed => {}
            voter = by_load => transfer_to(&admin, &mut delay, voter, "faster requests").await,
            () = prefer(&admin, &mut delay) => {}
        }
    }
}

/// Transfers leadership to the highest-priority server once that server is stable.
async fn prefer(admin: &Arc<ClusterAdmin>, delay: &mut TransferDelay) {
    let mut reconnects = admin.consensus.presence.subscribe_reconnects();
    let mut members = admin.consensus.roles();
    let mut stable: Option<(NodeId, u64, Monotonic)> = None;
    // A witness transfers leadership as early as possible.
    let is_witness = admin.context.config.leader_priority == 0;
    let mut avoided = None;
    loop {
        let election_max = admin.context.config.timers.election_max;
        let stable_min = if is_witness { election_max } else { delay.now };
        reconnects.mark_unchanged();
        let (_, members_at) = admin.consensus.members();
        query_priorities(admin).await;
        let now = admin.context.now();
        let preferred = preferred(admin, avoided);
        stable = preferred.map(|voter| {
            let count = admin.consensus.presence.reconnects(voter);
            stable
                .filter(|(last, reconnects, _)| (*last, *reconnects) == (voter, count))
                .unwrap_or((voter, count, now))
        });
        let pause = stable.map_or(delay.min, |(_, _, since)| {
            // Keep polling for priority changes, even during a long backoff.
            stable_min.saturating_sub(now.since(since)).min(delay.min)
        });
        let members_changed = async {
            while admin.consensus.members().1 == members_at {
                if members.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };
        tokio::select! {
            _ = reconnects.changed() => continue,
            () = members_changed => continue,
            () = sleep(pause) => {}
        }
        let Some((voter, _, since)) = stable else { continue };
        if admin.context.now().since(since) < stable_min {
            continue;
        }
        if leadership_transfer::has_all_entries(admin, voter) {
            transfer_to(admin, delay, voter, "greatest priority").await;
        }
        // The voter lags or has failed, so its stability period starts again.
        stable = None;
        // Any other server is a better leader than a witness.
        avoided = is_witness.then_some(voter);
    }
}

async fn transfer_to(
    admin: &Arc<ClusterAdmin>,
    delay: &mut TransferDelay,
    to: NodeId,
    reason: &str,
) {
    if !fitness::is_fit(&admin.consensus, to).await {
        tracing::warn!(
            to,
            "the preferred server cannot lead: check its disk and the network's MTU"
        );
        return;
    }
    tracing::info!(to, reason, "transferring leadership to the preferred server");
    delay.transferred_at = Some(admin.context.now());
    if let Err(error) = leadership_transfer::transfer(admin, Some(to)).await {
        tracing::warn!(to, ?error, "failed to transfer leadership to the preferred server");
        delay.lead(admin.context.now());
    }
}

/// Returns the reachable voter with the highest priority, if it exceeds this node's priority.
/// `avoided` is the last choice.
fn preferred(admin: &ClusterAdmin, avoided: Option<NodeId>) -> Option<NodeId> {
    let own = admin.context.config.leader_priority;
    let priorities = admin.priorities.lock();
    let others = priorities
        .iter()
        .filter(|&(&voter, &priority)| priority > own && admin.consensus.is_reachable(voter));
    // Break ties by the lowest ID, so that the choice is stable.
    others
        .max_by_key(|&(&voter, &priority)| {
            (Some(voter) != avoided, priority, std::cmp::Reverse(voter))
        })
        .map(|(id, _)| *id)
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

/// Starts an election on a witness (a voter with priority 0) if a candidate lacks some of the
/// witness's entries, or if no leader is elected in time.
pub(crate) async fn campaign_as_witness(admin: Arc<ClusterAdmin>) {
    if admin.context.config.leader_priority > 0 {
        return;
    }
    let limit = WITNESS_TIMEOUTS * admin.context.config.timers.election_max;
    let mut since = admin.context.now();
    loop {
        let now = admin.context.now();
        since = since.max(admin.consensus.presence.led_at().unwrap_or(since));
        if admin.consensus.leading().is_some() {
            since = now;
        }
        if let Some(left) = limit.checked_sub(now.since(since)).filter(|left| !left.is_zero())
            && timeout(left, admin.consensus.presence.candidate_lags.notified()).await.is_err()
        {
            continue;
        }
        since = now;
        let is_voter = admin
            .consensus
            .voters()
            .is_some_and(|voters| voters.len() > 1 && voters.contains(&admin.context.config.id));
        if is_voter && admin.consensus.contacts.is_open() {
            tracing::warn!(
                "no other server was elected leader: this witness is starting an election"
            );
            // openraft only fails if the node stops.
            let _ = admin.consensus.raft().trigger().elect(true).await;
        }
    }
}
