//! What a job's pauses mean for its next run.

use super::{Job, RunId, TimeState, Timeline};
use crate::{Pause, Stamp, Status};

impl<'a> Timeline<'a> {
    /// Returns the pause that is in force.
    #[must_use]
    pub fn pause(&self) -> Option<&'a Pause> {
        self.job.view.pauses.containing(self.job.now)
    }

    /// Returns the first time after the latest run of a recurring job that is not skipped. It may
    /// have passed. For an interval, and for a fixed rate or delay, it can be a pause's end.
    #[must_use]
    pub fn next_run(&self) -> Stamp {
        let Job { view, now, .. } = self.job;
        // An interval that was due before a pause is due again after it.
        let is_postponed = view.calendar.is_none() && self.pause().is_some();
        self.next_run_from(if is_postponed { now } else { Stamp(0) })
    }

    /// Like [`Self::next_run`], for the times from `earliest` on.
    #[must_use]
    pub fn next_run_from(&self, earliest: Stamp) -> Stamp {
        let next = self.next_due();
        let unpaused = self.job.view.pauses.end_from(next.max(earliest));
        if unpaused == next {
            return unpaused;
        }

        self.first_times(unpaused, Stamp(u64::MAX), 1).pop().unwrap_or(unpaused)
    }

    /// Returns the latest run if a client that does not know of pauses has started it inside one.
    /// Only an external backend cannot refuse such a client.
    pub(super) fn run_despite_pause(&self) -> Option<RunId> {
        let Job { view, history, .. } = self.job;
        let pauses = &view.pauses;
        if view.status == Status::Registered
            || view.asked <= pauses.seen
            || !pauses.covers(view.asked)
        {
            return None;
        }

        let attempt = history.runs.iter().rfind(|run| !run.is_extra);
        let is_marked = attempt.is_some_and(|it| TimeState::of(it.outcome) == TimeState::Marked);
        (!is_marked).then(|| view.latest_run(history))
    }

    /// Like [`Times::first`](super::Times::first), without the skipped times.
    pub(super) fn first_times(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp> {
        let Some(times) = self.job.times else { return Vec::new() };
        let mut found = Vec::new();
        for (from, until) in self.job.view.pauses.outside(from, until, None) {
            if found.len() < count {
                found.extend(times.first(from, until, count - found.len()));
            }
        }
        found
    }

    /// Like [`Times::last`](super::Times::last), without the skipped times.
    pub(super) fn last_times(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp> {
        let Some(times) = self.job.times else { return Vec::new() };
        let mut found = Vec::new();
        for (from, until) in self.job.view.pauses.outside(from, until, None).into_iter().rev() {
            if found.len() < count {
                found.splice(..0, times.last(from, until, count - found.len()));
            }
        }
        found
    }
}
