//! The output of `history`.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::text::{Printable, rfc3339};
use crate::{Kind, Owner};

/// A time in milliseconds since the Unix epoch, which is written as RFC 3339.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = "An RFC 3339 time."))]
pub struct Time(pub u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&rfc3339(self.0))
    }
}

impl FromStr for Time {
    type Err = jiff::Error;

    fn from_str(text: &str) -> Result<Self, jiff::Error> {
        text.parse::<Timestamp>().map(Into::into)
    }
}

impl From<Timestamp> for Time {
    fn from(time: Timestamp) -> Self {
        Self(time.as_millisecond().try_into().unwrap_or(0))
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Self, jiff::Error> {
        text.parse()
    }
}

/// The past of a lock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct History {
    /// The current holds if the request names a lock, and then the holds and waits that have ended,
    /// latest end first.
    pub entries: Vec<HistoryEntry>,
    /// The periods from which entries may be missing, oldest first.
    pub gaps: Vec<Gap>,
    /// The value of `after` for the next page, or null on the last page.
    pub next: Option<String>,
}

impl History {
    /// Returns whether holds of any duration may be missing.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.gaps.iter().any(|gap| !gap.is_short_only)
    }

    /// Adds the gap that ends with a restore, in place of the gaps within it. A backup contains no
    /// history, so the gap has no start.
    pub fn add_restore_gap(&mut self, to: Time) {
        self.gaps.retain(|gap| gap.to > to);
        let cause = "restore".to_owned();
        self.gaps.insert(0, Gap { from: None, to, cause, is_short_only: false });
    }
}

/// A hold, or a wait that ended without a grant.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryEntry {
    /// Identifies the entry on every server, and sorts by its end. Null for a current hold.
    pub id: Option<String>,
    /// `held` for a current hold, `released` or `lost` for a past hold, or `cancelled` for a wait.
    pub event: String,
    /// The lock name.
    pub lock: String,
    /// The lock's protocol.
    pub kind: Kind,
    /// The session ID.
    pub session: String,
    /// The fencing token. Null for a wait.
    pub token: Option<u64>,
    /// The client's description of itself.
    pub owner: Owner,
    /// The purpose that the client gave for this request.
    pub purpose: String,
    /// The client's authenticated identity. Null if access control is off.
    pub proven: Option<String>,
    /// The time of the grant, or the start of a cancelled wait. Null if it is unknown.
    pub since: Option<Time>,
    /// The end. Null for a current hold.
    pub until: Option<Time>,
    /// The time in the queue. Null if it is unknown.
    pub waited_ms: Option<u64>,
    /// The duration of the hold. Null for a wait, and if it is unknown.
    pub held_ms: Option<u64>,
    /// Why a hold was lost or a wait's session ended: `expired`, `closed`, `revoked`, `forced` or
    /// `rebooted`. Otherwise empty.
    pub reason: String,
    /// The operator's identity if the hold was revoked, and otherwise null. It is empty if access
    /// control is off.
    pub revoked_by: Option<String>,
    /// The reason that the operator gave, if any.
    pub revocation_reason: String,
    /// What a run-once job did under this hold, such as `completed`, `failed (exit code 3)` or `no
    /// run`. Null if the lock has no job, or if the job's last 20 runs are all later.
    pub run: Option<String>,
}

impl HistoryEntry {
    /// Returns whether a hold was revoked, or lost without its client's consent.
    #[must_use]
    pub fn is_incident(&self) -> bool {
        self.token.is_some()
            && (self.revoked_by.is_some() || !matches!(&*self.reason, "" | "closed"))
    }

    /// Describes how the hold or the wait ended.
    #[must_use]
    pub fn outcome(&self) -> String {
        let mut outcome = match (&*self.event, &*self.reason) {
            ("held", _) => "still held",
            ("released", _) => "released",
            ("cancelled", "") => "stopped waiting",
            ("cancelled", _) => "session ended while waiting",
            (_, "expired") => "lost: session expired",
            (_, "closed") => "session closed",
            (_, "revoked") => "lost: not released in time",
            (_, "forced") => "lost immediately",
            (_, "rebooted") => "lost: machine rebooted",
            (event, _) => event,
        }
        .to_owned();
        if let Some(by) = &self.revoked_by {
            let by = if by.is_empty() { "an operator" } else { by };
            outcome += &format!(", revoked by {}", Printable(by));
        }
        if !self.revocation_reason.is_empty() {
            outcome += &format!(": \"{}\"", Printable(&self.revocation_reason));
        }
        if let Some(run) = &self.run {
            outcome += &format!("; job: {}", Printable(run));
        }
        outcome
    }
}

/// A period in which holds and waits may have ended without leaving an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Gap {
    /// The start, or null if everything before `to` is affected.
    pub from: Option<Time>,
    /// The end.
    pub to: Time,
    /// One of `retention`, `not_recorded`, `restore`, `rate_limit`, `overflow`, `write_error` and
    /// `corrupted`.
    pub cause: String,
    /// Whether only holds and waits of less than 1 s that ended normally are affected.
    pub is_short_only: bool,
}

impl Gap {
    /// Describes the gap in one sentence. `time` formats a timestamp.
    pub fn describe(&self, time: impl Fn(u64) -> String) -> String {
        let what = if self.is_short_only { "Holds shorter than 1 s" } else { "Holds" };
        let period = match self.from {
            Some(from) => format!("between {} and {}", time(from.0), time(self.to.0)),
            None => format!("before {}", time(self.to.0)),
        };
        let why = match &*self.cause {
            "retention" => "they were deleted to stay within history_bytes_max",
            "not_recorded" => "the server was not recording, or started from a snapshot or backup",
            "restore" => "the cluster was restored from a backup, so they are unknown",
            "rate_limit" => "there were more than 1,000 per second",
            "overflow" => "they ended faster than the server could write them",
            "write_error" => "the server could not write them",
            "corrupted" => "a history file is damaged",
            other => other,
        };
        format!("{what} that ended {period} may be missing: {why}.")
    }
}
