//! Safeguards for a server 1 that is configured without peers although its cluster has grown.
//!
//! If such a server loses its data, it has no peer to query before it bootstraps. The only evidence
//! of its cluster is an incoming connection, and those stop once the server has been removed. The
//! server therefore records that evidence in its data directory.

use std::io;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;

use crate::admission::BOOTSTRAP_SERVER;
use crate::members::ClusterAdmin;
use crate::{NodeConfig, Start};

const MARKER: &str = "cluster-exists";

/// Returns whether this server would bootstrap an empty directory without querying any peer.
pub(super) fn is_configured(config: &NodeConfig) -> bool {
    config.id == BOOTSTRAP_SERVER
        && config.start != Start::Join
        && config.listed_members().len() < 2
}

/// Durably records that an existing cluster has contacted this empty server.
pub(super) async fn record_contact(admin: &ClusterAdmin) -> io::Result<()> {
    admin.storage.create_marker(MARKER).await
}

/// Returns whether [`record_contact`] has run, in this process or an earlier one.
pub(super) async fn was_contacted(admin: &ClusterAdmin) -> Result<bool, String> {
    let path = admin.context.config.data_dir.join(MARKER);
    let exists = admin.storage.has_marker(MARKER).await;
    exists.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

pub(super) fn describe_earlier_contact(admin: &ClusterAdmin) -> String {
    format!(
        "the data directory is empty, but an existing cluster contacted this server before its \
         restart. If the disk is not mounted, mount it and restart. If the data is lost, remove \
         this server from that cluster and add it again. To create a new cluster, stop the old \
         cluster and delete {}",
        admin.context.config.data_dir.join(MARKER).display()
    )
}

/// Logs a warning as soon as the cluster has another member.
pub(super) async fn warn_when_grown(admin: Arc<ClusterAdmin>) {
    let mut metrics = admin.consensus.roles();
    while metrics.borrow_watched().membership_config.membership().nodes().count() < 2 {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    tracing::warn!(
        "this server is configured as a standalone server, but its cluster has several members. If \
         it loses its data, it could bootstrap a second cluster that grants the same locks: list \
         all members in its configuration"
    );
}
