//! Detects a leader that exchanges heartbeats with a quorum but cannot do its work.
//!
//! Raft never replaces such a leader. This task logs the cause, and transfers leadership only if
//! another voter can do better. Otherwise the leader stays, because it still renews sessions,
//! whereas a new leader renews none until it has committed an entry.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::members::leadership_transfer;
use crate::node::Node;
use crate::node::commit_latency::CommitLatency;
use crate::node::watchdog::{CHECK_INTERVAL, PAUSE_MIN, WARN_INTERVAL};
use crate::raft::peer::fitness;
use crate::raft::{LogId, committed_leader, election_backoff};
use crate::sessions::cut_off;
use crate::storage::SLOW_SYNC;
use crate::{Monotonic, NodeId};

/// How long the other nodes must have stored more of the log than the leader before leadership is
/// transferred. They must also have been ahead for 75% of the slow fsync, and have committed their
/// latest entry within that time. If all disks are slow, any node may be ahead by a whole fsync,
/// and a leader change would cost several fsyncs.
const AHEAD_MIN: Duration = Duration::from_millis(500);

/// The minimum time without commits or forwarded messages before the leader looks for the cause.
const OUTAGE_MIN: Duration = Duration::from_secs(2);

/// The interval between attempts to find a successor.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between transfers, each of which interrupts renewals.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

const UNREACHABLE: &str =
    "the followers cannot connect to this leader: check its peer address and the firewall";
const NOT_REPLICATING: &str = "this leader cannot commit, because heartbeats reach the followers \
     but log entries do not: check the network's MTU and packet loss";
const NOT_STORING: &str =
    "this leader cannot commit, because a majority of the voters has a slow disk or is catching up";

/// Runs the checks until the node stops.
pub(super) async fn run(node: Arc<Node>) {
    let mut monitor = Monitor::new(&node, None);
    loop {
        let before = node.context.now();
        sleep(CHECK_INTERVAL).await;
        let term = node.consensus.leading().filter(|_| !node.consensus.is_single_voter());
        // A pause of this process says nothing about its disk or its network.
        if term != monitor.term || node.context.now().since(before) > PAUSE_MIN {
            monitor = Monitor::new(&node, term);
        }
        if term.is_some()
            && let Some(successor) = monitor.check(&node).await
            && node.consensus.leading() == term
        {
            let loses_packets = node.admin.leader_problem.lock().is_some();
            node.consensus.loses_large_packets.store(loses_packets, Ordering::Relaxed);
            hand_over(&node, successor).await;
            monitor = Monitor::new(&node, None);
            if loses_packets {
                redirect_clients(&node).await;
            }
            sleep(TRANSFER_INTERVAL.saturating_sub(node.context.now().since(before))).await;
        }
    }
}

/// The voter that should take over.
#[derive(Clone, Copy)]
struct Successor {
    to: NodeId,
    /// Whether the voter has passed [`fitness::can_take_over`].
    is_tested: bool,
}

async fn hand_over(node: &Node, Successor { to, is_tested }: Successor) {
    tracing::warn!(to, "stepping down: transferring leadership");
    // Entries that only this node has would let it win the election again.
    election_backoff::back_off(&node.consensus, 2 * node.consensus.leader_failure_timeout());
    let transferred = match is_tested {
        true => leadership_transfer::transfer_to_tested(&node.admin, to).await,
        false => leadership_transfer::transfer(&node.admin, Some(to)).await,
    };
    if let Err(error) = transferred {
        tracing::warn!(to, ?error, "the leadership transfer was not confirmed");
    }
}

/// Redirects clients while this node follows another leader and cannot send large packets. It could
/// not forward the batch that it failed to replicate, or any later one.
async fn redirect_clients(node: &Node) {
    let consensus = &node.consensus;
    let set = |is_lost| {
        let why = "this server cannot send large packets to the other servers";
        cut_off::set(&node.tracker, &consensus.loses_large_packets, is_lost, why);
    };
    while consensus.leading().is_none() && consensus.active_leader().is_some() {
        set(true);
        if fitness::reaches_quorum(consensus).await {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }
    set(false);
}

/// The leader's observations during one term.
struct Monitor {
    term: Option<u64>,
    started_at: Monotonic,
    /// When a quorum last failed to respond to heartbeats. Raft handles that case itself.
    quorum_since: Monotonic,
    committed: Option<LogId>,
    /// When the commit index last advanced, or no entry was waiting for it.
    progress_at: Monotonic,
    /// The time since which the other nodes have stored more of the log than this leader.
    outpaced_since: Option<Monotonic>,
    commit_latency: CommitLatency,
    next_attempt: Monotonic,
    warned: Option<(&'static str, Monotonic)>,
}

impl Monitor {
    fn new(node: &Node, term: Option<u64>) -> Self {
        *node.uncommitted_since.lock() = None;
        *node.admin.leader_problem.lock() = None;
        let now = node.context.now();
        Self {
            term,
            started_at: now,
            quorum_since: now,
            committed: None,
            progress_at: now,
            outpaced_since: None,
            commit_latency: CommitLatency::default(),
            next_attempt: now,
            warned: None,
        }
    }

    /// Returns the voter that should take over, if any.
    async fn check(&mut self, node: &Node) -> Option<Successor> {
        let (consensus, now) = (&node.consensus, node.context.now());
        // Only a new commit shows that the other disks have not stalled too.
        if self.sample(node, now) && self.has_slowest_disk(node, now) {
            self.warn(now, "an fsync is slow on this leader, but the other voters commit");
            let to = *leadership_transfer::successors(&node.admin).first()?;
            return Some(Successor { to, is_tested: false });
        }
        let limit = OUTAGE_MIN
            .max(2 * node.context.config.timers.election_min)
            .max(8 * consensus.round_trip_median());
        if now.since(self.quorum_since) < limit || now < self.next_attempt {
            return None;
        }
        let is_unreachable = !has_linked_quorum(node, now, limit);
        if !is_unreachable && now.since(self.progress_at) < limit {
            return None;
        }
        self.next_attempt = now.plus(RETRY_INTERVAL);
        if is_unreachable {
            self.warn(now, UNREACHABLE);
        } else if fitness::reaches_quorum(consensus).await {
            *node.admin.leader_problem.lock() = None;
            self.warn(now, NOT_STORING);
            // The voters that this leader cannot reach may form a working majority with the others.
            let (linked, others) = linked_followers(node, now, limit);
            if linked == others || !node.storage.is_stalled() {
                return None;
            }
        } else if self.sample(node, node.context.now()) {
            return None;
        } else {
            *node.admin.leader_problem.lock() = Some(NOT_REPLICATING);
            self.warn(now, NOT_REPLICATING);
        }
        // A witness that leads is better than an outage, and passes leadership on when it can.
        for voter in leadership_transfer::ranked_voters(&node.admin) {
            if fitness::can_take_over(consensus, voter).await {
                let has_recovered = match is_unreachable {
                    true => has_linked_quorum(node, node.context.now(), limit),
                    false => self.sample(node, node.context.now()),
                };
                return (!has_recovered).then_some(Successor { to: voter, is_tested: true });
            }
        }
        None
    }

    /// Records the state of replication. Returns whether the commit index has advanced.
    fn sample(&mut self, node: &Node, now: Monotonic) -> bool {
        if !node.consensus.has_quorum() {
            self.quorum_since = now;
        }
        let (appended, committed, is_outpaced) = {
            let metrics = node.consensus.raft().metrics();
            let metrics = metrics.borrow_watched();
            let own = metrics.replication.as_ref().and_then(|all| *all.get(&metrics.id)?);
            let committed = metrics.cluster_committed;
            (metrics.last_log_index, committed, lags_commit(own, committed, metrics.current_term))
        };
        self.outpaced_since = is_outpaced.then(|| self.outpaced_since.unwrap_or(now));
        self.commit_latency.sample(now, appended, committed.map(|id| id.index));
        let has_advanced = std::mem::replace(&mut self.committed, committed) != committed;
        let is_waiting = !has_advanced && committed.map(|id| id.index) < appended;
        if !is_waiting {
            self.progress_at = now;
            *node.admin.leader_problem.lock() = None;
        }
        *node.uncommitted_since.lock() = is_waiting.then_some(self.progress_at);
        has_advanced
    }

    fn has_slowest_disk(&self, node: &Node, now: Monotonic) -> bool {
        let age = node.storage.sync_age().min(now.since(self.started_at));
        if age <= SLOW_SYNC {
            return false;
        }
        let ahead = self.outpaced_since.map_or(Duration::ZERO, |since| now.since(since));
        if let Some(observer) = &node.context.environment.observer
            && ahead < age * 3 / 4
            && self.outpaced_since.is_some()
        {
            observer.reached("leader-briefly-outpaced");
        }
        ahead >= AHEAD_MIN.max(age * 3 / 4).min(TRANSFER_INTERVAL)
            && self.commit_latency.is_within(age * 3 / 4)
    }

    fn warn(&mut self, now: Monotonic, why: &'static str) {
        if self.warned.is_none_or(|(last, at)| last != why || now.since(at) >= WARN_INTERVAL) {
            self.warned = Some((why, now));
            tracing::warn!("{why}");
        }
    }
}

/// Returns whether this leader and the voters that forwarded a message within `limit` are a
/// majority.
fn has_linked_quorum(node: &Node, now: Monotonic, limit: Duration) -> bool {
    let (linked, others) = linked_followers(node, now, limit);
    2 * linked >= others
}

/// Returns how many other voters forwarded a message within `limit`, and how many there are.
fn linked_followers(node: &Node, now: Monotonic, limit: Duration) -> (usize, usize) {
    let others = node.consensus.other_voters();
    let forwarded_at = node.forwarded_at.lock();
    let times = others.iter().filter_map(|voter| forwarded_at.get(voter));
    (times.filter(|&&at| now.since(at) < limit).count(), others.len())
}

/// Returns whether an entry of `term` is committed beyond the leader's last durable entry, `own`.
/// Commits of earlier terms do not count, because `own` is `None` until a new leader's first fsync
/// completes.
fn lags_commit(own: Option<LogId>, committed: Option<LogId>, term: u64) -> bool {
    let committed = committed.filter(|id| id.leader_id == committed_leader(term));
    own.map(|id| id.index) < committed.map(|id| id.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_id;

    #[test]
    fn new_leader_lags_only_after_a_commit_in_its_own_term() {
        assert!(!lags_commit(None, Some(log_id(2, 40)), 3));
        assert!(lags_commit(None, Some(log_id(3, 41)), 3));
        assert!(lags_commit(Some(log_id(3, 41)), Some(log_id(3, 42)), 3));
        assert!(!lags_commit(Some(log_id(3, 42)), Some(log_id(3, 42)), 3));
    }
}
