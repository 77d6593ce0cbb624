//! `once show`, which prints the record, the history and the output of a job.

use std::io;

use lockkeeper::views::{Once, OnceSchedule, OnceState};
use lockkeeper_api::jobs::JobHealth;

use super::{listing, pause};
use crate::args::{Global, Output};
use crate::connect::target::Target;
use crate::output::exit::Failure;
use crate::output::json::text::{emphasized, span_ms};
use crate::output::json::{self, RunState};
use crate::output::text::{Printable, duration, local_time, now_ms, span};
use crate::output::{self, Rows};

pub(super) fn schedule(schedule: &OnceSchedule) -> String {
    format!("{} ({})", Printable(&schedule.expression), Printable(&schedule.zone))
}

/// Formats a time with its zone, so that it can be copied to `--at`.
fn scheduled_time(at_ms: u64, schedule: Option<&OnceSchedule>) -> String {
    let zone = schedule.map_or("UTC", |schedule| &schedule.zone);
    output::text::scheduled_time(output::text::system_time(at_ms), zone)
}

/// Prints a key's recent runs, newest first.
fn print_history(key: &Once, shown: &json::Once) -> Result<(), Failure> {
    output::line("runs:")?;
    let mut rows = Rows::new(&["SCHEDULED", "BEGUN", ">TOOK", "STATE", "BY", ">TOKEN"]);
    for (run, shown) in key.history.iter().zip(&shown.runs).rev() {
        let at = run.scheduled_stamp_ms.map(|at| scheduled_time(at, key.schedule.as_ref()));
        let cells = vec![
            at.unwrap_or_default(),
            local_time(run.begun_stamp_ms),
            shown.took_ms.map(span_ms).unwrap_or_default(),
            emphasized(shown.summary.clone(), shown.outcome),
            Printable(&run.host).to_string(),
            run.token.to_string(),
        ];
        rows.add_alert_if(shown.outcome.needs_repair(), cells);
    }
    rows.print("  ")
}

pub(super) async fn run(global: &Global, name: &str) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let (health, restore) = listing::get(global, &client, name).await?;
    let key = &health.job;
    let shown = json::Once::from(&health);
    if global.output == Output::Json {
        return output::document(&shown);
    }
    print_record(&health)?;
    if let Some(restore) = restore {
        output::line(restore.describe(local_time))?;
    }
    for state in [RunState::Missed, RunState::Unknown, RunState::Skipped] {
        let times = shown.recent_times.iter().filter(|time| time.state == state);
        let times: Vec<_> = times.map(|time| time.at.to_string()).collect();
        if key.schedule.is_some() && !times.is_empty() {
            output::line(format!("{state} times: {}", times.join(" ")))?;
        }
    }
    if key.history.len() > 1 || key.history.iter().any(|run| run.is_catch_up || run.is_forced) {
        print_history(key, &shown)?;
    }
    if let Some((at_ms, output)) = &key.backlog.failure {
        let at = scheduled_time(*at_ms, key.schedule.as_ref());
        output::line(format!("output of the failed run for {at}:"))?;
        output::stored(io::stdout().lock(), &[&output.result[..], &output.errors].concat())?;
    }
    if key.is_output_withheld {
        return output::line(
            "output: withheld, because it requires the write permission on the key",
        );
    }
    let Some(output) = key.output.clone().filter(|_| key.output_len > 0) else { return Ok(()) };
    output::line(format!("{}:", shown.output_title()))?;
    Ok(output::stored(io::stdout().lock(), &[output.result, output.errors].concat())?)
}

fn print_record(health: &JobHealth) -> Result<(), Failure> {
    let key = &health.job;
    let (mut rows, has_run) = (Rows::new(&[]), key.state != OnceState::Registered);
    let mut row = |what: &str, value: String| {
        let is_alert = what == "state" && !health.problems.is_empty();
        rows.add_alert_if(is_alert, vec![what.to_owned(), value]);
    };
    row("key", Printable(&key.name).to_string());
    row("state", health.state());
    match &key.schedule {
        Some(times) => {
            row("schedule", schedule(times));
            if !times.start_delay.is_zero() {
                row("start delay", duration(times.start_delay));
            }
            if times.is_self_repairing {
                row("self-repairing", "yes".to_owned());
            }
            if has_run {
                row("scheduled", scheduled_time(times.at_stamp_ms, Some(times)));
            }
            let label = if health.next_run_ms <= now_ms() { "due since" } else { "next" };
            row(label, scheduled_time(health.next_run_ms, Some(times)));
        }
        None => {
            let label = if key.every.is_some() { "counts for" } else { "asked for" };
            row(label, format!("{} (client clock)", local_time(key.asked_stamp_ms)));
        }
    }
    for period in health.pauses() {
        row("pause", pause::describe(key, period));
    }

    let process = if key.pid == 0 { String::new() } else { format!(", process {}", key.pid) };
    let host = if key.host.is_empty() { "?".to_owned() } else { Printable(&key.host).to_string() };
    let label = if has_run { "begun" } else { "registered" };
    row(label, format!("{} on {host}{process}", local_time(key.begun_stamp_ms)));
    if let Some(done) = key.done_stamp_ms {
        row("completed", local_time(done));
    }
    let tokens: Vec<_> = key.attempts.iter().map(ToString::to_string).collect();
    if has_run {
        row(if tokens.len() == 1 { "token" } else { "tokens" }, tokens.join(" "));
    }
    if let Some(every) = key.every {
        row("every", duration(every));
    }
    if let Some(kept) = key.kept {
        row("kept for", span(kept));
    }
    rows.print("")
}
