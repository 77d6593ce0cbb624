//! Newtypes for identifiers, counters and timestamps.

use std::fmt;
use std::sync::Arc;

pub use lockkeeper_jobs::{Stamp, Token};
use serde::{Deserialize, Serialize};

/// A reference-counted lock name.
pub type LockName = Arc<str>;

/// A session ID. The client chooses it at random, which makes opening a session idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// The secret that a client presents to resume its session. It never appears in views, events or
/// logs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 16]);

/// A request number, chosen by the client and unique within its session.
///
/// Numbers start at 1. The number of an acquire request also identifies the resulting hold or queue
/// entry.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Number(pub u64);

/// A value of the state machine's monotonic counter. The counter advances once per command. If a
/// command grants several locks, the counter also advances for each grant after the first. Values
/// are never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Revision(pub u64);

impl Revision {
    /// The highest revision that can be derived from a clock. A correct clock reaches it in the
    /// year 2179.
    ///
    /// The cap ensures that 2^51 revisions remain below JavaScript's integer limit of 2^53, even if
    /// a clock is wrong by centuries. That is enough for two centuries at 300,000 grants per
    /// second.
    pub const CLOCK_MAX: Self = Self((1 << 53) - (1 << 51));

    /// Converts a wall-clock time to a revision, counting 1,024 revisions per millisecond since
    /// 1970.
    ///
    /// No cluster grants locks at that rate. A cluster that starts at this revision therefore
    /// issues higher fencing tokens than any earlier cluster, even if the earlier cluster's data is
    /// lost.
    #[must_use]
    pub const fn of_clock(now: Stamp) -> Self {
        let Self(max) = Self::CLOCK_MAX;
        if now.0 > max >> 10 { Self::CLOCK_MAX } else { Self(now.0 << 10) }
    }
}

/// A cluster ID. The first leader generates it, and a restore replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Display for SessionId {
    /// Formats the ID as 16 hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    /// Formats the ID as 32 hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Secret {
    /// Redacts the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}
