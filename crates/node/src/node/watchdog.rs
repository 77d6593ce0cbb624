//! Background monitoring of stuck or full disks, request timeouts, snapshot triggers and openraft
//! failures.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::members::{leadership_transfer, membership};
use crate::node::Node;
use crate::node::commit_latency::CommitLatency;
use crate::raft::{LogId, committed_leader};
use crate::{Fault, Monotonic, Unavailable};

/// The interval between watchdog checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A gap longer than this between checks means that the process was stalled.
const STALL_MIN: Duration = Duration::from_secs(1);

/// The number of entries preceding a snapshot that are kept in the log, so that peers that lag
/// slightly can catch up. At 64 KiB each, these entries take at most 25% of the log written between
/// two snapshots.
const ENTRIES_KEPT: u64 = 256;

/// Interval between two checks of the free disk space.
const DISK_SPACE_INTERVAL: Duration = Duration::from_secs(2);

/// The leader transfers leadership if an fsync takes this long and the other nodes' disks are
/// faster.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// How long the other nodes must have stored more of the log than the leader before leadership is
/// transferred. They must also have been ahead for 75% of the slow fsync, and have committed their
/// latest entry within that time. If all disks are slow, any node may be ahead by a whole fsync,
/// and a leader change would cost several fsyncs.
const AHEAD_MIN: Duration = Duration::from_millis(500);

/// The node stops if an fsync takes this long, so that the cluster continues without it.
const STUCK_SYNC: Duration = Duration::from_secs(5);

/// Interval between two warnings about a slow disk.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the checks until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let now = node.context.now();
    let mut watchdog = Watchdog {
        last: now,
        running_since: now,
        outpaced_since: None,
        commit_latency: CommitLatency::default(),
        warned_at: None,
    };
    loop {
        sleep(CHECK_INTERVAL).await;
        watchdog.check(&node);
    }
}

/// State carried between watchdog checks.
struct Watchdog {
    last: Monotonic,
    /// When the process last resumed from a stall.
    running_since: Monotonic,
    /// The time since which the other nodes have stored more of the log than this leader.
    outpaced_since: Option<Monotonic>,
    commit_latency: CommitLatency,
    /// When the last warning about a slow disk was logged.
    warned_at: Option<Monotonic>,
}

impl Watchdog {
    fn check(&mut self, node: &Arc<Node>) {
        let now = node.context.now();
        if now.since(self.last) > STALL_MIN {
            // The log thread was stalled too, so do not attribute the delay to the disk.
            self.running_since = now;
        }
        self.last = now;
        self.outpaced_since = is_outpaced(node).then(|| self.outpaced_since.unwrap_or(now));
        self.sample_commit_latency(node);
        self.check_disk(node);
        check_requests(node);
    }

    fn sample_commit_latency(&mut self, node: &Node) {
        let metrics = node.consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.cluster_committed.map(|id| id.index);
        self.commit_latency.sample(self.last, metrics.last_log_index, committed);
    }

    /// Detects slow and stuck fsyncs. Heartbeats do not wait for the disk, so a leader with a stuck
    /// disk would otherwise remain leader without storing committed entries.
    fn check_disk(&mut self, node: &Arc<Node>) {
        let fatal = node.consensus.raft().metrics().borrow_watched().running_state.clone().err();
        if let Some(fatal) = fatal {
            node.consensus.fail_raft(&fatal);
        }
        let stats = node.storage.log.stats();
        if let Some(fault) = stats.fault {
            node.context.fail(fault);
        }
        let Some(age) = stats.sync_age else { return };
        // Exclude the time during which the process was stalled.
        let age = age.min(self.last.since(self.running_since));
        if age <= SLOW_SYNC {
            return;
        }
        let ahead = self.outpaced_since.map_or(Duration::ZERO, |since| self.last.since(since));
        if let Some(observer) = &node.context.environment.observer
            && (AHEAD_MIN..age * 3 / 4).contains(&ahead)
        {
            observer.reached("leader-briefly-outpaced");
        }
        if age > STUCK_SYNC && !node.consensus.is_single_voter() {
            node.context.fail(Fault::StuckDisk { seconds: age.as_secs() });
        } else if ahead >= AHEAD_MIN.max(age * 3 / 4)
            && self.commit_latency.is_within(age * 3 / 4)
            && node.consensus.leading().is_some()
            && !node.consensus.is_single_voter()
        {
            tracing::warn!(seconds = age.as_secs(), "an fsync is slow: transferring leadership");
            let admin = Arc::clone(&node.admin);
            node.context.spawn(async move {
                // If no voter can take over now, the next check tries again.
                let _ =
                    membership::change(&admin, leadership_transfer::transfer_request(&admin, None))
                        .await;
            });
        } else if self.warned_at.is_none_or(|at| self.last.since(at) >= WARN_INTERVAL) {
            self.warned_at = Some(self.last);
            tracing::warn!(seconds = age.as_secs(), "an fsync is slow: requests are delayed");
        }
    }
}

/// Returns whether a majority has stored more of the log than this leader has.
fn is_outpaced(node: &Node) -> bool {
    let metrics = node.consensus.raft().metrics();
    let metrics = metrics.borrow_watched();
    let Some(written) = &metrics.replication else { return false };
    let own = written.get(&node.context.config.id).copied().flatten();
    lags_commit(own, metrics.cluster_committed, metrics.current_term)
}

/// Returns whether an entry of `term` is committed beyond the leader's last durable entry, `own`.
/// Commits of earlier terms do not count, because `own` is `None` until a new leader's first fsync
/// completes.
fn lags_commit(own: Option<LogId>, committed: Option<LogId>, term: u64) -> bool {
    let committed = committed.filter(|id| id.leader_id == committed_leader(term));
    own.map(|id| id.index) < committed.map(|id| id.index)
}

/// Polls the free disk space. Runs as a separate task because a stuck disk could block it.
pub(crate) async fn watch_disk_space(node: Arc<Node>) {
    loop {
        sleep(DISK_SPACE_INTERVAL).await;
        check_disk_space(&node).await;
    }
}

/// Fails requests that have waited too long for a leader or for their outcome. If a leader is
/// reachable, the delay is attributed to a slow disk and a longer timeout applies.
fn check_requests(node: &Node) {
    let is_slow = node.tracker.is_served();
    let time_limit = node.context.request_timeout();
    let time_limit = if is_slow { time_limit.max(STUCK_SYNC) } else { time_limit };
    let queued_bytes = node.proposer.batcher.queued_bytes();
    let (unproposed, unknown) = node.proposer.batcher.take_late(node.context.now(), time_limit);
    let why = match is_slow {
        true => Unavailable::Overloaded { queued_bytes },
        false => node.admin.no_quorum(),
    };
    node.consensus.fail_all(&unproposed, &why);
    node.consensus.fail_all(&unknown, &Unavailable::Unknown);
}

/// Refreshes the free disk space of the data directory.
async fn check_disk_space(node: &Node) {
    let (disk, directory) =
        (Arc::clone(&node.context.environment.disk), node.context.config.data_dir.clone());
    let query = node.context.environment.run(move || disk.free_bytes(&directory));
    let Ok(free_bytes) = query.await else { return };
    let voters = || node.consensus.voters();
    node.storage.disk_space.set_own(&node.context.config, free_bytes, &voters);
}

/// Takes a snapshot whenever enough log has been applied.
pub(crate) async fn take_snapshots(node: Arc<Node>) {
    loop {
        node.storage.snapshots.due.notified().await;
        if let Err(fatal) = node.consensus.raft().trigger().snapshot().await {
            node.consensus.fail_raft(&fatal);
        }
    }
}

/// Purges the log after each snapshot, except for the last [`ENTRIES_KEPT`] entries.
///
/// openraft's automatic purge policy is not used. If
/// [`NodeHandle::snapshot`](crate::NodeHandle::snapshot) has requested a purge up to a later index,
/// that policy would lower the index again. An explicitly requested purge can only raise it.
pub(crate) async fn purge_log(node: Arc<Node>) {
    let raft = node.consensus.raft();
    let mut snapshots = raft.watch_snapshot_progress();
    while let Ok(snapshot) = snapshots.next().await {
        if let Some(index) = snapshot.and_then(|last| last.index.checked_sub(ENTRIES_KEPT))
            && let Err(fatal) = raft.trigger().purge_log(index).await
        {
            node.consensus.fail_raft(&fatal);
        }
    }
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
