//! Logs the signs that a scheduler does not follow the schedule of its calls.

use std::collections::BTreeSet;

use lockkeeper_types::schedule::cron_tz_conflict;
use parking_lot::Mutex;

use super::{Begin, Begun};

const LOGGED_MAX: usize = 1_024;

/// The keys and texts of recent warnings. A program that polls a job must not flood its log.
static LOGGED: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());

impl Begin {
    /// Logs the warnings of a call that is about to return `begun`.
    pub(super) fn warn<T>(&self, name: &str, begun: &Begun<T>) {
        if let Some(conflict) = self.schedule.as_ref().and_then(cron_tz_conflict) {
            log(name, conflict);
        }
        let Some(call) = self.regular_call() else { return };
        let warning = match begun {
            Begun::Now(_) => call.run_warning(),
            Begun::Done(_) => call.replay_warning(),
            Begun::Interrupted { .. } => None,
        };
        if let Some(warning) = warning {
            log(name, &call.describe(warning));
        }
    }
}

fn log(name: &str, text: &str) {
    // A forked process may inherit the mutex in its locked state.
    let is_new = LOGGED.try_lock().is_none_or(|mut logged| {
        if logged.len() >= LOGGED_MAX {
            logged.clear();
        }
        logged.insert((name.to_owned(), text.to_owned()))
    });
    if is_new {
        tracing::warn!(lock = name, "{text}");
    }
}
