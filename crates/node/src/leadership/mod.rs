//! Decides when this server campaigns, votes, steps down and transfers leadership.
//!
//! [`Policy`] performs no I/O. It receives [`Event`]s and a [`View`] of the node, and returns
//! [`Action`]s, which one task executes. Its decisions affect only availability: Raft is safe
//! whenever an election starts.

mod campaign;
mod fitness;
mod inputs;
mod preference;
#[cfg(test)]
mod scripts;
mod step_down;

use std::time::Duration;

use self::campaign::Campaign;
pub(crate) use self::campaign::{VoteDecision, delays_elections};
pub use self::fitness::Defect;
pub(crate) use self::fitness::Fitness;
pub(crate) use self::inputs::{Event, Settings, SurveyResult, View, Voter};
use self::preference::Preference;
pub(crate) use self::step_down::Obstacle;
use self::step_down::StepDown;
use crate::storage::SLOW_SYNC;
use crate::{Monotonic, NodeId};

/// The longest interval between two calls of [`Policy::poll`].
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A longer gap between two calls of [`Policy::poll`] means that the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Work that the policy requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// End the lease that this server has granted to this leader.
    EndLease(NodeId),
    /// Start a pre-vote, and report [`Event::CampaignStarted`].
    Campaign,
    /// Look for a voter that could commit, and report [`Event::Surveyed`].
    Survey(Obstacle),
    /// Send large packets to the voters, and report [`Event::PacketsTested`].
    TestPackets,
    /// Hand over to a voter that passed the survey, and report [`Event::StepDownEnded`].
    StepDown(NodeId),
    /// Hand over to a preferred voter if it is fit, and report [`Event::PreferenceEnded`].
    Prefer(NodeId),
}

/// The leadership policy of one server.
pub(crate) struct Policy {
    settings: Settings,
    /// The leader and the term at the latest poll.
    epoch: (Option<NodeId>, u64),
    polled_at: Monotonic,
    fitness: Fitness,
    campaign: Campaign,
    step_down: StepDown,
    preference: Preference,
}

impl Policy {
    pub(crate) fn new(settings: Settings, now: Monotonic) -> Self {
        Self {
            settings,
            epoch: (None, 0),
            polled_at: now,
            fitness: Fitness::default(),
            campaign: Campaign::default(),
            step_down: StepDown::default(),
            preference: Preference::new(&settings),
        }
    }

    /// Records an event. The next poll acts on it.
    pub(crate) fn handle(&mut self, now: Monotonic, event: Event) {
        match event {
            Event::Detected(defect, is_present) => self.fitness.set(defect, is_present),
            Event::Surveyed(result) => self.step_down.surveyed(result),
            Event::PacketsTested(arrived) => self.step_down.tested(now, arrived, &mut self.fitness),
            Event::StepDownEnded => self.step_down.transfer_ended(now),
            Event::FasterLeader(voter) => self.preference.suggest(voter),
            Event::PreferenceEnded => self.preference.transfer_ended(),
            election => self.campaign.handle(&self.settings, now, election),
        }
    }

    /// Returns the actions that are due. Call this after each event, when the leader or the term
    /// changes, and at [`Self::deadline`].
    pub(crate) fn poll(&mut self, now: Monotonic, view: &View) -> Vec<Action> {
        let settings = &self.settings;
        let leads = view.leader == Some(settings.id) && !view.is_single_voter;
        let epoch = (view.leader, view.term);
        let is_new_epoch = std::mem::replace(&mut self.epoch, epoch) != epoch;
        let was_paused = now.since(std::mem::replace(&mut self.polled_at, now)) > PAUSE_MIN;
        if is_new_epoch {
            self.campaign.begin_epoch(now);
            self.preference.begin_epoch(settings, now, leads);
        }
        // A pause of this process says nothing about its disk or its network.
        if is_new_epoch || was_paused || !leads {
            self.step_down.forget_observations(now);
        }
        self.fitness.set(Defect::StalledDisk, view.sync_age > SLOW_SYNC && !was_paused);
        self.fitness.set(Defect::LowSpace, view.is_low_on_space);

        let mut actions = Vec::new();
        self.campaign.poll(settings, now, view, self.fitness, &mut actions);
        if leads {
            let action = self.step_down.lead(settings, now, view, &mut self.fitness);
            if let Some(Action::StepDown(_)) = action {
                // Entries that only this server has would let it win the election again.
                self.campaign.hold_until(now.plus(2 * view.failure_timeout));
            }
            actions.extend(action);
            if !self.step_down.is_transferring() {
                actions.extend(self.preference.poll(settings, now, view));
            }
        } else {
            actions.extend(self.step_down.follow(now, view, &mut self.fitness));
        }
        self.fitness.follows_leader = view.has_active_leader && view.leader != Some(settings.id);
        actions
    }

    /// Returns when the next poll is due.
    pub(crate) fn deadline(&self) -> Monotonic {
        let timers = self.campaign.timers().filter(|at| *at > self.polled_at);
        timers.fold(self.polled_at.plus(POLL_INTERVAL), Monotonic::min)
    }

    /// Returns whether Raft's own election timer may start a campaign.
    pub(crate) fn allows_election_timer(&self, now: Monotonic) -> bool {
        self.campaign.allows_election_timer(&self.settings, now, self.fitness)
    }

    /// Returns whether this server has run for long enough to know whether there is a leader.
    pub(crate) fn takes_part(&self, now: Monotonic) -> bool {
        self.campaign.takes_part(now)
    }

    /// Decides on a candidate's request for a vote in `term`, other than for a transfer.
    pub(crate) fn vote(
        &mut self,
        now: Monotonic,
        view: &View,
        (candidate, term): (NodeId, u64),
    ) -> VoteDecision {
        self.campaign.vote(&self.settings, now, view, (candidate, term))
    }

    pub(crate) const fn fitness(&self) -> Fitness {
        self.fitness
    }

    /// Returns since when this leader has had entries that wait to be committed.
    pub(crate) const fn uncommitted_since(&self) -> Option<Monotonic> {
        self.step_down.uncommitted_since()
    }

    /// Returns how long a voter must be preferable before it receives the leadership.
    pub(crate) const fn transfer_delay(&self) -> Duration {
        self.preference.delay()
    }
}
