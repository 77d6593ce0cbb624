//! The settings of the etcd front end.

use std::time::Duration;

use lockkeeper_core::KEYS_BYTES_MAX;

use crate::config::ConfigError;
use crate::config::layer::section;
use crate::config::parse::{bytes, duration, length, number};

pub(crate) mod as_etcd;
pub(crate) mod url;

/// The emulated etcd version. Kubernetes enables features based on it.
pub(crate) const ETCD_VERSION: &str = "3.6.17";

/// Maximum request size in bytes. A request must fit in one log entry.
pub(crate) const REQUEST_BYTES_MAX: usize = lockkeeper_node::COMMAND_BYTES_MAX;

section! {
    "etcd_",
    /// One configuration layer of etcd settings. See [`Settings`](crate::Settings) for layering.
    pub struct EtcdKeys;

    /// The settings of the etcd front end. The defaults are etcd's.
    pub struct EtcdSettings {
        /// Interval between progress notifications to idle watchers that request them
        /// (`watch-progress-notify-interval`). Default: 10 min.
        progress_interval: Duration = duration, Duration::from_secs(600);
        /// How long an unused auth token stays valid (`auth-token-ttl`). Default: 5 min.
        token_ttl: Duration = duration, Duration::from_secs(300);
        /// Maximum request size (`max-request-bytes`). Default and upper limit: 1.5 MiB.
        request_bytes_max: usize = length, REQUEST_BYTES_MAX;
        /// Maximum operations per transaction (`max-txn-ops`). Default: 128.
        txn_ops_max: usize = number, 128;
        /// Storage quota (`quota-backend-bytes`). The NOSPACE alarm is raised when the total size
        /// of all key versions exceeds it. Default: none.
        quota_bytes: u64 = bytes;
        /// Age after which key versions are compacted (`auto-compaction-retention`). Default:
        /// never.
        retention: Duration = duration;
        /// Number of revisions that automatic compaction retains. Default: none.
        retention_revisions: u32 = number;
        /// Maximum TTL that a client may request for a lease. `ttl_max` does not apply to leases.
        /// Default: none.
        lease_ttl_max: Duration = duration;
    }
    derived {}
}

impl EtcdSettings {
    /// Returns the storage quota for all key versions, in bytes.
    pub(crate) fn quota(&self) -> u64 {
        self.quota_bytes.unwrap_or(KEYS_BYTES_MAX)
    }

    /// Returns whether a client may request a lease with this TTL. The shortest lease, 1 s, is
    /// always allowed.
    pub(crate) fn allows_lease(&self, seconds: u64) -> bool {
        self.lease_ttl_max.is_none_or(|max| seconds <= max.as_secs().max(1))
    }

    /// Checks that the settings are within their allowed ranges.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let zeros = [
            ("etcd_progress_interval", self.progress_interval.is_zero()),
            ("etcd_token_ttl", self.token_ttl.is_zero()),
            ("etcd_request_bytes_max", self.request_bytes_max == 0),
            ("etcd_txn_ops_max", self.txn_ops_max == 0),
            ("etcd_quota_bytes", self.quota_bytes == Some(0)),
            ("etcd_retention", self.retention == Some(Duration::ZERO)),
            ("etcd_retention_revisions", self.retention_revisions == Some(0)),
            ("etcd_lease_ttl_max", self.lease_ttl_max == Some(Duration::ZERO)),
        ];
        if let Some((key, _)) = zeros.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(ConfigError::Zero { key });
        }
        for (key, bytes, max) in [
            ("etcd_request_bytes_max", self.request_bytes_max as u64, REQUEST_BYTES_MAX as u64),
            ("etcd_quota_bytes", self.quota(), KEYS_BYTES_MAX),
        ] {
            if bytes > max {
                let reason = format!("the maximum is {max} bytes");
                return Err(ConfigError::Place { key, value: bytes.to_string(), reason });
            }
        }
        Ok(())
    }
}
