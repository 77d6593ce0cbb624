//! `once check`, which tells a monitoring script whether jobs need attention.

use lockkeeper::views::{Once, OnceState};
use serde_json::json;

use super::admin::{restore_period, state};
use crate::args::{Global, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::json::RestorePeriod;
use crate::output::text::{Printable, count};
use crate::output::{self, Rows};

pub(super) async fn run(global: &Global, names: &[String]) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let restore = restore_period(global, &client, "").await?;
    let (mut rows, mut results, mut failed) = (Rows::new(&[]), Vec::new(), Vec::new());
    // A list that was saved on Windows has a carriage return after each key.
    for name in names.iter().map(|name| name.trim_end_matches('\r')) {
        let key = client.admin().get_once(name).await?;
        let problem = key.as_ref().map_or(Some("missing"), |key| problem(key, restore));
        let text = key.map_or_else(|| "MISSING".to_owned(), |key| state(&key, restore));
        rows.add(vec![Printable(name).to_string(), text]);
        results.push(json!({ "key": name, "problem": problem }));
        failed.extend(problem.map(|_| Printable(name).to_string()));
    }
    match global.output {
        Output::Json => output::document(&json!({ "jobs": results }))?,
        Output::Table if global.quiet => {}
        Output::Table => rows.print("")?,
    }
    if failed.is_empty() {
        return Ok(());
    }
    let what = format!(
        "the check failed for {}: {}",
        count(failed.len() as u64, "job"),
        failed.join(", ")
    );
    Err(Failure::new(Reason::CheckFailed, what))
}

fn problem(key: &Once, restore: Option<RestorePeriod>) -> Option<&'static str> {
    match key.state {
        _ if restore.is_some_and(|restore| restore.may_hide_run_of(key)) => Some("unknown"),
        OnceState::Running | OnceState::Done | OnceState::Registered => {
            key.is_overdue.then_some("overdue")
        }
        _ => Some("interrupted"),
    }
}
