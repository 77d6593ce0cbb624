//! What queries report about a record.

use std::sync::Arc;

use crate::{
    Calendar, PastRun, Pauses, Record, Repairs, Rules, RunOutcome, Stamp, StoredOutput, Token,
    spacing_ms, tolerance_ms,
};

/// The status of the latest run of a run-once key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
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
pub struct View {
    /// The key, which is also the name of its lock.
    pub name: Arc<str>,
    /// The status of the latest run.
    pub status: Status,
    /// The [time that the latest run counts for](crate::Run::asked).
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
    /// The minimum time for which the record will still be retained, in milliseconds, or `None` if
    /// it does not expire.
    pub kept_ms: Option<u64>,
    /// The retention that the latest run has requested, in milliseconds, or 0 for the default.
    pub keep_ms: u64,
    /// The schedule of the latest run, if it has one.
    pub calendar: Option<Calendar>,
    /// How long after a scheduled time its call may start, in milliseconds.
    pub start_delay_ms: u64,
    /// The recent, present and planned pauses.
    pub pauses: Pauses,
}

/// The earlier runs of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The last 20 attempts, oldest first.
    pub runs: Vec<PastRun>,
    /// The moment from which `runs` has the runs of every scheduled time, if there is one.
    pub start: Option<Stamp>,
    /// The times that need a repair.
    pub repairs: Option<Repairs>,
}

/// What a store adds to a record in order to describe it.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// The rules of the record's retention.
    pub rules: Rules,
    /// Whether the [pending attempt](Record::pending_token) holds its lock.
    pub is_running: bool,
    /// The time on the retention clock.
    pub time_ms: u64,
    /// Whether to copy the output.
    pub has_output: bool,
}

impl View {
    /// Returns whether the next run is overdue at time `now`, as far as that can be decided without
    /// the schedule's times. A run may be late by 10% of the interval. With a schedule, the
    /// tolerance is at most one hour plus the start delay.
    #[must_use]
    pub fn is_overdue(&self, now: Stamp) -> bool {
        if let Some(calendar) = &self.calendar {
            return now > self.pauses.overdue_after(calendar, self.start_delay_ms);
        }

        let period_ms = self.every_ms.saturating_add(tolerance_ms(self.every_ms));
        let [earliest, deadline] =
            [spacing_ms(self.every_ms), period_ms].map(|ms| Stamp(self.asked.0.saturating_add(ms)));
        // Only the next run repairs an interval, and it cannot start during a pause.
        self.every_ms > 0
            && now > self.pauses.postpone(earliest, deadline, period_ms)
            && !self.pauses.covers(now)
    }

    /// Returns whether the scheduled time after the latest run is late, even if it is skipped.
    pub(crate) fn is_late(&self, now: Stamp) -> bool {
        self.calendar.as_ref().is_some_and(|it| now > it.times.overdue_after(self.start_delay_ms))
    }
}

impl Record {
    /// Returns the record's history. `is_held` tells whether a fencing token still holds the lock.
    #[must_use]
    pub fn into_history(mut self, rules: Rules, is_held: impl Fn(Token) -> bool) -> History {
        let preceding = self.preceding_attempt_of_hold();
        self.archive_latest(rules);
        if let Some(run) = preceding {
            self.history.insert(self.history.partition_point(|it| it.token < run.token), run);
        }

        let tracking = self.tracking.as_ref().filter(|_| self.calendar().is_some());
        let start = tracking.map(|tracking| tracking.known_since);
        for run in &mut self.history {
            if run.outcome == RunOutcome::Unknown && is_held(run.token) {
                run.outcome = RunOutcome::Running;
            }
        }
        History { runs: self.history, start, repairs: self.repairs }
    }

    /// Describes the record, unless it is empty.
    #[must_use]
    pub fn view(&self, name: &str, query: Query) -> Option<View> {
        let Query { rules, is_running, time_ms, has_output } = query;
        let run = self.current()?;
        let open = self.open.last();
        let done = self.done.as_ref().filter(|_| open.is_none());
        let status = match open {
            None if done.is_none() => Status::Registered,
            None => Status::Done,
            Some(_) if is_running => Status::Running,
            Some(_) => Status::Interrupted,
        };
        let failure = open.and_then(|open| open.failure.as_ref());
        let output = match (failure, done) {
            (Some(failure), _) => Some(&failure.output),
            (None, Some(done)) => done.output.as_ref(),
            (None, None) => None,
        };
        let age_ms = |at_ms| time_ms.saturating_sub(at_ms);
        Some(View {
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
            output_len: output.map_or(0, StoredOutput::size_bytes),
            output: output
                .filter(|_| has_output)
                .map(|output| (output.result.to_vec(), output.errors.to_vec())),
            failed: failure.map(|failure| failure.code),
            kept_ms: self
                .kept_ms(rules)
                .zip(done)
                .map(|(kept_ms, done)| kept_ms.saturating_sub(age_ms(done.at_ms))),
            keep_ms: run.keep_ms,
            calendar: self.calendar().map(|calendar| Calendar::clone(calendar)),
            start_delay_ms: self.start_delay_ms(),
            pauses: self.pauses.clone(),
        })
    }
}
