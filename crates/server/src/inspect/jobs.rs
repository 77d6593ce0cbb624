//! The problems of run-once jobs, and the lists of jobs that the console shows.

use std::sync::Arc;

use lockkeeper_api::jobs::JobHealth;
use lockkeeper_api::text::Printable;
use lockkeeper_api::{self as api, Cause, Problem};
use lockkeeper_core::{OnceView, Right, StateMachine};
use lockkeeper_types::views::OnceState;
use lockkeeper_wire::native as wire;

use super::facts::restore_period;
use super::problems::time;
use super::search::Needle;
use super::{Result, Scan, Scope, Window};
use crate::auth::Need;
use crate::lock_view::Locks;
use crate::status::jobs;

/// One problem of a job, with the cause by which it is ranked.
pub(super) struct JobFinding {
    health: Arc<JobHealth>,
    /// The position among the job's problems.
    index: usize,
    pub(super) cause: Cause,
}

impl JobFinding {
    pub(super) fn all(health: JobHealth) -> impl Iterator<Item = Self> {
        let health = Arc::new(health);
        (0..health.problems.len()).map(move |index| {
            let cause = health.cause(&health.problems[index]);
            Self { health: Arc::clone(&health), index, cause }
        })
    }

    pub(super) fn key(&self) -> &String {
        &self.health.job.name
    }

    pub(super) fn describe(&self) -> Problem {
        self.health.describe(&self.health.problems[self.index])
    }
}

/// Finds the problems of a key from a scan. Only a recurring or running job needs its history.
pub(super) fn health(locks: Locks<'_>, view: OnceView, long_runs_expected: &[String]) -> JobHealth {
    let job = jobs::once(view, locks.now);
    let has_history = job.every_ms > 0 || job.state() == wire::once::State::Running;
    let job = if has_history { jobs::with_history(locks.state, job) } else { job };
    health_of(locks, job, long_runs_expected)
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
        _ if job.is_overdue => "; the next run is overdue".to_owned(),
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
