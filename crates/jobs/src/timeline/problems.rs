//! The reasons why a job needs attention.
//!
//! **Invariant.** A failure is a problem until a run completes or an operator marks it. The start
//! of another attempt repairs nothing.

use super::{Job, RunId, TimeState, Timeline};
use crate::{EARLY_MS_MAX, PastRun, RunOutcome, Stamp, Status, Token, requested_ms, tolerance_ms};

/// One reason why a job needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The job cannot run, because a wrong clock has recorded a run for this future time.
    Future(Stamp),
    /// A restore may have lost this run, or its outcome.
    Unknown(RunId),
    /// The last regular attempt that has ended did not complete this run.
    Interrupted(RunId),
    /// A run should have started. It is named if a retry can replace it: not while the job is
    /// running, and not with an interval, where a late run would suppress the next one.
    Overdue(Option<RunId>),
    /// The attempt with this fencing token is running far longer than expected.
    Hung(Token),
    /// A client that does not know of pauses has started this run, the latest, inside one.
    PauseIgnored(RunId),
    /// Other scheduled times failed or were missed, up to this one.
    Unrepaired(Stamp),
}

impl Problem {
    /// Returns the run that a current problem concerns, if a retry would repair it.
    #[must_use]
    pub const fn run(self) -> Option<RunId> {
        match self {
            Self::Unknown(run) | Self::Interrupted(run) => Some(run),
            Self::Overdue(run) => run,
            Self::Future(_) | Self::Hung(_) | Self::PauseIgnored(_) | Self::Unrepaired(_) => None,
        }
    }
}

impl Timeline<'_> {
    /// Returns the job's problems, with the current ones first.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = self.current_problems();
        // The run that repairs a current problem of a self-repairing job repairs all its times.
        let is_covered = self.is_self_repairing() && !problems.is_empty();
        let unrepaired = if is_covered { None } else { self.last_unrepaired(&problems) };

        problems.extend(self.hung_attempt().map(Problem::Hung));
        problems.extend(self.run_despite_pause().map(Problem::PauseIgnored));
        problems.extend(unrepaired.map(Problem::Unrepaired));
        problems
    }

    /// Returns whether a run after the latest one is late, has not started, and is not marked.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        let Job { view, times, now, .. } = self.job;
        match (times, self.unevaluated_schedule()) {
            (Some(_), _) => view.is_late(now) && self.last_absent_time().is_some(),
            (None, Some(stored)) => now > view.pauses.overdue_after(&stored, view.start_delay_ms),
            (None, None) => view.is_overdue(now),
        }
    }

    /// Returns whether a restore may have lost a later state of the job.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.job.restore.is_some_and(|gap| gap.may_hide_run_of(self.job.view))
    }

    /// Returns the run and the attempt of [`Problem::Interrupted`].
    #[must_use]
    pub fn failure(&self) -> Option<(RunId, Token)> {
        let Job { view, history, .. } = self.job;
        let (&latest, earlier) = view.attempts.split_last()?;
        match view.status {
            Status::Done | Status::Registered => return None,
            Status::Interrupted => return Some((view.latest_run(history), latest)),
            Status::Running => {}
        }

        let has_ended = |run: &&PastRun| {
            !run.is_extra && (run.token < latest || run.outcome != RunOutcome::Running)
        };
        let Some(run) = history.runs.iter().rfind(has_ended) else {
            return earlier.last().map(|&token| (RunId::Token(token), token));
        };
        if TimeState::of(run.outcome).is_resolved() {
            return None;
        }
        match run.scheduled {
            Some(at) => (!self.is_repaired(at)).then_some((RunId::At(at), run.token)),
            None => Some((RunId::Token(run.token), run.token)),
        }
    }

    /// Returns the problems of the latest run and the next one.
    pub(super) fn current_problems(&self) -> Vec<Problem> {
        let view = self.job.view;
        let failed = self.failure().map(|(run, _)| run);
        let absent = || {
            let is_unknown = |at: &Stamp| self.state_of(*at) == TimeState::Unknown;
            let unknown = || self.latest.iter().copied().rfind(is_unknown);
            RunId::At(self.last_absent_time().or_else(unknown).unwrap_or_else(|| self.next_due()))
        };
        let mut problems = Vec::from_iter(self.future_run().map(Problem::Future));

        if self.is_in_doubt() {
            problems.push(Problem::Unknown(failed.unwrap_or_else(absent)));
            return problems;
        }
        problems.extend(failed.map(Problem::Interrupted));
        if self.is_overdue() {
            let is_retriable = view.calendar.is_some() && view.status != Status::Running;
            problems.push(Problem::Overdue(is_retriable.then(absent)));
        }
        problems
    }

    /// Returns the last time since the latest regular run that should have had a run, but has none.
    fn last_absent_time(&self) -> Option<Stamp> {
        let next = self.stored_times()?.next;
        let is_absent = |at: &Stamp| match self.state_of(*at) {
            TimeState::Missed => true,
            TimeState::Unknown if Some(*at) == self.awaited_time() => false,
            // A later catch-up run has moved the time to the backlog, unless it had completed.
            TimeState::Unknown => self.recorded_times().all(|recorded| recorded < *at),
            _ => false,
        };
        let later = self.latest.iter().rev().copied();
        later.take_while(|at| *at >= next && *at > self.acknowledged()).find(is_absent)
    }

    /// Returns the time of a run that is so far ahead that it blocks the calls of correct clocks.
    fn future_run(&self) -> Option<Stamp> {
        let Job { view, history, now, .. } = self.job;
        if view.every_ms == 0 || view.status == Status::Registered {
            return None;
        }

        let requested = match view.calendar {
            Some(_) => view.asked,
            None => Stamp(requested_ms(view.asked.0, view.begun.0, view.every_ms)),
        };
        let caught_up = history.runs.iter().filter(|run| run.is_extra);
        let newest = caught_up.filter_map(|run| run.scheduled).fold(requested, Stamp::max);
        let early_ms = EARLY_MS_MAX.max(tolerance_ms(view.every_ms));
        (newest.0 > now.0.saturating_add(early_ms)).then_some(newest)
    }
}
