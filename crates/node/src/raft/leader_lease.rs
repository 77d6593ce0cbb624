//! The leader lease, which is valid while a quorum has responded recently.
//!
//! openraft rejects a proposal if the last quorum response is older than the maximum election
//! timeout, since another node may be the leader by then. This also happens after a stall or a slow
//! entry, when fresh responses are only one round trip away. A proposal therefore waits for up to
//! one more timeout. The wait is measured from when the expiry was first noticed, so a partitioned
//! leader still rejects proposals promptly.

use openraft::async_runtime::WatchReceiver;
use openraft_rt::Instant;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::Monotonic;
use crate::raft::consensus::Consensus;

/// How long the leader has been without a quorum.
#[derive(Default)]
pub(crate) struct LeaderLease {
    /// When the leader noticed that its lease had expired.
    expired_since: Mutex<Option<Monotonic>>,
    /// When the leader started sending heartbeats without a quorum.
    no_quorum_since: Mutex<Option<Monotonic>>,
}

/// A leader without a quorum sends heartbeats for one election timeout out of every four.
const HEARTBEAT_PERIODS: u32 = 4;

impl LeaderLease {
    /// Resets the timers at the start of a term or after a quorum response.
    pub(crate) fn reset(&self) {
        *self.expired_since.lock() = None;
        *self.no_quorum_since.lock() = None;
    }
}

impl Consensus {
    /// Waits until the leader lease is valid or the time to renew it has passed. Usually returns
    /// immediately. openraft still decides whether a proposal is accepted.
    pub(crate) async fn await_quorum(&self) {
        if self.has_quorum() || self.leading().is_none() {
            return;
        }
        let (now, time_limit) = (self.context.now(), self.context.config.timers.election_max);
        let expired_since = *self.leader_lease.expired_since.lock().get_or_insert(now);
        let Some(left) = time_limit.checked_sub(now.since(expired_since)) else { return };
        let renewed = async {
            let mut metrics = self.raft().data_metrics();
            while !self.has_quorum() && metrics.changed().await.is_ok() {}
        };
        // After the timeout, openraft rejects the proposal.
        let _ = timeout(left, renewed).await;
    }

    /// Returns whether the leader should send heartbeats now. Heartbeats from a leader without a
    /// quorum would stop its remaining followers from electing a new leader. Such a leader
    /// therefore periodically pauses its heartbeats for longer than an election timeout. Before the
    /// first pause, it keeps sending for one more timeout, in case it lost the quorum only because
    /// it was stalled.
    pub(crate) fn may_send_heartbeats(&self) -> bool {
        // If all disks have stalled, followers that are back in contact cannot elect anyone.
        if self.has_quorum() || (self.storage.is_stalled() && self.active_leader().is_some()) {
            return true;
        }
        let (now, period) = (self.context.now(), self.context.config.timers.election_max);
        let since = *self.leader_lease.no_quorum_since.lock().get_or_insert(now);
        now.since(since).as_nanos() % (period * HEARTBEAT_PERIODS).as_nanos() < period.as_nanos()
    }

    /// Returns whether this leader receives messages from a majority, but has long had no responses
    /// to its own. It cannot commit, although it has not noticed a partition.
    pub(crate) fn is_unanswered(&self) -> bool {
        let since = *self.leader_lease.no_quorum_since.lock();
        since.is_some_and(|since| self.context.now().since(since) >= self.context.peer_timeout())
            && self.active_leader() == Some(self.context.config.id)
            && !self.has_quorum()
    }

    /// Returns whether a quorum has responded within the lease.
    pub(crate) fn has_quorum(&self) -> bool {
        let newest = {
            let metrics = self.raft().data_metrics();
            metrics.borrow_watched().last_quorum_acked
        };
        let is_new =
            newest.is_some_and(|at| at.elapsed() < self.context.config.timers.election_max);
        if is_new {
            self.leader_lease.reset();
        }
        is_new || self.is_single_voter()
    }
}
