//! What a user knows about a job, and the states and problems that the manual derives from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::schedule::{Schedule, Time};

/// The number of attempts that a job's history holds.
const HISTORY_MAX: usize = 20;

/// The rows of the manual's table "Job states".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Due,
    Running,
    Completed,
    Marked,
    Superseded,
    Skipped,
    Failed,
    Interrupted,
    Missed,
    Unknown,
}

impl State {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// What has happened to one scheduled time.
#[derive(Clone, Copy, Default)]
pub(super) struct Slot {
    /// The state of its last attempt that has ended, or of a mark that names it.
    pub(super) outcome: Option<State>,
    /// Whether a mark of all times up to this one, or up to a later one, has covered it.
    pub(super) is_acknowledged: bool,
    /// Whether a later run of a self-repairing job has completed.
    pub(super) is_superseded: bool,
    /// Whether a restore may have lost a run for it.
    pub(super) is_lost: bool,
    /// Whether it belongs to an earlier schedule.
    pub(super) is_foreign: bool,
    /// Whether it is no scheduled time, but the end of an earlier schedule's unrepaired period.
    pub(super) ends_schedule: bool,
}

/// An attempt in progress.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) at: Time,
    pub(super) is_hung: bool,
}

/// The problems that the views must report. Where the manual does not say whether a time belongs
/// to one problem or to another, both are optional, but the job must have some problem.
#[derive(Debug, Default)]
pub(super) struct Problems {
    pub(super) required: BTreeSet<&'static str>,
    optional: BTreeSet<&'static str>,
}

impl Problems {
    pub(super) fn admits(&self, reported: &[&str]) -> bool {
        let is_expected = |it: &&str| self.required.contains(it) || self.optional.contains(it);
        let is_healthy = self.required.is_empty() && self.optional.is_empty();

        self.required.iter().all(|it| reported.contains(it))
            && reported.iter().all(is_expected)
            && reported.is_empty() == is_healthy
    }

    fn add(&mut self, problem: &'static str, is_required: bool) {
        match is_required {
            true => self.required.insert(problem),
            false => self.optional.insert(problem),
        };
    }
}

/// Everything about a job that a backup contains. Unlike a record, it forgets no time.
#[derive(Clone)]
pub(super) struct Job {
    pub(super) now: Time,
    pub(super) schedule: Schedule,
    pub(super) is_self_repairing: bool,
    /// The scheduled times that have passed.
    pub(super) slots: BTreeMap<Time, Slot>,
    /// The time of the present schedule after which the next regular run is due.
    pub(super) handled: Time,
    /// The time of the latest regular run.
    pub(super) latest: Option<Time>,
    /// The time of the last regular attempt that has ended.
    pub(super) last_ended: Option<Time>,
    pub(super) running: Option<Attempt>,
    pub(super) pauses: Vec<Range<Time>>,
    /// The time of each attempt and mark, oldest first.
    pub(super) history: Vec<Time>,
    /// The time of a restore, until `once trust`.
    pub(super) doubt_until: Option<Time>,
    /// The time of the latest restore, or 0.
    pub(super) restored_at: Time,
    /// The latest time that `--until` has named, or 0.
    pub(super) marked_until: Time,
}

impl Job {
    /// Returns the time that a call would belong to.
    pub(super) const fn present_time(&self) -> Time {
        self.schedule.time_of(self.now)
    }

    pub(super) fn is_paused(&self, at: Time) -> bool {
        self.pauses.iter().any(|pause| pause.contains(&at))
    }

    /// Returns the first time after the latest regular run that is not skipped.
    pub(super) fn next_run(&self) -> Time {
        let mut times = (1..).map(|count| self.handled + count * self.schedule.period);
        times.find(|at| !self.is_paused(*at)).unwrap()
    }

    pub(super) fn state_of(&self, at: Time) -> State {
        match self.trusted_state_of(at) {
            State::Marked => State::Marked,
            _ if self.is_in_doubt(at) => State::Unknown,
            state => state,
        }
    }

    /// Returns the state of a time, provided that no restore has lost a run.
    pub(super) fn trusted_state_of(&self, at: Time) -> State {
        let slot = self.slots[&at];
        match slot.outcome {
            _ if self.running.is_some_and(|attempt| attempt.at == at) => State::Running,
            Some(state @ (State::Completed | State::Marked)) => state,
            None if self.is_paused(at) && !slot.ends_schedule => State::Skipped,
            outcome if slot.is_superseded => outcome.unwrap_or(State::Superseded),
            _ if slot.is_acknowledged => State::Marked,
            Some(state) => state,
            None if slot.is_foreign || self.schedule.is_late(at, self.now) => State::Missed,
            None => State::Due,
        }
    }

    pub(super) fn is_in_doubt(&self, at: Time) -> bool {
        self.doubt_until.is_some() && self.slots[&at].is_lost
    }

    /// Returns whether the manual lets the views show a time as `unknown` instead of its state.
    pub(super) fn may_be_unknown(&self, at: Time) -> bool {
        self.slots[&at].is_lost || self.is_forgotten(at)
    }

    /// Returns whether a run for this time or a later one may have left the history.
    pub(super) fn is_forgotten(&self, at: Time) -> bool {
        self.history.iter().rev().skip(HISTORY_MAX).any(|forgotten| at <= *forgotten)
    }

    pub(super) fn needs_repair(&self, at: Time) -> bool {
        let slot = self.slots[&at];
        match self.trusted_state_of(at) {
            // A catch-up run does not repair the latest regular run.
            State::Failed | State::Interrupted if self.latest == Some(at) => true,
            State::Failed | State::Interrupted | State::Missed => !slot.is_superseded,
            State::Running => slot.outcome.is_some() || self.latest != Some(at),
            _ => false,
        }
    }

    pub(super) fn unrepaired_times(&self) -> Vec<Time> {
        self.slots.keys().copied().filter(|at| self.needs_repair(*at)).collect()
    }

    /// Returns the time of the last regular attempt that has ended, if it needs a repair.
    pub(super) fn failed_time(&self) -> Option<Time> {
        self.last_ended.filter(|at| self.needs_repair(*at))
    }

    /// Iterates over the passed times of the present schedule since the latest regular run.
    pub(super) fn pending_times(&self) -> impl DoubleEndedIterator<Item = Time> {
        let slots = self.slots.range(self.handled + 1..);
        slots.filter(|(_, slot)| !slot.is_foreign).map(|(at, _)| *at)
    }

    /// Returns whether the next run was due before a restore, or the backup's run is unfinished.
    pub(super) fn is_unknown(&self) -> bool {
        self.doubt_until.is_some_and(|until| self.handled + self.schedule.period <= until)
            || self.latest.is_some_and(|at| self.is_in_doubt(at))
    }

    pub(super) fn problems(&self) -> Problems {
        let mut problems = Problems::default();
        let failed = self.failed_time();
        let overdue = self.pending_times().rfind(|at| self.trusted_state_of(*at) == State::Missed);
        // Once a later time was caught up, a lost one is no longer the run that should be next.
        let is_passed_over = overdue.is_some_and(|at| {
            self.slots[&at].is_lost && self.history.iter().any(|later| *later > at)
        });

        if self.is_unknown() {
            problems.add("unknown", true);
        } else {
            problems.required.extend(failed.map(|_| "interrupted"));
            if overdue.is_some() {
                problems.add("overdue", !is_passed_over);
            }
        }

        // One repair can resolve all times of a self-repairing job, or all lost times.
        let is_covered =
            self.is_self_repairing && (!problems.required.is_empty() || is_passed_over);
        let is_distinct = |at: Time| {
            let slot = self.slots[&at];
            let is_pending = at > self.handled && slot.outcome.is_none() && !slot.is_foreign;
            !(is_covered || (is_pending && (slot.is_lost || self.is_unknown())))
        };
        for at in self.unrepaired_times().into_iter().filter(|at| Some(*at) != failed) {
            if Some(at) != overdue {
                problems.add("unrepaired", is_distinct(at));
            } else if self.running.is_some() || self.is_unknown() || is_passed_over {
                problems.add("unrepaired", false);
            }
        }

        problems.required.extend(self.running.filter(|it| it.is_hung).map(|_| "hung"));
        problems
    }
}
