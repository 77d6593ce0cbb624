//! Previews, confirms and changes a selection of keys, in bounded memory.
//!
//! Each change names the attempt that was listed, so it cannot affect a later one.

use std::cell::RefCell;
use std::io;

use futures_util::future::join_all;
use lockkeeper::{Client, Error, Mark, RefusedCode, views};
use lockkeeper_api::jobs::JobHealth;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::options::reserved_key_advice;
use super::resolve::{CLOSE_TIMEOUT, note, token};
use super::spool::{Spool, Streamed};
use crate::args::{Bulk, Confirmation, Global, Output};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::prompt::confirm;
use crate::output::text::{Printable, count, local_time, rfc3339};
use crate::output::{self, Rows};

/// The number of keys that are listed before a prompt. A dry run lists all keys.
const SHOWN_MAX: usize = 20;

/// The number of keys after which a dry run starts another table.
const TABLE_ROWS_MAX: usize = 10_000;

/// Each connection handles one request at a time, so a long list uses several.
const CONNECTIONS_MAX: usize = 16;
const KEYS_PER_CONNECTION_MIN: usize = 100;

pub(super) const NO_RECORD: &str = "it has no record";

const NOT_IMPORTED: &str = "it has no record, and the cluster is trusted";

pub(super) enum Action {
    /// Has the result of the keys that have none of their own.
    Complete(String),
    Forget,
    ForgetCompleted,
    ForgetExpired,
}

/// A key that a command will change.
#[derive(Serialize, Deserialize)]
pub(super) struct Key {
    name: String,
    /// The fencing token of the latest attempt, or 0 if the key has no record.
    token: u64,
    state: String,
    begun_ms: Option<u64>,
    host: String,
    pub(super) result: Option<String>,
    /// Set if the key has completed, so that only its result changes.
    pub(super) replaces: Option<Replaced>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Replaced {
    MarkedResult,
    RealResult,
}

impl Key {
    pub(super) fn of(health: &JobHealth) -> Self {
        Self {
            name: health.job.name.clone(),
            token: token(&health.job),
            state: health.state(),
            begun_ms: Some(health.job.begun_stamp_ms),
            host: health.job.host.clone(),
            result: None,
            replaces: None,
        }
    }

    /// Describes a key without a record, which may have completed after the backup.
    pub(super) fn lost(name: &str, result: Option<String>) -> Self {
        Self {
            name: name.to_owned(),
            token: 0,
            state: "UNKNOWN, no record".to_owned(),
            begun_ms: None,
            host: "-".to_owned(),
            result,
            replaces: None,
        }
    }

    fn row(self) -> Vec<String> {
        let absent = || "-".to_owned();
        vec![
            Printable(&self.name).to_string(),
            self.state,
            self.begun_ms.map_or_else(absent, local_time),
            Printable(&self.host).to_string(),
            self.begun_ms.map_or_else(absent, |_| self.token.to_string()),
        ]
    }
}

/// The keys that a command will change, and those that it cannot change.
pub(super) struct Selection {
    keys: Spool<Key>,
    replacements: usize,
    report: Report,
    /// The time before which the selected attempts have started.
    pub(super) before_ms: Option<u64>,
}

/// What has become of the keys.
struct Report {
    changed: Spool<String>,
    /// The keys that were left unchanged, and why.
    rejected: Spool<(String, String)>,
    has_missing_key: bool,
    /// The error that stopped the command.
    failure: Option<Failure>,
}

impl Report {
    fn reject(&mut self, name: &str, why: &str) -> io::Result<()> {
        self.has_missing_key |= why == NO_RECORD;
        self.rejected.push(&(name.to_owned(), why.to_owned()))
    }
}

impl Selection {
    pub(super) fn new(before_ms: Option<u64>) -> Self {
        let report = Report {
            changed: Spool::new(),
            rejected: Spool::new(),
            has_missing_key: false,
            failure: None,
        };
        Self { keys: Spool::new(), replacements: 0, report, before_ms }
    }

    pub(super) fn add(&mut self, key: &Key) -> Result<(), Failure> {
        self.replacements += usize::from(key.replaces.is_some());
        Ok(self.keys.push(key)?)
    }

    pub(super) fn reject(&mut self, name: &str, why: &str) -> Result<(), Failure> {
        Ok(self.report.reject(name, why)?)
    }

    /// Lists the keys, asks for confirmation and changes them.
    pub(super) async fn apply(
        mut self,
        global: &Global,
        client: Client,
        action: &Action,
        bulk: &Bulk,
    ) -> Result<(), Failure> {
        let Bulk { yes, dry_run, .. } = *bulk;
        let is_json = global.output == Output::Json;
        let total = self.keys.len();
        if !is_json && total > 0 {
            self.preview(action, bulk)?;
        }

        let is_decided = total == 0 || (is_json && dry_run);
        if !is_decided && confirm(Confirmation { yes, dry_run, now: false }, "Continue?")? {
            self.change(global, client, action).await?;
            let (done, kind) = match self.replacements {
                0 => (action.done(), action.kind()),
                _ => ("changed", "key"),
            };
            let changed = self.report.changed.len();
            note(global, format!("{done}: {changed} of {}", count(total as u64, kind)))?;
        } else if total == 0 {
            note(global, format!("no {}s match", action.kind()))?;
        }

        self.conclude(global)
    }

    fn preview(&mut self, action: &Action, bulk: &Bulk) -> Result<(), Failure> {
        let total = self.keys.len();
        let shown = if bulk.dry_run { total } else { total.min(SHOWN_MAX) };
        let mut keys = self.keys.read()?.take(shown);
        for _ in 0..shown.div_ceil(TABLE_ROWS_MAX) {
            let mut rows = Rows::new(&["KEY", "STATE", "BEGUN", "BY", ">TOKEN"]);
            for key in keys.by_ref().take(TABLE_ROWS_MAX) {
                rows.add(key?.row());
            }
            rows.print("")?;
        }
        if shown < total {
            output::line(format!("… and {} more; --dry-run lists all keys", total - shown))?;
        }

        if total > self.replacements {
            let keys = count((total - self.replacements) as u64, action.kind());
            output::line(format!("  {keys} will be {}. {}", action.done(), action.effect()))?;
        }
        if self.replacements > 0 {
            let keys = count(self.replacements as u64, "completed key");
            output::line(format!("  The result of {keys} will be replaced."))?;
        }
        let is_relative = bulk.dry_run && bulk.age.older_than.is_some();
        if let Some(time) = self.before_ms.filter(|_| is_relative).map(rfc3339) {
            output::line(format!("  Later, --older-than selects more keys. Use --before {time}."))?;
        }
        Ok(())
    }

    async fn change(&mut self, global: &Global, client: Client, action: &Action) -> io::Result<()> {
        let mut clients = vec![client];
        while clients.len() < (self.keys.len() / KEYS_PER_CONNECTION_MIN).min(CONNECTIONS_MAX) {
            let connect = async { Target::of(global)?.connect_for_query(global).await };
            // Further connections only save time.
            let Ok(client) = connect.await else { break };
            clients.push(client);
        }

        let pending = RefCell::new(self.keys.read()?);
        let report = RefCell::new(&mut self.report);
        let next = || pending.borrow_mut().next().filter(|_| report.borrow().failure.is_none());
        let work = async |client: Client| {
            while let Some(key) = next() {
                let key = key?;
                let outcome = action.send(&client, &key).await;
                let report = &mut *report.borrow_mut();
                match outcome {
                    Ok(None) => report.changed.push(&key.name)?,
                    Ok(Some(why)) => report.reject(&key.name, why)?,
                    Err(error) => {
                        report.failure.get_or_insert_with(|| Failure::from(error).about(&key.name));
                    }
                }
            }
            let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
            Ok::<_, io::Error>(())
        };
        join_all(clients.into_iter().map(work)).await.into_iter().collect()
    }

    fn conclude(mut self, global: &Global) -> Result<(), Failure> {
        let Report { mut changed, mut rejected, has_missing_key, failure } = self.report;
        if global.output == Output::Json {
            output::document(&Document {
                selected: Streamed::new(self.keys.read()?.map(|key| Ok(key?.name))),
                changed: Streamed::new(changed.read()?),
                rejected: Streamed::new(rejected.read()?.map(|it| Ok(it?.0))),
            })?;
        } else {
            for rejection in rejected.read()? {
                let (name, why) = rejection?;
                output::line(format!("{}: not changed: {why}", Printable(&name)))?;
            }
        }

        match (failure, rejected.len() as u64) {
            (Some(failure), _) => Err(failure),
            (None, 0) => Ok(()),
            (None, rejected_count) => {
                let what = format!("cannot change {}", count(rejected_count, "key"));
                let advice = reserved_key_advice().filter(|_| has_missing_key);
                Err(Failure::new(Reason::StaleToken, what)
                    .advise(advice.as_deref().unwrap_or("Check them with `once show`.")))
            }
        }
    }
}

#[derive(Serialize)]
struct Document<'a> {
    selected: Streamed<'a>,
    changed: Streamed<'a>,
    rejected: Streamed<'a>,
}

impl Action {
    const fn kind(&self) -> &'static str {
        match self {
            Self::ForgetCompleted => "completed key",
            Self::ForgetExpired => "expired key",
            Self::Complete(_) | Self::Forget => "interrupted key",
        }
    }

    const fn done(&self) -> &'static str {
        match self {
            Self::Complete(_) => "marked as completed",
            Self::Forget | Self::ForgetCompleted | Self::ForgetExpired => "forgotten",
        }
    }

    const fn effect(&self) -> &'static str {
        match self {
            Self::Complete(_) => "Their work will not be repeated.",
            Self::Forget | Self::ForgetCompleted => {
                "The next call for each key will run its job again."
            }
            Self::ForgetExpired => "Their records no longer prevent a run.",
        }
    }

    /// Changes one key. Returns the reason if the key has changed since it was listed.
    async fn send(&self, client: &Client, key: &Key) -> Result<Option<&'static str>, Error> {
        let admin = client.admin();
        let Key { name, token, .. } = key;
        let result = match self {
            Self::Complete(default) => {
                let output = as_output(key.result.as_ref().unwrap_or(default));
                match key.replaces {
                    None => admin.complete_interrupted(name, *token, output).await,
                    Some(Replaced::MarkedResult) => {
                        admin.mark_completed(name, Mark::MarkedResult, *token, output).await
                    }
                    Some(Replaced::RealResult) => {
                        admin.mark_completed(name, Mark::RealResult, *token, output).await
                    }
                }
            }
            Self::Forget => admin.forget_interrupted(name, *token).await,
            Self::ForgetCompleted => admin.forget_once(name, *token).await,
            Self::ForgetExpired => admin.forget_expired(name).await,
        };

        let is_expired = matches!(self, Self::ForgetExpired);
        match result {
            Ok(()) => Ok(None),
            Err(Error::Busy { .. }) => Ok(Some("a client holds its lock")),
            Err(Error::Refused(refused)) => match refused.code {
                // A sweep has deleted the record since it was listed.
                RefusedCode::NotBegun if is_expired => Ok(None),
                RefusedCode::StaleToken if is_expired => {
                    Ok(Some("it has not expired on ZooKeeper's clock"))
                }
                RefusedCode::NotBegun if *token == 0 => Ok(Some(NOT_IMPORTED)),
                RefusedCode::StaleToken | RefusedCode::NotBegun => {
                    Ok(Some("it has been retried or resolved"))
                }
                _ => Err(Error::Refused(refused)),
            },
            Err(error) => Err(error),
        }
    }
}

/// An empty output never makes a record larger, so it also fits in a full store.
pub(super) fn as_output(result: &str) -> views::Output {
    views::Output { result: result.into(), errors: Vec::new() }
}
