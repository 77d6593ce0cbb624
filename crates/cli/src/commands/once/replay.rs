//! Replays the stored output of a completed run, and tells scripts how complete that output is.

use std::io;
use std::time::{Duration, SystemTime};

use lockkeeper::views::{Once, Output};
use lockkeeper_api::text::timestamp;
use serde_json::json;

use super::options::OnceOptions;
use super::timing::Start;
use crate::args::Global;
use crate::output::exit::{Failure, Reason};
use crate::output::progress::Progress;
use crate::output::stderr_line;
use crate::output::stored;
use crate::output::text::{self, Printable, local_time, rfc3339};
use crate::process::recorder::{MERGED_NOTICE, TRUNCATION_NOTICE, has_one_destination};

/// Prints the stored output, and returns the exit code.
pub(super) fn replay(
    global: &Global,
    plan: &OnceOptions,
    record: &Once,
    progress: &mut Progress,
) -> Result<u8, Failure> {
    let (scheduled, start) = (plan.scheduled_time(), plan.start());
    if let Some(cause) = start.filter(|_| !plan.changes_schedule).and_then(Start::other_dialect) {
        let what = format!("not run: {cause}");
        return Err(Failure::new(Reason::OtherDialect, what).about(&record.name));
    }
    match (&record.schedule, scheduled) {
        (Some(stored), _) if plan.changes_schedule => progress.warn(&format!(
            "the schedule is now '{}' ({}); nothing ran, and the next run is at {}",
            Printable(&stored.expression),
            Printable(&stored.zone),
            text::scheduled_time(timestamp(stored.next_stamp_ms).into(), &stored.zone)
        )),
        (Some(stored), None) if plan.every.is_none() && plan.again => progress.warn(&format!(
            "not run: the run for {} is already completed; to repair another run, use `once retry`",
            text::scheduled_time(timestamp(stored.at_stamp_ms).into(), &stored.zone)
        )),
        (Some(stored), None) if plan.every.is_none() => progress.warn(&format!(
            "not run: the key has the schedule '{}', but this call has no --schedule",
            Printable(&stored.expression)
        )),
        _ => start.and_then(|it| late_warning(it, record)).iter().for_each(|it| progress.warn(it)),
    }
    let Output { result, errors } = record.output.clone().unwrap_or_default();
    let (is_merged, errors) = match errors.strip_suffix(MERGED_NOTICE) {
        Some(rest) if has_one_destination() => (false, rest),
        Some(_) => (true, &errors[..]),
        None => (false, &errors[..]),
    };
    let (completeness, suffix) = match &record.output {
        None => ("missing", "; its output has expired"),
        Some(output) if *output == Output::not_stored() => ("missing", ""),
        Some(_) if errors.starts_with(TRUNCATION_NOTICE) => ("truncated", "; this is its output"),
        Some(_) if is_merged => ("merged", "; this is its output"),
        Some(_) if result.is_empty() && errors.is_empty() => ("complete", ""),
        Some(_) => ("complete", "; this is its output"),
    };
    let done_ms = record.done_stamp_ms.unwrap_or(record.begun_stamp_ms);
    let details = json!({
        "output": completeness,
        "done": rfc3339(done_ms),
        "host": record.host,
        "scheduled_at": scheduled.map(text::utc_seconds),
    });
    if !progress.report("replayed", details) && !global.quiet {
        let (name, when, by) = (Printable(&record.name), local_time(done_ms), by(&record.host));
        // A failed write to stderr cannot be reported.
        stderr_line(&format!("lockkeeper: {name}: completed at {when}{by}{suffix}."));
    }
    let _ = stored(io::stderr().lock(), errors);
    stored(io::stdout().lock(), &result)?;
    let truncated = plan.truncated_exit_code.filter(|_| completeness != "complete");
    Ok(truncated.unwrap_or(plan.replayed_exit_code))
}

fn late_warning(start: Start<'_>, record: &Once) -> Option<String> {
    let (at, zone) = (start.late_for()?, start.schedule.zone());
    let late = start.time.duration_since(at).unwrap_or_default();
    let why = match SystemTime::from(timestamp(record.asked_stamp_ms)) < at {
        true => "which is not due after a change of the schedule",
        false => "which has already run",
    };
    Some(format!(
        "not run: this call started {} after its scheduled time {}, {why}; use --force for an \
         extra run, or check that the scheduler uses this schedule and the zone {}",
        text::duration(Duration::from_secs(late.as_secs() / 60 * 60)),
        text::scheduled_time(at, zone),
        Printable(zone)
    ))
}

/// Formats a host as ` by HOST`, or as an empty string if it is unknown.
pub(super) fn by(host: &str) -> String {
    if host.is_empty() { String::new() } else { format!(" by {}", Printable(host)) }
}
