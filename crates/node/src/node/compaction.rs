//! Takes snapshots, and purges the log that they cover.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::node::Node;
use crate::node::watchdog::DISK_SPACE_INTERVAL;
use crate::storage::snapshot::image_len;

/// The number of entries preceding a snapshot that are kept in the log, so that peers that lag
/// slightly can catch up. At 64 KiB each, these entries take at most 25% of the log written between
/// two snapshots.
const ENTRIES_KEPT: u64 = 256;

/// The interval at which a snapshot that does not fit is measured again, in case it has shrunk.
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);

/// Takes a snapshot whenever enough log has been applied.
pub(crate) async fn take_snapshots(node: Arc<Node>) {
    loop {
        node.storage.snapshots.due.notified().await;
        await_space(&node).await;
        if let Err(fatal) = node.consensus.raft().trigger().snapshot().await {
            node.consensus.fail_raft(&fatal);
        }
    }
}

/// Waits until a snapshot fits on the disk. A failed write stops the node, and all nodes take
/// their snapshots at about the same time.
async fn await_space(node: &Node) {
    let free_bytes = || node.storage.disk_space.free_bytes();
    // Measuring takes time linear in the state, so it is skipped if there is ample space.
    while free_bytes() < node.storage.snapshots.ample_bytes() {
        let (meta, state) = {
            let replica = node.consensus.replica.lock();
            (replica.meta(), replica.state.clone())
        };
        let measure = move || image_len(&meta, &state);
        let Ok(len) = node.context.environment.run_low_priority("snapshot", measure).await else {
            return;
        };
        // The state may still grow. The margin is small, because only a snapshot frees the log.
        let needed_bytes = len + len / 64;
        if free_bytes() >= needed_bytes {
            return;
        }
        tracing::warn!(
            free_bytes = free_bytes(),
            needed_bytes,
            "not enough disk space for a snapshot: the log grows until space is added"
        );
        let until = node.context.now().plus(MEASURE_INTERVAL);
        while free_bytes() < needed_bytes && node.context.now() < until {
            sleep(DISK_SPACE_INTERVAL).await;
        }
    }
}

/// Purges the log after each snapshot, except for the last [`ENTRIES_KEPT`] entries.
///
/// openraft's automatic purge policy is not used. If
/// [`NodeHandle::snapshot`](crate::NodeHandle::snapshot) has requested a purge up to a later index,
/// that policy would lower the index again. An explicitly requested purge can only raise it.
pub(crate) async fn purge_log(node: Arc<Node>) {
    let raft = node.consensus.raft();
    let mut snapshots = raft.watch_snapshot_progress();
    while let Ok(snapshot) = snapshots.next().await {
        if let Some(index) = snapshot.and_then(|last| last.index.checked_sub(ENTRIES_KEPT))
            && let Err(fatal) = raft.trigger().purge_log(index).await
        {
            node.consensus.fail_raft(&fatal);
        }
    }
}
