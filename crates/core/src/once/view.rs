//! Queries on run-once records, for clients, operators and metrics.

use std::ops::Bound;

use super::{Calendar, OnceRecord, PastRun, Run, RunOutcome, StoredOutput};
use crate::{LockName, Stamp, StateMachine, Token};

/// The status of the latest run of a run-once key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnceStatus {
    /// A client is running the job.
    Running,
    /// The job has completed.
    Done,
    /// The job was started, and its outcome is unknown.
    Interrupted,
    /// The job has a schedule, but has not run yet.
    Registered,
}

/// The record of a run-once key, as returned by a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnceView {
    /// The key, which is also the name of its lock.
    pub name: LockName,
    /// The status of the latest run.
    pub status: OnceStatus,
    /// The time when the latest run was requested, on the requesting client's clock.
    pub asked: Stamp,
    /// The start time of the latest attempt.
    pub begun: Stamp,
    /// The completion time, if the run has completed.
    pub done: Option<Stamp>,
    /// The fencing tokens of the run's attempts. A completed run lists only the last attempt.
    pub attempts: Vec<Token>,
    /// The host of the latest attempt, or empty if unknown.
    pub host: String,
    /// The process ID of the latest attempt, or 0 if unknown.
    pub pid: u32,
    /// The interval in milliseconds, or 0 for a one-time job.
    pub every_ms: u64,
    /// The digest of the job's input, or empty if it has no input.
    pub input: Vec<u8>,
    /// The result and the error output of the attempt that completed or failed. It is `None` if no
    /// output is stored.
    pub output: Option<(Vec<u8>, Vec<u8>)>,
    /// The total size of the stored output in bytes.
    pub output_len: usize,
    /// The exit code, if the latest attempt failed.
    pub failed: Option<i32>,
    /// If the run has completed, the minimum time for which its record will still be retained, in
    /// milliseconds.
    pub kept_ms: Option<u64>,
    /// The schedule of the latest run, if it has one.
    pub calendar: Option<Calendar>,
    /// How long after a scheduled time its call may start, in milliseconds.
    pub start_delay_ms: u64,
}

/// Statistics about run-once keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OnceCounts {
    /// The number of keys that have a record.
    pub keys: usize,
    /// The estimated size of the records in bytes.
    pub bytes: u64,
    /// The number of keys whose latest run is interrupted.
    pub interrupted: usize,
    /// The number of periodic jobs whose next run is overdue.
    pub overdue: usize,
}

impl OnceView {
    /// Returns whether the next run is overdue at time `now`, which means that it is late by more
    /// than 10% of the interval. With a schedule, the tolerance is at most one hour plus the
    /// start delay.
    #[must_use]
    pub fn is_overdue(&self, now: Stamp) -> bool {
        let calendar = self.calendar.as_ref().map(|calendar| (calendar, self.start_delay_ms));
        is_overdue(calendar, self.every_ms, self.asked, now)
    }
}

fn is_overdue(
    calendar: Option<(&Calendar, u64)>,
    every_ms: u64,
    requested_at: Stamp,
    now: Stamp,
) -> bool {
    if let Some((calendar, start_delay_ms)) = calendar {
        return now > calendar.times.overdue_after(start_delay_ms);
    }
    let latest = requested_at.0.saturating_add(every_ms).saturating_add(every_ms / 10);
    every_ms > 0 && now.0 > latest
}

impl StateMachine {
    /// Returns the record of a run-once key, including its output, or `None` if it has no record.
    #[must_use]
    pub fn once(&self, name: &str) -> Option<OnceView> {
        self.view_once(name, &self.once.get(name)?, true)
    }

    /// Returns the last 20 attempts of a run-once key, oldest first.
    #[must_use]
    pub fn once_history(&self, name: &str) -> Vec<PastRun> {
        let mut runs = self.once_with_history(name).history;
        let lock = self.locks.get(name);
        for run in runs.iter_mut().filter(|run| run.outcome == RunOutcome::Unknown) {
            if lock.is_some_and(|lock| lock.hold(run.token).is_some()) {
                run.outcome = RunOutcome::Running;
            }
        }
        runs
    }

    /// Returns the time from which [`StateMachine::once_history`] lists the runs of every scheduled
    /// time, if there is such a time.
    #[must_use]
    pub fn once_history_start(&self, name: &str) -> Option<Stamp> {
        let record = self.once_with_history(name);
        record
            .tracking()
            .filter(|_| record.calendar().is_some())
            .map(|tracking| tracking.known_since)
    }

    fn once_with_history(&self, name: &str) -> OnceRecord {
        let mut record = self.once.get(name).unwrap_or_default();
        record.archive_latest(self.feature_level);
        record
    }

    /// Iterates over the keys that have an unfinished run or are periodic, in name order and
    /// without their output. The iteration starts after the key `after`.
    pub fn monitored_onces(&self, after: Option<&str>) -> impl Iterator<Item = OnceView> {
        let names = self.once.monitored.iter_from(after.map_or(Bound::Unbounded, Bound::Excluded));
        names.filter_map(|(name, _)| self.view_once(name, &self.once.get(name)?, false))
    }

    /// Lists up to `count_max` run-once keys that start with `prefix` and sort after `after`. The
    /// keys are listed in name order, without their output. If `noted` is true, a key is listed
    /// only if it has an unfinished run or its job is periodic.
    #[must_use]
    pub fn onces(
        &self,
        prefix: &str,
        after: Option<&str>,
        noted: bool,
        count_max: usize,
    ) -> Vec<OnceView> {
        self.onces_where(prefix, after, noted, count_max, |_| true)
    }

    /// Like [`StateMachine::onces`], but lists a key only if `is_shown` returns `true` for it.
    #[must_use]
    pub fn onces_where(
        &self,
        prefix: &str,
        after: Option<&str>,
        noted: bool,
        count_max: usize,
        mut is_shown: impl FnMut(&str) -> bool,
    ) -> Vec<OnceView> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let names: Box<dyn Iterator<Item = &str>> = match noted {
            true => Box::new(self.once.monitored.iter_from(start).map(|(name, _)| &**name)),
            false => Box::new(self.once.iter_from(start).map(|(name, _)| name)),
        };
        let shown = names.take_while(|name| name.starts_with(prefix)).filter(|name| is_shown(name));
        let view = |name| self.view_once(name, &self.once.get(name)?, false);
        shown.filter_map(view).take(count_max).collect()
    }

    /// Returns statistics about run-once jobs at time `now`. The cost is linear in the number of
    /// jobs that are periodic or have an unfinished run.
    #[must_use]
    pub fn once_counts(&self, now: Stamp) -> OnceCounts {
        let mut counts =
            OnceCounts { keys: self.once.len(), bytes: self.once.bytes(), ..OnceCounts::default() };
        for (name, &is_open) in self.once.monitored.iter() {
            let Some(record) = self.once.get(name) else { continue };
            counts.interrupted += usize::from(is_open && !self.once.is_running(name));
            let calendar = record.calendar().map(|it| (&**it, record.start_delay_ms()));
            let is_late = |run: &Run| is_overdue(calendar, run.every_ms, run.asked, now);
            counts.overdue += usize::from(record.current().is_some_and(is_late));
        }
        counts
    }

    /// Returns the period between the backup and the restore, during which jobs may have run
    /// without a record. Returns `None` once an operator has declared that no job ran.
    #[must_use]
    pub fn once_doubt(&self) -> Option<(Stamp, Stamp)> {
        self.once.head.doubt.map(|doubt| (doubt.since, doubt.until))
    }

    fn view_once(&self, name: &str, record: &OnceRecord, has_output: bool) -> Option<OnceView> {
        let run = record.current()?;
        let open = record.open.last();
        let done = record.done.as_ref().filter(|_| open.is_none());
        let status = match open {
            None if done.is_none() => OnceStatus::Registered,
            None => OnceStatus::Done,
            Some(_) if self.once.is_running(name) => OnceStatus::Running,
            Some(_) => OnceStatus::Interrupted,
        };
        let failure = open.and_then(|open| open.failure.as_ref());
        let output = match (failure, done) {
            (Some(failure), _) => Some(&failure.output),
            (None, Some(done)) => done.output.as_ref(),
            (None, None) => None,
        };
        let age_ms = |at_ms| self.once.head.time_ms.saturating_sub(at_ms);
        Some(OnceView {
            name: name.into(),
            status,
            asked: run.asked,
            begun: run.begun,
            done: done.map(|done| done.at),
            attempts: match (open, done) {
                (Some(open), _) => open.attempts.clone(),
                (None, done) => done.iter().map(|done| done.token).collect(),
            },
            host: run.host.to_string(),
            pid: run.pid,
            every_ms: run.every_ms,
            input: run.input.to_vec(),
            output_len: output.map_or(0, StoredOutput::len),
            output: output
                .filter(|_| has_output)
                .map(|output| (output.result.to_vec(), output.errors.to_vec())),
            failed: failure.map(|failure| failure.code),
            kept_ms: done.map(|done| done.run.kept_ms().saturating_sub(age_ms(done.at_ms))),
            calendar: record.calendar().map(|calendar| Calendar::clone(calendar)),
            start_delay_ms: record.start_delay_ms(),
        })
    }
}
