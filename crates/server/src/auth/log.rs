//! The audit log (target `lockkeeper::access`): denied requests, operator requests and access rule
//! changes.
//!
//! Logging of denials is rate-limited so that a retrying client cannot fill the disk. Each minute,
//! the first few denials are logged individually, and the rest are logged as a count. Messages are
//! escaped, so that a client cannot forge a log line.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;

use super::denial::{escape, shorten};

/// The log target of audit messages.
macro_rules! target {
    () => {
        "lockkeeper::access"
    };
}

/// Maximum number of denials logged per [`PERIOD`].
const LOGGED_MAX: u64 = 20;

const PERIOD: Duration = Duration::from_secs(60);

/// Server-wide log and counters for access control events.
#[derive(Debug, Default)]
pub(crate) struct AccessLog {
    refused: AtomicU64,
    /// Number of requests that would have been denied if the access rules were enforced.
    would_be_refused: AtomicU64,
    /// Number of plaintext connections from remote hosts.
    without_tls: AtomicU64,
    period: Mutex<Period>,
}

#[derive(Debug, Default)]
struct Period {
    begun: Option<Instant>,
    count: u64,
}

impl AccessLog {
    /// Records a denied request. If `is_enforced` is false, the request was served anyway, and the
    /// denial is only reported. `from` is the client's address.
    pub(crate) fn refused(&self, what: &str, from: Option<&str>, is_enforced: bool) {
        let counter = if is_enforced { &self.refused } else { &self.would_be_refused };
        counter.fetch_add(1, Ordering::Relaxed);
        if !self.may_log() {
            return;
        }
        let what = escape(what);
        if is_enforced {
            tracing::info!(target: target!(), from, "request denied: {what}");
        } else {
            tracing::warn!(target: target!(), from,
                "request allowed only because `insecure` is set: {what}");
        }
    }

    /// Records a remote plaintext client that is served only because `insecure` is set.
    pub(crate) fn accepted_without_tls(&self, address: IpAddr) {
        self.without_tls.fetch_add(1, Ordering::Relaxed);
        if self.may_log() {
            let what = "client without TLS would be rejected if `insecure` were not set";
            tracing::warn!(target: target!(), %address, "{what}");
        }
    }

    /// Logs an access rule change.
    pub(crate) fn changed(&self, who: Option<&str>, what: &str) {
        let who = who.unwrap_or("local administrator");
        tracing::info!(target: target!(), who, "access rules changed: {}", escape(what));
    }

    /// Logs an administrative request, such as a membership change.
    pub(crate) fn operator_request(&self, who: Option<&str>, what: &str) {
        let who = who.unwrap_or("anyone");
        tracing::info!(target: target!(), who, "operator request: {}", escape(&shorten(what)));
    }

    fn may_log(&self) -> bool {
        let mut period = self.period.lock();
        if period.begun.is_none_or(|begun| begun.elapsed() >= PERIOD) {
            let left_out = period.count.saturating_sub(LOGGED_MAX);
            if left_out > 0 {
                tracing::info!(target: target!(), left_out, "further denials were not logged");
            }
            *period = Period { begun: Some(Instant::now()), count: 0 };
        }
        period.count += 1;
        period.count <= LOGGED_MAX
    }
}

/// Exports the access control counters. Operators use them for alerts and while migrating a cluster
/// to TLS.
#[derive(Debug)]
pub(crate) struct AccessMetrics(pub(crate) Arc<AccessLog>);

impl Collector for AccessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let AccessLog { refused, would_be_refused, without_tls, .. } = &*self.0;
        for (name, help, counter) in [
            ("refused", "Requests denied by the access rules", refused),
            (
                "would_be_refused",
                "Requests that the access rules would deny, served because `insecure` is set",
                would_be_refused,
            ),
            (
                "without_tls",
                "Remote connections without TLS, accepted because `insecure` is set",
                without_tls,
            ),
        ] {
            let name = format!("lockkeeper_access_{name}");
            let counter = ConstCounter::new(counter.load(Ordering::Relaxed));
            let kind = counter.metric_type();
            counter.encode(encoder.encode_descriptor(&name, help, None, kind)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_logging_is_rate_limited() {
        let log = AccessLog::default();
        let logged = (0..1_000).filter(|_| log.may_log()).count();
        assert_eq!(logged as u64, LOGGED_MAX);
    }
}
