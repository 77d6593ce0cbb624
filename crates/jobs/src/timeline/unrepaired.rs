//! The earlier scheduled times of a job that need a repair.
//!
//! The store's backlog has the times that a later run has followed. The schedule and the history
//! add those since the latest run, and those from before the store kept a backlog.

use std::collections::BTreeSet;

use super::{DECISIVE_TIMES, Problem, RunId, TimeState, Timeline};
use crate::{Backlog, PastRun, RunOutcome, Stamp, Summary, TimeRange, Token};

/// The times of a job that failed or were missed, apart from those of its current problems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unrepaired {
    /// The oldest times that can be retried, in order.
    pub times: Vec<(Stamp, TimeState)>,
    /// The ranges whose times cannot be listed, because they belong to another schedule or zone.
    pub ranges: Vec<TimeRange>,
    /// The ranges that the store has merged.
    pub summary: Option<Summary>,
}

impl Backlog {
    /// Returns whether a range or the summary spans this time, under any schedule.
    pub(super) fn covers(&self, at: Stamp) -> bool {
        let ranges = self.ranges.iter().map(|range| range.first..=range.last);
        let summary = self.summary.iter().map(|summary| summary.first..=summary.last);
        ranges.chain(summary).any(|span| span.contains(&at))
    }
}

impl Timeline<'_> {
    /// Lists what is unrepaired from `since` on, with at most `count` single times.
    #[must_use]
    pub fn unrepaired(&self, since: Stamp, count: usize) -> Unrepaired {
        let current = self.current_problems();
        let is_listed = |at: &Stamp| *at >= since && self.is_unrepaired(*at, &current);
        let mut times: BTreeSet<_> = self.recorded_times().filter(is_listed).collect();

        if let Some(schedule) = self.job.times {
            let mut add = |from: Stamp, until, has_skipped: bool| {
                // The list is already full of older times.
                if times.range(..from).count() < count {
                    let (from, count) = (from.max(since), count + self.resolved_max());
                    let first = match has_skipped {
                        true => schedule.first(from, until, count),
                        false => self.first_times(from, until, count),
                    };
                    times.extend(first.into_iter().filter(is_listed));
                }
            };
            for range in self.ranges().filter(|range| range.is_retriable) {
                // A skipped time is in a range if its retry has failed.
                add(range.first.max(self.superseded_until()), range.last, true);
            }
            add(self.unsettled_since(), self.job.now, false);
        }

        let times = times.into_iter().take(count).map(|at| (at, self.state_of(at)));
        Unrepaired {
            times: times.collect(),
            ranges: self.opaque_ranges().filter(|range| range.last >= since).copied().collect(),
            summary: self.summary().filter(|summary| summary.last >= since),
        }
    }

    /// Returns the last attempt of each unrepaired time in the history, unless it is running.
    #[must_use]
    pub fn unrepaired_attempts(&self) -> Vec<Token> {
        let current = self.current_problems();
        let times = self.recorded_times().filter(|at| self.is_unrepaired(*at, &current));
        let attempts = times.filter_map(|at| self.attempts_for(at).next_back());
        attempts.filter(|run| run.outcome != RunOutcome::Running).map(|run| run.token).collect()
    }

    /// Returns the latest unrepaired time, or the end of a range whose times cannot be listed.
    pub(super) fn last_unrepaired(&self, current: &[Problem]) -> Option<Stamp> {
        let is_unrepaired = |at: &Stamp| self.is_unrepaired(*at, current);
        let last_in = |range: &TimeRange| {
            let times = self.job.times.filter(|_| range.is_retriable)?;
            let among =
                |count| times.last(range.first, range.last, count).into_iter().rfind(is_unrepaired);
            among(1).or_else(|| among(self.resolved_max()))
        };

        let candidates = [
            self.latest.iter().copied().rfind(is_unrepaired),
            self.recorded_times().filter(is_unrepaired).max(),
            self.ranges().rev().find_map(last_in),
            self.opaque_ranges().map(|range| range.last).max(),
            self.summary().map(|summary| summary.last),
        ];
        candidates.into_iter().flatten().max()
    }

    /// Returns whether a time needs no run, or precedes a run that made up for it.
    pub(super) fn is_repaired(&self, at: Stamp) -> bool {
        at <= self.superseded_until() || self.state_of(at).is_resolved()
    }

    fn is_unrepaired(&self, at: Stamp, current: &[Problem]) -> bool {
        if current.iter().any(|problem| problem.run() == Some(RunId::At(at))) {
            return false;
        }
        if self.backlog().is_some_and(|backlog| backlog.find(at).is_some()) {
            return self.job.times.is_some() && !self.is_repaired(at);
        }

        // The attempt belongs to an earlier schedule, whose range reports it.
        let has_attempt = self.attempts_for(at).next().is_some();
        if has_attempt && self.backlog().is_some_and(|backlog| backlog.covers(at)) {
            return false;
        }

        let is_known = self.job.history.start.is_none_or(|start| start <= at);
        if !is_known || at <= self.acknowledged() || at <= self.superseded_until() {
            return false;
        }
        match self.state_of(at) {
            TimeState::Failed | TimeState::Interrupted | TimeState::Missed => true,
            TimeState::Running => self.attempts_for(at).any(|run| run.is_extra),
            _ => false,
        }
    }

    /// Returns a number of consecutive times of a range among which one must be unrepaired.
    fn resolved_max(&self) -> usize {
        self.job.history.runs.len() + DECISIVE_TIMES
    }

    pub(super) fn ranges(&self) -> impl DoubleEndedIterator<Item = &TimeRange> {
        self.backlog().into_iter().flat_map(|backlog| &backlog.ranges)
    }

    fn opaque_ranges(&self) -> impl Iterator<Item = &TimeRange> {
        let is_opaque = |range: &&TimeRange| !range.is_retriable || self.job.times.is_none();
        self.ranges().filter(is_opaque).filter(|range| !self.is_followed_by_self_repair(range))
    }

    /// The last range of an earlier schedule ends with the change, and so can extend beyond the
    /// scheduled time of the run that made up for it.
    fn is_followed_by_self_repair(&self, range: &TimeRange) -> bool {
        let is_regular = |run: &&PastRun| run.scheduled.is_some() && !run.is_extra;
        let mut runs = self.job.history.runs.iter().filter(is_regular);
        let is_later =
            |run: &PastRun| matches!(run.outcome, RunOutcome::Done(at) if at >= range.first);
        range.last <= self.superseded_until() || (self.is_self_repairing() && runs.any(is_later))
    }

    fn summary(&self) -> Option<Summary> {
        self.backlog()?.summary.filter(|summary| summary.last > self.superseded_until())
    }
}
