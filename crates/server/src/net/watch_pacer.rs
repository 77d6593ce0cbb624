//! Rate-limits the socket writes that carry watch events.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum interval between socket writes of watch events, across the whole server. It is a few
/// times as long as one write takes.
const WRITE_INTERVAL: Duration = Duration::from_micros(25);

/// Spaces out the socket writes that carry watch events, so that they do not slow down lock
/// operations. When there are few watches, connections write immediately. When there are many,
/// connections write larger batches less often.
#[derive(Debug, Default)]
pub(crate) struct WatchPacer {
    next: Mutex<Option<Instant>>,
}

impl WatchPacer {
    /// Reserves the next write slot and returns its time, which may be in the past.
    pub(crate) fn next_write(&self) -> Instant {
        let mut next = self.next.lock();
        let write_at = next.map_or_else(Instant::now, |next| next.max(Instant::now()));
        *next = Some(write_at + WRITE_INTERVAL);
        write_at
    }
}
