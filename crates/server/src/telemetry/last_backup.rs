//! The time at which this server last sent a complete backup.

use lockkeeper_node::NodeHandle;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Seconds since the Unix epoch, or 0 before this process's first backup. Clones share the value.
#[derive(Clone, Default)]
pub(crate) struct LastBackup(Gauge);

impl LastBackup {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "When this server last sent a complete backup, or 0 if not since it started";
        registry.register("last_backup_timestamp_seconds", help, self.0.clone());
    }

    /// Records that the last part of a backup is being sent.
    pub(crate) fn record(&self, node: &NodeHandle) {
        self.0.set((node.clock().wall_ms() / 1_000).cast_signed());
    }
}
