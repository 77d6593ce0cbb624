//! The requests and responses of the HTTP API's actions, and its errors.

use serde::{Deserialize, Serialize};

use crate::text::{Printable, span_ms};
use crate::{Holder, Waiter};

/// A request to revoke a native lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Unlock {
    /// The lock name.
    pub name: String,
    /// The fencing token of the hold. The request fails if that hold has ended.
    pub if_token: u64,
    /// Release the lock immediately. Two clients may then use it for up to one TTL.
    #[serde(default)]
    pub now: bool,
    /// A reason for the history, of at most 256 bytes.
    #[serde(default)]
    pub reason: String,
    /// Only describe the effect.
    #[serde(default)]
    pub dry_run: bool,
}

/// A request to end a session of any protocol.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EndSession {
    /// The session ID.
    pub id: String,
    /// End the session immediately. Two clients may then use its locks for up to one TTL.
    #[serde(default)]
    pub now: bool,
    /// A reason for the history, of at most 256 bytes.
    #[serde(default)]
    pub reason: String,
    /// Only describe the effect.
    #[serde(default)]
    pub dry_run: bool,
}

/// The effect of an action, as seen just before it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Preview {
    /// False for a dry run.
    pub is_done: bool,
    /// The affected client, for people.
    pub client: String,
    /// What will happen, for people.
    pub effect: String,
    /// Up to 100 holds that end.
    pub holds: Vec<Holder>,
    /// Up to 100 queued requests that end.
    pub waits: Vec<Waiter>,
    /// The first waiter of each lock in `holds` that has one.
    pub next_waiters: Vec<Waiter>,
    /// Up to 100 other holds, which end too if the client holds them as one set, or if it does not
    /// release the revoked lock in time.
    pub at_risk: Vec<Holder>,
    /// Whether the session may have holds that are not listed.
    pub is_partial: bool,
}

impl Preview {
    /// Describes the consequences, as lines under labels.
    #[must_use]
    pub fn sections(&self) -> Vec<(&'static str, Vec<String>)> {
        let hold = |it: &Holder| {
            let held = it.since.as_ref().map(|_| format!(", held for {}", span_ms(it.held_ms)));
            format!("{}, token {}{}", Printable(&it.lock), it.token, held.unwrap_or_default())
        };
        let wait =
            |it: &Waiter| format!("position {} in the queue of {}", it.place, Printable(&it.lock));
        let next = |it: &Waiter| {
            format!("{} is first in the queue of {}", it.client(), Printable(&it.lock))
        };
        let or = |lines: Vec<String>, none: &str| match lines.is_empty() {
            true => vec![none.to_owned()],
            false => lines,
        };
        let lost = self.holds.iter().map(hold).chain(self.waits.iter().map(wait)).collect();
        let more = self.is_partial.then(|| "possibly other locks, which are not shown".to_owned());
        let at_risk = self.at_risk.iter().map(hold).chain(more).collect();
        let mut all = vec![
            ("Client", vec![self.client.clone()]),
            ("Loses", or(lost, "no lock")),
            ("May also lose", at_risk),
            ("Next", or(self.next_waiters.iter().map(next).collect(), "there are no waiters")),
        ];
        all.retain(|(_, lines)| !lines.is_empty());
        all
    }
}

/// The body of an error response.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Error {
    /// The error.
    pub error: ErrorDetails,
}

/// Why a request failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErrorDetails {
    /// The same stable code as on the command line, such as `LK-STALE-TOKEN`.
    pub code: String,
    /// What failed, and why.
    pub message: String,
    /// What to do. May be empty.
    pub advice: String,
}
