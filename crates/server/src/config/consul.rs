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
    pub(crate) fn check(&self, ttl_max: Duration) -> Result<(), ConfigError> {
        let allowed = Duration::from_millis(100)..=Duration::from_hours(24);
        let reason = if !allowed.contains(&self.session_ttl_min) {
            "the value must be between 100ms and 24h"
        } else if self.listen.is_some() && self.session_ttl_min > ttl_max {
            "the value exceeds ttl_max, so every Consul session with a TTL would be rejected"
        } else {
            return Ok(());
        };
        Err(ConfigError::Place {
            key: "consul_session_ttl_min",
            value: humantime::format_duration(self.session_ttl_min).to_string(),
            reason: reason.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_ttl_above_ttl_max_is_rejected_if_the_api_is_enabled() {
        let mut settings = ConsulSettings::default();
        settings.check(Duration::from_secs(5)).unwrap();
        settings.listen = Some("127.0.0.1:8500".to_owned());
        settings.check(Duration::from_secs(10)).unwrap();
        assert!(settings.check(Duration::from_secs(5)).is_err());
    }
}
