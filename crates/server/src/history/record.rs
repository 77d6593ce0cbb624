//! The lines of the history files. Each line is one JSON object.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use lockkeeper_api::{self as api, HistoryEntry, Time};
use lockkeeper_core::SessionId;
use serde::{Deserialize, Serialize};

/// A hold or wait that ends normally within this many milliseconds belongs to [`Series::Short`].
pub(crate) const SHORT_MS: u64 = 1_000;

/// A series of files with its own size limit, so that busy locks do not displace a nightly job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Series {
    Long,
    Short,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Line {
    End(Box<Record>),
    Gap(Gap),
}

/// Orders the records, and identifies each one on all servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position {
    /// How often the cluster's time had been set back.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) era: u16,
    /// The log timestamp of the end.
    pub(crate) at: u64,
    /// The index of the log entry.
    pub(crate) index: u64,
    /// The number of earlier ends in that entry.
    pub(crate) number: u32,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl fmt::Display for Position {
    /// Formats the position so that text order equals numeric order.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}{:012x}-{:016x}-{:08x}", self.era, self.at, self.index, self.number)
    }
}

impl FromStr for Position {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (era, text) = text.split_at_checked(4).ok_or(())?;
        let era = u16::from_str_radix(era, 16).map_err(drop)?;
        let parts: Vec<_> = text.splitn(3, '-').map(|it| u64::from_str_radix(it, 16)).collect();
        let [Ok(at), Ok(index), Ok(number)] = parts[..] else { return Err(()) };
        Ok(Self { era, at, index, number: number.try_into().map_err(drop)? })
    }
}

/// The end of a hold or a wait.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) position: Position,
    pub(crate) lock: String,
    pub(crate) kind: api::Kind,
    /// `released`, `lost` or `cancelled`.
    pub(crate) event: String,
    pub(crate) token: Option<u64>,
    pub(super) waited_ms: Option<u64>,
    pub(crate) held_ms: Option<u64>,
    pub(super) client: Arc<Client>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) purpose: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) reason: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) revoked: Option<Arc<Revoked>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Client {
    pub(super) session: u64,
    pub(super) owner: api::Owner,
    pub(super) proven: Option<String>,
}

/// Who revoked a hold, and why.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Revoked {
    pub(super) by: String,
    pub(super) reason: String,
}

impl Revoked {
    /// Keeps the reason of an earlier revocation, which an immediate release has followed.
    pub(super) fn after(self, earlier: Option<&Self>) -> Self {
        let Some(Self { by, reason }) = earlier.filter(|it| !it.reason.is_empty()) else {
            return self;
        };
        let mut all = reason.clone();
        if *by != self.by {
            all += &format!(" ({by})");
        }
        if !self.reason.is_empty() && self.reason != *reason {
            all += &format!("; {}", self.reason);
        }
        Self { reason: all, ..self }
    }
}

/// The revocations of current holds, by session and fencing token. Token 0 is the whole session.
pub(super) type Revocations = BTreeMap<(u64, u64), Arc<Revoked>>;

impl Record {
    /// Returns the time of the grant, or the start of a wait, if it is known.
    pub(super) fn since(&self) -> Option<u64> {
        let ms = if self.token.is_some() { self.held_ms } else { self.waited_ms };
        Some(self.position.at.saturating_sub(ms?))
    }

    /// Returns whether the hold was revoked, or lost without its client's consent.
    pub(crate) fn is_incident(&self) -> bool {
        self.token.is_some() && (self.revoked.is_some() || !matches!(&*self.reason, "" | "closed"))
    }
}

impl From<Record> for HistoryEntry {
    fn from(record: Record) -> Self {
        Self {
            id: Some(record.position.to_string()),
            since: record.since().map(Time),
            until: Some(Time(record.position.at)),
            event: record.event,
            lock: record.lock,
            kind: record.kind,
            session: SessionId(record.client.session).to_string(),
            token: record.token,
            owner: record.client.owner.clone(),
            purpose: record.purpose,
            proven: record.client.proven.clone(),
            waited_ms: record.waited_ms,
            held_ms: record.held_ms,
            reason: record.reason,
            run: None,
            revoked_by: record.revoked.as_ref().map(|it| it.by.clone()),
            revocation_reason: record.revoked.map(|it| it.reason.clone()).unwrap_or_default(),
        }
    }
}

/// A period in which ends may not have been recorded. `from` is 0 if it has no known start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gap {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) cause: GapCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum GapCause {
    Retention,
    NotRecorded,
    RateLimit,
    Overflow,
    WriteError,
    Corrupted,
}

impl Gap {
    /// Starts a gap at time `at`, or extends it to that time.
    pub(super) fn extend(gap: &mut Option<Self>, cause: GapCause, at: u64) {
        let gap = gap.get_or_insert(Self { from: at, to: at, cause });
        (gap.from, gap.to) = (gap.from.min(at), gap.to.max(at));
    }

    /// Appends the gap to a list, or merges it with the last one if they are close.
    pub(super) fn add_to(self, gaps: &mut Vec<Self>) {
        match gaps.last_mut() {
            Some(last) if last.cause == self.cause && self.from <= last.to + 2 * SHORT_MS => {
                (last.from, last.to) = (last.from.min(self.from), last.to.max(self.to));
            }
            _ => gaps.push(self),
        }
    }

    /// Returns the series in which the gap is stored.
    pub(super) fn series(self) -> Series {
        if self.cause == GapCause::RateLimit { Series::Short } else { Series::Long }
    }

    pub(super) fn to_api(self, series: Series) -> api::Gap {
        let cause = serde_json::json!(self.cause).as_str().unwrap_or_default().to_owned();
        let from = (self.from > 0).then_some(Time(self.from));
        api::Gap { from, to: Time(self.to), cause, is_short_only: series == Series::Short }
    }
}
