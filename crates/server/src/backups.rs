//! Takes backups for clients of any protocol. A backup occupies a thread and keeps an old version
//! of the state in memory, so only one runs at a time.

use lockkeeper_node::{BackupStream, NodeHandle, Unavailable};
use tokio::sync::{Semaphore, SemaphorePermit};

static TURN: Semaphore = Semaphore::const_new(1);

/// A backup. The next one is taken only after this one is dropped.
pub(crate) struct Backup {
    pub(crate) stream: BackupStream,
    _turn: SemaphorePermit<'static>,
}

/// Waits until no other backup is in progress, and takes a backup.
///
/// # Errors
///
/// See [`NodeHandle::backup_stream`].
pub(crate) async fn take(node: &NodeHandle) -> Result<Backup, Unavailable> {
    let turn = TURN.acquire().await.map_err(|_| Unavailable::Stopping)?;
    let node = node.clone();
    // Cancelling the request does not stop the work, so it must not end the turn either.
    let taken =
        tokio::spawn(
            async move { Ok(Backup { stream: node.backup_stream().await?, _turn: turn }) },
        );
    taken.await.map_err(|_| Unavailable::Stopping)?
}
