//! `once mark-completed --until`, which clears all failed and missed times of an outage.

use lockkeeper::views::{self, OnceState};
use serde_json::json;
use tokio::time::timeout;

use super::repair::{self, Repair};
use super::resolve::{CLOSE_TIMEOUT, note, token};
use super::{listing, timing};
use crate::args::{Bulk, Confirmation, Global, Output};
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
        let change = async {
            client.admin().acknowledge_times(name, until).await?;
            let is_included = job.state == OnceState::Interrupted && job.asked_stamp_ms <= until_ms;
            let output =
                views::Output { result: result.unwrap_or_default().into(), errors: Vec::new() };
            match !is_included || Repair::of_token(token(&job)).mark(&client, name, output).await? {
                true => Ok(()),
                false => Err(repair::failure(&job, Reason::StaleToken, LATEST_HAS_CHANGED)),
            }
        };
        let changed = change.await;
        // The session expires if this fails.
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
        changed?;
        note(global, format!("{shown}: marked as completed"))?;
    }
    if is_json {
        let changed = Vec::from_iter(is_confirmed.then_some(name));
        output::document(&json!({ "selected": [name], "changed": changed, "rejected": [] }))?;
    }
    Ok(())
}

const LATEST_HAS_CHANGED: &str =
    "the earlier times were marked, but the job has run again in the meantime; check it again";
