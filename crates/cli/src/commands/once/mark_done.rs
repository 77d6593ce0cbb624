//! Keeps `once --again -- true` from completing a run that has not started.
//!
//! With a schedule or an interval, that call belongs to whichever run is due. If an operator makes
//! it late, it would record the next run as completed, and the real job would be skipped.

use lockkeeper::{Attempt, Client};
use lockkeeper_api::jobs::RunId;

use super::listing::restore_period;
use super::options::{OnceOptions, mark_run_command};
use crate::args::Global;
use crate::output::exit::{Failure, Reason};
use crate::output::text::{Printable, local_time};

/// Fails if the call is meant to resolve an earlier run, but `attempt` has started a later one.
pub(super) async fn check(
    global: &Global,
    plan: &OnceOptions,
    attempt: &Attempt,
    client: Option<&Client>,
) -> Result<(), Failure> {
    let is_recurring = plan.schedule.is_some() || plan.every.is_some();
    let Some(client) = client.filter(|_| plan.marks_done && is_recurring) else { return Ok(()) };
    let name = attempt.name();
    let record = client.admin().get_once(name).await?;
    // A retry shares its run with the earlier attempts.
    let Some(new_run) = record.filter(|run| run.attempts.len() == 1) else { return Ok(()) };
    let advice = match restore_period(global, client, name).await? {
        Some(restore) if restore.may_be_repeated_by(&new_run) => return Ok(()),
        _ if !attempt.interrupted().is_empty() => format!(
            "To record the earlier, interrupted run as completed, use `{}`.",
            mark_run_command(
                name,
                RunId::Token(attempt.interrupted().last().copied().unwrap_or(0))
            )
        ),
        Some(_) => "Runs from before the restore are no longer due, so they need no record.".into(),
        None => return Ok(()),
    };
    let what = format!(
        "{}: nothing was recorded: this call would complete a new run, for {}, and the job would \
         be skipped",
        Printable(name),
        local_time(new_run.asked_stamp_ms)
    );
    Err(Failure::new(Reason::OnceInterrupted, what).advise(advice))
}
