//! Dispatches the subcommands of `once`, and implements `ls`, `forget KEY` and `trust`.

use std::io;

use lockkeeper::{Client, Error, RefusedCode};

use super::key_list::{self, Entry};
use super::listing::{self, Filter, Listed, restore_period, unknown};
use super::{check, mark_times, pause, resolve, set_schedule, show};
use crate::args::{Bulk, Confirmation, Global, OnceCommand, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::prompt::confirm;
use crate::output::text::{Printable, duration, local_time, span};
use crate::output::{self, Rows, json, stderr_line};

pub(crate) async fn run(global: &Global, command: OnceCommand) -> Result<u8, Failure> {
    match command {
        OnceCommand::Ls { prefix, all, interrupted, tokens, age, max } => {
            let client = Target::of(global)?.connect_for_query(global).await?;
            let interrupted = interrupted || tokens;
            let before_ms = listing::cutoff_ms(&client, &prefix, age).await?;
            let filter =
                Filter { prefix: &prefix, all, interrupted, before_ms, ..Filter::default() };
            let listed = listing::list(&client, &filter, max).await?;
            listed.damaged.iter().for_each(|name| stderr_line(&listing::damage(name)));
            match tokens && global.output == Output::Table {
                true => print_tokens(&listed)?,
                false => ls(global, &filter, listed)?,
            }
        }
        OnceCommand::Show { name } => show::run(global, &name).await?,
        OnceCommand::Check(flags) => check::run(global, &flags).await?,
        OnceCommand::Retry(_) => return Err(io::Error::other("`retry` needs a lock").into()),
        OnceCommand::SetSchedule(flags) => set_schedule::run(global, &flags).await?,
        OnceCommand::Pause(flags) => pause::pause(global, &flags).await?,
        OnceCommand::Resume { name } => pause::resume(global, &name).await?,
        OnceCommand::MarkCompleted { until: Some(until), result, bulk, .. } => {
            mark_times::until(global, &until, result, &bulk).await?;
        }
        OnceCommand::MarkCompleted { at, result, bulk, .. } => {
            resolve::mark_completed(global, &entries(&bulk)?, at, result, &bulk).await?;
        }
        OnceCommand::Forget { expired: true, bulk, .. } => {
            resolve::forget_expired(global, &bulk).await?;
        }
        OnceCommand::Forget { completed: true, ignore_retention, bulk, .. } => {
            resolve::forget_completed(global, ignore_retention, &bulk).await?;
        }
        OnceCommand::Forget { interrupted, bulk, .. } => {
            let is_conditional = interrupted
                || bulk.names.is_empty()
                || bulk.age.is_given()
                || bulk.if_token.is_some();
            match &bulk.names[..] {
                _ if is_conditional => resolve::forget(global, &entries(&bulk)?, &bulk).await?,
                [name] => forget(global, name, &bulk).await?,
                _ => return Err(Failure::new(Reason::Usage, "several keys require --interrupted")),
            }
        }
        OnceCommand::Trust { yes } => trust(global, yes).await?,
    }
    Ok(0)
}

/// Returns the keys that the arguments or a file name.
fn entries(bulk: &Bulk) -> Result<Vec<Entry>, Failure> {
    if let Some(file) = &bulk.keys_from {
        return key_list::read(file);
    }
    let entry = |key: &String| Entry { key: key.clone(), token: None, result: None };
    let mut entries: Vec<_> = bulk.names.iter().map(entry).collect();
    if bulk.names.iter().any(String::is_empty) {
        return Err(Failure::new(Reason::StaleToken, "nothing was changed: the key is empty"));
    }
    // Without its token, the preceding key would be changed unconditionally.
    if entries.iter().skip(1).any(|it| it.key.strip_prefix("token=").is_some_and(is_number)) {
        return Err(Failure::new(Reason::Usage, "a token has been separated from its key")
            .advise("Nothing was changed. Pass the list with --keys-from."));
    }
    match (&mut entries[..], bulk.if_token) {
        (_, None) => {}
        ([only], token) => only.token = token,
        _ => return Err(Failure::new(Reason::Usage, "--if-token requires a single key")),
    }
    Ok(entries)
}

fn is_number(text: &str) -> bool {
    text.parse::<u64>().is_ok()
}

fn print_tokens(Listed { jobs, more, .. }: &Listed) -> Result<(), Failure> {
    let lines = jobs.iter().map(|it| key_list::format(&it.job.name, resolve::token(&it.job)));
    output::stored(io::stdout().lock(), lines.collect::<String>().as_bytes())?;
    if *more {
        stderr_line(&truncation_notice(jobs.len()));
    }
    Ok(())
}

fn truncation_notice(max: usize) -> String {
    format!("… output limited to {max} keys; raise --max to see more")
}

fn ls(global: &Global, filter: &Filter<'_>, listed: Listed) -> Result<(), Failure> {
    let Listed { jobs: keys, more, restore, .. } = listed;
    if global.output == Output::Json {
        let onces = keys.iter().map(json::Once::listed).collect();
        let doubt = restore.map(|it| (it.since_ms, it.until_ms).into());
        return output::document(&json::Onces {
            onces,
            total: (!more).then_some(keys.len()),
            more,
            doubt,
        });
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
        return output::line(match (filter.all, restore) {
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
    for health in &keys {
        let key = &health.job;
        let latest = key.history.last().map(|run| (run.begun_stamp_ms, &run.host));
        let (begun_ms, host) = latest.unwrap_or((key.begun_stamp_ms, &key.host));
        let every = key.every.map_or_else(String::new, duration);
        rows.add_alert_if(
            !health.problems.is_empty(),
            vec![
                Printable(&key.name).to_string(),
                health.state(),
                if key.attempts.is_empty() && latest.is_none() {
                    String::new()
                } else {
                    local_time(begun_ms)
                },
                Printable(host).to_string(),
                every,
                key.schedule.as_ref().map_or_else(String::new, show::schedule),
            ],
        );
    }
    rows.print("")?;
    if more { output::line(truncation_notice(keys.len())) } else { Ok(()) }
}

async fn forget(global: &Global, name: &str, bulk: &Bulk) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let shown = Printable(name);
    let restore = restore_period(global, &client, name).await?;
    let token = match client.admin().get_once(name).await {
        Err(error) if listing::is_damaged(&error) => {
            output::line(format!("{shown}: DAMAGED, so it is unknown whether the job has run"))?;
            0
        }
        Err(error) => return Err(error.into()),
        Ok(Some(key)) => {
            let begun = local_time(key.begun_stamp_ms);
            if let Some(running) = key.running_for {
                let what = format!(
                    "{shown}: cannot forget the key: its command has been running for {}",
                    span(running)
                );
                let token = key
                    .history
                    .iter()
                    .map(|run| run.token)
                    .fold(resolve::token(&key), u64::max)
                    .to_string();
                let unlock = line(&with_name(&["unlock"], name, &["--if-token", &token]));
                return Err(Failure::new(Reason::Busy, what)
                    .advise(format!("Wait for the run to finish, or stop it with `{unlock}`.")));
            }
            let health = listing::health(key, restore);
            output::line(format!("{shown}: {}, started at {begun}", health.state()))?;
            if health.job.is_recurring() {
                output::line(
                    "  This also deletes its schedule, pauses and unrepaired times, so it is not \
                     monitored until its next run. To repeat a run, use `once retry` instead.",
                )?;
            }
            resolve::token(&health.job)
        }
        Ok(None) if client.promises().engine == "zookeeper" && !bulk.dry_run => {
            return forget_expired(&client, name).await;
        }
        Ok(None) => {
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

/// Deletes the expired record of a key that counts as absent. This changes nothing about its job,
/// so it needs no confirmation.
async fn forget_expired(client: &Client, name: &str) -> Result<(), Failure> {
    match client.admin().forget_expired(name).await {
        Ok(()) => output::line(format!("{}: forgotten; its record had expired", Printable(name))),
        Err(Error::Refused(it)) if it.code == RefusedCode::NotBegun => Err(unknown(name)),
        Err(Error::Refused(it)) if it.code == RefusedCode::StaleToken => {
            let what = "the record has expired on this machine's clock, but not on ZooKeeper's";
            Err(Failure::new(Reason::ClocksDiffer, what)
                .about(name)
                .advise("Synchronize the clocks."))
        }
        Err(error) => Err(error.into()),
    }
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
    output::line("  Repeat any `once pause` or `once resume` from that period first.")?;
    if !confirm(
        Confirmation { yes, dry_run: false, now: false },
        "Confirm that no key ran between those times?",
    )? {
        return Ok(());
    }
    client.admin().trust_onces().await?;
    output::line("trusted: keys without a record will now run normally")
}
