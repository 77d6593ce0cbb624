//! `once mark-completed --until`, which clears all failed and missed times of an outage.

use std::time::UNIX_EPOCH;

use lockkeeper::Client;
use lockkeeper::views::{self, Once, OnceState};
use lockkeeper_api::jobs::{JobProblem, RunId};
use serde_json::json;
use tokio::time::timeout;

use super::repair::{self, Repair};
use super::resolve::{CLOSE_TIMEOUT, note, token};
use super::{listing, timing};
use crate::args::{Bulk, Confirmation, Global, Output, RunSelection};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::prompt::confirm;
use crate::output::text::{Printable, rfc3339};

pub(super) async fn run(
    global: &Global,
    until: &str,
    result: Option<String>,
    &Bulk { ref names, yes, dry_run, .. }: &Bulk,
) -> Result<(), Failure> {
    let [name] = &names[..] else {
        return Err(Failure::new(Reason::Usage, "--until requires a single key"));
    };
    let client = Target::of(global)?.connect_for_query(global).await?;
    let job = listing::get(global, &client, name).await?.0.job;
    if job.schedule.is_none() && job.backlog == views::Backlog::default() {
        return Err(repair::failure(
            &job,
            Reason::Usage,
            "the key has no schedule, so omit --until",
        ));
    }
    let zone = job.schedule.as_ref().map_or("UTC", |schedule| &schedule.zone);
    let until = timing::time_in_zone("--until", until, zone)?;
    let (until_ms, shown) = (timing::epoch_ms(until), Printable(name));
    let what = format!("all failed and missed times up to {}", rfc3339(until_ms));
    note(global, format!("{shown}: {what} will be marked as completed, without running."))?;

    let is_json = global.output == Output::Json;
    let is_confirmed =
        !(is_json && dry_run) && confirm(Confirmation { yes, dry_run, now: false }, "Continue?")?;
    if is_confirmed {
        let output =
            views::Output { result: result.unwrap_or_default().into(), errors: Vec::new() };
        let changed = async {
            mark_current(global, &client, &job, until_ms, output).await?;
            Ok::<_, Failure>(client.admin().acknowledge_times(name, until).await?)
        };
        let changed = changed.await;
        // The session expires if this fails.
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
        changed.map_err(|failure| repair::unless_running(name, failure))?;
        note(global, format!("{shown}: marked as completed"))?;
    }
    if is_json {
        let changed = Vec::from_iter(is_confirmed.then_some(name));
        output::document(&json!({ "selected": [name], "changed": changed, "rejected": [] }))?;
    }
    Ok(())
}

/// Marks the latest run and the overdue or unknown time, which the backlog does not have.
async fn mark_current(
    global: &Global,
    client: &Client,
    job: &Once,
    until_ms: u64,
    output: views::Output,
) -> Result<(), Failure> {
    let name = &job.name;
    let mark = async |run: Repair| match run.mark(client, name, output.clone()).await? {
        true => Ok(()),
        false => Err(repair::changed(name)),
    };
    // This changes nothing, but fails early if the store or the permissions reject the last step.
    client.admin().acknowledge_times(name, UNIX_EPOCH).await?;
    if job.state == OnceState::Interrupted && job.requested_stamp_ms() <= until_ms {
        mark(Repair::of_token(token(job))).await?;
    }
    let health = listing::get(global, client, name).await?.0;
    let overdue = health.problems.iter().find_map(|problem| match problem {
        JobProblem::Overdue(Some(RunId::At(at_ms))) | JobProblem::Unknown(RunId::At(at_ms)) => {
            (*at_ms <= until_ms).then(|| rfc3339(*at_ms))
        }
        _ => None,
    });
    if overdue.is_some()
        && let Some(run) = Repair::select(&health, &RunSelection { at: overdue, if_token: None })?
    {
        mark(run).await?;
    }
    Ok(())
}
