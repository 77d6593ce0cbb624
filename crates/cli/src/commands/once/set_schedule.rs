//! `once set-schedule`, which registers a job or changes its schedule without running it.

use std::time::{Duration, SystemTime};

use lockkeeper::views::{Once, OnceState};
use lockkeeper::{Error, RefusedCode, Schedule};
use lockkeeper_types::once::timeline::{self, Stamp};
use lockkeeper_types::schedule::is_equivalent;
use serde_json::json;

use super::{listing, timing};
use crate::args::{Global, Output, SetSchedule};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::Failure;
use crate::output::hints::{line, with_name};
use crate::output::text::{self, Printable};

/// The number of times in the preview.
const PREVIEW: usize = 5;

pub(super) async fn run(global: &Global, flags: &SetSchedule) -> Result<(), Failure> {
    let (name, schedule) = (&*flags.name, timing::schedule_to_store(&flags.timing)?);
    let client = Target::of(global)?.connect_for_query(global).await?;
    let before = client.admin().get_once(name).await?;
    let request = client.once(name).schedule(schedule.clone()).purpose("set-schedule");
    let next = if flags.dry_run {
        request.preview_schedule(before.as_ref())
    } else {
        let stored = request.wait_at_most(flags.wait).set_schedule().await;
        // The session expires if this fails.
        let _ = tokio::time::timeout(Duration::from_secs(1), client.close()).await;
        stored.map(|stored| text::system_time(stored.schedule.map_or(0, |it| it.next_stamp_ms)))
    };
    let next = next.map_err(|error| explain(error, name, before.as_ref()))?;
    // A job that is overdue stays due for its latest time.
    let first = schedule.time_of(SystemTime::now())?.max(next);
    let times = std::iter::successors(Some(first), |time| schedule.time_after(*time).ok());
    let times: Vec<_> = times.take(PREVIEW).collect();
    before.iter().for_each(|before| warn_of_unrepaired(before, &schedule));
    if global.output == Output::Json {
        let next: Vec<_> = times.into_iter().map(text::utc_seconds).collect();
        return output::document(&json!({
            "key": name, "expression": schedule.expression(), "zone": schedule.zone(),
            "next": next, "is_stored": !flags.dry_run,
        }));
    }
    if global.quiet { Ok(()) } else { print(flags, &schedule, before.as_ref(), &times) }
}

/// Names the times that a change of the schedule removes from `once check` and `once retry`.
fn warn_of_unrepaired(before: &Once, schedule: &Schedule) {
    let Some(old) = &before.schedule else { return };
    let health = listing::health(before.clone(), None);
    let unrepaired = health.problems.iter().find(|problem| !problem.is_current());
    let is_changed = |_: &_| !is_equivalent(schedule, &old.expression, &old.zone, text::now_ms());
    if let Some(problem) = unrepaired.filter(is_changed) {
        output::stderr_line(&format!(
            "lockkeeper: {}: earlier times cannot be retried under the new schedule. They stay \
             unrepaired until you use `once mark-completed --until`. {}",
            Printable(&before.name),
            health.describe(problem).why.join(" ")
        ));
    }
}

fn explain(error: Error, name: &str, record: Option<&Once>) -> Failure {
    let token = record.and_then(|record| record.attempts.last().copied());
    match (&error, token) {
        (Error::Refused(it), Some(_)) if it.code == RefusedCode::OtherSchedule => {
            let check = line(&with_name(&["once", "check"], name, &[]));
            Failure::from(error)
                .advise(format!("Nothing ran. `{check}` shows how to repair that run."))
        }
        (Error::Busy { .. } | Error::TimedOut { .. }, _) => {
            Failure::from(error).advise("The job is running. Try again later, or raise --wait.")
        }
        _ => error.into(),
    }
}

fn print(
    flags: &SetSchedule,
    schedule: &Schedule,
    before: Option<&Once>,
    times: &[SystemTime],
) -> Result<(), Failure> {
    let describe = |expression: &str, zone: &str| format!("'{expression}' ({zone})");
    let new = describe(schedule.expression(), schedule.zone());
    let old = before.and_then(|record| record.schedule.as_ref());
    let now_ms = text::now_ms();
    let is_same =
        old.is_some_and(|old| is_equivalent(schedule, &old.expression, &old.zone, now_ms));
    let old = match old.map(|old| describe(&old.expression, &old.zone)) {
        Some(old) if old == new => "as before".to_owned(),
        Some(old) if is_same => format!("with the same times as the stored {old}"),
        Some(old) => format!("instead of {old}"),
        None if before.is_some() => "instead of none".to_owned(),
        None => "for a key that had no record".to_owned(),
    };
    let verb = if flags.dry_run { "would be" } else { "is" };
    let line = format!("{}: the schedule {verb} {new}, {old}. Nothing ran.", flags.name);
    output::line(Printable(&line))?;
    let latest = schedule.time_of(SystemTime::now())?;
    let run = before.filter(|record| record.state != OnceState::Registered && !is_same);
    if run.is_some_and(|run| text::system_time(run.requested_stamp_ms()) < latest)
        && times.first() != Some(&latest)
    {
        let latest = text::scheduled_time(latest, schedule.zone());
        output::line(format!(
            "{latest} has passed, and gets no run. For an extra run, use --force."
        ))?;
    }

    let pauses = before.map(|job| timeline::view(job).pauses).unwrap_or_default();
    output::line("next times:")?;
    times.iter().try_for_each(|time| {
        let due = match pauses.covers(Stamp(timing::epoch_ms(*time))) {
            true => " (skipped, because the job is paused)",
            false if *time <= SystemTime::now() => " (due now)",
            false => "",
        };
        output::line(format!("  {}{due}", text::scheduled_time(*time, schedule.zone())))
    })
}
