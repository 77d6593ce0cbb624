//! `once mark-completed --at` and `--until`, which mark the times of one recurring job.

use std::time::Duration;

use lockkeeper::views::{Backlog, Once};
use lockkeeper::{Client, Error, Mark, RefusedCode};
use lockkeeper_api::jobs::{JobHealth, RunId, stored_schedule};
use serde_json::json;
use tokio::time::timeout;

use super::bulk::as_output;
use super::options::mark_run_command;
use super::repair::{self, Repair};
use super::resolve::{CLOSE_TIMEOUT, note};
use super::{listing, timing};
use crate::args::{Bulk, Confirmation, Global, Output};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::prompt::confirm;
use crate::output::text::{Printable, rfc3339, span};

/// Marks one run. `repair` is `None` if that run has already completed.
pub(super) async fn one(
    global: &Global,
    client: &Client,
    health: &JobHealth,
    repair: Option<Repair>,
    result: Option<String>,
    bulk: &Bulk,
) -> Result<(), Failure> {
    let job = &health.job;
    if result.is_some() && repair.as_ref().is_none_or(Repair::is_catch_up) {
        let what = "nothing was changed: only the latest run has a result, so omit --result";
        return Err(repair::failure(job, Reason::Usage, what));
    }
    let Some(repair) = repair else {
        note(global, format!("{}: already completed", Printable(&job.name)))?;
        return report(global, &[], &[]);
    };

    let which = match repair.run {
        RunId::At(at_ms) => format!("the run for {}", rfc3339(at_ms)),
        RunId::Token(_) => "the latest run".to_owned(),
    };
    let request = repair.mark(client, &job.name, as_output(&result.unwrap_or_default()));
    confirm_and_send(global, client, job, &which, request, bulk).await
}

/// Marks all failed and missed times up to `until`.
pub(super) async fn until(
    global: &Global,
    until: &str,
    result: Option<String>,
    bulk: &Bulk,
) -> Result<(), Failure> {
    let [name] = &bulk.names[..] else {
        return Err(Failure::new(Reason::Usage, "--until requires a single key"));
    };
    let client = Target::of(global)?.connect_for_query(global).await?;
    let (health, _) = listing::get(global, &client, name).await?;
    let job = &health.job;
    if job.schedule.is_none() && job.backlog == Backlog::default() {
        let what = "the key has no schedule, so omit --until";
        return Err(repair::failure(job, Reason::Usage, what));
    }

    let zone = job.schedule.as_ref().map_or("UTC", |schedule| &schedule.zone);
    let until = timing::time_in_zone("--until", until, zone)?;
    let until_ms = timing::epoch_ms(until);
    if until_ms > job.now_stamp_ms {
        let ahead = span(Duration::from_millis(until_ms - job.now_stamp_ms));
        let what = format!("nothing was changed: {} is {ahead} in the future", rfc3339(until_ms));
        return Err(Failure::new(Reason::Usage, what)
            .about(name)
            .advise("Only times that have passed can be marked."));
    }

    let mut which = format!("all failed and missed times up to {}", rfc3339(until_ms));
    let due_ms = health.timeline(|timeline| timeline.awaited_time()).map(|due| due.0);
    if let Some(due_ms) = due_ms.filter(|due_ms| *due_ms <= until_ms) {
        let due = rfc3339(due_ms);
        if due_ms == until_ms || health.problems.is_empty() {
            let what = format!("nothing was changed: {due} is still due, so its call may yet run");
            let command = mark_run_command(name, RunId::At(due_ms));
            let advice = format!("To mark that time, use `{command}`.");
            return Err(Failure::new(Reason::Usage, what).about(name).advise(advice));
        }
        which += &format!(", except for {due}, which is still due,");
    }
    if health.problems.is_empty() && job.running_for.is_none() {
        note(global, format!("{}: nothing to mark: no time needs a repair", Printable(name)))?;
        return report(global, &[], &[]);
    }

    let mark = Mark::Until(job.schedule.as_ref().and_then(stored_schedule), until);
    let admin = client.admin();
    let request = admin.mark_completed(name, mark, 0, as_output(&result.unwrap_or_default()));
    confirm_and_send(global, &client, job, &which, request, bulk).await
}

async fn confirm_and_send(
    global: &Global,
    client: &Client,
    Once { name, .. }: &Once,
    which: &str,
    request: impl Future<Output = Result<(), Error>>,
    &Bulk { yes, dry_run, .. }: &Bulk,
) -> Result<(), Failure> {
    let shown = Printable(name);
    note(global, format!("{shown}: {which} will be marked as completed, without running."))?;
    let is_decided = global.output == Output::Json && dry_run;
    if is_decided || !confirm(Confirmation { yes, dry_run, now: false }, "Continue?")? {
        return report(global, &[name], &[]);
    }

    let result = request.await;
    let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
    result.map_err(|error| explain(name, error))?;

    note(global, format!("{shown}: marked as completed"))?;
    report(global, &[name], &[name])
}

fn explain(name: &str, error: Error) -> Failure {
    match &error {
        Error::Refused(refused) if refused.code == RefusedCode::StaleToken => repair::changed(name),
        // A server of release 0.5.0 does not recognize the request.
        Error::Refused(refused) if refused.code == RefusedCode::BadRequest => {
            Failure::from(error).advise("This requires release 0.6.0 on all servers.")
        }
        _ => repair::unless_running(name, error.into()),
    }
}

fn report(global: &Global, selected: &[&str], changed: &[&str]) -> Result<(), Failure> {
    if global.output != Output::Json {
        return Ok(());
    }
    output::document(&json!({ "selected": selected, "changed": changed, "rejected": [] }))
}
