//! Decides whether a run-once job needs attention.
//!
//! **Invariant.** [`JobHealth::of`] is the only place that decides this. `once check`, `once ls`,
//! `once retry`, `explain`, the console, the metrics and the log only present its result.

pub(crate) mod record;
mod report;
mod times;
mod unrepaired;

use lockkeeper_types::views::{Once, OnceState, PastRun};

use self::times::recent_times;
pub use self::times::{RecentTime, stored_schedule};
pub use self::unrepaired::Unrepaired;
use crate::{JobProblemKind, RestorePeriod, RunState, ms};

/// The remedies for a run-once store that is filling.
pub const STORE_ADVICE: &str = "Delete old keys with `lockkeeper once forget --completed --prefix \
    PREFIX --older-than DUR`, give new one-time keys a retention (--keep), and resolve the keys in \
    `lockkeeper once ls --interrupted`. If the servers have the memory, raise the limit with \
    `lockkeeper cluster once-limit`.";

/// No hold or run is unusually long before this many milliseconds.
pub const LONG_MS_MIN: u64 = 60_000;

/// A run without a usual duration is hung after its period, or after this time if that is shorter.
const FIRST_RUN_MS_MAX: u64 = 86_400_000;

/// The number of scheduled times that are examined, which covers a week of an hourly job.
const TIMES_MAX: usize = 200;

/// Names a run in a way that stays correct while the job continues to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RunId {
    /// The time at which the run was due, in Unix milliseconds.
    At(u64),
    /// The fencing token of the run's latest attempt, for a run without a scheduled time.
    Token(u64),
}

/// One reason why a job needs attention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobProblem {
    /// A restore may have lost this run, or its outcome.
    Unknown(RunId),
    /// The latest run failed, or ended without an outcome.
    Interrupted(RunId),
    /// A run should have started. It is named if a retry can replace it: not while the job is
    /// running, and not with an interval, where a late run would suppress the next one.
    Overdue(Option<RunId>),
    /// The attempt with this fencing token is running far longer than expected.
    Hung(u64),
    /// Other scheduled times failed or were missed.
    Unrepaired(Unrepaired),
}

impl JobProblem {
    /// Returns the kind under which JSON and the log report the problem.
    #[must_use]
    pub const fn kind(&self) -> JobProblemKind {
        match self {
            Self::Unknown(_) => JobProblemKind::Unknown,
            Self::Interrupted(_) => JobProblemKind::Interrupted,
            Self::Overdue(_) => JobProblemKind::Overdue,
            Self::Hung(_) => JobProblemKind::Hung,
            Self::Unrepaired(_) => JobProblemKind::Unrepaired,
        }
    }

    /// Returns whether the problem concerns the job's present state.
    #[must_use]
    pub const fn is_current(&self) -> bool {
        !matches!(self, Self::Unrepaired(_))
    }

    /// Returns the runs that a retry would repair, oldest first.
    #[must_use]
    pub fn runs(&self) -> Vec<RunId> {
        match self {
            Self::Unknown(run) | Self::Interrupted(run) => vec![*run],
            Self::Overdue(run) => Vec::from_iter(*run),
            Self::Hung(_) => Vec::new(),
            Self::Unrepaired(it) => it.times.iter().map(|time| RunId::At(time.at.0)).collect(),
        }
    }
}

/// A job's record with its problems.
#[derive(Clone, Debug)]
pub struct JobHealth {
    /// The record.
    pub job: Once,
    /// The problems, with the current ones first.
    pub problems: Vec<JobProblem>,
    /// The period in which a restore may have lost a later state of this job.
    pub restore: Option<RestorePeriod>,
    /// What became of the recent times of a recurring job, oldest first.
    times: Vec<RecentTime>,
}

impl JobHealth {
    /// Finds the problems of a job. The record must have its history, unless it is a completed
    /// one-time key.
    #[must_use]
    pub fn of(job: Once, restore: Option<RestorePeriod>, now_ms: u64) -> Self {
        let times = match job.is_recurring() {
            true => recent_times(&job, restore, now_ms, TIMES_MAX),
            false => Vec::new(),
        };
        let scheduled = if job.schedule.is_some() { &times[..] } else { &[] };
        let restore = restore.filter(|restore| restore.may_hide_run_of(&job));
        let interrupted = (job.state == OnceState::Interrupted).then(|| latest_run(&job));
        let next_ms = next_due_ms(&job);
        let later = &scheduled[scheduled.partition_point(|time| time.at.0 < next_ms)..];
        let absent =
            later.iter().rfind(|time| matches!(time.state, RunState::Missed | RunState::Unknown));
        let due = RunId::At(absent.map_or(next_ms, |time| time.at.0));
        let is_caught_up =
            absent.is_none() && matches!(later, [_, .., last] if last.state == RunState::Due);
        let mut problems = Vec::new();
        if restore.is_some() {
            problems.push(JobProblem::Unknown(interrupted.unwrap_or(due)));
        } else {
            problems.extend(interrupted.map(JobProblem::Interrupted));
            let due = (job.schedule.is_some() && job.state != OnceState::Running).then_some(due);
            problems.extend((job.is_overdue && !is_caught_up).then_some(JobProblem::Overdue(due)));
        }
        problems.extend(hung_attempt(&job).map(JobProblem::Hung));

        let current: Vec<_> = problems.iter().flat_map(JobProblem::runs).collect();
        problems.extend(Unrepaired::of(&job, scheduled, &current).map(JobProblem::Unrepaired));
        Self { job, problems, restore, times }
    }

    /// Ignores the unrepaired times before `since_ms`.
    #[must_use]
    pub fn since(mut self, since_ms: u64) -> Self {
        self.problems.retain_mut(|problem| match problem {
            JobProblem::Unrepaired(unrepaired) => unrepaired.narrow(&self.job, since_ms),
            _ => true,
        });
        self
    }
}

/// Names the latest regular run of a job.
#[must_use]
pub fn latest_run(job: &Once) -> RunId {
    let token = job.attempts.last().copied().unwrap_or(0);
    let attempt = job.history.iter().find(|run| run.token == token && !run.is_catch_up);
    attempt.and_then(|run| run.scheduled_stamp_ms).map_or(RunId::Token(token), RunId::At)
}

/// Returns the latest attempt for a scheduled time.
#[must_use]
pub fn last_attempt(job: &Once, at_ms: u64) -> Option<&PastRun> {
    job.history.iter().rfind(|run| run.scheduled_stamp_ms == Some(at_ms))
}

/// Returns when the run after the latest one of a recurring job is due, in whole seconds.
#[must_use]
pub fn next_due_ms(job: &Once) -> u64 {
    let after_interval = job.asked_stamp_ms.saturating_add(job.every.map_or(0, ms)) / 1_000 * 1_000;
    job.schedule.as_ref().map_or(after_interval, |schedule| schedule.next_stamp_ms)
}

fn hung_attempt(job: &Once) -> Option<u64> {
    let running_ms = ms(job.running_for.filter(|_| !job.expects_long_runs)?);
    let period_ms = match &job.schedule {
        Some(schedule) => schedule.next_stamp_ms.saturating_sub(schedule.at_stamp_ms),
        None => job.every.map_or(u64::MAX, ms),
    };
    let first_ms = period_ms.clamp(LONG_MS_MIN, FIRST_RUN_MS_MAX);
    let limit_ms = usual_ms(job).map_or(first_ms, long_ms);
    let running = job.history.iter().rfind(|run| run.state == OnceState::Running);
    let token = running.map(|run| run.token).or_else(|| job.attempts.last().copied());
    token.filter(|_| running_ms >= limit_ms)
}

/// Returns the median duration of the attempts that did all the work of a run. That excludes runs
/// that were marked as completed, and retries, which may only have finished the work.
#[must_use]
pub fn usual_ms(job: &Once) -> Option<u64> {
    let is_retry = |run: &PastRun| {
        let mut earlier = job.history.iter().filter(|it| it.token < run.token);
        let at = run.scheduled_stamp_ms;
        at.is_some() && earlier.any(|it| it.scheduled_stamp_ms == at)
    };
    let whole = job.history.iter().filter(|run| !run.is_marked && !is_retry(run));
    let took = |run: &PastRun| Some(run.done_stamp_ms?.saturating_sub(run.begun_stamp_ms));
    median(whole.filter_map(took).collect())
}

/// Returns the upper median.
#[must_use]
pub fn median(mut durations: Vec<u64>) -> Option<u64> {
    durations.sort_unstable();
    durations.get(durations.len() / 2).copied()
}

/// Returns the duration from which a hold or a run is unusually long.
#[must_use]
pub fn long_ms(usual_ms: u64) -> u64 {
    LONG_MS_MIN.max(usual_ms.saturating_mul(3))
}
