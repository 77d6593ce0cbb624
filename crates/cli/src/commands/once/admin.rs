//! The `once ls`, `once show`, `once forget` and `once trust` commands.

use std::io;
use std::time::Duration;

use lockkeeper::Client;
use lockkeeper::views::{Once, OnceSchedule, OnceState, Onces, PastRun};

use super::listing::{self, Filter};
use super::{check, resolve, set_schedule};
use crate::args::{Bulk, Confirmation, Global, OnceCommand, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::json::{self, RestorePeriod};
use crate::output::prompt::confirm;
use crate::output::text::{Printable, duration, local_time, now_ms, rounded};
use crate::output::{self, Rows};

/// The number of recent scheduled times that `once show` examines.
const TIMES_SHOWN: usize = 20;

pub(crate) async fn run(global: &Global, command: OnceCommand) -> Result<u8, Failure> {
    match command {
        OnceCommand::Ls { prefix, all, interrupted, age, max } => {
            let before_ms = listing::cutoff_ms(age);
            ls(global, &Filter { prefix: &prefix, all, interrupted, before_ms }, max).await?;
        }
        OnceCommand::Show { name } => show(global, &name).await?,
        OnceCommand::Check { names } => check::run(global, &names).await?,
        OnceCommand::SetSchedule(flags) => set_schedule::run(global, &flags).await?,
        OnceCommand::MarkCompleted { names, keys_from, if_token, result, bulk } => {
            let names = keys_from.map_or(Ok(names), |file| super::key_list::read(&file))?;
            resolve::mark_completed(global, &names, if_token, result, &bulk).await?;
        }
        OnceCommand::Forget { names, interrupted, bulk } => match &names[..] {
            _ if interrupted || names.is_empty() => resolve::forget(global, &names, &bulk).await?,
            [name] => forget(global, name, &bulk).await?,
            _ => return Err(Failure::new(Reason::Usage, "several keys require --interrupted")),
        },
        OnceCommand::Trust { yes } => trust(global, yes).await?,
    }
    Ok(0)
}

async fn ls(global: &Global, filter: &Filter<'_>, max: usize) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let Onces { items: keys, more, doubt, .. } = listing::list(&client, filter, max).await?;
    let restore = doubt.map(RestorePeriod::from);
    if global.output == Output::Json {
        let onces = keys.iter().map(|key| json::Once::new(key, restore)).collect();
        return output::document(&json::Onces { onces, more, doubt: doubt.map(Into::into) });
    }
    if let Some(restore) = restore
        && !global.quiet
    {
        output::line(format!(
            "{} Jobs that may have run are treated as interrupted. If their own logs show that \
             none ran, use `{}`.",
            restore.describe(local_time),
            line(&["once", "trust"])
        ))?;
    }
    if keys.is_empty() && !global.quiet {
        return output::line(match (filter.all, doubt) {
            _ if filter.interrupted || filter.before_ms.is_some() => "no keys match",
            (true, None) => "no keys are recorded",
            (false, None) => "no keys are running or interrupted",
            (true, Some(_)) => "no keys are recorded in the restored cluster",
            (false, Some(_)) => {
                "no keys are recorded as running or interrupted in the restored cluster"
            }
        });
    }
    let mut rows = Rows::new(&["KEY", "STATE", "BEGUN", "BY", "EVERY", "SCHEDULE"]);
    for key in &keys {
        let every = key.every.map_or_else(String::new, duration);
        rows.add(vec![
            Printable(&key.name).to_string(),
            state(key, restore),
            if key.attempts.is_empty() { String::new() } else { local_time(key.begun_stamp_ms) },
            Printable(&key.host).to_string(),
            every,
            key.schedule.as_ref().map_or_else(String::new, schedule),
        ]);
    }
    rows.print("")?;
    if more {
        output::line(format!("… output limited to {max} keys; raise --max to see more"))
    } else {
        Ok(())
    }
}

/// Formats a key's state for a table cell.
pub(super) fn state(key: &Once, restore: Option<RestorePeriod>) -> String {
    let state = run_state(key.state, key.failed);
    if restore.is_some_and(|restore| restore.may_hide_run_of(key)) {
        return format!("UNKNOWN, {state} in the backup");
    }
    if key.is_overdue { format!("{state}, OVERDUE") } else { state }
}

/// Formats the state of a run. The word is in capitals if the run needs attention.
fn run_state(state: OnceState, failed: Option<i32>) -> String {
    let (word, text) = (json::text::run_word(state, failed), json::text::run_state(state, failed));
    if state == OnceState::Interrupted {
        text.replacen(word, &word.to_uppercase(), 1)
    } else {
        text
    }
}

fn schedule(schedule: &OnceSchedule) -> String {
    format!("{} ({})", Printable(&schedule.expression), Printable(&schedule.zone))
}

/// Formats a time with its zone, so that it can be copied to `--at`.
fn scheduled_time(at_ms: u64, schedule: Option<&OnceSchedule>) -> String {
    let zone = schedule.map_or("UTC", |schedule| &schedule.zone);
    output::text::scheduled_time(json::text::timestamp(at_ms).into(), zone)
}

/// Prints a key's recent runs, newest first.
fn print_history(runs: &[PastRun], schedule: Option<&OnceSchedule>) -> Result<(), Failure> {
    output::line("runs:")?;
    let mut rows = Rows::new(&["SCHEDULED", "BEGUN", ">TOOK", "STATE", "BY", ">TOKEN"]);
    for run in runs.iter().rev() {
        let took = |done: u64| Duration::from_millis(done.saturating_sub(run.begun_stamp_ms));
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
            run.done_stamp_ms.map_or_else(String::new, |done| duration(rounded(took(done)))),
            run_state(run.state, run.failed),
            Printable(&run.host).to_string(),
            run.token.to_string(),
        ]);
    }
    rows.print("  ")
}

fn unknown(name: &str) -> Failure {
    let what = format!("{}: no record exists for this key", Printable(name));
    Failure::new(Reason::NotFound, what)
        .advise(format!("`{}` lists all recorded keys.", line(&["once", "ls", "--all"])))
}

async fn show(global: &Global, name: &str) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let key = client.admin().get_once(name).await?;
    let restore = restore_period(global, &client, name).await?;
    let key = key.ok_or_else(|| match restore {
        Some(restore) => unknown(name).advise(restore.describe(local_time)),
        None => unknown(name),
    })?;
    let recent_times = json::recent_times(&key, restore, now_ms(), TIMES_SHOWN);
    if global.output == Output::Json {
        return output::document(&json::Once { recent_times, ..json::Once::new(&key, restore) });
    }
    print_record(&key, restore)?;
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
        print_history(&key.history, key.schedule.as_ref())?;
    }
    let Some(output) = key.output.filter(|_| key.output_len > 0) else { return Ok(()) };
    output::line("output:")?;
    Ok(output::stored(io::stdout().lock(), &[output.result, output.errors].concat())?)
}

fn print_record(key: &Once, restore: Option<RestorePeriod>) -> Result<(), Failure> {
    let (mut rows, has_run) = (Rows::new(&[]), key.state != OnceState::Registered);
    let mut row = |what: &str, value: String| rows.add(vec![what.to_owned(), value]);
    row("key", Printable(&key.name).to_string());
    row("state", state(key, restore));
    match &key.schedule {
        Some(times) => {
            row("schedule", schedule(times));
            if !times.start_delay.is_zero() {
                row("start delay", duration(times.start_delay));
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

async fn forget(global: &Global, name: &str, bulk: &Bulk) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let shown = Printable(name);
    let restore = restore_period(global, &client, name).await?;
    let token = match client.admin().get_once(name).await? {
        Some(key) => {
            let begun = local_time(key.begun_stamp_ms);
            if key.state == OnceState::Running {
                let what = format!(
                    "{shown}: cannot forget the key: its command has been running since {begun}"
                );
                let unlock = line(&with_name(&["unlock"], name, &[]));
                return Err(Failure::new(Reason::Busy, what)
                    .advise(format!("Wait for the run to finish, or stop it with `{unlock}`.")));
            }
            output::line(format!("{shown}: {}, started at {begun}", state(&key, restore)))?;
            key.attempts.last().copied().unwrap_or(0)
        }
        None => {
            let restore = restore.ok_or_else(|| unknown(name))?.describe(local_time);
            output::line(format!("{shown}: no run is recorded. {restore}"))?;
            0
        }
    };
    output::line("  After the record is deleted, the next call will run the command.")?;
    let Bulk { yes, dry_run, .. } = *bulk;
    if !confirm(Confirmation { yes, dry_run, now: false }, "Forget this key?")? {
        return Ok(());
    }
    client.admin().forget_once(name, token).await?;
    output::line(format!("{shown}: forgotten"))
}

async fn trust(global: &Global, yes: bool) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let Some(restore) = restore_period(global, &client, "").await? else {
        return output::line(
            "nothing to confirm: the cluster was not restored, or the restore is already trusted",
        );
    };
    output::line(restore.describe(local_time))?;
    output::line("  Any key that ran between those times will run a second time.")?;
    if !confirm(
        Confirmation { yes, dry_run: false, now: false },
        "Confirm that no key ran between those times?",
    )? {
        return Ok(());
    }
    client.admin().trust_onces().await?;
    output::line("trusted: keys without a record will now run normally")
}

/// Returns the period for which run records may be missing after a restore, if any.
/// `prefix` only limits the cost of the query.
pub(super) async fn restore_period(
    global: &Global,
    client: &Client,
    prefix: &str,
) -> Result<Option<RestorePeriod>, Failure> {
    // The other backends record no restores, and a list can make them scan all their keys.
    let url = Target::of(global)?.url();
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
    if ["etcd", "zookeeper", "consul"].iter().any(|backend| scheme.starts_with(backend)) {
        return Ok(None);
    }
    Ok(client.admin().list_onces(prefix, None, false, 1).await?.doubt.map(Into::into))
}
