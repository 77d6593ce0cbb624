//! Replays the stored output of a completed run, and tells scripts how complete that output is.

use std::cmp::Reverse;
use std::io;
use std::time::Duration;

use lockkeeper::Dialect;
use lockkeeper::views::{Once, Output, Pause};
use serde_json::json;

use super::options::OnceOptions;
use super::pause;
use super::timing::Start;
use crate::args::Global;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::progress::Progress;
use crate::output::stderr_line;
use crate::output::stored;
use crate::output::text::{self, Printable, local_time, rfc3339};
use crate::process::recorder::{
    MERGED_NOTICE, STDERR_TRUNCATION_NOTICE, TRUNCATION_NOTICE, has_one_destination,
    is_stdout_captured,
};

/// How much of a job's output a replay can give.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Completeness {
    Complete,
    StderrTruncated,
    Truncated,
    /// The streams were stored together, but this call separates them.
    Merged,
    NotStored,
    /// The run was marked as completed without a result.
    Marked,
    Expired,
}

impl Completeness {
    /// Returns the name in progress events.
    const fn name(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::StderrTruncated | Self::Truncated => "truncated",
            Self::Merged => "merged",
            Self::NotStored | Self::Marked | Self::Expired => "missing",
        }
    }

    /// Returns why the stored stdout is not the job's, if it is not.
    const fn loss(self) -> Option<&'static str> {
        match self {
            Self::Complete | Self::StderrTruncated => None,
            Self::Truncated => Some("only the end of its output was stored"),
            Self::Merged => Some("its stdout was stored together with its stderr"),
            Self::NotStored => Some("its output was not stored"),
            Self::Marked => Some("it was marked as completed without a result"),
            Self::Expired => Some("its output has expired"),
        }
    }
}

/// Prints the stored output, and returns the exit code.
pub(super) fn replay(
    global: &Global,
    plan: &OnceOptions,
    record: &Once,
    progress: &mut Progress,
) -> Result<u8, Failure> {
    check_call(plan, record, progress)?;
    let Output { result, errors } = record.output.clone().unwrap_or_default();
    let (is_merged, errors) = match errors.strip_suffix(MERGED_NOTICE) {
        Some(rest) if has_one_destination() => (false, rest),
        Some(_) => (true, &errors[..]),
        None => (false, &errors[..]),
    };
    let is_marked = record
        .history
        .iter()
        .any(|run| run.is_marked && record.attempts.last() == Some(&run.token));
    let completeness = match &record.output {
        None => Completeness::Expired,
        Some(output) if *output == Output::not_stored() => Completeness::NotStored,
        Some(_) if is_marked && result.is_empty() => Completeness::Marked,
        Some(_) if errors.starts_with(TRUNCATION_NOTICE) => Completeness::Truncated,
        Some(_) if errors.starts_with(STDERR_TRUNCATION_NOTICE) => Completeness::StderrTruncated,
        Some(_) if is_merged => Completeness::Merged,
        Some(_) => Completeness::Complete,
    };
    let done_ms = record.done_stamp_ms.unwrap_or(record.begun_stamp_ms);
    let completed = format!("completed at {}{}", local_time(done_ms), by(&record.host));
    if let Some(loss) = completeness.loss()
        && plan.needs_output()
    {
        let show = line(&with_name(&["once", "show"], &record.name, &[]));
        let failure = Failure::new(Reason::NoResult, format!("{completed}, but {loss}"));
        return Err(failure.about(&record.name).advise(format!(
            "Nothing ran. `{show}` prints what is stored. If the caller does not need the whole \
             output, add --truncated-exit-code 0 or --no-store-output."
        )));
    }
    let details = json!({
        "output": completeness.name(),
        "done": rfc3339(done_ms),
        "host": record.host,
        "scheduled_at": plan.scheduled_time().map(text::utc_seconds),
    });
    if !progress.report("replayed", details) && !global.quiet {
        let suffix = match completeness {
            Completeness::Expired => "; its output has expired",
            Completeness::NotStored => "",
            _ if result.is_empty() && errors.is_empty() => "",
            _ => "; this is its output",
        };
        // A failed write to stderr cannot be reported.
        stderr_line(&format!("lockkeeper: {}: {completed}{suffix}.", Printable(&record.name)));
    }
    let _ = stored(io::stderr().lock(), errors);
    stored(io::stdout().lock(), &result)?;
    let truncated = plan.truncated_exit_code.filter(|_| completeness != Completeness::Complete);
    Ok(truncated.or(plan.replayed_exit_code).unwrap_or(0))
}

/// Says why a call of a paused job ran nothing, and returns the exit code. The job has no output
/// for this call, so the rules for a replay without output apply.
pub(super) fn skip(
    global: &Global,
    plan: &OnceOptions,
    name: &str,
    record: Option<&Once>,
    progress: &Progress,
) -> Result<u8, Failure> {
    let pause = record.and_then(|job| Some((job, cause_of_skip(job)?)));
    let period = pause.map(|(job, pause)| format!(" {}", pause::describe(job, pause)));
    let what = format!("not run: the job is paused{}", period.unwrap_or_default());
    if plan.needs_output() {
        return Err(Failure::new(Reason::NoResult, what).about(name).advise(
            "The call has no output. If the caller does not need it, add --truncated-exit-code 0 \
             or --no-store-output.",
        ));
    }

    let details = json!({
        "until": pause.map(|(_, pause)| rfc3339(pause.until_stamp_ms)),
        "reason": pause.map(|(_, pause)| &pause.reason),
        "scheduled_at": plan.scheduled_time().map(text::utc_seconds),
    });
    if !progress.report("skipped", details) && !global.quiet {
        stderr_line(&format!("lockkeeper: {}: {what}.", Printable(name)));
    }
    Ok(plan.truncated_exit_code.or(plan.replayed_exit_code).unwrap_or(0))
}

/// Returns the pause that is nearest to the present. A call can be early or late for its time.
fn cause_of_skip(job: &Once) -> Option<&Pause> {
    let now_ms = job.now_stamp_ms;
    let distance_ms = |pause: &&Pause| {
        let since_end_ms = now_ms.saturating_sub(pause.until_stamp_ms.saturating_sub(1));
        (pause.from_stamp_ms.saturating_sub(now_ms) + since_end_ms, Reverse(pause.until_stamp_ms))
    };
    job.pauses.iter().min_by_key(distance_ms)
}

impl OnceOptions {
    /// Returns whether the caller captures the output, and has not accepted its loss.
    fn needs_output(&self) -> bool {
        self.stores_output && self.truncated_exit_code.is_none() && is_stdout_captured()
    }
}

/// Rejects a call that suggests a skipped run.
fn check_call(plan: &OnceOptions, record: &Once, progress: &mut Progress) -> Result<(), Failure> {
    let start = plan.start();
    if let Some(cause) = start.and_then(Start::other_dialect) {
        let what = format!("not run: {cause}");
        return Err(Failure::new(Reason::OtherDialect, what).about(&record.name));
    }
    if let Some(start) = start.filter(|_| plan.replayed_exit_code.is_none())
        && let Some(what) = lateness(start, record)
    {
        // Kubernetes can start a duplicate of a Job at any time.
        if start.schedule.dialect() != Dialect::Kubernetes {
            return Err(Failure::new(Reason::LateCall, what).about(&record.name).advise(format!(
                "Check that the scheduler uses this schedule and the zone {}. If it delays its \
                 calls, add --start-delay. To accept a late replay, add --replayed-exit-code 0. \
                 For an extra run, use --force.",
                Printable(start.schedule.zone())
            )));
        }
        progress.warn(&what);
    }
    Ok(())
}

fn lateness(start: Start<'_>, record: &Once) -> Option<String> {
    let at = start.late_for()?;
    let late = start.time.duration_since(at).unwrap_or_default();
    let why = match text::system_time(record.asked_stamp_ms) < at {
        true => "which is not due after a change of the schedule",
        false => "which has already run",
    };
    Some(format!(
        "not run: this call started {} after its scheduled time {}, {why}",
        text::duration(Duration::from_secs(late.as_secs() / 60 * 60)),
        text::scheduled_time(at, start.schedule.zone())
    ))
}

/// Formats a host as ` by HOST`, or as an empty string if it is unknown.
pub(super) fn by(host: &str) -> String {
    if host.is_empty() { String::new() } else { format!(" by {}", Printable(host)) }
}
