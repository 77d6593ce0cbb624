//! `once show`, which prints the record, the history and the output of a job.

use std::io;
use std::time::Duration;

use lockkeeper::Client;
use lockkeeper::views::{Once, OnceSchedule, OnceState, PastRun};
use lockkeeper_api::jobs::JobHealth;

use super::listing;
use crate::args::{Global, Output};
use crate::commands::inspect::api;
use crate::connect::target::Target;
use crate::output::exit::Failure;
use crate::output::json::{self, History, Kind};
use crate::output::text::{Printable, duration, local_time, now_ms, rounded};
use crate::output::{self, Rows};

/// The number of recent scheduled times that `once show` examines.
const TIMES_SHOWN: usize = 20;

/// Formats the state of a run. The word is in capitals if the run needs attention.
fn run_state(state: OnceState, failed: Option<i32>) -> String {
    let (word, text) = (json::text::run_word(state, failed), json::text::run_state(state, failed));
    if state == OnceState::Interrupted {
        text.replacen(word, &word.to_uppercase(), 1)
    } else {
        text
    }
}

pub(super) fn schedule(schedule: &OnceSchedule) -> String {
    format!("{} ({})", Printable(&schedule.expression), Printable(&schedule.zone))
}

/// Formats a time with its zone, so that it can be copied to `--at`.
fn scheduled_time(at_ms: u64, schedule: Option<&OnceSchedule>) -> String {
    let zone = schedule.map_or("UTC", |schedule| &schedule.zone);
    output::text::scheduled_time(output::text::system_time(at_ms), zone)
}

/// Prints a key's recent runs, newest first.
async fn print_history(client: &Client, key: &Once) -> Result<(), Failure> {
    let (runs, schedule) = (&key.history, key.schedule.as_ref());
    // Only the lock history has the end of an attempt without a recorded end.
    let fields = [("name", Some(key.name.clone())), ("limit", Some("200".to_owned()))];
    let holds = match runs
        .iter()
        .any(|run| run.state == OnceState::Interrupted && run.failed_stamp_ms.is_none())
    {
        true => api::get_optional::<History>(client, &api::target("history", &fields)).await,
        false => None,
    };
    let took_ms = |run: &PastRun| match run.done_stamp_ms.or(run.failed_stamp_ms) {
        Some(done) => (!run.is_marked).then(|| done.saturating_sub(run.begun_stamp_ms)),
        None => {
            let mut holds = holds.as_ref()?.entries.iter();
            holds.find(|it| (it.kind, it.token) == (Kind::Native, Some(run.token)))?.held_ms
        }
    };
    output::line("runs:")?;
    let mut rows = Rows::new(&["SCHEDULED", "BEGUN", ">TOOK", "STATE", "BY", ">TOKEN"]);
    for run in runs.iter().rev() {
        rows.add(vec![
            match run.is_forced {
                true => "forced".to_owned(),
                false => {
                    let late = if run.is_catch_up { ", caught up" } else { "" };
                    run.scheduled_stamp_ms
                        .map_or_else(String::new, |at| scheduled_time(at, schedule) + late)
                }
            },
            local_time(run.begun_stamp_ms),
            took_ms(run)
                .map_or_else(String::new, |ms| duration(rounded(Duration::from_millis(ms)))),
            run_state(run.state, run.failed) + if run.is_marked { ", marked" } else { "" },
            Printable(&run.host).to_string(),
            run.token.to_string(),
        ]);
    }
    rows.print("  ")
}

pub(super) async fn run(global: &Global, name: &str) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let (health, restore) = listing::get(global, &client, name).await?;
    let key = &health.job;
    let recent_times = json::recent_times(key, restore, now_ms(), TIMES_SHOWN);
    if global.output == Output::Json {
        return output::document(&json::Once { recent_times, ..(&health).into() });
    }
    print_record(&health)?;
    if let Some(restore) = restore {
        output::line(restore.describe(local_time))?;
    }
    for state in ["missed", "unknown"] {
        let times = recent_times.iter().filter(|time| time.state == state);
        let times: Vec<_> = times.map(|time| time.at.to_string()).collect();
        if key.schedule.is_some() && !times.is_empty() {
            output::line(format!("{state} times: {}", times.join(" ")))?;
        }
    }
    if key.history.len() > 1 || key.history.iter().any(|run| run.is_catch_up) {
        print_history(&client, key).await?;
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
    output::line("output:")?;
    Ok(output::stored(io::stdout().lock(), &[output.result, output.errors].concat())?)
}

fn print_record(health: &JobHealth) -> Result<(), Failure> {
    let key = &health.job;
    let (mut rows, has_run) = (Rows::new(&[]), key.state != OnceState::Registered);
    let mut row = |what: &str, value: String| rows.add(vec![what.to_owned(), value]);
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
            let label = if times.next_stamp_ms <= now_ms() { "due since" } else { "next" };
            row(label, scheduled_time(times.next_stamp_ms, Some(times)));
        }
        None => row("asked for", format!("{} (client clock)", local_time(key.asked_stamp_ms))),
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
        row("kept for", duration(rounded(kept)));
    }
    rows.print("")
}
