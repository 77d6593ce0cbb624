//! `once check`, which tells a monitoring script whether jobs need attention.

use std::collections::BTreeMap;

use lockkeeper::Client;
use lockkeeper::views::FillingSpace;
use lockkeeper_api::Problem;
use lockkeeper_api::jobs::{JobHealth, JobProblem, STORE_ADVICE};
use serde_json::json;

use super::key_list::KEYS_MAX;
use super::listing::{self, Filter, Listed, restore_period};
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

/// The result for one key. It omits the record, because all jobs of a cluster may have a problem.
struct Checked {
    name: String,
    state: String,
    /// The name of the first problem.
    failure: Option<&'static str>,
    no_job: Option<NoJob>,
    problem_count: usize,
    /// The problems if they can be shown, each with whether it is current.
    details: Vec<(bool, Problem)>,
}

impl Checked {
    fn of_job(health: &JobHealth, is_described: bool, can_revoke: bool) -> Self {
        let described = health.problems.iter().filter(|_| is_described);
        let details = described.map(|it| (it.is_current(), describe(health, it, can_revoke)));
        Self {
            name: health.job.name.clone(),
            state: health.state(),
            failure: health.problems.first().map(|problem| problem.kind().name()),
            no_job: None,
            problem_count: health.problems.len(),
            details: details.collect(),
        }
    }

    fn without_job(name: String, why: NoJob) -> Self {
        Self {
            name,
            state: why.name().to_uppercase(),
            failure: Some(why.name()),
            no_job: Some(why),
            problem_count: 0,
            details: Vec::new(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NoJob {
    Missing,
    Damaged,
}

impl NoJob {
    const fn name(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Damaged => "damaged",
        }
    }
}

pub(super) async fn run(global: &Global, flags: &Check) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let restore = restore_period(global, &client, "").await?;
    let described_max = if global.output == Output::Json { usize::MAX } else { SHOWN_MAX };
    let (jobs, filling) = match flags.all {
        true => with_problems(&client, flags, restore, described_max).await?,
        false => (named(&client, flags, restore).await?, Vec::new()),
    };
    match global.output {
        Output::Json => {
            let entry = |job: &Checked| {
                let details: Vec<_> = job.details.iter().map(|(_, problem)| problem).collect();
                json!({ "key": job.name, "problem": job.failure, "details": details })
            };
            output::document(&json!({ "jobs": jobs.iter().map(entry).collect::<Vec<_>>() }))?;
        }
        Output::Table if global.quiet => {}
        Output::Table => print(&jobs)?,
    }
    let shortages = filling.iter().map(shortage);
    let failed: Vec<_> = jobs.iter().filter(|job| job.failure.is_some()).collect();
    if !failed.is_empty() {
        let names = failed.iter().take(SHOWN_MAX).map(|job| Printable(&job.name).to_string());
        let more = (failed.len() > SHOWN_MAX).then(|| "…".to_owned());
        let names = names.chain(more).collect::<Vec<_>>().join(", ");
        let what = format!("the check failed for {}: {names}", count(failed.len() as u64, "job"));
        let without = |why| failed.iter().filter(move |job| job.no_job == Some(why));
        let advice = reserved_key_advice().filter(|_| without(NoJob::Missing).next().is_some());
        let damages = without(NoJob::Damaged).take(SHOWN_MAX).map(|job| listing::damage(&job.name));
        let advice: Vec<_> = advice.into_iter().chain(damages).chain(shortages).collect();
        return Err(Failure::new(Reason::CheckFailed, what).advise(advice.join(" ")));
    }
    if !filling.is_empty() {
        let advice = shortages.collect::<Vec<_>>().join(" ");
        let what = match filling.iter().any(|space| space.advice.is_some()) {
            true => "the backend is running out of space",
            false => "new keys will soon be rejected",
        };
        return Err(Failure::new(Reason::CheckFailed, what).advise(advice));
    }
    // Jobs that the backup lacks are not listed, and their calls are rejected.
    restore.filter(|_| flags.all).map_or(Ok(()), |restore| {
        let advice = format!("Record those runs, and then run `{}`.", line(&["once", "trust"]));
        Err(Failure::new(Reason::CheckFailed, restore.describe(local_time)).advise(advice))
    })
}

fn since_ms(flags: &Check) -> u64 {
    flags.since.map_or(0, |period| now_ms().saturating_sub(lockkeeper_api::ms(period)))
}

fn shortage(space: &FillingSpace) -> String {
    let usage = lockkeeper_api::text::usage(space.bytes, space.bytes_max);
    match (&space.identity, &space.advice) {
        (_, Some(advice)) => format!("The backend uses {usage}. {advice}"),
        (None, None) => format!("The run-once store uses {usage}. {STORE_ADVICE}"),
        (Some(identity), None) => format!(
            "The byte quota of {} uses {usage}. Delete old keys with `lockkeeper once forget \
             --completed`, give new ones a --keep, or raise it with `lockkeeper access quota`.",
            Printable(identity)
        ),
    }
}

/// Returns the jobs that have a problem, and the limits that are nearly reached. Failed one-time
/// keys never displace a recurring job.
async fn with_problems(
    client: &Client,
    flags: &Check,
    restore: Option<RestorePeriod>,
    described_max: usize,
) -> Result<(Vec<Checked>, Vec<FillingSpace>), Failure> {
    let prefix = match (&flags.prefix, &flags.names[..]) {
        (None, []) => "",
        (Some(prefix), []) | (None, [prefix]) => prefix,
        _ => return Err(Failure::new(Reason::Usage, "--all accepts only one prefix")),
    };
    let filter =
        Filter { prefix, with_problems: true, since_ms: since_ms(flags), ..Filter::default() };

    // Any group may be the first that has jobs, so the first jobs of each are described.
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let can_revoke = can_revoke(client);
    let add = |health: JobHealth| {
        let is_current = health.problems.iter().any(JobProblem::is_current);
        let group = groups.entry((!is_current, !health.job.is_recurring())).or_default();
        group.push(Checked::of_job(&health, group.len() < described_max, can_revoke));
    };
    let Listed { damaged, filling, .. } = listing::visit(client, &filter, KEYS_MAX, add).await?;
    if groups.is_empty() && damaged.is_empty() && filling.is_empty() && restore.is_none() {
        require_keys(client, prefix).await?;
    }

    let damaged = damaged.into_iter().map(|name| Checked::without_job(name, NoJob::Damaged));
    Ok((damaged.chain(groups.into_values().flatten()).collect(), filling))
}

/// Fails if the client sees no key under `prefix`, so that a typo or a wrong cluster cannot pass.
async fn require_keys(client: &Client, prefix: &str) -> Result<(), Failure> {
    let admin = client.admin();
    // A search for monitored keys can make a backend read all its records, so it comes second.
    if !admin.list_onces(prefix, None, false, 1).await?.items.is_empty() {
        return Ok(());
    }
    let monitored = admin.list_onces(prefix, None, true, 1).await?;
    if !monitored.items.is_empty() {
        return Ok(());
    }

    if !monitored.has_hidden {
        let what = match prefix {
            "" => "nothing was checked: there are no jobs".to_owned(),
            _ => format!("nothing was checked: no key starts with {}", Printable(prefix)),
        };
        return Err(Failure::new(Reason::CheckFailed, what).advise(
            "Check the prefix and the URL. To register a job that has not run yet, use `once \
             set-schedule`.",
        ));
    }
    Err(Failure::new(Reason::Denied, "nothing was checked: this client may read none of the jobs")
        .advise("Use an access token that may read them, or check only your own prefix."))
}

async fn named(
    client: &Client,
    flags: &Check,
    restore: Option<RestorePeriod>,
) -> Result<Vec<Checked>, Failure> {
    let mut jobs = Vec::new();
    for name in &flags.names {
        // An empty argument is probably an unset variable, whose job would go unchecked.
        let job = if name.is_empty() { Ok(None) } else { client.admin().get_once(name).await };
        let job = match job {
            Err(error) if listing::is_damaged(&error) => Err(NoJob::Damaged),
            job => job?.ok_or(NoJob::Missing),
        };
        jobs.push(match job.map(|job| listing::health(job, restore).since(since_ms(flags))) {
            Ok(health) => Checked::of_job(&health, true, can_revoke(client)),
            Err(why) => Checked::without_job(name.clone(), why),
        });
    }
    Ok(jobs)
}

fn can_revoke(client: &Client) -> bool {
    client.promises().engine == "lockkeeper"
}

/// Describes a problem. A backend cannot revoke a lock, so a hung run must be stopped on its host.
fn describe(health: &JobHealth, problem: &JobProblem, can_revoke: bool) -> Problem {
    let described = health.describe(problem);
    if can_revoke || !matches!(problem, JobProblem::Hung(_)) {
        return described;
    }
    let (host, pid) = (Printable(&health.job.host), health.job.pid);
    let advice = format!("Check whether the job is stuck. If it is, stop process {pid} on {host}.");
    Problem { advice, repairs: Vec::new(), ..described }
}

fn print(jobs: &[Checked]) -> Result<(), Failure> {
    if jobs.is_empty() {
        return Ok(());
    }
    let mut rows = Rows::new(&[]);
    for job in jobs {
        let cells = vec![Printable(&job.name).to_string(), job.state.clone()];
        rows.add_alert_if(job.failure.is_some(), cells);
    }
    rows.print("")?;

    let mut details: Vec<_> = jobs.iter().flat_map(|job| &job.details).collect();
    details.sort_by_key(|(is_current, _)| !is_current);
    for (_, problem) in details.iter().take(SHOWN_MAX) {
        explain::print(problem)?;
    }
    match jobs.iter().map(|job| job.problem_count).sum::<usize>().saturating_sub(SHOWN_MAX) {
        0 => Ok(()),
        more => output::line(format!("\n… and {more} more")),
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_api::jobs::RunId;
    use lockkeeper_wire::native;

    use super::*;

    #[test]
    fn hung_run_on_a_backend_names_its_process_instead_of_unlock() {
        let job = native::Once { host: "site1".to_owned(), pid: 42, ..Default::default() };
        let health = listing::health(job.into(), None);
        let described = describe(&health, &JobProblem::Hung(7), false);
        assert!(described.repairs.is_empty() && described.advice.contains("process 42 on site1"));
        assert_eq!(describe(&health, &JobProblem::Hung(7), true).repairs[0][0], "unlock");
    }

    /// Examines an hourly job one minute after its run at 10:00. The pauses are in hours.
    fn paused_job(pauses: &[(u64, u64, &str)]) -> JobHealth {
        const HOUR_MS: u64 = 3_600_000;
        let pause = |&(from, until, reason): &(u64, u64, &str)| native::Pause {
            from_stamp_ms: from * HOUR_MS,
            until_stamp_ms: until * HOUR_MS,
            reason: reason.to_owned(),
            ..native::Pause::default()
        };
        let job = native::Once {
            name: "sync".to_owned(),
            state: native::once::State::Done.into(),
            host: "site1".to_owned(),
            attempts: vec![7],
            asked_stamp_ms: 10 * HOUR_MS,
            begun_stamp_ms: 10 * HOUR_MS,
            every_ms: HOUR_MS,
            pauses: pauses.iter().map(pause).collect(),
            ..Default::default()
        };
        JobHealth::of(job.into(), None, 10 * HOUR_MS + 60_000)
    }

    #[test]
    fn ignored_pause_names_the_host_and_repeats_the_pause() {
        let health = paused_job(&[(9, 12, "-a freeze"), (12, 14, "")]);

        let checked = Checked::of_job(&health, true, false);

        assert_eq!(checked.failure, Some("pause_ignored"));
        assert_eq!(checked.state, "completed, PAUSE IGNORED, paused until 1970-01-01T14:00:00Z");
        let (_, problem) = &checked.details[0];
        assert!(problem.why[0].contains("on site1"), "{problem:?}");
        let repeat =
            ["once", "pause", "sync", "--until", "1970-01-01T12:00:00Z", "--reason=-a freeze"];
        assert_eq!(problem.repairs, [repeat]);
    }

    #[test]
    fn advice_for_an_ignored_pause_that_has_ended_keeps_the_planned_ones() {
        let repair = |pauses| {
            let problem = JobProblem::PauseIgnored(RunId::Token(7));
            paused_job(pauses).describe(&problem).repairs[0].join(" ")
        };

        assert_eq!(repair(&[(8, 9, "")]), "once resume sync");
        assert_eq!(
            repair(&[(8, 9, ""), (20, 21, "")]),
            "once pause sync --from 1970-01-01T20:00:00Z --until 1970-01-01T21:00:00Z"
        );
    }
}
