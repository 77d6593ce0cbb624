//! Tracks the latest snapshot, the trigger for the next snapshot, and transfers to peers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::NodeId;
use crate::storage::snapshot::{SnapshotFile, SnapshotStore};

/// From this size, a snapshot determines how much log precedes the next one.
const LARGE_BYTES: u64 = 128 << 20;

/// The snapshots of one node, and the trigger for the next one.
pub(crate) struct Snapshots {
    pub(crate) store: SnapshotStore,
    newest: Mutex<Option<SnapshotFile>>,
    /// Bytes of entries applied since the last snapshot was begun.
    bytes: AtomicU64,
    bytes_max: u64,
    /// The size of the newest snapshot.
    newest_len: AtomicU64,
    /// Notified when enough log has been applied to take the next snapshot.
    pub(crate) due: Notify,
    /// Progress of the latest snapshot that was sent to each peer.
    progress: Mutex<BTreeMap<NodeId, SnapshotProgress>>,
}

/// Progress of a snapshot that is sent to a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotProgress {
    /// The number of bytes sent so far, out of `len`.
    pub(crate) sent: u64,
    pub(crate) len: u64,
    /// Why the transfer failed.
    pub(crate) failure: Option<String>,
}

impl Snapshots {
    pub(crate) fn new(store: SnapshotStore, newest: Option<SnapshotFile>, bytes_max: u64) -> Self {
        let newest_len = AtomicU64::new(newest.as_ref().map_or(0, |newest| newest.len));
        let (newest, bytes) = (Mutex::new(newest), AtomicU64::new(0));
        Self {
            store,
            newest,
            bytes,
            bytes_max,
            newest_len,
            due: Notify::new(),
            progress: Mutex::default(),
        }
    }

    /// Returns the progress of a snapshot transfer to `peer`, or `None` if none is pending.
    pub(crate) fn progress(&self, peer: NodeId) -> Option<SnapshotProgress> {
        self.progress.lock().get(&peer).cloned()
    }

    /// Records the progress of a snapshot transfer to `peer`. `None` marks it as complete.
    pub(crate) fn record_progress(&self, peer: NodeId, progress: Option<SnapshotProgress>) {
        let mut all = self.progress.lock();
        match progress {
            Some(progress) => all.insert(peer, progress),
            None => all.remove(&peer),
        };
    }

    pub(crate) fn newest(&self) -> Option<SnapshotFile> {
        self.newest.lock().clone()
    }

    /// Stores a newly written snapshot, unless a newer one is known.
    pub(crate) fn set(&self, snapshot: SnapshotFile) {
        let mut newest = self.newest.lock();
        if newest.as_ref().is_none_or(|newest| newest.meta.index() <= snapshot.meta.index()) {
            self.newest_len.store(snapshot.len, Ordering::Relaxed);
            *newest = Some(snapshot);
        }
    }

    /// Adds an applied entry's size to the running total, and triggers a snapshot when the total
    /// reaches the limit.
    pub(crate) fn count(&self, bytes: usize) {
        let before = self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let limit = log_bytes_max(self.bytes_max, self.newest_len.load(Ordering::Relaxed));
        if before + bytes as u64 >= limit {
            self.bytes.store(0, Ordering::Relaxed);
            self.due.notify_one();
        }
    }
}

/// Returns the time limit for a peer to validate and install a snapshot of `len` bytes. A slow core
/// loads about 12 MiB of small records per second.
pub(crate) const fn install_timeout(len: u64) -> Duration {
    Duration::from_secs(120 + len / (4 << 20))
}

/// Returns how much log triggers a snapshot. With a fixed amount, the snapshot writes for each
/// request would grow with the size of the state. A larger share would slow down restarts.
fn log_bytes_max(configured: u64, snapshot_len: u64) -> u64 {
    if snapshot_len < LARGE_BYTES { configured } else { configured.max(snapshot_len / 4) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_snapshot_is_repeated_only_after_a_quarter_of_its_size_in_log() {
        assert_eq!(log_bytes_max(1 << 10, 100 << 20), 1 << 10);
        assert_eq!(log_bytes_max(64 << 20, 1 << 30), 256 << 20);
        assert_eq!(log_bytes_max(1 << 30, 1 << 30), 1 << 30);
    }
}
