//! Selects the keys of `once mark-completed`, and of the bulk forms of `once forget`.

use std::collections::BTreeSet;
use std::time::Duration;

use lockkeeper::Client;
use lockkeeper::views::{Once, OnceState};
use lockkeeper_api::jobs::{JobHealth, JobProblem};

use super::bulk::{Action, Key, NO_RECORD, Replaced, Selection, as_output};
use super::key_list::Entry;
use super::listing::{self, Filter, restore_period};
use super::mark_times;
use super::repair::Repair;
use crate::args::{Bulk, Global, Output, RunSelection};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::json::RestorePeriod;
use crate::output::text::{Printable, count, local_time};

pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of listed records that are kept in memory at a time.
const BATCH: usize = 10_000;

const LOST_RUN: &str =
    "a later run may be missing from the backup; name it with --at, as `once check` shows";

const MISSED_RUN: &str = "its latest run has completed; to mark another run, name it with --at, \
    as `once check` shows";

const REAL_RUN: &str = "it has really completed, with another result; to replace that result, \
    name the run with --if-token";

pub(super) async fn mark_completed(
    global: &Global,
    entries: &[Entry],
    at: Option<String>,
    result: Option<String>,
    bulk: &Bulk,
) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let run = RunSelection { at, if_token: bulk.if_token };
    match entries {
        [entry] if run.at.is_some() || run.if_token.is_some() => {
            let record = client.admin().get_once(&entry.key).await?;
            let is_earlier = |it: Once| it.schedule.is_some() && Some(token(&it)) != run.if_token;
            if run.at.is_some() || record.is_some_and(is_earlier) {
                let (health, _) = listing::get(global, &client, &entry.key).await?;
                let repair = Repair::select(&health, &run)?;
                let replaces_result = result.is_some()
                    && repair.is_none()
                    && Repair::names_latest(&health.job, &run)?;
                if !replaces_result {
                    return mark_times::one(global, &client, &health, repair, result, bulk).await;
                }
            }
        }
        _ if run.at.is_some() => {
            return Err(Failure::new(Reason::Usage, "--at requires a single key"));
        }
        _ => {}
    }
    mark_keys(global, client, entries, result, bulk).await
}

/// Marks the latest runs of the keys among `entries`, or under `--prefix`.
async fn mark_keys(
    global: &Global,
    client: Client,
    entries: &[Entry],
    result: Option<String>,
    bulk: &Bulk,
) -> Result<(), Failure> {
    let visit = |selection: &mut Selection, found: Found<'_>| match found {
        Found::Interrupted(health, entry) => {
            let mut key = Key::of(&health);
            key.result = entry.and_then(|entry| entry.result.clone());
            selection.add(&key)
        }
        Found::Lost(entry) => selection.add(&Key::lost(&entry.key, entry.result.clone())),
        Found::Completed(health, entry) => {
            let is_stored = |it: &&String| health.job.output == Some(as_output(it));
            match entry.result.as_ref().or(result.as_ref()).filter(|it| !is_stored(it)) {
                Some(result) => replace_result(selection, &health, result, bulk),
                // Without a token, the operator means the run that the job lacks.
                None if entry.token.is_none() && lacks_run(&health) => {
                    selection.reject(&health.job.name, MISSED_RUN)
                }
                None => note_completed(global, &health),
            }
        }
    };
    let selection = select(global, &client, entries, bulk, visit).await?;
    selection.apply(global, client, &Action::Complete(result.unwrap_or_default()), bulk).await
}

/// Selects a completed key for a new result. The token of a list names an interrupted attempt, so
/// only `--if-token` can name a real run.
fn replace_result(
    selection: &mut Selection,
    health: &JobHealth,
    result: &str,
    bulk: &Bulk,
) -> Result<(), Failure> {
    let job = &health.job;
    let is_marked = job.history.iter().any(|run| run.token == token(job) && run.is_marked);
    let mut key = Key::of(health);
    key.result = Some(result.to_owned());
    key.replaces = match is_marked {
        true => Some(Replaced::MarkedResult),
        false if bulk.if_token == Some(token(job)) => Some(Replaced::RealResult),
        false => return selection.reject(&job.name, REAL_RUN),
    };
    selection.add(&key)
}

fn note_completed(global: &Global, health: &JobHealth) -> Result<(), Failure> {
    note(global, format!("{}: already completed", Printable(&health.job.name)))
}

fn lacks_run(health: &JobHealth) -> bool {
    let is_lacking =
        |it: &_| matches!(it, JobProblem::Overdue(Some(_)) | JobProblem::Unrepaired(_));
    health.problems.iter().any(is_lacking)
}

pub(super) async fn forget(global: &Global, entries: &[Entry], bulk: &Bulk) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let (mut recurring, mut unknown) = (0, 0);
    let visit = |selection: &mut Selection, found: Found<'_>| {
        match found {
            // Without its record, a recurring job could repeat a run and is never overdue.
            Found::Interrupted(health, _) if health.job.is_recurring() => recurring += 1,
            // Such a run may have been completed after the backup.
            Found::Interrupted(health, _) if health.restore.is_some() => unknown += 1,
            Found::Interrupted(health, _) => selection.add(&Key::of(&health))?,
            Found::Lost(entry) => selection.reject(&entry.key, NO_RECORD)?,
            Found::Completed(health, _) => note_completed(global, &health)?,
        }
        Ok(())
    };
    let selection = select(global, &client, entries, bulk, visit).await?;

    for (skipped, kind) in [(recurring, "recurring key"), (unknown, "unknown key")] {
        if skipped > 0 && bulk.if_token.is_some() {
            let what = format!("--if-token cannot forget this {kind}");
            return Err(Failure::new(Reason::Usage, what));
        }
        if skipped > 0 {
            note(global, format!("skipping {}", count(skipped, kind)))?;
        }
    }
    selection.apply(global, client, &Action::Forget, bulk).await
}

pub(super) async fn forget_completed(
    global: &Global,
    ignores_retention: bool,
    bulk: &Bulk,
) -> Result<(), Failure> {
    if !bulk.age.is_given() {
        return Err(Failure::new(Reason::Usage, "--completed requires --older-than or --before")
            .advise(
                "A forgotten job can run again, so choose an age at which no caller retries.",
            ));
    }
    let client = Target::of(global)?.connect_for_query(global).await?;
    let prefix = bulk.prefix.as_deref().unwrap_or_default();
    let before_ms = listing::cutoff_ms(&client, prefix, bulk.age).await?;

    // A record whose retention has ended is no longer listed.
    let (mut selection, mut retained) = (Selection::new(before_ms), 0);
    let filter = Filter { prefix, all: true, completed: true, before_ms, ..Filter::default() };
    let visit = |health: JobHealth| {
        if health.job.has_retention && !ignores_retention {
            retained += 1;
            return Ok(());
        }
        selection.add(&Key::of(&health))
    };
    for_each_match(&client, filter, visit).await?;

    if retained > 0 && !global.quiet {
        output::stderr_line(&format!(
            "skipping {} whose retention has not ended; --ignore-retention includes them",
            count(retained, "key")
        ));
    }
    selection.apply(global, client, &Action::ForgetCompleted, bulk).await
}

pub(super) async fn forget_expired(global: &Global, bulk: &Bulk) -> Result<(), Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let prefix = bulk.prefix.as_deref().unwrap_or_default();
    let before_ms = listing::cutoff_ms(&client, prefix, bulk.age).await?;

    // The other stores delete such records themselves.
    let mut selection = Selection::new(before_ms);
    if client.promises().engine == "zookeeper" {
        // This machine's clock only selects the candidates.
        let filter = Filter { prefix, expired: true, before_ms, ..Filter::default() };
        for_each_match(&client, filter, |health| selection.add(&Key::of(&health))).await?;
    }
    selection.apply(global, client, &Action::ForgetExpired, bulk).await
}

async fn for_each_match(
    client: &Client,
    filter: Filter<'_>,
    mut visit: impl FnMut(JobHealth) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut after = None::<String>;
    loop {
        let rest = Filter { after: after.as_deref(), ..filter };
        let found = listing::list(client, &rest, BATCH).await?;
        after = found.jobs.last().map(|health| health.job.name.clone());
        found.jobs.into_iter().try_for_each(&mut visit)?;
        if !found.more {
            return Ok(());
        }
    }
}

/// Prints a line unless the output is JSON.
pub(super) fn note(global: &Global, text: String) -> Result<(), Failure> {
    if global.output == Output::Json { Ok(()) } else { output::line(text) }
}

/// A key that a command may change.
enum Found<'a> {
    /// It has an entry unless `--prefix` has selected it.
    Interrupted(JobHealth, Option<&'a Entry>),
    Completed(JobHealth, &'a Entry),
    /// A key without a record, which may have completed after the backup.
    Lost(&'a Entry),
}

/// Visits the interrupted keys under `--prefix`, and the keys among `entries` that may be changed.
async fn select(
    global: &Global,
    client: &Client,
    entries: &[Entry],
    bulk: &Bulk,
    mut visit: impl FnMut(&mut Selection, Found<'_>) -> Result<(), Failure>,
) -> Result<Selection, Failure> {
    let prefix = bulk.prefix.as_deref().unwrap_or_default();
    let before_ms = listing::cutoff_ms(client, prefix, bulk.age).await?;
    let restore = restore_period(global, client, "").await?;
    if let Some(restore) = restore {
        note(global, restore.describe(local_time))?;
    }

    let mut selection = Selection::new(before_ms);
    if let Some(prefix) = &bulk.prefix {
        let filter = Filter { prefix, interrupted: true, before_ms, ..Filter::default() };
        let visit = |health| visit(&mut selection, Found::Interrupted(health, None));
        for_each_match(client, filter, visit).await?;
    }

    let mut last_visited = None;
    for entry in entries.iter().collect::<BTreeSet<_>>() {
        let key = client.admin().get_once(&entry.key).await?;
        let found = match key {
            None if restore.is_some() && entry.token.is_none_or(|it| it == 0) => {
                Ok(Found::Lost(entry))
            }
            None => Err(NO_RECORD),
            Some(key) if let Some(why) = obstacle(&key, entry.token, before_ms, restore) => {
                Err(why)
            }
            Some(key) if key.state == OnceState::Done => {
                Ok(Found::Completed(listing::health(key, restore), entry))
            }
            Some(key) => Ok(Found::Interrupted(listing::health(key, restore), Some(entry))),
        };
        match found {
            Err(why) => selection.reject(&entry.key, why)?,
            Ok(_) if last_visited.replace(&entry.key) == Some(&entry.key) => {}
            Ok(found) => visit(&mut selection, found)?,
        }
    }
    Ok(selection)
}

/// Returns why a named key must not be changed. Its latest attempt must be the one that the
/// operator has examined, as far as a token or a time identifies that attempt.
fn obstacle(
    key: &Once,
    if_token: Option<u64>,
    before_ms: Option<u64>,
    restore: Option<RestorePeriod>,
) -> Option<&'static str> {
    Some(match key.state {
        OnceState::Running => "its job is running",
        OnceState::Registered => "its job has not run",
        OnceState::Done if if_token.is_some_and(|it| !has_completed(key, it)) => {
            "a later attempt has completed"
        }
        OnceState::Done => return restore?.may_hide_run_of(key).then_some(LOST_RUN),
        _ if if_token.is_some_and(|it| it != token(key)) => "its latest attempt has another token",
        _ if key.begun_stamp_ms >= before_ms? => "its latest attempt started after the given time",
        _ => return None,
    })
}

fn has_completed(key: &Once, attempt: u64) -> bool {
    let mut completed = key.history.iter().filter(|run| run.state == OnceState::Done);
    key.attempts.contains(&attempt) || completed.any(|run| run.token == attempt)
}

pub(super) fn token(key: &Once) -> u64 {
    key.attempts.last().copied().unwrap_or(0)
}
