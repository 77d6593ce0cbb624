//! Connects openraft and the peer protocol to the [leadership policy](crate::leadership).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::{TransferLeaderRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::NodeId;
use crate::context::Context;
use crate::leadership::{Event, Fitness, Policy, Settings, View, VoteDecision, delays_elections};
use crate::raft::Types;
use crate::raft::codec::VoteCall;
use crate::raft::consensus::{Consensus, Leadership};

/// How long a candidate waits for a vote, which the voter must persist first.
pub(crate) const VOTE_WAIT: Duration = Duration::from_secs(60);

/// The policy of a running node.
pub(super) struct SharedPolicy {
    policy: Mutex<Policy>,
    reported: Notify,
}

impl SharedPolicy {
    pub(super) fn new(context: &Context) -> Self {
        let policy = Policy::new(Settings::of(&context.config), context.now());
        Self { policy: Mutex::new(policy), reported: Notify::new() }
    }
}

impl Consensus {
    /// Calls `access`, which must not acquire a lock. Then starts or stops openraft's election
    /// timer at once, because it could fire before the policy's task runs.
    pub(crate) fn with_policy<T>(&self, access: impl FnOnce(&mut Policy) -> T) -> T {
        let mut policy = self.policy.policy.lock();
        let result = access(&mut policy);
        if let Some(raft) = self.raft.get() {
            raft.runtime_config().elect(policy.allows_election_timer(self.context.now()));
        }
        result
    }

    pub(crate) fn report(&self, event: Event) {
        self.with_policy(|policy| policy.handle(self.context.now(), event));
        self.policy.reported.notify_one();
    }

    /// Waits until an event has been reported.
    pub(crate) async fn reported(&self) {
        self.policy.reported.notified().await;
    }

    pub(crate) fn fitness(&self) -> Fitness {
        self.policy.policy.lock().fitness()
    }

    /// Returns the part of the policy's view that every server has.
    pub(crate) fn view(&self) -> View {
        let Leadership { leader, term } = self.leadership();
        let voters = self.voters().unwrap_or_default();
        let followers: Vec<_> = voters.iter().copied().filter(|&id| Some(id) != leader).collect();
        View {
            leader,
            term,
            is_single_voter: voters == [self.context.config.id],
            voters,
            has_active_leader: self.active_leader().is_some(),
            led_at: self.presence.led_at(),
            leader_contact: leader.and_then(|leader| self.presence.last_followed(leader)),
            leader_reconnects: leader.map_or(0, |leader| self.presence.reconnects(leader)),
            failure_timeout: self.leader_failure_timeout(),
            round_trip_max: self.round_trip_max(&followers),
            round_trip_median: self.round_trip_median(),
            sync_age: self.storage.sync_age(),
            is_low_on_space: self.storage.disk_space.is_low(self.context.config.id),
            jitter: self.context.environment.random.next_u64().to_le_bytes()[0],
            ..View::default()
        }
    }

    /// Returns whether openraft may handle a request for a vote or a pre-vote.
    pub(super) async fn may_vote(&self, candidate: NodeId, request: &VoteCall) -> bool {
        let (now, view) = (self.context.now(), self.view());
        let decision = self.with_policy(|policy| match policy.takes_part(now) {
            false => VoteDecision::Withhold,
            true if request.is_transfer => VoteDecision::Consider,
            true => policy.vote(now, &view, (candidate, request.term())),
        });
        if let VoteDecision::EndLease(leader) = decision {
            self.end_lease(leader).await;
        }
        decision != VoteDecision::Withhold
    }

    /// Ends the lease that this node has granted to `leader`, if it still follows that leader.
    pub(crate) async fn end_lease(&self, leader: NodeId) {
        let vote = self.vote();
        if vote.leader_id.voted_for == leader {
            // A transfer without a successor. openraft fails only if the node stops.
            let ended = TransferLeaderRequest::new(vote, leader, None);
            let _ = self.raft().handle_transfer_leader(ended).await;
        }
    }

    /// Records the response to this node's request for a vote or pre-vote in `term`.
    pub(super) fn record_vote_response(&self, term: u64, response: &VoteResponse<Types>) {
        let candidate = &response.vote.leader_id;
        if !response.vote_granted
            && !response.vote.committed
            && candidate.term >= term
            && candidate.voted_for != self.context.config.id
        {
            self.report(Event::VoteSplit(candidate.term));
        }
    }

    /// Records the time that it took to persist a vote. A slow write may be a stall that is over,
    /// so `repeat` starts another one.
    pub(super) fn record_vote_time<F>(self: &Arc<Self>, took: Duration, repeat: impl FnOnce() -> F)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        self.report(Event::VoteSaved(took));
        let timers = &self.context.config.timers;
        if !delays_elections(timers, took) || self.is_single_voter() {
            return;
        }
        tracing::warn!(
            took_ms = took.as_millis(),
            election_timeout_ms = timers.election_min.as_millis(),
            "persisting a vote was slow, which delays elections: increase the election timeout to \
             avoid unnecessary elections"
        );
        let (own, begun, repeated) = (Arc::clone(self), self.context.now(), repeat());
        self.context.spawn(async move {
            if repeated.await.is_ok() {
                own.report(Event::VoteSavedAgain(own.context.now().since(begun)));
            }
        });
    }

    pub(super) fn record_apply_time(&self, took: Duration) {
        if delays_elections(&self.context.config.timers, took) {
            self.report(Event::Busy(took));
        }
    }
}
