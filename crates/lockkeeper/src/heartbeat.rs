//! The heartbeat period, which the session driver follows and the backends anticipate.

use std::time::Duration;

/// The number of heartbeats per TTL.
const HEARTBEATS_PER_TTL: u32 = 3;
/// The maximum heartbeat interval. It ensures that a dead connection is detected quickly even if
/// the TTL is several hours.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Returns the time between heartbeats that are confirmed without a delay.
pub(crate) fn heartbeat_period(ttl: Duration) -> Duration {
    (ttl / HEARTBEATS_PER_TTL).min(HEARTBEAT_INTERVAL_MAX)
}
