//! Replaces a failed leader before its lease expires.
//!
//! A follower ends the leader lease if the leader's host refuses connections, which means that the
//! process has exited, or if the leader sends nothing for [`Consensus::leader_failure_timeout`].
//! The voters then campaign one after another.
//!
//! - **Stability.** A server that still receives heartbeats does not vote, and pre-vote prevents
//!   elections without majority support. A single partitioned follower therefore has no effect.
//! - **Safety.** No client guarantee depends on the lease. A leader confirms a session heartbeat or
//!   serves a read only after a quorum has acknowledged a later message.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::NodeId;
use crate::raft::consensus::Consensus;

/// Monitors `leader` and starts an election if it fails. `refused` is notified when the leader's
/// host refuses a connection.
pub(crate) async fn replace(consensus: &Arc<Consensus>, leader: NodeId, refused: &Notify) {
    let mut is_logged = false;
    loop {
        tokio::select! {
            () = refused.notified() => {}
            () = leader_timeout(consensus, leader) => if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(leader, "leader timed out: electing a new leader");
            }
        }
        elect_next(consensus, leader).await;
    }
}

/// Waits until the leader has sent nothing for the leader failure timeout.
async fn leader_timeout(consensus: &Consensus, leader: NodeId) {
    let mut followed = consensus.context.now();
    loop {
        let last_contact = consensus.presence.last_followed(leader);
        let last_contact = last_contact.map_or(followed, |last_contact| last_contact.max(followed));
        let before = consensus.context.now();
        let left = consensus.leader_failure_timeout().saturating_sub(before.since(last_contact));
        if left.is_zero() {
            return;
        }
        sleep(left).await;
        let now = consensus.context.now();
        if now.since(before) > left + consensus.context.config.timers.heartbeat {
            // This node was stalled and may have unread messages from the leader.
            followed = now;
        }
    }
}

/// Campaigns during this node's time slot. Returns after the last voter's slot, or when the leader
/// reconnects.
async fn elect_next(consensus: &Arc<Consensus>, leader: NodeId) {
    let mut voters = consensus.voters().unwrap_or_default();
    voters.retain(|&voter| voter != leader);
    let own = consensus.context.config.id;
    let Some(rank) = voters.iter().position(|&voter| voter == own) else { return };
    let round_trip = consensus.round_trip_max(&voters);
    let heartbeat = consensus.context.config.timers.heartbeat;
    // A slot covers a pre-vote and a vote, including the vote's disk write.
    let turn = (3 * round_trip).min(consensus.context.config.timers.election_max);
    let turn = turn.max(2 * heartbeat);
    let count = |count| u32::try_from(count).unwrap_or(u32::MAX);
    let reconnects = consensus.presence.reconnects(leader);
    let election = async {
        consensus.end_lease(leader).await;
        sleep(turn * count(rank)).await;
        campaign(consensus, leader, turn, (heartbeat / 2).max(round_trip * 5 / 4)).await;
        sleep(turn * count(voters.len() - rank - 1)).await;
    };
    tokio::select! {
        () = election => {}
        () = consensus.presence.await_reconnect(leader, reconnects) => {}
    }
}

/// Campaigns for the duration `turn`. Other voters may detect the leader's failure later than this
/// node does. The campaign is therefore repeated after each `pause`, until they vote or follow
/// another candidate.
async fn campaign(consensus: &Consensus, leader: NodeId, turn: Duration, pause: Duration) {
    let begun = consensus.context.now();
    while let Some(left) = turn.checked_sub(consensus.context.now().since(begun))
        && !left.is_zero()
    {
        if consensus.may_campaign() && consensus.leadership().leader == Some(leader) {
            // openraft only fails if the node stops.
            let _ = consensus.raft().trigger().elect(true).await;
            // Wait for openraft, so that triggers do not pile up behind a slow disk.
            let _ = consensus.raft().with_raft_state(|_| ()).await;
        }
        sleep(pause.min(left)).await;
    }
}

/// Called before handling a request from `candidate` for a vote in `term`. Returns `false` if this
/// node's leader is still active.
pub(crate) async fn may_vote(consensus: &Consensus, candidate: NodeId, term: u64) -> bool {
    let own = consensus.context.config.id;
    let leader = consensus.leadership().leader.filter(|&leader| leader != own);
    let last_contact =
        leader.and_then(|leader| Some((leader, consensus.presence.last_followed(leader)?)));
    let Some((leader, last_contact)) = last_contact else { return true };
    let gap = consensus.context.now().since(last_contact);
    // After a busy period, the leader's heartbeats may still be unread.
    let was_busy = *consensus.no_election_until.lock() > consensus.context.now();
    // The candidate has been without heartbeats for even longer.
    let is_overdue = gap >= consensus.leader_failure_timeout() / 2 && !was_busy;
    // A leader campaigns only after it has stepped down, for example after a failed transfer.
    let has_resigned = candidate == leader && term > consensus.leadership().term;
    if is_overdue || has_resigned {
        consensus.end_lease(leader).await;
        return true;
    }
    // openraft does not renew a lease that was ended early, so enforce it here if the leader has
    // resumed sending.
    let is_renewed = consensus.lease_ended.lock().is_some_and(|ended| last_contact > ended);
    !is_renewed || gap >= consensus.context.config.timers.election_max
}

impl Consensus {
    /// Returns whether this node may start an election now.
    pub(crate) fn may_campaign(&self) -> bool {
        // openraft would start the campaign after the write, in spite of any backoff. It could then
        // depose the candidate for which this node has just voted.
        if self.is_saving_vote.load(Ordering::Relaxed) {
            if let Some(observer) = &self.context.environment.observer {
                observer.reached("campaign-skipped-while-voting");
            }
            return false;
        }
        self.context.config.leader_priority > 0
            && *self.no_election_until.lock() <= self.context.now()
    }

    /// Returns whether this follower has been without a leader for long enough to grant votes.
    pub(crate) fn misses_leader(&self) -> bool {
        let is_overdue = |led| self.context.now().since(led) >= self.leader_failure_timeout() / 2;
        self.leading().is_none() && self.presence.led_at().is_none_or(is_overdue)
    }

    /// Ends the lease that this node has granted to `leader`, if this node still follows that
    /// leader.
    async fn end_lease(&self, leader: NodeId) {
        let vote = self.vote();
        if vote.leader_id.voted_for == leader {
            *self.lease_ended.lock() = Some(self.context.now());
            // A transfer without a successor.
            let ended = TransferLeaderRequest::new(vote, leader, None);
            let _ = self.raft().handle_transfer_leader(ended).await;
        }
    }

    /// Returns the highest known round-trip time to any of `nodes`.
    pub(crate) fn round_trip_max(&self, nodes: &[NodeId]) -> Duration {
        let round_trips = self.round_trips.lock();
        nodes.iter().filter_map(|node| round_trips.get(node)).max().copied().unwrap_or_default()
    }
}
