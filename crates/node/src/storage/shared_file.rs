//! An open file that any thread may drop.
//!
//! The file system frees a removed file when it is closed, which can take a second per gigabyte. On
//! the node's thread, that would stop requests and heartbeats.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{DiskFile, Threads};

/// A file that is closed in the background after its last clone is dropped.
#[derive(Clone)]
pub(crate) struct SharedFile(Arc<Open>);

struct Open {
    file: Option<Closing>,
    threads: Threads,
}

/// A file whose `drop` blocks.
struct Closing {
    file: Box<dyn DiskFile>,
    is_obsolete: AtomicBool,
}

impl SharedFile {
    pub(super) fn new(file: Box<dyn DiskFile>, threads: Threads) -> Self {
        let file = Some(Closing { file, is_obsolete: AtomicBool::new(false) });
        Self(Arc::new(Open { file, threads }))
    }

    /// Declares that only the remaining clones need the contents.
    pub(super) fn retire(self) {
        self.open().is_obsolete.store(true, Ordering::Relaxed);
    }

    fn open(&self) -> &Closing {
        self.0.file.as_ref().expect("the file is open until it is dropped")
    }
}

impl Deref for SharedFile {
    type Target = dyn DiskFile;

    fn deref(&self) -> &Self::Target {
        &*self.open().file
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.threads.discard(self.file.take());
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut() {
            self.file.free_gradually();
        }
    }
}
