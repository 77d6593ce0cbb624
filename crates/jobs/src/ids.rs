//! Fencing tokens and timestamps.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A fencing token, which is the revision at which a lock was granted. Tokens are only meaningful
/// for ordering the grants of the same lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

impl fmt::Display for Token {
    /// Formats the fencing token in decimal, so that shells and external resources can compare it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A wall-clock time in milliseconds since the Unix epoch. Mutual exclusion and session expiry do
/// not depend on it. The state machine's own timestamps come from the leader, and decrease only
/// if an operator sets the cluster's time back.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp(pub u64);
