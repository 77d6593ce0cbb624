//! The state of each scheduled time, including the times that have no run.

use std::collections::BTreeMap;

use super::{Job, Timeline};
use crate::{EARLY_MS_MAX, PastRun, RunOutcome, Stamp, Status};

/// What became of a scheduled time, or of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeState {
    /// An attempt did the work.
    Completed,
    /// An operator has declared that the work needs no run.
    Marked,
    /// The time has no run, and a later run of a self-repairing job has made up for it.
    Superseded,
    /// The time has no run, because it is inside a pause.
    Skipped,
    /// An attempt is in progress.
    Running,
    /// The last attempt failed with an exit code.
    Failed,
    /// The last attempt was stopped, or reported no outcome.
    Interrupted,
    /// The time has passed, but its run is not late yet.
    Due,
    /// No run started in time.
    Missed,
    /// The record cannot show whether the time has completed.
    Unknown,
}

impl TimeState {
    /// Returns the state of one attempt.
    #[must_use]
    pub const fn of(outcome: RunOutcome) -> Self {
        match outcome {
            RunOutcome::Done(_) => Self::Completed,
            RunOutcome::Marked(_) | RunOutcome::MarkedFailure(..) => Self::Marked,
            RunOutcome::Running => Self::Running,
            RunOutcome::Failed(0..) | RunOutcome::FailedAt(0.., _) => Self::Failed,
            RunOutcome::Failed(_) | RunOutcome::FailedAt(..) | RunOutcome::Unknown => {
                Self::Interrupted
            }
        }
    }

    /// Returns whether no further run is needed.
    #[must_use]
    pub const fn is_resolved(self) -> bool {
        matches!(self, Self::Completed | Self::Marked | Self::Superseded | Self::Skipped)
    }
}

/// One scheduled time of a job, or one attempt of a job with an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The scheduled time, or else the start of the attempt.
    pub at: Stamp,
    /// What became of it.
    pub state: TimeState,
    /// The position in the history of the attempt that resolved it, or else of its last attempt.
    pub attempt: Option<usize>,
}

impl Timeline<'_> {
    /// Returns the state of a scheduled time that has passed.
    #[must_use]
    pub fn state_of(&self, at: Stamp) -> TimeState {
        let view = self.job.view;
        let is_latest = view.status != Status::Registered && at == view.asked;
        let Some(attempt) = self.deciding_attempt(at) else {
            return if is_latest { self.state_of_record() } else { self.state_without_run(at) };
        };

        // An acknowledgement does not resolve the latest run.
        let state = self.state_of_attempt(attempt);
        if is_latest || state.is_resolved() || state == TimeState::Running {
            return state;
        }
        // The failure of a self-repairing job stays visible after a later run has completed.
        if at <= self.superseded_until() || self.backlog().is_some_and(|it| it.covers(at)) {
            state
        } else if at <= self.acknowledged() {
            TimeState::Marked
        } else if self.job.history.start.is_some_and(|start| at < start) {
            // A catch-up run may have completed, and left the history before this attempt.
            TimeState::Unknown
        } else {
            state
        }
    }

    /// Returns the scheduled time that has passed, but whose call is not late yet and would run.
    #[must_use]
    pub fn awaited_time(&self) -> Option<Stamp> {
        self.due.filter(|at| match self.state_of(*at) {
            TimeState::Due => true,
            // Once a restore is trusted, the times that it has lost run normally.
            TimeState::Unknown => self.job.restore.is_none() && self.attempts_for(*at).count() == 0,
            _ => false,
        })
    }

    /// Returns the last `count` times of a recurring job, oldest first.
    #[must_use]
    pub fn recent(&self, count: usize) -> Vec<Entry> {
        let Job { view, history, .. } = self.job;
        if view.every_ms == 0 {
            return Vec::new();
        }

        let mut entries = BTreeMap::new();
        for (index, run) in history.runs.iter().enumerate() {
            let (at, state) = match run.scheduled {
                Some(at) if self.deciding_attempt(at) == Some(run) => (at, self.state_of(at)),
                None if !run.is_extra => (run.begun, self.state_of_attempt(run)),
                _ => continue,
            };
            entries.insert(at, Entry { at, state, attempt: Some(index) });
        }
        for at in self.shown_times(count) {
            entries.entry(at).or_insert_with(|| Entry {
                at,
                state: self.state_of(at),
                attempt: None,
            });
        }
        if view.calendar.is_none() && self.is_overdue() {
            let at = view.pauses.end_from(Stamp(view.asked.0.saturating_add(view.every_ms)));
            let state = if self.is_in_doubt() { TimeState::Unknown } else { TimeState::Missed };
            entries.entry(at).or_insert(Entry { at, state, attempt: None });
        }

        let skipped = entries.len().saturating_sub(count);
        entries.into_values().skip(skipped).collect()
    }

    /// Returns the last `count` times at which the present schedule applied.
    fn shown_times(&self, count: usize) -> Vec<Stamp> {
        let Some((times, stored)) = self.job.times.zip(self.stored_times()) else {
            return self.latest.clone();
        };

        // The record cannot show whether the schedule applied before any of these moments.
        let unrepaired = self.ranges().filter(|it| it.is_retriable).map(|it| it.first);
        let oldest = unrepaired.fold(self.known_since().min(stored.next), Stamp::min);
        times.last(oldest, self.job.now, count)
    }

    /// Returns the time of the latest completed run of a self-repairing job, or else 0.
    pub(super) fn superseded_until(&self) -> Stamp {
        if !self.is_self_repairing() {
            return Stamp(0);
        }
        let runs = self.job.history.runs.iter();
        let completed = runs.filter(|run| matches!(run.outcome, RunOutcome::Done(_)));
        completed.filter_map(|run| run.scheduled).max().unwrap_or(Stamp(0))
    }

    fn deciding_attempt(&self, at: Stamp) -> Option<&PastRun> {
        let resolved = self.attempts_for(at).find(|run| TimeState::of(run.outcome).is_resolved());
        resolved.or_else(|| self.attempts_for(at).next_back())
    }

    /// An attempt that was unfinished in a backup may have been completed or retried since.
    fn state_of_attempt(&self, run: &PastRun) -> TimeState {
        let is_restored = self.job.restore.is_some_and(|gap| run.begun <= gap.until);
        match TimeState::of(run.outcome) {
            TimeState::Failed | TimeState::Interrupted if is_restored => TimeState::Unknown,
            state => state,
        }
    }

    /// Returns the state of the latest run, for a record that lacks its history.
    fn state_of_record(&self) -> TimeState {
        match (self.job.view.status, self.job.view.failed) {
            (Status::Done, _) => TimeState::Completed,
            (Status::Running, _) => TimeState::Running,
            (Status::Registered, _) => TimeState::Due,
            (Status::Interrupted, Some(0..)) => TimeState::Failed,
            (Status::Interrupted, _) => TimeState::Interrupted,
        }
    }

    fn state_without_run(&self, at: Stamp) -> TimeState {
        let range = self.backlog().and_then(|backlog| backlog.find(at));
        let may_have_run = at < self.known_since() && range.is_none_or(|range| range.was_started);
        let is_restored =
            self.job.restore.is_some_and(|gap| at.0 <= gap.until.0.saturating_add(EARLY_MS_MAX));

        if may_have_run || is_restored {
            TimeState::Unknown
        } else if self.job.view.pauses.covers(at) {
            TimeState::Skipped
        } else if at <= self.superseded_until() {
            TimeState::Superseded
        } else if range.is_none() && at <= self.acknowledged() {
            TimeState::Marked
        } else if Some(at) == self.due {
            TimeState::Due
        } else {
            TimeState::Missed
        }
    }
}
