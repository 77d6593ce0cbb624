//! Logs the connections and calls that the server ends, at a limited rate.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum interval between two log lines for the same event.
const INTERVAL: Duration = Duration::from_secs(10);

/// For each event: when it was last logged, and how often it has occurred since.
#[derive(Debug, Default)]
pub(crate) struct DisconnectLog(Mutex<BTreeMap<&'static str, (Instant, u64)>>);

impl DisconnectLog {
    /// Logs `event`, unless it was logged recently. The next line counts the omitted ones.
    pub(crate) fn warn(&self, event: &'static str, client: &str, reason: &dyn Display) {
        if let Some(omitted) = self.admit(event) {
            tracing::warn!(client, omitted, "{event}: {reason}");
        }
    }

    fn admit(&self, event: &'static str) -> Option<u64> {
        let (mut events, now) = (self.0.lock(), Instant::now());
        if let Some((_, omitted)) = events.get_mut(event).filter(|(at, _)| now < *at + INTERVAL) {
            *omitted += 1;
            return None;
        }
        Some(events.insert(event, (now, 0)).map_or(0, |(_, omitted)| omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_event_is_counted_and_does_not_hide_other_events() {
        let log = DisconnectLog::default();
        assert_eq!(["a", "a", "a", "b"].map(|it| log.admit(it)), [Some(0), None, None, Some(0)]);
        tokio::time::advance(INTERVAL).await;
        assert_eq!(log.admit("a"), Some(2));
    }
}
