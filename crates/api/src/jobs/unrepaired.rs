//! Finds the earlier scheduled times of a job that need a repair.
//!
//! The store's backlog has the times that a later run has followed. The history adds those since
//! the latest run, and those from before the store kept a backlog.

use std::collections::BTreeMap;

use lockkeeper_types::schedule::first_times;
use lockkeeper_types::views::{Once, OnceState, TimeRange};

use super::{RecentTime, RunId, TIMES_MAX, last_attempt, stored_schedule};
use crate::{RunState, Time};

/// The times of a job that failed or were missed, apart from its current problems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unrepaired {
    /// The oldest and the most recent times that can be retried, oldest first.
    pub times: Vec<RecentTime>,
    /// The ranges whose times cannot be listed, because they belong to another schedule or zone.
    pub ranges: Vec<TimeRange>,
    /// The span of the ranges that the store has merged, and their number.
    pub summary: Option<(TimeRange, u64)>,
    /// The latest unrepaired time.
    pub last_ms: u64,
    /// The times of the job's current problems.
    current: Vec<RunId>,
}

impl Unrepaired {
    /// `recent` has the job's recent times, and `current` the runs of its other problems.
    pub(super) fn of(job: &Once, recent: &[RecentTime], current: &[RunId]) -> Option<Self> {
        if job.schedule.as_ref().is_some_and(|it| it.is_self_repairing) {
            return None;
        }
        let known_ms = job.schedule.as_ref().and_then(|it| it.history_start_stamp_ms).unwrap_or(0);
        let is_listed = |time: &&RecentTime| {
            time.state.needs_repair()
                && time.at.0 >= known_ms
                && time.at.0 > job.backlog.acknowledged_stamp_ms
        };
        let mut unrepaired = Self {
            times: recent.iter().filter(is_listed).copied().collect(),
            ranges: Vec::new(),
            summary: job.backlog.summary,
            last_ms: 0,
            current: current.to_vec(),
        };
        unrepaired.narrow(job, 0).then_some(unrepaired)
    }

    /// Adds the backlog, and keeps what is not before `since_ms`. Returns whether anything is left.
    pub(super) fn narrow(&mut self, job: &Once, since_ms: u64) -> bool {
        let ranges = job.backlog.ranges.iter().filter(|range| range.last_stamp_ms >= since_ms);
        let mut ranges = ranges.peekable();
        let schedule = ranges.peek().and(job.schedule.as_ref()).and_then(stored_schedule);
        let mut times = BTreeMap::new();
        self.ranges.clear();
        for range in ranges {
            let Some(schedule) = schedule.as_ref().filter(|_| range.is_retriable) else {
                self.ranges.push(*range);
                continue;
            };
            let period = (range.first_stamp_ms.max(since_ms), range.last_stamp_ms);
            let first = first_times(schedule, period, TIMES_MAX.saturating_sub(times.len()));
            let state = if range.was_started { RunState::Failed } else { RunState::Missed };
            times.extend(first.into_iter().chain([range.last_stamp_ms]).map(|at| (at, state)));
        }
        times.extend(self.times.iter().map(|time| (time.at.0, time.state)));
        let is_unrepaired = |at: u64| {
            let is_handled =
                last_attempt(job, at).is_some_and(|run| run.state != OnceState::Interrupted);
            at >= since_ms && !is_handled && !self.current.contains(&RunId::At(at))
        };
        let times = times.into_iter().filter(|(at, _)| is_unrepaired(*at));
        self.times =
            times.map(|(at, state)| RecentTime { at: Time(at), state, took_ms: None }).collect();
        self.summary.take_if(|(span, _)| span.last_stamp_ms < since_ms);

        let spans = self.ranges.iter().chain(self.summary.iter().map(|(span, _)| span));
        let ends = spans.map(|it| it.last_stamp_ms).chain(self.times.iter().map(|it| it.at.0));
        let last_ms = ends.max();
        self.last_ms = last_ms.unwrap_or(0);
        last_ms.is_some()
    }
}
