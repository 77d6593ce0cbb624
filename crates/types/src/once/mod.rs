//! The encoding of run-once inputs, results and times, on which all clients must agree.

pub mod conversions;
mod input;
mod output;
#[cfg(feature = "schedule")]
pub mod timeline;

use std::time::Duration;

pub use input::digest;
pub use lockkeeper_jobs::limits::FOREVER_MS;
pub use lockkeeper_jobs::{
    EARLY_MS_MAX, earliest_ms, late_ms_max, requested_ms, spacing_ms, tolerance_ms,
};
pub use output::{check_len, output_of};

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
