//! The problems of run-once jobs, and the lists of jobs that the console shows.

use lockkeeper_api::text::{Printable, clock_ms, run_state, span_ms};
use lockkeeper_api::{self as api, Problem, RestorePeriod, recent_times};
use lockkeeper_core::{OnceStatus, OnceView, RunOutcome, Stamp, StateMachine};
use lockkeeper_types::views::{self, OnceState};

use super::facts::restore_period;
use super::graph::{Cause, LONG_MS_MIN, long_ms};
use super::problems::{command, problem, time};
use super::{Filter, Result, Scan, Scope};
use crate::lock_view::Locks;
use crate::status::jobs;

/// The number of scheduled times that are shown for a job.
const TIMES_SHOWN: usize = 14;

/// A run-once key that needs attention.
pub(super) struct JobProblem {
    pub(super) job: views::Once,
    pub(super) cause: Cause,
    /// How long the job has been running, and its usual duration, if it runs unusually long.
    long_run: Option<(u64, u64)>,
    /// Whether a restore may have lost a later state.
    is_unknown: bool,
    /// Whether the first time without a regular run has had a catch-up run.
    is_caught_up: bool,
}

impl JobProblem {
    /// Returns the problem of a key, if it has one.
    pub(super) fn of(Locks { state, now }: Locks<'_>, view: OnceView) -> Option<Self> {
        let begun = match view.status {
            OnceStatus::Running => Some(view.begun),
            // A catch-up run or an extra run exists only in the history.
            _ => state.lock(&view.name, 0).and_then(|_| {
                let mut runs = state.once_history(&view.name).into_iter();
                Some(runs.find(|run| run.outcome == RunOutcome::Running)?.begun)
            }),
        };
        let running_ms = begun.map_or(0, |begun| now.0.saturating_sub(begun.0));
        let usual_ms =
            (running_ms >= LONG_MS_MIN).then(|| median(run_durations(state, &view.name)));
        let long_run = usual_ms.flatten().filter(|usual_ms| running_ms >= long_ms(*usual_ms));
        let job = views::Once::from(jobs::once(view, now));
        let is_unknown = restore_period(state).is_some_and(|it| it.may_hide_run_of(&job));
        let cause = match job.state {
            OnceState::Interrupted => Cause::Interrupted,
            _ if job.is_overdue => Cause::Overdue,
            // After a restore, calls treat the next run as interrupted.
            _ if is_unknown => Cause::Interrupted,
            _ => long_run.map(|_| Cause::LongRun)?,
        };
        let long_run = long_run.map(|usual_ms| (running_ms, usual_ms));
        let next = job.schedule.as_ref().map(|schedule| Stamp(schedule.next_stamp_ms));
        let is_caught_up = job.is_overdue
            && next.is_some()
            && state.once_history(&job.name).iter().any(|run| run.scheduled == next);
        Some(Self { job, cause, long_run, is_unknown, is_caught_up })
    }

    pub(super) fn describe(&self) -> Problem {
        let (job, started) = (&self.job, self.last_start());
        let due = job.schedule.as_ref().map(|schedule| schedule.next_stamp_ms);
        let every_ms = job.every.map_or(0, api::ms);
        let due = time(due.unwrap_or_else(|| job.asked_stamp_ms.saturating_add(every_ms)));
        let (title, why, advice) = match (job.state, job.failed) {
            _ if self.is_unknown => (
                "the job's state is unknown after a restore",
                self.unknown_runs(&due),
                "Check the job's own logs or effects before you repeat it or use `once trust`.",
            ),
            (OnceState::Interrupted, Some(..0)) => (
                "the job was interrupted",
                format!("{started}, and was stopped before it finished."),
                self.retry_advice(),
            ),
            (OnceState::Interrupted, Some(code)) => (
                "the job failed",
                format!("{started}, and failed with exit code {code}."),
                self.retry_advice(),
            ),
            (OnceState::Interrupted, None) => (
                "the job was interrupted",
                format!("{started}, and its outcome is unknown."),
                self.retry_advice(),
            ),
            (OnceState::Running, _) => match self.long_run.filter(|_| !job.is_overdue) {
                Some((running_ms, usual_ms)) => (
                    "the job is running far longer than usual",
                    format!(
                        "{started}, and has been running for {}. It usually takes {}.",
                        clock_ms(running_ms),
                        span_ms(usual_ms)
                    ),
                    "Check whether the job is stuck. `lockkeeper unlock` stops it.",
                ),
                None => (
                    "the job is overdue",
                    format!("{started}, and is still running. The next run was due at {due}."),
                    "Check whether the running job is stuck.",
                ),
            },
            _ if self.cause == Cause::LongRun => (
                "the job is running far longer than usual",
                format!(
                    "A catch-up run or an extra run has been running for {}.",
                    clock_ms(self.long_run.unwrap_or_default().0)
                ),
                "Check whether the job is stuck. `lockkeeper unlock` stops it.",
            ),
            _ if self.is_caught_up => (
                "the job is overdue",
                format!("{started}. Since {due}, there have been only catch-up runs."),
                OVERDUE_ADVICE,
            ),
            _ => (
                "the job is overdue",
                format!("{started}. No start is recorded for the run that was due at {due}."),
                OVERDUE_ADVICE,
            ),
        };
        Problem {
            lock: Some(job.name.clone()),
            why: vec![why],
            advice: advice.to_owned(),
            command: command(&["once", "show"], &job.name, &[]),
            ..problem(self.cause, title)
        }
    }

    fn origin(&self) -> String {
        let host = if self.job.host.is_empty() { "an unknown host" } else { &self.job.host };
        format!("on {} at {}", Printable(host), time(self.job.begun_stamp_ms))
    }

    fn last_start(&self) -> String {
        match self.job.state {
            OnceState::Registered => format!("The job was registered {}", self.origin()),
            _ => format!("The last run started {}", self.origin()),
        }
    }

    fn unknown_runs(&self, due: &str) -> String {
        let last = match self.job.state {
            OnceState::Registered => self.last_start(),
            _ => format!("The last run in the backup started {}", self.origin()),
        };
        let what = match self.job.state {
            OnceState::Interrupted => "that run or a later one was completed".to_owned(),
            _ => format!("the run that was due at {due} took place"),
        };
        format!(
            "{last}. It is unknown whether {what} before the restore. No regular run is recorded \
             since the restore."
        )
    }

    const fn retry_advice(&self) -> &'static str {
        match (&self.job.schedule, self.job.every) {
            (None, None) => {
                "Find out whether the run took effect. If it did, use `lockkeeper once \
                 mark-completed`. To repeat it, run the job with --again."
            }
            _ => {
                "Find out whether the run took effect. If it did, use `lockkeeper once \
                 mark-completed`. To repeat it, run the job with --again, and without --schedule \
                 or --every, which could start the next run instead."
            }
        }
    }
}

const OVERDUE_ADVICE: &str = "If `lockkeeper history` lists a hold with no run since then, a call \
    arrived, but its command could not be started or its schedule was rejected: see the call's \
    error output. Otherwise, check the scheduler on the job's hosts. If the job is retired, use \
    `once forget`.";

/// Returns the durations of a key's recent completed runs.
pub(super) fn run_durations(state: &StateMachine, name: &str) -> Vec<u64> {
    let durations = state.once_history(name).into_iter().filter_map(|run| match run.outcome {
        RunOutcome::Done(at) => Some(at.0.saturating_sub(run.begun.0)),
        _ => None,
    });
    durations.collect()
}

pub(super) fn median(mut durations: Vec<u64>) -> Option<u64> {
    durations.sort_unstable();
    durations.get(durations.len() / 2).copied()
}

/// Describes a job whose lock is free, in one line.
pub(super) fn summary(job: &views::Once, restore: Option<RestorePeriod>) -> String {
    let (name, begun) = (Printable(&job.name), time(job.begun_stamp_ms));
    let last = match job.state {
        _ if restore.is_some_and(|restore| restore.may_hide_run_of(job)) => {
            return format!("{name}: the job's state is unknown after a restore");
        }
        OnceState::Registered => "the job is registered, and has had no regular run".to_owned(),
        state => {
            format!("the job's last run, started at {begun}: {}", run_state(state, job.failed))
        }
    };
    let next = match &job.schedule {
        _ if job.is_overdue => "; the next run is overdue".to_owned(),
        Some(schedule) => format!("; the next run is due at {}", time(schedule.next_stamp_ms)),
        None => String::new(),
    };
    format!("{name}: {last}{next}")
}

/// Returns a key's record with its history, its output and its recent times.
fn detailed(state: &StateMachine, name: &str, now: Stamp) -> Option<api::Once> {
    let (job, restore) = (views::Once::from(jobs::one(state, name, now)?), restore_period(state));
    let recent_times = recent_times(&job, restore, now.0, TIMES_SHOWN);
    Some(api::Once { recent_times, ..api::Once::new(&job, restore) })
}

impl Scope {
    /// Returns the record of a run-once key that the client may read.
    pub(crate) async fn job(&self, name: &str) -> Result<Option<api::Once>> {
        let (is_shown, name) = (self.may_see(name), name.to_owned());
        let find = move |Locks { state, now }: Locks<'_>| detailed(state, &name, now);
        Ok(self.inspector.scan(Scan::Lookup, find).await?.filter(|_| is_shown))
    }

    /// Looks up one job and its problem, however many other jobs have one.
    pub(super) async fn job_named(
        &self,
        name: &str,
    ) -> Result<(Option<views::Once>, Option<JobProblem>)> {
        let name = name.to_owned();
        let find = move |locks: Locks<'_>| {
            let view = locks.state.once(&name);
            let job = view.clone().map(|view| jobs::once(view, locks.now).into());
            (job, view.and_then(|view| JobProblem::of(locks, view)))
        };
        self.inspector.scan(Scan::Lookup, find).await
    }

    /// Lists the recurring jobs, or else the one-time keys that are running or interrupted, with
    /// their recent times. `filter.contains` applies to their names.
    pub(crate) async fn job_rows(&self, filter: Filter, recurring: bool) -> Result<api::Onces> {
        let this = self.clone();
        let list = move |Locks { state, now }: Locks<'_>| {
            let wanted = filter.contains.to_lowercase();
            let mut found = state.monitored_onces(filter.after()).filter(|job| {
                (job.every_ms > 0) == recurring
                    && job.name.to_lowercase().contains(&wanted)
                    && this.may_see(&job.name)
            });
            let page = found.by_ref().take(filter.count_max);
            let onces = page.filter_map(|job| detailed(state, &job.name, now));
            let onces = onces.map(|job| api::Once { output: None, ..job }).collect();
            let doubt = state.once_doubt().map(|(since, until)| (since.0, until.0).into());
            api::Onces { onces, more: found.next().is_some(), doubt }
        };
        self.inspector.scan(Scan::LongList, list).await
    }
}
