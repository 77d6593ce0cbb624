//! Tests whether the disk completes writes. An idle log does not show that.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::Storage;
use crate::Monotonic;

/// Several voters request a test at about the same time. They share one that began this recently.
const SHARED_AGE_MAX: Duration = Duration::from_millis(250);

/// When the latest successful test began. Locked during a test, so that a stalled disk blocks only
/// one thread.
pub(crate) type WriteTest = Arc<tokio::sync::Mutex<Option<Monotonic>>>;

impl Storage {
    /// Writes, syncs and removes a file of `len` bytes.
    ///
    /// # Errors
    ///
    /// Returns the disk's error.
    pub(crate) async fn test_write(&self, len: usize) -> io::Result<()> {
        let requested = self.context.now();
        let mut latest = Arc::clone(&self.write_test).lock_owned().await;
        if latest.is_some_and(|begun| requested.since(begun) < SHARED_AGE_MAX) {
            return Ok(());
        }
        let begun = self.context.now();
        let disk = Arc::clone(&self.context.environment.disk);
        let path = self.context.config.data_dir.join("write-test");
        self.run_locked(move || {
            let file = disk.open(&path, true)?;
            let written = file.write_all_at(&vec![1; len], 0).and_then(|()| file.sync_data());
            disk.remove(&path).and(written)?;
            *latest = Some(begun);
            Ok(())
        })
        .await
    }
}
