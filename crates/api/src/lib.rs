//! The JSON types and text formats that the command line, the HTTP API and the console share.
//!
//! Timestamps are RFC 3339 in UTC and come from the leader's clock. Durations are in milliseconds
//! (`_ms`). A session ID is 16 hexadecimal digits, and a fencing token is an unsigned 64-bit
//! integer. A `_count`, `more` or `next` field always shows whether a list is truncated.
//!
//! **Invariant.** Fields may be added, but are never renamed or removed.

mod action;
pub mod detached;
mod explain;
mod history;
pub mod jobs;
#[cfg(test)]
mod openapi;
mod restore;
mod state;
pub mod text;
mod words;

pub use action::{EndSession, Error, ErrorDetails, Preview, Unlock};
pub use explain::{Explanation, Link, Problem};
pub use history::{Gap, History, HistoryEntry, Time};
pub use jobs::record::*;
pub use restore::RestorePeriod;
pub use state::*;
pub use words::{Cause, JobProblemKind, RecordState, RunState};

/// The key of the label that marks the session of a detached lock.
pub const DETACHED_LABEL: &str = "detached";

/// The label of a session that needs only one of the locks for which it waits.
pub const WAITS_FOR_ANY_LABEL: (&str, &str) = ("waits", "any");

/// The label of a session that releases all its locks when it loses one.
pub const HOLDS_ALL_LABEL: (&str, &str) = ("holds", "all");

/// The OpenAPI description of `/api/v1`. A test generates it from the types in this crate.
pub const OPENAPI: &str = include_str!("../openapi.json");
