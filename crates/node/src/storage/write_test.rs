//! Tests whether the disk completes writes. An idle log does not show that.

use std::io;
use std::sync::Arc;

use super::Storage;

/// Held during a test, so that a stalled disk blocks only one thread.
pub(crate) type WriteTest = Arc<tokio::sync::Mutex<()>>;

impl Storage {
    /// Writes, syncs and removes a file of `len` bytes.
    ///
    /// # Errors
    ///
    /// Returns the disk's error.
    pub(crate) async fn test_write(&self, len: usize) -> io::Result<()> {
        let running = Arc::clone(&self.write_test).lock_owned().await;
        let disk = Arc::clone(&self.context.environment.disk);
        let path = self.context.config.data_dir.join("write-test");
        self.run_locked(move || {
            let _running = running;
            let file = disk.open(&path, true)?;
            let written = file.write_all_at(&vec![1; len], 0).and_then(|()| file.sync_data());
            disk.remove(&path).and(written)
        })
        .await
    }
}
