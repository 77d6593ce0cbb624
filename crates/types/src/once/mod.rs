//! The encoding of run-once inputs, results and times, on which all clients must agree.

mod input;
mod output;

use std::time::Duration;

pub use input::digest;
pub use output::{check_len, output_of};

/// How early a call may start and still belong to a scheduled time.
pub const EARLY_MS_MAX: u64 = 30_000;

/// Returns the earliest start time of a call that belongs to the scheduled time `at_ms`.
pub fn earliest_ms(previous_ms: u64, at_ms: u64) -> u64 {
    at_ms - EARLY_MS_MAX.min(at_ms.saturating_sub(previous_ms) / 10)
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
