//! The settings of the Consul front end.

use std::time::Duration;

use crate::config::ConfigError;
use crate::config::layer::section;
use crate::config::parse::{address, duration, text};

section! {
    "consul_",
    /// One configuration layer of Consul settings. See [`Settings`](crate::Settings) for layering.
    pub struct ConsulKeys;

    /// The settings of the Consul front end. The defaults are Consul's.
    pub struct ConsulSettings {
        /// The `host:port` to listen on for Consul clients. Default: none.
        listen: String = address;
        /// The data centre name that clients may send in `dc` (`datacenter`). Default: `dc1`.
        datacenter: String = text, "dc1".to_owned();
        /// Minimum session TTL (`session_ttl_min`). Default: 10 s.
        session_ttl_min: Duration = duration, Duration::from_secs(10);
    }
    derived {}
}

impl ConsulSettings {
    /// Returns how long a session may protect its keys: twice its TTL, and the longest lock-delay.
    pub(crate) fn protection_max(&self, ttl_max: Duration) -> Duration {
        let longest = ttl_max.saturating_mul(2).saturating_add(Duration::from_secs(60));
        if self.listen.is_some() { longest } else { Duration::ZERO }
    }

    /// Checks that the settings are within their allowed ranges.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        if (Duration::from_millis(100)..=Duration::from_hours(24)).contains(&self.session_ttl_min) {
            return Ok(());
        }
        Err(ConfigError::Place {
            key: "consul_session_ttl_min",
            value: humantime::format_duration(self.session_ttl_min).to_string(),
            reason: "the value must be between 100ms and 24h".to_owned(),
        })
    }
}
