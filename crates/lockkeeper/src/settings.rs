//! A client's resolved configuration, shared by its sessions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::backends::{Promises, Sessions};
use crate::clock::Clock;
use crate::embedded::Starter;
use crate::error::Error;
use crate::network::Network;
use crate::session::background::Background;
use crate::stats::Counters;
use crate::transport::servers::Servers;
use crate::transport::url::{Endpoint, Target, Url};
use crate::views::Owner;

/// The default session TTL.
pub(crate) const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// The minimum TTL. A shorter TTL leaves too little time to confirm a heartbeat on a real network.
pub(crate) const TTL_MIN: Duration = Duration::from_millis(200);
/// The maximum TTL, one day.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(86_400);
/// The minimum heartbeat interval. Smaller values are clamped to this.
pub(crate) const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The default time that a call waits for an available server.
pub(crate) const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum connect timeout. Larger values are clamped to this.
pub(crate) const CONNECT_TIMEOUT_MAX: Duration = TTL_MAX;

const ALLOWANCE_MAX: Duration = Duration::from_secs(30);

/// The base delay of the retry backoff. It doubles with each round.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The maximum retry delay.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The configuration and shared resources of a client.
pub(crate) struct Settings {
    pub(crate) url: Url,
    pub(crate) target: Target,
    pub(crate) promises: Promises,
    /// The sessions on an external backend, or `None` for Lockkeeper servers.
    pub(crate) sessions: Option<Arc<dyn Sessions>>,
    pub(crate) ttl: Duration,
    /// The caller's upper limit on the time between heartbeats.
    pub(crate) heartbeat_interval: Duration,
    pub(crate) owner: Owner,
    pub(crate) connect_timeout: Duration,
    /// The connect timeout for acquire requests. It is `None` unless the caller set
    /// `connect_timeout` explicitly.
    pub(crate) acquire_connect_timeout: Option<Duration>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) starter: Option<Arc<dyn Starter>>,
    pub(crate) background: Background,
    pub(crate) servers: Arc<Servers>,
    pub(crate) counters: Arc<Counters>,
}

impl Settings {
    /// Returns the endpoints formatted for error messages.
    pub(crate) fn endpoint_names(&self) -> Vec<String> {
        self.target.endpoints.iter().map(ToString::to_string).collect()
    }

    /// Whether a new connection could reach another server. Any TCP address may belong to a load
    /// balancer. An external backend switches servers by itself.
    pub(crate) fn can_switch(&self) -> bool {
        self.sessions.is_none() && !matches!(self.target.endpoints[..], [Endpoint::Unix(_)])
    }

    /// Returns 64 random bits from the configured RNG.
    pub(crate) fn random(&self) -> Result<u64, Error> {
        let none =
            |error| Error::Config(format!("cannot get random numbers from the system: {error}"));
        self.network.random().map_err(none)
    }

    /// Returns the local wall clock in milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.clock.wall_nanos() / 1_000_000
    }

    /// Returns the delay before the retry with the number `round`, where the first retry is 1. The
    /// delay grows exponentially. It has up to 50% jitter, so that clients do not reconnect
    /// simultaneously.
    pub(crate) fn pause(&self, round: u32) -> Duration {
        let full = PAUSE_MIN.saturating_mul(1 << round.min(10)).min(PAUSE_MAX);
        // If the RNG fails, only the jitter is lost.
        let jitter = self.network.random().unwrap_or(u64::MAX) >> 32;
        full / 2 + (full / 2).mul_f64(jitter as f64 / f64::from(u32::MAX))
    }

    /// Builds an [`Error::Unreachable`] that lists the configured endpoints.
    pub(crate) fn unreachable(&self, last: String) -> Error {
        Error::Unreachable { endpoints: self.endpoint_names(), last }
    }

    /// Returns the time to add to a timeout because of a slow link to an external backend,
    /// where one call takes up to a dozen round trips.
    pub(crate) fn slow_link_allowance(&self) -> Duration {
        let rtt = self.sessions.as_ref().map_or(Duration::ZERO, |backend| backend.rtt());
        (12 * rtt).min(ALLOWANCE_MAX)
    }

    /// Returns the timeout for connecting to one address and completing the handshake. If the TTL
    /// is short, the timeout allows for one SYN retransmission and still leaves time for a retry.
    /// If the TTL is long, it allows two round trips of 5 s each. Other servers are tried in
    /// parallel.
    pub(crate) fn dial_limit(&self) -> Duration {
        (self.ttl / 4).clamp(Duration::from_millis(500), Duration::from_secs(12))
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("url", &self.url).field("ttl", &self.ttl).finish()
    }
}
