//! Presents a job's [`Timeline`] as JSON and text.
//!
//! **Invariant.** This module decides no state and no problem.

pub(crate) mod record;
mod report;

use lockkeeper_types::once::timeline::{self, Stamp, Timeline, Token, with_timeline};
pub use lockkeeper_types::once::timeline::{LONG_MS_MIN, long_ms, median, stored_schedule};
use lockkeeper_types::views::{Once, PastRun, Pause};

use crate::{JobProblemKind, RestorePeriod};

/// The remedies for a run-once store that is filling.
pub const STORE_ADVICE: &str = "Delete old keys with `lockkeeper once forget --completed --prefix \
    PREFIX --older-than DUR`, give new one-time keys a retention (--keep), and resolve the keys in \
    `lockkeeper once ls --interrupted`. If the servers have the memory, raise the limit with \
    `lockkeeper cluster once-limit`.";

/// Names a run in a way that stays correct while the job continues to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RunId {
    /// The time at which the run was due, in Unix milliseconds.
    At(u64),
    /// The fencing token of the run's latest attempt, for a run without a scheduled time.
    Token(u64),
}

impl From<timeline::RunId> for RunId {
    fn from(run: timeline::RunId) -> Self {
        match run {
            timeline::RunId::At(at) => Self::At(at.0),
            timeline::RunId::Token(token) => Self::Token(token.0),
        }
    }
}

impl From<RunId> for timeline::RunId {
    fn from(run: RunId) -> Self {
        match run {
            RunId::At(at_ms) => Self::At(Stamp(at_ms)),
            RunId::Token(token) => Self::Token(Token(token)),
        }
    }
}

/// A [`timeline::Problem`], with times in Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobProblem {
    /// The job cannot run, because a run is recorded for this future time.
    Future(u64),
    /// A restore may have lost this run, or its outcome.
    Unknown(RunId),
    /// The last attempt that has ended did not complete this run.
    Interrupted(RunId),
    /// A run should have started. It is named if a retry can replace it.
    Overdue(Option<RunId>),
    /// The attempt with this fencing token is running far longer than expected.
    Hung(u64),
    /// A client that does not know of pauses has started this run inside one.
    PauseIgnored(RunId),
    /// Other scheduled times failed or were missed, up to this one.
    Unrepaired(u64),
}

impl From<timeline::Problem> for JobProblem {
    fn from(problem: timeline::Problem) -> Self {
        match problem {
            timeline::Problem::Future(at) => Self::Future(at.0),
            timeline::Problem::Unknown(run) => Self::Unknown(run.into()),
            timeline::Problem::Interrupted(run) => Self::Interrupted(run.into()),
            timeline::Problem::Overdue(run) => Self::Overdue(run.map(Into::into)),
            timeline::Problem::Hung(token) => Self::Hung(token.0),
            timeline::Problem::PauseIgnored(run) => Self::PauseIgnored(run.into()),
            timeline::Problem::Unrepaired(last) => Self::Unrepaired(last.0),
        }
    }
}

impl JobProblem {
    /// Returns the kind under which JSON and the log report the problem.
    #[must_use]
    pub const fn kind(&self) -> JobProblemKind {
        match self {
            Self::Future(_) => JobProblemKind::Future,
            Self::Unknown(_) => JobProblemKind::Unknown,
            Self::Interrupted(_) => JobProblemKind::Interrupted,
            Self::Overdue(_) => JobProblemKind::Overdue,
            Self::Hung(_) => JobProblemKind::Hung,
            Self::PauseIgnored(_) => JobProblemKind::PauseIgnored,
            Self::Unrepaired(_) => JobProblemKind::Unrepaired,
        }
    }

    /// Returns whether the problem concerns the job's present state.
    #[must_use]
    pub const fn is_current(&self) -> bool {
        !matches!(self, Self::Unrepaired(_))
    }
}

/// A job's record with its problems. It lists no times until they are rendered.
#[derive(Clone, Debug)]
pub struct JobHealth {
    /// The record.
    pub job: Once,
    /// Whether a run after the latest one is late, has not started, and is not marked.
    pub is_overdue: bool,
    /// The problems, with the current ones first.
    pub problems: Vec<JobProblem>,
    /// The period in which a restore may have lost a later state of this job.
    pub restore: Option<RestorePeriod>,
    /// The fencing token of the attempt behind [`JobProblem::Interrupted`].
    pub failed_token: Option<u64>,
    /// The first time after the latest run of a recurring job that is not skipped. It may have
    /// passed.
    pub next_run_ms: u64,
    /// If the job is paused, the first moment that is outside all its pauses.
    pub paused_until_ms: Option<u64>,
    /// The cluster's restore period, which also affects the states of earlier times.
    cluster_restore: Option<RestorePeriod>,
    now_ms: u64,
    /// The moment before which unrepaired times are ignored.
    since_ms: u64,
}

/// What [`JobHealth`] keeps of a timeline.
struct Findings {
    problems: Vec<timeline::Problem>,
    failed_token: Option<Token>,
    next_run: Stamp,
    is_overdue: bool,
    is_in_doubt: bool,
    is_paused: bool,
}

impl JobHealth {
    /// Finds the problems of a job. The record must have its history, unless it is a one-time key
    /// that is not running.
    #[must_use]
    pub fn of(job: Once, restore: Option<RestorePeriod>, now_ms: u64) -> Self {
        let now = Stamp(now_ms);
        let read = |timeline: &Timeline<'_>| Findings {
            problems: timeline.problems(),
            failed_token: timeline.failure().map(|(_, token)| token),
            next_run: timeline.next_run(),
            is_overdue: timeline.is_overdue(),
            is_in_doubt: timeline.is_in_doubt(),
            is_paused: timeline.pause().is_some(),
        };
        let found = with_timeline(&job, restore.map(Into::into), now, read);
        let paused_until = found.is_paused.then(|| timeline::view(&job).pauses.end_from(now));

        Self {
            job,
            is_overdue: found.is_overdue,
            problems: found.problems.into_iter().map(Into::into).collect(),
            restore: restore.filter(|_| found.is_in_doubt),
            failed_token: found.failed_token.map(|token| token.0),
            next_run_ms: found.next_run.0,
            paused_until_ms: paused_until.map(|until| until.0),
            cluster_restore: restore,
            now_ms,
            since_ms: 0,
        }
    }

    /// Ignores the unrepaired times before `since_ms`.
    #[must_use]
    pub fn since(mut self, since_ms: u64) -> Self {
        self.problems.retain(|it| !matches!(it, JobProblem::Unrepaired(last) if *last < since_ms));
        Self { since_ms, ..self }
    }

    /// Iterates over the present and the planned pauses, in the order of their starts.
    pub fn pauses(&self) -> impl Iterator<Item = &Pause> {
        self.job.pauses.iter().filter(|pause| pause.until_stamp_ms > self.now_ms)
    }

    /// Calls `read` with the job's timeline. Each call evaluates the schedule again.
    pub fn timeline<T>(&self, read: impl FnOnce(&Timeline<'_>) -> T) -> T {
        with_timeline(&self.job, self.cluster_restore.map(Into::into), Stamp(self.now_ms), read)
    }
}

/// Names the latest regular run of a job.
#[must_use]
pub fn latest_run(job: &Once) -> RunId {
    timeline::view(job).latest_run(&timeline::history(job)).into()
}

/// Returns the latest attempt for a scheduled time.
#[must_use]
pub fn last_attempt(job: &Once, at_ms: u64) -> Option<&PastRun> {
    job.history.iter().rfind(|run| run.scheduled_stamp_ms == Some(at_ms))
}

/// Returns the time after the latest run of a recurring job, in whole seconds, even if it is
/// skipped. Users are shown [`JobHealth::next_run_ms`].
#[must_use]
pub fn next_due_ms(job: &Once) -> u64 {
    timeline::view(job).next_due().0
}

/// Returns the [usual duration](timeline::usual_ms) of a job's runs.
#[must_use]
pub fn usual_ms(job: &Once) -> Option<u64> {
    timeline::usual_ms(&timeline::history(job))
}
