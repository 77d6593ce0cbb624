//! The problems of run-once jobs, and the lists of jobs that the console shows.

use std::sync::Arc;

use lockkeeper_api::jobs::JobHealth;
use lockkeeper_api::text::{Printable, run_state};
use lockkeeper_api::{self as api, Problem, recent_times};
use lockkeeper_core::OnceView;
use lockkeeper_types::views::OnceState;
use lockkeeper_wire::native as wire;

use super::facts::restore_period;
use super::graph::Cause;
use super::problems::time;
use super::{Filter, Result, Scan, Scope};
use crate::lock_view::Locks;
use crate::status::jobs;

/// The number of scheduled times that are shown for a job.
const TIMES_SHOWN: usize = 14;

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
        (0..health.problems.len()).filter_map(move |index| {
            let name = health.cause(&health.problems[index]);
            let (cause, _) = Cause::ALL.into_iter().find(|(_, it)| *it == name)?;
            Some(Self { health: Arc::clone(&health), index, cause })
        })
    }

    pub(super) fn key(&self) -> &String {
        &self.health.job.name
    }

    pub(super) fn describe(&self) -> Problem {
        self.health.describe(&self.health.problems[self.index])
    }
}

/// Finds the problems of a key from a scan. Only a recurring job needs its history for that.
pub(super) fn health(locks: Locks<'_>, view: OnceView, long_runs_expected: &[String]) -> JobHealth {
    let job = jobs::once(view, locks.now);
    let job = if job.every_ms > 0 { jobs::with_history(locks.state, job) } else { job };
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
pub(super) fn summary(JobHealth { job, restore, .. }: &JobHealth) -> String {
    let (name, begun) = (Printable(&job.name), time(job.begun_stamp_ms));
    let last = match job.state {
        _ if restore.is_some() => {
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

impl Scope {
    fn look_up(&self, locks: Locks<'_>, name: &str) -> Option<JobHealth> {
        let job = jobs::with_output(locks.state, name, locks.now, &self.caller);
        let job = job.filter(|_| self.may_see(name))?;
        Some(health_of(locks, job, &self.inspector.long_holds_expected))
    }

    /// Returns a key's record with its history, its output and its recent times.
    fn detailed(&self, locks: Locks<'_>, name: &str) -> Option<api::Once> {
        let (health, restore) = (self.look_up(locks, name)?, restore_period(locks.state));
        let recent_times = recent_times(&health.job, restore, locks.now.0, TIMES_SHOWN);
        Some(api::Once { recent_times, ..(&health).into() })
    }

    /// Returns the record of a run-once key that the client may read.
    pub(crate) async fn job(&self, name: &str) -> Result<Option<api::Once>> {
        let (this, name) = (self.clone(), name.to_owned());
        self.inspector.scan(Scan::Lookup, move |locks| this.detailed(locks, &name)).await
    }

    /// Looks up one job and its problems, however many other jobs have one.
    pub(super) async fn job_named(&self, name: &str) -> Result<Option<JobHealth>> {
        let (this, name) = (self.clone(), name.to_owned());
        self.inspector.scan(Scan::Lookup, move |locks| this.look_up(locks, &name)).await
    }

    /// Lists the recurring jobs, or else the one-time keys that are running or interrupted, with
    /// their recent times. `filter.contains` applies to their names.
    pub(crate) async fn job_rows(&self, filter: Filter, recurring: bool) -> Result<api::Onces> {
        let this = self.clone();
        let list = move |locks @ Locks { state, .. }: Locks<'_>| {
            let wanted = filter.contains.to_lowercase();
            let mut found = state.monitored_onces(filter.after()).filter(|job| {
                (job.every_ms > 0) == recurring
                    && job.name.to_lowercase().contains(&wanted)
                    && this.may_see(&job.name)
            });
            let page = found.by_ref().take(filter.count_max);
            let onces = page.filter_map(|job| this.detailed(locks, &job.name));
            let onces = onces.map(|job| api::Once {
                output: None,
                is_output_withheld: false,
                earlier_failure: None,
                ..job
            });
            let onces = onces.collect();
            let doubt = state.once_doubt().map(|(since, until)| (since.0, until.0).into());
            api::Onces { onces, more: found.next().is_some(), doubt }
        };
        self.inspector.scan(Scan::LongList, list).await
    }
}
