//! The problems of run-once jobs, and the lists of jobs that the console shows.

use std::sync::Arc;

use lockkeeper_api::jobs::{JobHealth, JobProblem};
use lockkeeper_api::text::Printable;
use lockkeeper_api::{self as api, Cause, Problem};
use lockkeeper_core::{OnceView, Right, StateMachine};
use lockkeeper_types::views::OnceState;
use lockkeeper_wire::native as wire;
use prost::Message;

use super::facts::restore_period;
use super::problems::time;
use super::search::Needle;
use super::{Result, Scan, Scope, Window};
use crate::auth::Need;
use crate::lock_view::Locks;
use crate::status::jobs;

/// One problem of a job, with the cause by which it is ranked.
pub(super) struct JobFinding {
    key: String,
    /// Provides the job again, for the few findings that are described.
    health: Arc<dyn Fn() -> JobHealth + Send + Sync>,
    problem: JobProblem,
    pub(super) cause: Cause,
}

impl JobFinding {
    pub(super) fn all(health: &JobHealth) -> Vec<Self> {
        let copy = health.clone();
        Self::with_source(health, move || copy.clone())
    }

    /// Finds the problems of a key from a scan, and whether it is overdue. The findings keep the
    /// record encoded, because thousands of jobs have a problem after an outage.
    pub(super) fn of_scanned(
        locks: Locks<'_>,
        view: OnceView,
        long_runs_expected: &[String],
    ) -> (Vec<Self>, bool) {
        let mut job = scanned(locks, view);
        jobs::expect_long_runs(&mut job, long_runs_expected);
        let encoded = job.encode_to_vec();

        let (restore, now_ms) = (restore_period(locks.state), locks.now.0);
        let health_of = move |job: wire::Once| JobHealth::of(job.into(), restore, now_ms);
        let health = health_of(job);
        let source = move || health_of(wire::Once::decode(&*encoded).unwrap_or_default());
        (Self::with_source(&health, source), health.is_overdue)
    }

    fn with_source(
        health: &JobHealth,
        source: impl Fn() -> JobHealth + Send + Sync + 'static,
    ) -> Vec<Self> {
        let source = Arc::new(source);
        let finding = |problem: &JobProblem| Self {
            key: health.job.name.clone(),
            health: source.clone(),
            problem: problem.clone(),
            cause: health.cause(problem),
        };
        health.problems.iter().map(finding).collect()
    }

    pub(super) const fn key(&self) -> &String {
        &self.key
    }

    pub(super) fn describe(&self) -> Problem {
        (self.health)().describe(&self.problem)
    }
}

/// Converts a key from a scan. Only a recurring or running job needs its history.
fn scanned(locks: Locks<'_>, view: OnceView) -> wire::Once {
    let job = jobs::once(view, locks.now);
    let has_history = job.every_ms > 0 || job.state() == wire::once::State::Running;
    if has_history { jobs::with_history(locks.state, job) } else { job }
}

/// Finds the problems of a key from a scan.
pub(super) fn health(locks: Locks<'_>, view: OnceView, long_runs_expected: &[String]) -> JobHealth {
    health_of(locks, scanned(locks, view), long_runs_expected)
}

pub(super) fn health_of(
    locks: Locks<'_>,
    mut job: wire::Once,
    long_runs_expected: &[String],
) -> JobHealth {
    jobs::expect_long_runs(&mut job, long_runs_expected);
    JobHealth::of(job.into(), restore_period(locks.state), locks.now.0)
}

/// Describes a job whose lock is free, in one line.
pub(super) fn summary(health: &JobHealth) -> String {
    let JobHealth { job, restore, .. } = health;
    let name = Printable(&job.name);
    let last = match job.state {
        _ if restore.is_some() => {
            return format!("{name}: the job's state is unknown after a restore");
        }
        OnceState::Registered => "the job is registered, and has had no regular run".to_owned(),
        _ => {
            let latest = job.history.last().map(|run| api::PastRun::new(job, run).summary);
            let begun = time(job.history.last().map_or(job.begun_stamp_ms, |it| it.begun_stamp_ms));
            format!("the job's last run, started at {begun}: {}", latest.unwrap_or_default())
        }
    };
    let paused = health.paused_until_ms.map(|until| format!("; paused until {}", time(until)));
    let next = match &job.schedule {
        _ if health.is_overdue => "; the next run is overdue".to_owned(),
        Some(_) => format!("; the next run is due at {}", time(health.next_run_ms)),
        None => String::new(),
    };
    format!("{name}: {last}{}{next}", paused.unwrap_or_default())
}

impl Scope {
    fn look_up(&self, locks: Locks<'_>, name: &str) -> Option<JobHealth> {
        let job = jobs::with_output(locks.state, name, locks.now, &self.caller);
        let job = job.filter(|_| self.may_see(name))?;
        Some(health_of(locks, job, &self.inspector.long_holds_expected))
    }

    /// Returns the record of a run-once key, with its history, its output and its recent times.
    pub(crate) async fn job(&self, name: &str) -> Result<Option<api::Once>> {
        self.require(Need::On(Right::Read, name))?;
        Ok(self.job_named(name).await?.as_ref().map(Into::into))
    }

    /// Looks up one job and its problems, however many other jobs have one.
    pub(super) async fn job_named(&self, name: &str) -> Result<Option<JobHealth>> {
        let (this, name) = (self.clone(), name.to_owned());
        self.inspector.scan(Scan::Lookup, move |locks| this.look_up(locks, &name)).await
    }

    /// Lists the matching jobs of one kind with their recent times, and those with a problem first.
    /// Completed one-time keys come last. Only a search lists them, and only by their name.
    pub(crate) async fn job_rows(
        &self,
        text: &str,
        is_recurring: bool,
        window: Window,
    ) -> Result<api::Onces> {
        let (this, is_search, needle) = (self.clone(), !text.is_empty(), Needle::new(text));
        let list = move |locks @ Locks { state, now }: Locks<'_>| {
            let expected = &this.inspector.long_holds_expected;
            let jobs = state.monitored_onces(None).filter(|job| (job.every_ms > 0) == is_recurring);
            let jobs = jobs.filter(|job| this.may_see(&job.name));
            let jobs = jobs.map(|job| health(locks, job, expected));
            let jobs = jobs.filter(|it| !is_search || needle.is_in_job(it));
            let mut all: Vec<_> = jobs.map(|it| (it.problems.is_empty(), it.job.name)).collect();
            all.sort_by_key(|(is_healthy, _)| *is_healthy);
            let mut names: Vec<_> = window.of(&all).map(|(_, name)| name.clone()).collect();
            let mut total = all.len();
            if is_search && !is_recurring {
                count(state, "", false, |name| {
                    let is_listed =
                        needle.is_in(name) && this.may_see(name) && !state.is_monitored(name);
                    if is_listed && (window.skip..window.end()).contains(&total) {
                        names.push(name.to_owned());
                    }
                    total += usize::from(is_listed);
                    is_listed
                });
            }
            let jobs = names.iter().filter_map(|name| jobs::one(state, name, now));
            let onces = jobs.map(|job| (&health_of(locks, job, expected)).into()).collect();
            let doubt = state.once_doubt().map(|(since, until)| (since.0, until.0).into());
            api::Onces { onces, total: Some(total), more: window.end() < total, doubt }
        };
        self.inspector.scan(Scan::LongList, list).await
    }
}

/// Counts the keys that `is_counted` selects, in name order and without reading their records.
pub(super) fn count(
    state: &StateMachine,
    prefix: &str,
    only_monitored: bool,
    mut is_counted: impl FnMut(&str) -> bool,
) -> usize {
    let mut count = 0;
    let visit = |name: &str| {
        count += usize::from(is_counted(name));
        false
    };
    drop(state.onces_where(prefix, None, only_monitored, 1, visit));
    count
}
