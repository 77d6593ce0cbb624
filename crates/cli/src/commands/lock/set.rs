//! The lock sets of `--all` and `--any`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use lockkeeper::{Client, Error, Guard, Notice, QueueView};
use serde_json::json;

use crate::args::{HoldOptions, Names};
use crate::output::exit::{Failure, Reason};

const NAMES_MAX: usize = 1_000;

/// Linux limits an environment variable to 128 KiB, including its name.
const TOKENS_BYTES_MAX: usize = 127 << 10;

/// The number of names that messages list.
const NAMES_SHOWN: usize = 3;

/// Several exclusive locks, of which a command needs all or one.
#[derive(Debug)]
pub(super) struct LockSet {
    names: BTreeSet<String>,
    pub(super) needs_all: bool,
}

impl LockSet {
    /// Returns `None` if the arguments name a single lock.
    pub(super) fn of(flags: &Names, holding: &HoldOptions) -> Result<Option<Self>, Failure> {
        let names: BTreeSet<_> = flags.names.iter().cloned().collect();
        let what = match flags.all || flags.any {
            false if flags.names.len() == 1 => return Ok(None),
            false => "several lock names require --all or --any",
            true if holding.command.is_empty() => "--all and --any require a command",
            true => {
                check_size(&names, flags.all).map_err(|what| Failure::new(Reason::Limit, what))?;
                return Ok(Some(Self { names, needs_all: flags.all }));
            }
        };
        let advice = "Put the command to run after two dashes: lockkeeper lock NAME -- CMD.";
        let advice = if holding.command.is_empty() { advice } else { "" };
        Err(Failure::new(Reason::Usage, what).advise(advice))
    }

    /// Returns whether the holder of another lock can end the wait for one lock.
    pub(super) fn has_alternatives(&self) -> bool {
        !self.needs_all && self.names.len() > 1
    }

    pub(super) async fn acquire(
        &self,
        client: &Client,
        (purpose, wait): (String, Option<Duration>),
        on_wait: impl Fn(&QueueView) + Send + Sync + 'static,
        on_notice: impl Fn(&Notice) + Send + Sync + 'static,
    ) -> Result<Vec<Guard>, Error> {
        // The library takes a timeout that overflows the clock as no timeout.
        let wait = wait.unwrap_or(Duration::MAX);
        if self.needs_all {
            let all = client.lock_all(&self.names).purpose(purpose).wait_at_most(wait);
            return all.on_wait(on_wait).on_notice(on_notice).acquire().await;
        }
        // Report one queue, because each report replaces the previous one.
        let shown = self.names.first().cloned();
        let any =
            client.lock_any(&self.names).purpose(purpose).wait_at_most(wait).on_wait(move |view| {
                if shown.as_ref() == Some(&view.lock) {
                    on_wait(view);
                }
            });
        Ok(vec![any.on_notice(on_notice).acquire().await?])
    }
}

fn check_size(names: &BTreeSet<String>, needs_all: bool) -> Result<(), String> {
    if names.len() > NAMES_MAX {
        return Err(format!("a set can have at most {NAMES_MAX} locks, not {}", names.len()));
    }
    let largest: BTreeMap<_, _> = names.iter().map(|name| (name, u64::MAX)).collect();
    match json!(largest).to_string().len() {
        bytes if needs_all && bytes > TOKENS_BYTES_MAX => Err(format!(
            "the names need {bytes} bytes in LOCKKEEPER_TOKENS, but the limit is \
             {TOKENS_BYTES_MAX}; use fewer or shorter names"
        )),
        _ => Ok(()),
    }
}

impl fmt::Display for LockSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown: Vec<_> = self.names.iter().take(NAMES_SHOWN).map(String::as_str).collect();
        write!(f, "{} of {}", if self.needs_all { "all" } else { "any" }, shown.join(", "))?;
        match self.names.len() - shown.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// Returns the value of `LOCKKEEPER_TOKENS`.
pub(super) fn tokens<'a>(guards: impl Iterator<Item = &'a Guard>) -> String {
    let tokens: BTreeMap<_, _> = guards.map(|guard| (guard.name(), guard.token())).collect();
    json!(tokens).to_string()
}
