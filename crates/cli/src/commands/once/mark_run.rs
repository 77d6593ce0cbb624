//! `once mark-completed` for one run of a recurring job, which need not be the latest.

use lockkeeper::{Client, views};
use lockkeeper_api::jobs::{JobHealth, RunId};
use serde_json::json;
use tokio::time::timeout;

use super::repair::{self, Repair};
use super::resolve::{CLOSE_TIMEOUT, note};
use crate::args::{Bulk, Confirmation, Global, Output, RunSelection};
use crate::output;
use crate::output::exit::Failure;
use crate::output::prompt::confirm;
use crate::output::text::{Printable, rfc3339};

pub(super) async fn run(
    global: &Global,
    client: &Client,
    (health, selection): (&JobHealth, &RunSelection),
    result: views::Output,
    &Bulk { yes, dry_run, .. }: &Bulk,
) -> Result<(), Failure> {
    let (name, is_json) = (&health.job.name, global.output == Output::Json);
    let (mut selected, mut changed, shown) = (Vec::new(), Vec::new(), Printable(name));
    if let Some(repair) = Repair::select(health, selection)? {
        selected.push(name);
        let which = match repair.run {
            RunId::At(at_ms) => format!("the run for {}", rfc3339(at_ms)),
            RunId::Token(_) => "the latest run".to_owned(),
        };
        note(global, format!("{shown}: {which} will be marked as completed, without running."))?;
        if !(is_json && dry_run) && confirm(Confirmation { yes, dry_run, now: false }, "Continue?")?
        {
            let is_marked = repair.mark(client, name, result).await;
            // The session expires if this fails.
            let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
            match is_marked.map_err(Failure::from) {
                Ok(true) => changed.push(name),
                Ok(false) => return Err(repair::changed(name)),
                Err(failure) => return Err(repair::unless_running(name, failure)),
            }
            note(global, format!("{shown}: marked as completed"))?;
        }
    } else {
        note(global, format!("{shown}: already completed"))?;
    }
    match is_json {
        true => {
            output::document(&json!({ "selected": selected, "changed": changed, "rejected": [] }))
        }
        false => Ok(()),
    }
}
