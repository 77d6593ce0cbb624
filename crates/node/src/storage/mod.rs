//! The data directory: log, snapshots, identity, lock, and free disk space.

pub(crate) mod cluster_id;
pub(crate) mod dir_lock;
pub(crate) mod disk_space;
pub(crate) mod identity;
pub(crate) mod log;
pub(crate) mod lost_log;
pub(crate) mod markers;
pub(crate) mod meta;
pub(crate) mod retirement;
mod shared_file;
pub(crate) mod snapshot;
pub(crate) mod snapshots;
mod write_test;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::ClusterId;

use self::cluster_id::{is_bootstrapped, is_same_cluster};
use self::dir_lock::DirLock;
use self::disk_space::DiskSpace;
use self::identity::Identity;
use self::log::Log;
use self::snapshots::Snapshots;
use crate::Fault;
use crate::context::Context;

/// A disk is considered stalled while a write or fsync has taken longer than this.
pub(crate) const SLOW_SYNC: Duration = Duration::from_secs(1);

/// The data directory of one node.
pub(crate) struct Storage {
    pub(crate) context: Arc<Context>,
    pub(crate) identity: Identity,
    pub(crate) log: Log,
    pub(crate) snapshots: Snapshots,
    /// A mutex that is held while a snapshot is being received.
    pub(crate) receiving_snapshot: tokio::sync::Mutex<()>,
    pub(crate) disk_space: DiskSpace,
    pub(crate) write_test: write_test::WriteTest,
    /// The lock on the data directory. It is released last, after the node has stopped.
    pub(crate) dir_lock: DirLock,
}

impl Storage {
    /// Returns how long the log has been waiting for the current write or fsync.
    pub(crate) fn sync_age(&self) -> Duration {
        self.log.stats().sync_age.unwrap_or_default()
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.sync_age() > SLOW_SYNC
    }

    /// Waits until [`Self::is_stalled`] returns `is_stalled`.
    pub(crate) async fn await_stalled(&self, is_stalled: bool) {
        while self.is_stalled() != is_stalled {
            tokio::time::sleep(SLOW_SYNC / 10).await;
        }
    }

    /// Adopts the cluster ID of a leader that sends data to this node. Has no effect if this
    /// directory already belongs to a bootstrapped cluster.
    ///
    /// # Errors
    ///
    /// Fails if the identity file cannot be written.
    pub(crate) async fn adopt_cluster(&self, cluster: Option<ClusterId>) -> io::Result<()> {
        let is_taken = self.identity.cluster().is_some_and(is_bootstrapped);
        let Some(cluster) = cluster.filter(|cluster| !is_taken && is_bootstrapped(*cluster)) else {
            return Ok(());
        };
        let identity = self.identity.clone();
        self.run_locked(move || identity.set_cluster(cluster)).await
    }

    /// Returns whether this server may vote for a candidate from the given cluster. An empty server
    /// may have forgotten earlier votes, so it votes only within its provisional cluster.
    pub(crate) fn may_vote_for(&self, candidates: Option<ClusterId>) -> bool {
        let own = self.identity.cluster();
        let is_same_bootstrap =
            own.zip(candidates).is_some_and(|(own, theirs)| is_same_cluster(own, theirs));
        own.is_some_and(is_bootstrapped) || is_same_bootstrap
    }

    /// Returns the reason why openraft stopped. This is the fatal error of the node or the log if
    /// there is one, or else the result of calling `otherwise`.
    pub(crate) fn cause(&self, otherwise: impl FnOnce() -> Fault) -> Fault {
        let own = self.context.fault.borrow().clone();
        own.or_else(|| self.log.stats().fault).unwrap_or_else(otherwise)
    }
}
