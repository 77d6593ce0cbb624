//! `once check`, which tells a monitoring script whether jobs need attention.

use lockkeeper::Client;
use lockkeeper_api::jobs::{JobHealth, JobProblem, UNREPAIRED_WINDOW};
use serde_json::json;

use super::key_list::{self, KEYS_MAX};
use super::listing::{self, Filter, restore_period};
use super::options::reserved_key_advice;
use crate::args::{Check, Global, Output};
use crate::commands::inspect::explain;
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::line;
use crate::output::json::RestorePeriod;
use crate::output::text::{Printable, count, local_time, now_ms};
use crate::output::{self, Rows};

/// The number of problems that are described, and of failed keys that are named.
const SHOWN_MAX: usize = 50;

/// A key, and its job unless it has no record.
type Checked = (String, Option<JobHealth>);

pub(super) async fn run(global: &Global, flags: &Check) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let restore = restore_period(global, &client, "").await?;
    let jobs = match flags.all {
        true => with_problems(&client, flags).await?,
        false => named(&client, flags, restore).await?,
    };
    let fails = |problem: &&JobProblem| problem.is_current() || flags.since.is_some();
    let failure = |(_, health): &Checked| match health {
        Some(health) => health.problems.iter().find(fails).map(JobProblem::name),
        None => Some("missing"),
    };
    match global.output {
        Output::Json => {
            let entry = |job: &Checked| {
                let all =
                    job.1.iter().flat_map(|it| it.problems.iter().map(|one| it.describe(one)));
                json!({ "key": job.0, "problem": failure(job), "details": all.collect::<Vec<_>>() })
            };
            output::document(&json!({ "jobs": jobs.iter().map(entry).collect::<Vec<_>>() }))?;
        }
        Output::Table if global.quiet => {}
        Output::Table => print(&jobs)?,
    }
    let failed: Vec<_> = jobs.iter().filter(|job| failure(job).is_some()).collect();
    if !failed.is_empty() {
        let names = failed.iter().take(SHOWN_MAX).map(|(name, _)| Printable(name).to_string());
        let more = (failed.len() > SHOWN_MAX).then(|| "…".to_owned());
        let names = names.chain(more).collect::<Vec<_>>().join(", ");
        let what = format!("the check failed for {}: {names}", count(failed.len() as u64, "job"));
        let advice = reserved_key_advice().filter(|_| failed.iter().any(|job| job.1.is_none()));
        return Err(Failure::new(Reason::CheckFailed, what).advise(advice.unwrap_or_default()));
    }
    // Jobs that the backup lacks are not listed, and their calls are rejected.
    restore.filter(|_| flags.all).map_or(Ok(()), |restore| {
        let advice = format!("Record those runs, and then run `{}`.", line(&["once", "trust"]));
        Err(Failure::new(Reason::CheckFailed, restore.describe(local_time)).advise(advice))
    })
}

/// Returns the jobs that have a problem. Failed one-time keys never displace a recurring job.
async fn with_problems(client: &Client, flags: &Check) -> Result<Vec<Checked>, Failure> {
    let prefix = match (&flags.prefix, &flags.names[..]) {
        (None, []) => "",
        (Some(prefix), []) | (None, [prefix]) => prefix,
        _ => return Err(Failure::new(Reason::Usage, "--all accepts only one prefix")),
    };
    let filter = Filter { prefix, with_problems: true, window: flags.since, ..Filter::default() };
    let mut jobs = listing::list(client, &filter, KEYS_MAX).await?.jobs;
    jobs.sort_by_key(|JobHealth { job, problems, .. }| {
        (
            !problems.iter().any(JobProblem::is_current),
            job.every.is_none() && job.schedule.is_none(),
        )
    });
    Ok(jobs.into_iter().map(|health| (health.job.name.clone(), Some(health))).collect())
}

async fn named(
    client: &Client,
    flags: &Check,
    restore: Option<RestorePeriod>,
) -> Result<Vec<Checked>, Failure> {
    let (mut jobs, window) = (Vec::new(), flags.since.unwrap_or(UNREPAIRED_WINDOW));
    for entry in key_list::of_arguments(&flags.names) {
        let (name, job) = entry.look_up(client).await?;
        jobs.push((name, job.map(|job| JobHealth::of(job, restore, now_ms(), window))));
    }
    // An empty argument is probably an unset variable, whose job would go unchecked.
    if jobs.is_empty() || flags.names.iter().any(String::is_empty) {
        jobs.push((String::new(), None));
    }
    Ok(jobs)
}

fn print(jobs: &[Checked]) -> Result<(), Failure> {
    if jobs.is_empty() {
        return Ok(());
    }
    let mut rows = Rows::new(&[]);
    for (name, health) in jobs {
        let state = health.as_ref().map_or_else(|| "MISSING".to_owned(), JobHealth::state);
        rows.add(vec![Printable(name).to_string(), state]);
    }
    rows.print("")?;
    let jobs = jobs.iter().filter_map(|(_, health)| health.as_ref());
    let mut all: Vec<_> =
        jobs.flat_map(|it| it.problems.iter().map(move |one| (it, one))).collect();
    all.sort_by_key(|(_, problem)| !problem.is_current());
    for (health, problem) in all.iter().take(SHOWN_MAX) {
        explain::print(&health.describe(problem))?;
    }
    match all.len().saturating_sub(SHOWN_MAX) {
        0 => Ok(()),
        more => output::line(format!("\n… and {more} more")),
    }
}
