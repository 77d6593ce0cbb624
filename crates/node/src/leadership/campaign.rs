//! Decides when this server campaigns, and when it votes against its leader.
//!
//! Raft's own election timer waits for the leader lease to expire. A server campaigns earlier if
//! the leader has failed or a vote has split. Every campaign starts with a pre-vote, and a server
//! that still receives heartbeats does not vote, so one partitioned follower has no effect.
//!
//! All campaigns pass [`Campaign::is_held`]. If storing a vote takes longer than the election
//! timeout, each campaign would otherwise invalidate the votes that are still being written.

use std::ops::Range;
use std::time::Duration;

use super::{Action, Defect, Event, Fitness, Settings, View};
use crate::{Monotonic, NodeId, Timers};

/// The longest time for which slow work holds campaigns back.
const HOLD_MAX: Duration = Duration::from_secs(10);

/// The minimum time that the other candidate of a split vote has to win.
const SPLIT_DELAY_MIN: Duration = Duration::from_millis(100);

/// A witness campaigns after this many maximum election timeouts without a leader.
const WITNESS_TIMEOUTS: u32 = 5;

/// Returns whether two steps of this duration exceed the election timeout.
pub(crate) fn delays_elections(timers: &Timers, took: Duration) -> bool {
    took * 2 >= timers.election_min
}

/// How to handle a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteDecision {
    Withhold,
    /// Let Raft decide.
    Consider,
    /// End the lease of this leader, and then let Raft decide.
    EndLease(NodeId),
}

/// A round in which the followers of a failed leader campaign one after another.
struct Round {
    /// This server's turn. It campaigns repeatedly, because others may notice the failure later.
    turn: Range<Monotonic>,
    end: Monotonic,
    leader_reconnects: u64,
}

#[derive(Default)]
pub(super) struct Campaign {
    /// A restarted server has forgotten the lease that it granted, and abstains until this time.
    admitted_at: Option<Monotonic>,
    is_single_voter: bool,
    jitter: u8,
    /// The time of the next campaign.
    due: Option<Monotonic>,
    /// Whether Raft has yet to process the latest campaign.
    is_queued: bool,
    is_saving_vote: bool,
    vote_time: Duration,
    /// The time by which the candidate of this server's latest vote should have won.
    voting_until: Monotonic,
    /// Until this time, the leader's heartbeats may be unread or delayed by slow entries.
    busy_until: Monotonic,
    resigned_until: Monotonic,
    /// Silence of the leader before this time does not count.
    listening_since: Monotonic,
    leader_deadline: Option<Monotonic>,
    refused_in: Option<u64>,
    round: Option<Round>,
    lease_ended: Option<Monotonic>,
    split_term: u64,
    has_retried_split: bool,
    /// When a candidate last lacked one of this server's entries.
    candidate_lagged_at: Option<Monotonic>,
    witness_waits_since: Monotonic,
}

impl Campaign {
    pub(super) fn handle(&mut self, settings: &Settings, now: Monotonic, event: Event) {
        let is_slow = |took| delays_elections(&settings.timers, took);
        let election_min = settings.timers.election_min;
        match event {
            Event::Admitted(delay) => {
                (self.admitted_at, self.witness_waits_since) = (Some(now.plus(delay)), now);
            }
            Event::LeaderRefused(term) => self.refused_in = Some(term),
            Event::VoteSplit(term) => self.split_term = self.split_term.max(term),
            Event::CandidateLags => self.candidate_lagged_at = Some(now),
            Event::CampaignStarted => self.is_queued = false,
            Event::SavingVote => self.is_saving_vote = true,
            Event::VoteSaved(took) => {
                (self.is_saving_vote, self.vote_time) = (false, took);
                if is_slow(took) {
                    // An election needs four writes.
                    let hold = (4 * (took + self.part_of(took))).min(HOLD_MAX);
                    self.voting_until = self.voting_until.max(now.plus(hold));
                }
            }
            // The slow write was a stall that is over.
            Event::VoteSavedAgain(took) if !is_slow(took) => {
                let hold = (4 * took).max(election_min / 2);
                self.voting_until = self.voting_until.min(now.plus(hold + self.part_of(hold)));
                self.vote_time = took;
            }
            Event::Busy(took) if self.admitted_at.is_some() => {
                let hold = (election_min + 2 * took).min(HOLD_MAX);
                self.busy_until = self.busy_until.max(now.plus(hold));
            }
            _ => {}
        }
    }

    /// Returns a random part of `time`.
    fn part_of(&self, time: Duration) -> Duration {
        time * u32::from(self.jitter) / 256
    }

    /// Cancels the plans for the previous leader or term.
    pub(super) fn begin_epoch(&mut self, now: Monotonic) {
        (self.due, self.round, self.leader_deadline) = (None, None, None);
        (self.listening_since, self.has_retried_split) = (now, false);
    }

    pub(super) const fn hold_until(&mut self, until: Monotonic) {
        self.resigned_until = until;
    }

    pub(super) fn takes_part(&self, now: Monotonic) -> bool {
        self.admitted_at.is_some_and(|at| now >= at)
    }

    fn held_until(&self) -> Monotonic {
        self.voting_until.max(self.busy_until).max(self.resigned_until)
    }

    fn is_held(&self, now: Monotonic, fitness: Fitness) -> bool {
        // Raft would campaign after the write, and depose the candidate that it has just elected.
        let is_writing = self.is_saving_vote || fitness.has(Defect::StalledDisk);
        !self.takes_part(now) || (!self.is_single_voter && (is_writing || now < self.held_until()))
    }

    pub(super) fn allows_election_timer(
        &self,
        settings: &Settings,
        now: Monotonic,
        fitness: Fitness,
    ) -> bool {
        !self.is_held(now, fitness) && (self.is_single_voter || !settings.is_witness())
    }

    pub(super) fn timers(&self) -> impl Iterator<Item = Monotonic> {
        let round_end = self.round.as_ref().map(|round| round.end);
        let held = Some(self.held_until());
        [self.due, self.leader_deadline, round_end, self.admitted_at, held].into_iter().flatten()
    }

    pub(super) fn poll(
        &mut self,
        settings: &Settings,
        now: Monotonic,
        view: &View,
        fitness: Fitness,
        actions: &mut Vec<Action>,
    ) {
        (self.is_single_voter, self.jitter) = (view.is_single_voter, view.jitter);
        if view.leader == Some(settings.id) || !view.voters.contains(&settings.id) {
            self.witness_waits_since = now;
            return;
        }
        match view.leader {
            Some(leader) => actions.extend(self.watch_leader(settings, now, view, leader)),
            None => self.retry_split_vote(now, view),
        }
        let mut is_due = self.due.is_some_and(|due| now >= due);
        if is_due {
            let next = now.plus((settings.timers.heartbeat / 2).max(view.round_trip_max * 5 / 4));
            self.due = self.round.as_ref().filter(|it| it.turn.contains(&next)).map(|_| next);
        }
        if settings.is_witness() {
            is_due = self.is_witness_needed(settings, now, view);
        }
        if is_due && !self.is_queued && !self.is_held(now, fitness) {
            (self.is_queued, self.witness_waits_since) = (true, now);
            actions.push(Action::Campaign);
        }
    }

    /// A witness campaigns if its leader has failed and a candidate lags, in whichever order it
    /// learns of the two, or after a long time without a leader.
    fn is_witness_needed(&mut self, settings: &Settings, now: Monotonic, view: &View) -> bool {
        let is_recent = |at| now.since(at) < view.failure_timeout / 2;
        let led_at = view.led_at.unwrap_or_default();
        let has_leader_failed =
            !is_recent(led_at) || (view.leader.is_some() && self.lease_ended >= Some(led_at));
        let waited = now.since(led_at.max(self.witness_waits_since));
        (has_leader_failed && self.candidate_lagged_at.take().is_some_and(is_recent))
            || waited >= WITNESS_TIMEOUTS * settings.timers.election_max
    }

    /// Starts a round if the leader has exited or is silent.
    fn watch_leader(
        &mut self,
        settings: &Settings,
        now: Monotonic,
        view: &View,
        leader: NodeId,
    ) -> Option<Action> {
        let Timers { heartbeat, election_max, .. } = settings.timers;
        if let Some(round) = &self.round {
            if now < round.end && round.leader_reconnects == view.leader_reconnects {
                return None;
            }
            self.begin_epoch(now);
        }
        // A server that was stalled may have unread messages from the leader.
        if self.leader_deadline.take().is_some_and(|at| now.since(at) > heartbeat) {
            self.listening_since = now;
        }
        let contact = view.leader_contact.unwrap_or_default().max(self.listening_since);
        let deadline = contact.plus(view.failure_timeout);
        if self.refused_in.take() != Some(view.term) && now < deadline {
            self.leader_deadline = Some(deadline);
            return None;
        }
        // A turn covers a pre-vote and a vote, including the vote's disk write.
        let length = (3 * view.round_trip_max).min(election_max).max(2 * heartbeat);
        let followers = view.voters.iter().filter(|&&voter| voter != leader);
        let earlier = followers.clone().filter(|&&voter| voter < settings.id);
        let start = now.plus(earlier.map(|_| length).sum());
        self.round = Some(Round {
            turn: start..start.plus(length),
            end: now.plus(followers.map(|_| length).sum()),
            leader_reconnects: view.leader_reconnects,
        });
        (self.due, self.lease_ended) = (Some(start), Some(now));
        Some(Action::EndLease(leader))
    }

    fn retry_split_vote(&mut self, now: Monotonic, view: &View) {
        if self.split_term >= view.term.max(1) && !self.has_retried_split {
            let delay = SPLIT_DELAY_MIN.max(2 * view.round_trip_max + 2 * self.vote_time);
            self.due = Some(now.plus(delay + self.part_of(2 * delay)));
            self.has_retried_split = true;
        }
    }

    pub(super) fn vote(
        &mut self,
        settings: &Settings,
        now: Monotonic,
        view: &View,
        (candidate, term): (NodeId, u64),
    ) -> VoteDecision {
        let Some((leader, contact)) = view.leader.zip(view.leader_contact) else {
            return VoteDecision::Consider;
        };
        let gap = now.since(contact);
        let was_busy = now < self.busy_until.max(self.voting_until);
        // The candidate has been without heartbeats for even longer.
        let is_overdue = gap >= view.failure_timeout / 2 && !was_busy;
        // A leader campaigns only after it has stepped down, for example after a failed transfer.
        if is_overdue || (candidate == leader && term > view.term) {
            self.lease_ended = Some(now);
            return VoteDecision::EndLease(leader);
        }
        // Raft does not renew a lease that was ended early, even if the leader resumes sending.
        let is_renewed = self.lease_ended.is_some_and(|ended| contact > ended);
        match is_renewed && gap < settings.timers.election_max {
            true => VoteDecision::Withhold,
            false => VoteDecision::Consider,
        }
    }
}
