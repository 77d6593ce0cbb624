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

/// The apply time that triggers a snapshot of a small state.
const REPLAY_TIME: Duration = Duration::from_secs(20);

/// The snapshots of one node, and the trigger for the next one.
pub(crate) struct Snapshots {
    pub(crate) store: SnapshotStore,
    newest: Mutex<Option<SnapshotFile>>,
    /// The size and the apply time of the entries since the last snapshot became due.
    applied: Mutex<(u64, Duration)>,
    /// The size of the entries since the last snapshot was completed.
    logged: AtomicU64,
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
        Self {
            store,
            newest: Mutex::new(newest),
            applied: Mutex::default(),
            logged: AtomicU64::new(0),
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

    /// Returns a generous estimate of the next snapshot's size.
    pub(crate) fn ample_bytes(&self) -> u64 {
        let grown = self.logged.load(Ordering::Relaxed);
        2 * (self.newest_len.load(Ordering::Relaxed) + grown)
    }

    /// Stores a newly written snapshot, unless a newer one is known.
    pub(crate) fn set(&self, snapshot: SnapshotFile) {
        let mut newest = self.newest.lock();
        if newest.as_ref().is_none_or(|newest| newest.meta.index() <= snapshot.meta.index()) {
            self.newest_len.store(snapshot.len, Ordering::Relaxed);
            self.logged.store(0, Ordering::Relaxed);
            let index = snapshot.meta.index();
            if let Some(older) = newest.replace(snapshot).filter(|it| it.meta.index() < index) {
                older.file.retire();
            }
        }
    }

    /// Adds an applied entry's size and apply time to the running totals, and triggers a snapshot
    /// when either reaches its limit.
    pub(crate) fn count(&self, entry_bytes: usize, took: Duration) {
        self.logged.fetch_add(entry_bytes as u64, Ordering::Relaxed);
        let (bytes, time) = &mut *self.applied.lock();
        *bytes += entry_bytes as u64;
        *time += took;
        let len = self.newest_len.load(Ordering::Relaxed);
        if *bytes >= log_bytes_max(self.bytes_max, len) || *time >= replay_time_max(len) {
            (*bytes, *time) = (0, Duration::ZERO);
            self.due.notify_one();
        }
    }
}

/// How many bytes of small records a slow core loads from a snapshot per second.
const LOAD_RATE: u64 = 64 << 20;

/// Returns how much apply time triggers a snapshot. A restart applies the log again, and small
/// entries can be slow, so the size of the log does not bound that time.
fn replay_time_max(snapshot_len: u64) -> Duration {
    Duration::from_secs(snapshot_len / LOAD_RATE).max(REPLAY_TIME)
}

/// Returns the time limit for a peer to validate and install a snapshot of `len` bytes.
pub(crate) fn install_timeout(len: u64) -> Duration {
    Duration::from_secs(120 + 16 * (len / LOAD_RATE))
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

    #[test]
    fn replay_may_take_as_long_as_loading_a_large_snapshot() {
        assert_eq!(replay_time_max(100 << 20), REPLAY_TIME);
        assert_eq!(replay_time_max(6_400 << 20), Duration::from_secs(100));
    }
}
