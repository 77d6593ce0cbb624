//! Run-once keys and their runs, as `-o json`, the HTTP API and the console show them.

use lockkeeper_types::once::timeline::{self, Entry, TimeState};
use lockkeeper_types::views::{self, OnceState};
use serde::Serialize;

use super::{JobHealth, JobProblem};
use crate::text::{rfc3339, run_state};
use crate::{JobProblemKind, RecordState, RunState, Time, ms};

/// The number of recent scheduled times that are shown.
const TIMES_SHOWN: usize = 20;

/// The output of `once show`, and one entry of `once ls`. In `once ls`, the stored output is
/// omitted.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Once {
    /// The key, which is also the name of its lock.
    pub key: String,
    /// The key's state: `running`, `done`, `interrupted`, which includes a failed run, or
    /// `registered` if the key has a schedule but no run.
    #[cfg_attr(test, schemars(with = "String"))]
    pub state: RecordState,
    /// Whether a run should already have started, and is not marked as completed.
    pub is_overdue: bool,
    /// Whether the job is paused now.
    pub is_paused: bool,
    /// The time of the request, according to the requesting client's clock.
    pub asked: String,
    /// When the attempt started.
    pub begun: String,
    /// The completion time. Null if the run has not completed.
    pub done: Option<String>,
    /// The fencing tokens of all attempts, oldest first.
    pub attempts: Vec<u64>,
    /// The host name.
    pub host: String,
    /// The process ID, or 0 if it is unknown.
    pub pid: u32,
    /// The interval between runs. Null for a one-time key.
    pub every_ms: Option<u64>,
    /// The exit code of the failed attempt.
    pub exit_code: Option<i32>,
    /// How much longer the record of the completed run will be retained. Null if it lasts.
    pub kept_ms: Option<u64>,
    /// The stored output. Null if there is none, or if it is withheld.
    pub output: Option<RecordedOutput>,
    /// Whether the output is withheld, because the client lacks `write` on the key. False in lists.
    pub is_output_withheld: bool,
    /// The latest unrepaired time that has failed, if a later run has followed it. Null in lists,
    /// and without `write` on the key.
    pub earlier_failure: Option<EarlierFailure>,
    /// Null if the key has no schedule.
    pub schedule: Option<Schedule>,
    /// The present and the planned pauses, in the order of their starts. They may overlap.
    pub pauses: Vec<Pause>,
    /// The last 20 runs, oldest first. Empty in `once ls`.
    pub runs: Vec<PastRun>,
    /// What became of the recent scheduled times, oldest first. Empty in `once ls`.
    pub recent_times: Vec<RecentTime>,
    /// Set if the state comes from a backup and the job may have run again before the restore.
    pub doubt: Option<RestoreGap>,
    /// Why the job needs attention: any of `future`, `unknown`, `interrupted`, `overdue`, `hung`,
    /// `pause_ignored` and `unrepaired`.
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub problems: Vec<JobProblemKind>,
    /// The state and the problems in a few words. The text may change.
    pub summary: String,
}

/// A failed run that a later run has followed.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EarlierFailure {
    /// The scheduled time.
    pub scheduled_at: String,
    /// The output of its last attempt.
    pub output: RecordedOutput,
}

/// The schedule of a run-once key.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Schedule {
    /// The schedule, in the syntax of its dialect.
    pub expression: String,
    /// The time zone of the expression.
    pub zone: String,
    /// The scheduled time of the latest run.
    pub scheduled_at: String,
    /// The next scheduled time that is not skipped.
    pub next: String,
}

/// A period in which a recurring job starts no new run.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Pause {
    /// The first moment of the pause.
    pub from: Time,
    /// The first moment after the pause.
    pub until: Time,
    /// The operator's explanation, which may be empty.
    pub reason: String,
}

/// One run in the history of a run-once key.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PastRun {
    /// The fencing token.
    pub token: u64,
    /// One of `running`, `done` and `interrupted`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub state: RecordState,
    /// One of `running`, `completed`, `marked`, `failed` and `interrupted`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub outcome: RunState,
    /// The outcome and the kind of the run in a few words. The text may change.
    pub summary: String,
    /// How long the run took, or has been running. Null if it was marked, or its end is unknown.
    pub took_ms: Option<u64>,
    /// The scheduled time, if the run had one.
    pub scheduled_at: Option<String>,
    /// When the attempt started.
    pub begun: String,
    /// The completion time, if the run has completed.
    pub done: Option<String>,
    /// When the attempt failed, if that is recorded.
    pub failed: Option<String>,
    /// The host name.
    pub host: String,
    /// The exit code, if the attempt failed.
    pub exit_code: Option<i32>,
    /// Whether the run was started with `--force`.
    pub is_forced: bool,
    /// Whether the run was made later for a missed time, with `--at`.
    pub is_catch_up: bool,
    /// Whether the run was marked as completed, so that `done` is not the end of its work.
    pub is_marked: bool,
}

/// One scheduled time of a job, or one run of a job with an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecentTime {
    /// The scheduled time, or the start of the run if the job has an interval.
    pub at: Time,
    /// One of `completed`, `marked`, `superseded`, `skipped`, `running`, `failed`, `interrupted`,
    /// `due`, `missed` and `unknown`. Only `completed` means that a run has done the work.
    #[cfg_attr(test, schemars(with = "String"))]
    pub state: RunState,
    /// How long its run took, or has been running. Null if that is unknown.
    pub took_ms: Option<u64>,
}

/// A command's recorded output. Invalid UTF-8 is replaced with U+FFFD.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecordedOutput {
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

/// The output of `once ls`.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Onces {
    /// The keys, in name order.
    pub onces: Vec<Once>,
    /// The length of the whole list. It can be null after the first page.
    pub total: Option<usize>,
    /// Whether the list is truncated.
    pub more: bool,
    /// After a restore, the period for which run records may be missing.
    pub doubt: Option<RestoreGap>,
}

/// The period from the last change in a backup until that backup was restored.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RestoreGap {
    /// The time of the last change in the backup.
    pub since: String,
    /// When the backup was restored.
    pub until: String,
}

impl From<(u64, u64)> for RestoreGap {
    fn from((since, until): (u64, u64)) -> Self {
        Self { since: rfc3339(since), until: rfc3339(until) }
    }
}

impl From<&views::Pause> for Pause {
    fn from(pause: &views::Pause) -> Self {
        Self {
            from: Time(pause.from_stamp_ms),
            until: Time(pause.until_stamp_ms),
            reason: pause.reason.clone(),
        }
    }
}

impl From<&views::Output> for RecordedOutput {
    fn from(output: &views::Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { stdout: text(&output.result), stderr: text(&output.errors) }
    }
}

impl From<&JobHealth> for Once {
    fn from(health: &JobHealth) -> Self {
        let job = &health.job;
        let time = |Entry { at, state, attempt }| RecentTime {
            at: Time(at.0),
            state: state.into(),
            took_ms: attempt.and_then(|index| took_ms(job, &job.history[index])),
        };
        let recent = health.timeline(|timeline| timeline.recent(TIMES_SHOWN));

        Self {
            runs: job.history.iter().map(|run| PastRun::new(job, run)).collect(),
            recent_times: recent.into_iter().map(time).collect(),
            ..Self::listed(health)
        }
    }
}

impl Once {
    /// Converts a job to an entry of a list, which has no history.
    #[must_use]
    pub fn listed(health: &JobHealth) -> Self {
        let once = &health.job;
        Self {
            key: once.name.clone(),
            state: once.state.into(),
            is_overdue: health.is_overdue,
            is_paused: health.paused_until_ms.is_some(),
            asked: rfc3339(once.asked_stamp_ms),
            begun: rfc3339(once.begun_stamp_ms),
            done: once.done_stamp_ms.map(rfc3339),
            attempts: once.attempts.clone(),
            host: once.host.clone(),
            pid: once.pid,
            every_ms: once.every.map(ms),
            exit_code: once.failed,
            kept_ms: once.kept.map(ms),
            output: once.output.as_ref().map(Into::into),
            is_output_withheld: once.is_output_withheld,
            earlier_failure: once.backlog.failure.as_ref().map(|(at_ms, it)| EarlierFailure {
                scheduled_at: rfc3339(*at_ms),
                output: it.into(),
            }),
            schedule: once.schedule.as_ref().map(|schedule| Schedule {
                expression: schedule.expression.clone(),
                zone: schedule.zone.clone(),
                scheduled_at: rfc3339(schedule.at_stamp_ms),
                next: rfc3339(health.next_run_ms),
            }),
            pauses: health.pauses().map(Into::into).collect(),
            runs: Vec::new(),
            recent_times: Vec::new(),
            doubt: health.restore.map(|it| (it.since_ms, it.until_ms).into()),
            problems: health.problems.iter().map(JobProblem::kind).collect(),
            summary: health.summary(),
        }
    }

    /// Names the run whose output is stored. Forced and catch-up runs store none.
    #[must_use]
    pub fn output_title(&self) -> &'static str {
        match self.runs.last().is_some_and(|run| run.is_forced || run.is_catch_up) {
            true => "output of the last regular run",
            false => "output",
        }
    }
}

impl PastRun {
    /// Describes one of a job's runs.
    #[must_use]
    pub fn new(job: &views::Once, run: &views::PastRun) -> Self {
        let state = match (run.is_marked, run.failed) {
            (true, Some(code @ 0..)) => format!("marked as completed after exit code {code}"),
            (true, _) => "marked as completed".to_owned(),
            (false, _) => run_state(run.state, run.failed),
        };
        let notes = [(run.is_forced, ", forced run"), (run.is_catch_up, ", catch-up run")];
        let notes: String = notes.into_iter().filter_map(|(is, note)| is.then_some(note)).collect();
        Self {
            token: run.token,
            state: run.state.into(),
            outcome: TimeState::of(timeline::outcome(run)).into(),
            summary: state + &notes,
            took_ms: took_ms(job, run),
            scheduled_at: run.scheduled_stamp_ms.map(rfc3339),
            begun: rfc3339(run.begun_stamp_ms),
            done: run.done_stamp_ms.map(rfc3339),
            failed: run.failed_stamp_ms.map(rfc3339),
            host: run.host.clone(),
            exit_code: run.failed,
            is_forced: run.is_forced,
            is_catch_up: run.is_catch_up,
            is_marked: run.is_marked,
        }
    }
}

/// Returns how long a run of `job` took, or has been running.
fn took_ms(job: &views::Once, run: &views::PastRun) -> Option<u64> {
    if run.state == OnceState::Running {
        return job.running_for.map(ms);
    }
    let end_ms = run.done_stamp_ms.or(run.failed_stamp_ms).filter(|_| !run.is_marked)?;
    Some(end_ms.saturating_sub(run.begun_stamp_ms))
}

impl From<OnceState> for RecordState {
    fn from(state: OnceState) -> Self {
        match state {
            OnceState::Running => Self::Running,
            OnceState::Done => Self::Done,
            OnceState::Registered => Self::Registered,
            _ => Self::Interrupted,
        }
    }
}

impl From<TimeState> for RunState {
    fn from(state: TimeState) -> Self {
        match state {
            TimeState::Completed => Self::Completed,
            TimeState::Marked => Self::Marked,
            TimeState::Superseded => Self::Superseded,
            TimeState::Skipped => Self::Skipped,
            TimeState::Running => Self::Running,
            TimeState::Failed => Self::Failed,
            TimeState::Interrupted => Self::Interrupted,
            TimeState::Due => Self::Due,
            TimeState::Missed => Self::Missed,
            TimeState::Unknown => Self::Unknown,
        }
    }
}

impl RunState {
    /// Classifies a stored state. `exit_code` is negative if the run was stopped.
    #[must_use]
    pub const fn of(state: OnceState, exit_code: Option<i32>) -> Self {
        match (state, exit_code) {
            (OnceState::Running, _) => Self::Running,
            (OnceState::Done, _) => Self::Completed,
            (OnceState::Registered, _) => Self::Registered,
            (_, Some(0..)) => Self::Failed,
            _ => Self::Interrupted,
        }
    }
}
