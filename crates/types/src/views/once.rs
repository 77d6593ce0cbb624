//! Types that describe run-once jobs.

use std::time::Duration;

use lockkeeper_jobs::ScheduledTimes;
use lockkeeper_wire::native::{self, once};

use super::Backlog;
use crate::once::conversions::scheduled_time;

/// The record of a run-once key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Once {
    /// The key, which is also the name of its lock.
    pub name: String,
    /// The state of the latest run.
    pub state: OnceState,
    /// When the latest run was requested, on the requesting client's clock, in milliseconds since
    /// the Unix epoch. A scheduled run, or an early run of an interval, has its due time instead.
    pub asked_stamp_ms: u64,
    /// When the latest attempt started, on the leader's clock.
    pub begun_stamp_ms: u64,
    /// When the run was recorded as completed, on the leader's clock.
    pub done_stamp_ms: Option<u64>,
    /// The fencing tokens of the run's attempts, oldest first. A completed run lists only its last
    /// attempt.
    pub attempts: Vec<u64>,
    /// The name of the host that ran the latest attempt, or an empty string if unknown.
    pub host: String,
    /// The process ID of the latest attempt, or 0 if unknown.
    pub pid: u32,
    /// The interval between runs, or `None` for a one-time key or a key with a schedule.
    pub every: Option<Duration>,
    /// The result of the run, or the output of a failed attempt. It is `None` if the record is
    /// returned as part of a list, or if the output has expired or is withheld.
    pub output: Option<Output>,
    /// Whether the output is withheld, because the client lacks the `write` permission on the key.
    pub is_output_withheld: bool,
    /// The size of the output in bytes.
    pub output_len: u32,
    /// The exit code, if the latest attempt failed.
    pub failed: Option<i32>,
    /// The completion record will be retained for at least this much longer. It is `None` if the
    /// record does not expire.
    pub kept: Option<Duration>,
    /// Whether the latest run has requested a retention, which may be forever.
    pub has_retention: bool,
    /// The time of the query, on the responding server's clock.
    pub now_stamp_ms: u64,
    /// The schedule of the latest run, if it has one.
    pub schedule: Option<OnceSchedule>,
    /// The last 20 attempts, oldest first. It is empty if the record is returned as part of a list,
    /// or by a server whose release keeps no history.
    pub history: Vec<PastRun>,
    /// The earlier scheduled times that need a repair. It is empty whenever `history` is.
    pub backlog: Backlog,
    /// How long the current attempt has been running, on the responding server's clock.
    pub running_for: Option<Duration>,
    /// Whether the responding server's `long_holds_expected` setting covers the key.
    pub expects_long_runs: bool,
    /// The recent, present and planned pauses, in the order of their starts. They may overlap.
    pub pauses: Vec<Pause>,
    /// The time of the latest run when an operator last paused or resumed the job.
    pub(crate) pauses_seen_stamp_ms: u64,
}

/// A period in which a recurring job runs only as a repair. Times are in milliseconds since the
/// Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pause {
    /// The first moment of the pause.
    pub from_stamp_ms: u64,
    /// The first moment after the pause.
    pub until_stamp_ms: u64,
    /// The operator's explanation, which may be empty.
    pub reason: String,
    /// The last time of the job's present schedule before the end, with its neighbours.
    pub(crate) last: Option<ScheduledTimes>,
}

impl Once {
    /// Returns whether the key has an interval or a schedule.
    #[must_use]
    pub const fn is_recurring(&self) -> bool {
        self.every.is_some() || self.schedule.is_some()
    }

    /// Like [`Self::asked_stamp_ms`], but returns the start of an early run of an interval.
    #[must_use]
    pub fn requested_stamp_ms(&self) -> u64 {
        let every_ms = self.every.map_or(0, crate::once::millis);
        crate::once::requested_ms(self.asked_stamp_ms, self.begun_stamp_ms, every_ms)
    }
}

/// The schedule of a run-once key. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OnceSchedule {
    /// The schedule, in the syntax of its dialect.
    pub expression: String,
    /// The time zone of the expression.
    pub zone: String,
    /// The scheduled time of the latest run.
    pub at_stamp_ms: u64,
    /// The scheduled time that follows it.
    pub next_stamp_ms: u64,
    /// How long after a scheduled time its call may start.
    pub start_delay: Duration,
    /// Whether a completed run repairs all earlier times. It is false in a list without history.
    pub is_self_repairing: bool,
    /// The moment from which the history has the runs of every scheduled time. It is `None` if
    /// there is no such moment, and if the record is returned as part of a list.
    pub history_start_stamp_ms: Option<u64>,
    /// The times that the store has, from which the timeline continues.
    pub(crate) times: ScheduledTimes,
}

/// One attempt in the history of a run-once key. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PastRun {
    /// The fencing token of the attempt.
    pub token: u64,
    /// The state of the attempt.
    pub state: OnceState,
    /// The scheduled time, if the run had one.
    pub scheduled_stamp_ms: Option<u64>,
    /// When the attempt started.
    pub begun_stamp_ms: u64,
    /// When the attempt was recorded as completed.
    pub done_stamp_ms: Option<u64>,
    /// When the attempt was recorded as failed.
    pub failed_stamp_ms: Option<u64>,
    /// The name of the host that ran the attempt, or an empty string if unknown.
    pub host: String,
    /// The exit code, if the attempt failed.
    pub failed: Option<i32>,
    /// Whether the run was forced with `OnceRequest::force`.
    pub is_forced: bool,
    /// Whether the run was made later for a missed time, with `OnceRequest::catch_up`.
    pub is_catch_up: bool,
    /// Whether this run was marked as completed, so its duration is unknown.
    pub is_marked: bool,
}

/// The state of one run of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnceState {
    /// A client is running the job.
    Running,
    /// The run completed.
    Done,
    /// The run started, and its outcome is unknown.
    Interrupted,
    /// The job has a schedule, but has not run yet. The record's times and host are those of the
    /// request that stored the schedule.
    Registered,
}

/// The stored output of a run. Both fields together can have at most 32 KiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Output {
    /// A program's result as JSON, or a command's standard output.
    pub result: Vec<u8>,
    /// A command's standard error.
    pub errors: Vec<u8>,
}

impl Output {
    /// Returns the output of a run that completed without storing a result. Replays of such a run
    /// report a missing result.
    #[must_use]
    pub fn not_stored() -> Self {
        Self { result: Vec::new(), errors: b"lockkeeper: the output was not stored\n".to_vec() }
    }
}

/// One page of a list of run-once keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Onces {
    /// The keys on this page, sorted by name.
    pub items: Vec<Once>,
    /// The keys on this page whose records are unreadable. Only an external backend can have them.
    pub damaged: Vec<String>,
    /// Whether more keys follow. To get them, repeat the query with the last key as `after`.
    pub more: bool,
    /// The period for which records of runs may be missing after a restore from a backup. It is
    /// given as a start and an end, in milliseconds since the Unix epoch.
    pub doubt: Option<(u64, u64)>,
    /// Whether keys were omitted, because the client may not read them.
    pub has_hidden: bool,
    /// The store and the byte quotas that are at least 80% full. A client that may not read every
    /// name sees only its own quotas.
    pub filling: Vec<FillingSpace>,
}

/// The run-once store or a byte quota, when it is nearly full.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FillingSpace {
    /// The identity that has the quota, or `None` for the store.
    pub identity: Option<String>,
    /// The usage in bytes.
    pub bytes: u64,
    /// The limit in bytes.
    pub bytes_max: u64,
    /// For an external backend, how to free space.
    pub advice: Option<String>,
}

impl From<once::State> for OnceState {
    fn from(state: once::State) -> Self {
        match state {
            once::State::Running => Self::Running,
            once::State::Done => Self::Done,
            once::State::Registered => Self::Registered,
            // Treat an unrecognized state as an unknown outcome.
            once::State::Interrupted | once::State::Unspecified => Self::Interrupted,
        }
    }
}

impl From<native::PastRun> for PastRun {
    fn from(run: native::PastRun) -> Self {
        let state = run.state().into();
        Self {
            token: run.token,
            state,
            scheduled_stamp_ms: Some(run.scheduled_stamp_ms).filter(|at| *at > 0),
            begun_stamp_ms: run.begun_stamp_ms,
            done_stamp_ms: (state == OnceState::Done).then_some(run.done_stamp_ms),
            failed_stamp_ms: run
                .failed
                .map(|_| run.done_stamp_ms)
                .filter(|at| *at > 0 && !run.marked),
            host: run.host,
            failed: run.failed,
            is_forced: run.extra && run.scheduled_stamp_ms == 0,
            is_catch_up: run.extra && run.scheduled_stamp_ms > 0,
            is_marked: run.marked,
        }
    }
}

impl From<native::Once> for Once {
    fn from(once: native::Once) -> Self {
        let state = once.state().into();
        let has_interval = once.every_ms > 0 && once.schedule.is_none();
        let is_done = state == OnceState::Done;
        // A catch-up run or an extra run exists only in the history.
        let running = once.history.iter().rfind(|run| run.state() == once::State::Running);
        let begun_ms = (state == OnceState::Running).then_some(once.begun_stamp_ms);
        let begun_ms = begun_ms.or_else(|| running.map(|run| run.begun_stamp_ms));
        let running_ms = begun_ms.map(|begun_ms| once.now_stamp_ms.saturating_sub(begun_ms));
        Self {
            name: once.name,
            state,
            asked_stamp_ms: once.asked_stamp_ms,
            begun_stamp_ms: once.begun_stamp_ms,
            done_stamp_ms: is_done.then_some(once.done_stamp_ms),
            attempts: once.attempts,
            host: once.host,
            pid: once.pid,
            every: has_interval.then(|| Duration::from_millis(once.every_ms)),
            output: once.output.map(Into::into),
            is_output_withheld: once.output_withheld,
            output_len: once.output_bytes,
            failed: once.failed,
            kept: (is_done && !once.lasts).then(|| Duration::from_millis(once.kept_ms)),
            has_retention: once.keep_ms > 0 || (is_done && !once.lasts),
            now_stamp_ms: once.now_stamp_ms,
            schedule: once.schedule.map(|schedule| OnceSchedule {
                times: scheduled_time(&schedule).times,
                expression: schedule.expression,
                zone: schedule.zone,
                // After a change of the schedule, its own times differ from the time that ran.
                at_stamp_ms: once.asked_stamp_ms,
                next_stamp_ms: schedule.next_stamp_ms,
                start_delay: Duration::from_millis(schedule.start_delay_ms),
                is_self_repairing: schedule.self_repairing,
                history_start_stamp_ms: Some(once.history_start_stamp_ms).filter(|at| *at > 0),
            }),
            history: once.history.into_iter().map(Into::into).collect(),
            backlog: once.backlog.unwrap_or_default().into(),
            running_for: running_ms.map(Duration::from_millis),
            expects_long_runs: once.long_runs_expected,
            pauses: once.pauses.into_iter().map(Into::into).collect(),
            pauses_seen_stamp_ms: once.pauses_seen_stamp_ms,
        }
    }
}

impl From<native::Pause> for Pause {
    fn from(pause: native::Pause) -> Self {
        let native::Pause { from_stamp_ms, until_stamp_ms, reason, last, .. } = pause;
        let last = last.map(|last| scheduled_time(&last).times);
        Self { from_stamp_ms, until_stamp_ms, reason, last }
    }
}

impl From<native::Onces> for Onces {
    fn from(onces: native::Onces) -> Self {
        let (since, until) = (onces.doubt_since_stamp_ms, onces.doubt_until_stamp_ms);
        Self {
            items: onces.onces.into_iter().map(Into::into).collect(),
            damaged: onces.damaged,
            more: onces.more,
            doubt: (until > 0).then_some((since, until)),
            has_hidden: onces.hidden,
            filling: onces.filling.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<native::FillingSpace> for FillingSpace {
    fn from(space: native::FillingSpace) -> Self {
        Self {
            identity: Some(space.identity).filter(|it| !it.is_empty()),
            bytes: space.bytes,
            bytes_max: space.bytes_max,
            advice: Some(space.advice).filter(|it| !it.is_empty()),
        }
    }
}

impl From<native::Output> for Output {
    fn from(output: native::Output) -> Self {
        Self { result: output.result, errors: output.errors }
    }
}

impl From<Output> for native::Output {
    fn from(output: Output) -> Self {
        Self { result: output.result, errors: output.errors }
    }
}
