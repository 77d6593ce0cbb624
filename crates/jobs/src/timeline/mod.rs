//! Decides the state of each scheduled time, and the problems of each job.
//!
//! **Invariant.** No other module decides either. `once check`, `once ls`, `once retry`, `explain`,
//! the JSON API, the console, the metrics and the log only present a [`Timeline`].
//!
//! **Invariant.** The state machine never builds a timeline, because replicas can have different
//! zone data.
//!
//! **Invariant.** The cost of finding a job's problems does not depend on the length of an outage.
//! Only [`Timeline::recent`] and [`Timeline::unrepaired`] list times, up to the caller's limit.

mod durations;
mod paused;
mod problems;
mod repair;
mod restore;
mod states;
mod unrepaired;

pub use self::durations::{LONG_MS_MIN, long_ms, median, usual_ms};
pub use self::problems::Problem;
pub use self::repair::Repair;
pub use self::states::{Entry, TimeState};
pub use self::unrepaired::Unrepaired;
use crate::{
    Backlog, Calendar, History, PastRun, RestoreGap, ScheduledTimes, Stamp, Token, View,
    late_ms_max,
};

/// The most times without a run that decide a job's problems: one that is still due, one that is
/// overdue, and one that is unrepaired.
const DECISIVE_TIMES: usize = 3;

/// Evaluates a job's present schedule. Both bounds of a period are inclusive, and a period that
/// ends before it starts is empty.
pub trait Times {
    /// Returns the first `count` scheduled times of a period, oldest first.
    fn first(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp>;

    /// Returns the last `count` scheduled times of a period, oldest first.
    fn last(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp>;
}

/// Names a run in a way that stays correct while the job continues to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunId {
    /// The time at which the run was due.
    At(Stamp),
    /// The fencing token of the run's latest attempt, for a run without a scheduled time.
    Token(Token),
}

/// Everything that a timeline depends on.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    /// The record.
    pub view: &'a View,
    /// The record's history. It may be empty for a one-time key that is not running.
    pub history: &'a History,
    /// The record's schedule, if it has one and this host can evaluate it.
    pub times: Option<&'a dyn Times>,
    /// The period that a restore has lost, until an operator trusts the records.
    pub restore: Option<RestoreGap>,
    /// The store's time when the record was read.
    pub now: Stamp,
    /// Whether the operator has declared that no run of this job is hung.
    pub expects_long_runs: bool,
}

/// What became of a job's runs and scheduled times.
pub struct Timeline<'a> {
    job: Job<'a>,
    /// The latest scheduled times up to now that are not skipped, oldest first. They suffice to
    /// find the problems.
    latest: Vec<Stamp>,
    /// The scheduled time that has passed, but whose run is not late yet.
    due: Option<Stamp>,
}

impl View {
    /// Returns when the run after the latest one of a recurring job is due, in whole seconds.
    #[must_use]
    pub fn next_due(&self) -> Stamp {
        match &self.calendar {
            Some(calendar) => calendar.times.next,
            None => Stamp(self.asked.0.saturating_add(self.every_ms) / 1_000 * 1_000),
        }
    }
}

impl<'a> Timeline<'a> {
    /// Evaluates the job's schedule once, for at most 3 times more than its history has runs.
    #[must_use]
    pub fn new(job: Job<'a>) -> Self {
        let mut timeline = Self { job, latest: Vec::new(), due: None };
        timeline.latest = timeline.latest_times();
        timeline.due = timeline.due_time();
        timeline
    }

    fn latest_times(&self) -> Vec<Stamp> {
        let Some(ScheduledTimes { next, .. }) = self.stored_times() else { return Vec::new() };
        if self.job.times.is_none() {
            let is_listed = next <= self.job.now && !self.job.view.pauses.covers(next);
            return Vec::from_iter(is_listed.then_some(next));
        }

        let from = next.min(self.unsettled_since());
        let recorded = self.recorded_times().filter(|at| *at >= from).count();
        self.last_times(from, self.job.now, recorded + DECISIVE_TIMES)
    }

    fn due_time(&self) -> Option<Stamp> {
        let Job { view, now, .. } = self.job;
        let next = self.stored_times()?.next;
        let (&last, earlier) = self.latest.split_last()?;

        // The tolerance depends on the previous time, even if that was skipped.
        let previous = || match self.job.times.filter(|_| !view.pauses.is_empty()) {
            Some(times) => times.last(next, Stamp(last.0 - 1), 1).pop(),
            None => earlier.last().copied(),
        };
        let is_in_time = |previous: Stamp| {
            let tolerance_ms = late_ms_max(last.0 - previous.0).saturating_add(view.start_delay_ms);
            now.0 <= last.0.saturating_add(tolerance_ms)
        };
        let is_due = match view.is_late(now) {
            false => last >= next,
            true => last > next && previous().is_some_and(is_in_time),
        };
        is_due.then_some(last)
    }

    /// Returns the scheduled time of the latest regular run, and its neighbours.
    fn stored_times(&self) -> Option<ScheduledTimes> {
        self.job.view.calendar.as_ref().map(|calendar| calendar.times)
    }

    /// Returns the stored schedule for a host that cannot evaluate it. Its times are moved past
    /// those that calls have caught up.
    fn unevaluated_schedule(&self) -> Option<Calendar> {
        let stored = self.job.view.calendar.as_ref().filter(|_| self.job.times.is_none())?;
        let ScheduledTimes { previous, at, next, after_next } = stored.times;
        let shift_ms = self.backlog().map_or(0, |it| it.examined_until.0.saturating_sub(next.0));

        let [previous, at, next, after_next] =
            [previous, at, next, after_next].map(|it| Stamp(it.0.saturating_add(shift_ms)));
        Some(Calendar {
            times: ScheduledTimes { previous, at, next, after_next },
            ..stored.clone()
        })
    }

    fn next_due(&self) -> Stamp {
        match self.unevaluated_schedule() {
            Some(schedule) => self.job.view.pauses.pending_after(&schedule).next,
            None => self.job.view.next_due(),
        }
    }

    fn backlog(&self) -> Option<&'a Backlog> {
        self.job.history.repairs.as_ref().map(|repairs| &repairs.backlog)
    }

    fn is_self_repairing(&self) -> bool {
        self.backlog().is_some_and(|backlog| backlog.is_self_repairing)
    }

    fn acknowledged(&self) -> Stamp {
        self.backlog().map_or(Stamp(0), |backlog| backlog.acknowledged)
    }

    /// Returns the moment from which a scheduled time without a run in the history never ran.
    fn known_since(&self) -> Stamp {
        self.job.history.start.unwrap_or_else(|| self.job.view.next_due())
    }

    /// Returns the moment from which a time outside the backlog can need a repair.
    fn unsettled_since(&self) -> Stamp {
        let settled = self.acknowledged().max(self.superseded_until());
        self.known_since().max(Stamp(settled.0.saturating_add(1)))
    }

    fn recorded_times(&self) -> impl Iterator<Item = Stamp> {
        self.job.history.runs.iter().filter_map(|run| run.scheduled)
    }

    /// Returns the attempts for a scheduled time, oldest first.
    fn attempts_for(&self, at: Stamp) -> impl DoubleEndedIterator<Item = &'a PastRun> + use<'a> {
        self.job.history.runs.iter().filter(move |run| run.scheduled == Some(at))
    }
}
