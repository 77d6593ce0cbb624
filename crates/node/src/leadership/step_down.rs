//! The rule for a leader that exchanges heartbeats but cannot work, which Raft never replaces:
//! *if client work cannot commit, and another voter proves that it could, hand over.*
//!
//! The obstacle must last throughout the proof, so a fault that all servers share causes no
//! transfer. Without a successor the leader stays, because it still renews sessions, whereas a new
//! leader renews none until it has committed an entry.

use std::time::Duration;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};

use super::{Action, Defect, Fitness, Settings, SurveyResult, View};
use crate::Monotonic;
use crate::storage::SLOW_SYNC;

/// The minimum time without commits or forwarded messages that is an obstacle.
const OUTAGE_MIN: Duration = Duration::from_secs(2);

/// The interval between surveys, and between packet tests.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum pause between transfers, each of which interrupts renewals.
const TRANSFER_PAUSE: Duration = Duration::from_secs(2);

/// The reason why client work is stuck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Uncommitted,
    Unreachable,
    LowSpace,
    SlowSync,
}

impl Obstacle {
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Uncommitted => {
                "this leader cannot commit: check the voters' disks, and the network's MTU and \
                 packet loss"
            }
            Self::Unreachable => {
                "the followers cannot connect to this leader: check its peer address and the \
                 firewall"
            }
            Self::LowSpace => "this leader rejects new work, because its disk is nearly full",
            Self::SlowSync => "an fsync is slow on this leader",
        }
    }
}

/// The action that is in progress.
#[derive(Clone, Copy, Default)]
enum Step {
    #[default]
    Idle,
    /// A survey that began at this time, and its result.
    Surveying(Monotonic, Option<SurveyResult>),
    Transferring,
    TestingPackets,
}

#[derive(Default)]
pub(super) struct StepDown {
    step: Step,
    next_attempt: Monotonic,
    /// Since when a quorum has responded to heartbeats. Raft itself handles a leader without one.
    quorum_since: Monotonic,
    committed: Option<u64>,
    /// When the commit index last advanced, or no entry was waiting for it.
    progress_at: Monotonic,
    has_waiting_entries: bool,
}

impl StepDown {
    pub(super) const fn forget_observations(&mut self, now: Monotonic) {
        (self.quorum_since, self.progress_at, self.has_waiting_entries) = (now, now, false);
    }

    pub(super) const fn uncommitted_since(&self) -> Option<Monotonic> {
        if self.has_waiting_entries { Some(self.progress_at) } else { None }
    }

    pub(super) const fn is_transferring(&self) -> bool {
        matches!(self.step, Step::Transferring)
    }

    pub(super) const fn surveyed(&mut self, result: SurveyResult) {
        if let Step::Surveying(_, pending) = &mut self.step {
            *pending = Some(result);
        }
    }

    pub(super) fn tested(&mut self, now: Monotonic, arrived: bool, fitness: &mut Fitness) {
        (self.step, self.next_attempt) = (Step::Idle, now.plus(RETRY_INTERVAL));
        if arrived {
            fitness.set(Defect::LosesPackets, false);
        }
    }

    pub(super) fn transfer_ended(&mut self, now: Monotonic) {
        (self.step, self.next_attempt) = (Step::Idle, now.plus(TRANSFER_PAUSE));
    }

    /// Applies the rule on a leader.
    pub(super) fn lead(
        &mut self,
        settings: &Settings,
        now: Monotonic,
        view: &View,
        fitness: &mut Fitness,
    ) -> Option<Action> {
        if !view.has_quorum {
            self.quorum_since = now;
        }
        let has_advanced = std::mem::replace(&mut self.committed, view.committed) != view.committed;
        self.has_waiting_entries = !has_advanced && view.committed < view.appended;
        if !self.has_waiting_entries {
            self.progress_at = now;
        }
        // The defect means that heartbeats arrive and entries do not.
        if !(self.is_transferring() || (view.has_quorum && self.has_waiting_entries)) {
            fitness.set(Defect::LosesPackets, false);
        }
        match self.step {
            Step::Idle if now >= self.next_attempt => {
                let obstacle = self.obstacle_since(now, settings, now, view)?;
                self.step = Step::Surveying(now, None);
                self.next_attempt = now.plus(RETRY_INTERVAL);
                Some(Action::Survey(obstacle))
            }
            Step::Surveying(begun, Some(SurveyResult { reaches_quorum, successor })) => {
                self.step = Step::Idle;
                #[cfg(feature = "mutations")]
                if mutated(Mutation::StepDownAfterRecovery) {
                    return successor.map(Action::StepDown);
                }
                self.obstacle_since(begun, settings, now, view)?;
                fitness.set(Defect::LosesPackets, !reaches_quorum);
                let successor = successor?;
                self.step = Step::Transferring;
                Some(Action::StepDown(successor))
            }
            _ => None,
        }
    }

    /// Returns an obstacle that existed at `begun`, and has not been interrupted since.
    fn obstacle_since(
        &self,
        begun: Monotonic,
        settings: &Settings,
        now: Monotonic,
        view: &View,
    ) -> Option<Obstacle> {
        let limit = OUTAGE_MIN.max(2 * settings.timers.election_min);
        let limit = limit.max(8 * view.round_trip_median);
        let is_overdue = |last: Monotonic| begun.since(last.max(self.quorum_since)) >= limit;
        let obstacles = [
            (Obstacle::Uncommitted, is_overdue(self.progress_at)),
            (Obstacle::Unreachable, is_overdue(view.linked_at)),
            (Obstacle::LowSpace, view.is_low_on_space),
            (Obstacle::SlowSync, view.sync_age > SLOW_SYNC + now.since(begun)),
        ];
        let (obstacle, _) = obstacles.into_iter().find(|(_, exists)| *exists)?;
        (self.quorum_since < begun).then_some(obstacle)
    }

    /// On any other server, repeats the packet test that it failed as the leader. It could not
    /// forward the batch that it failed to replicate, or any later one.
    pub(super) fn follow(
        &mut self,
        now: Monotonic,
        view: &View,
        fitness: &mut Fitness,
    ) -> Option<Action> {
        if !matches!(self.step, Step::Idle | Step::Surveying(_, Some(_))) {
            return None;
        }
        self.step = Step::Idle;
        // Without a leader, the test may fail only because a majority is down.
        if !view.has_active_leader {
            fitness.set(Defect::LosesPackets, false);
        }
        (fitness.has(Defect::LosesPackets) && now >= self.next_attempt).then(|| {
            self.step = Step::TestingPackets;
            Action::TestPackets
        })
    }
}
