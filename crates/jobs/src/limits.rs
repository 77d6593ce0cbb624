//! The limits and defaults of run-once jobs.

/// Maximum length in bytes of the input digest of a run-once job. Fits a SHA-512 hash.
pub const INPUT_BYTES_MAX: usize = 64;

/// Maximum size in bytes of the result of a run-once job, which must fit in one log entry.
pub const RESULT_BYTES_MAX: usize = 32 << 10;

/// Maximum number of attempts with an unknown outcome that a single run of a run-once job can have.
pub const ATTEMPTS_MAX: usize = 100;

/// Minimum interval of a periodic run-once job in milliseconds. Clocks may differ by 10% of the
/// interval, and that tolerance must be longer than the time that a command takes to reach the log.
pub const INTERVAL_MS_MIN: u64 = 1_000;

/// Maximum interval of a periodic run-once job in milliseconds (400 days).
pub const INTERVAL_MS_MAX: u64 = 400 * 86_400_000;

/// Maximum retention of a run-once record in milliseconds (10 years).
pub const KEEP_MS_MAX: u64 = 3_650 * 86_400_000;

/// A retention of at least this many milliseconds never ends. It is the largest exact integer of
/// JSON, so every client's longest duration saturates at or above it.
pub const FOREVER_MS: u64 = (1 << 53) - 1;

/// Default retention of a run-once job's output in milliseconds (one day).
pub const OUTPUT_KEPT_MS: u64 = 86_400_000;

/// Default retention of a completed record in milliseconds (15 days), before
/// [`Rules::Lasting`](crate::Rules::Lasting).
pub const KEPT_MS: u64 = 15 * 86_400_000;

/// Maximum number of pauses that a job's record holds.
pub const PAUSES_MAX: usize = 32;

/// Maximum length in bytes of the reason for a pause.
pub const PAUSE_REASON_BYTES_MAX: usize = 200;

/// Maximum time from the present to the end of a pause in milliseconds (400 days).
pub const PAUSE_AHEAD_MS_MAX: u64 = 400 * 86_400_000;
