//! An open file that any thread may drop.
//!
//! The file system frees a removed file when it is closed, which can take a second per gigabyte. On
//! the node's thread, that would stop requests and heartbeats.

use std::ops::Deref;
use std::sync::Arc;

use crate::{DiskFile, Threads};

/// A file that is closed in the background after its last clone is dropped.
#[derive(Clone)]
pub(crate) struct SharedFile(Arc<Open>);

struct Open {
    file: Option<Box<dyn DiskFile>>,
    threads: Threads,
}

impl SharedFile {
    pub(super) fn new(file: Box<dyn DiskFile>, threads: Threads) -> Self {
        Self(Arc::new(Open { file: Some(file), threads }))
    }
}

impl Deref for SharedFile {
    type Target = dyn DiskFile;

    fn deref(&self) -> &Self::Target {
        self.0.file.as_deref().expect("the file is open until it is dropped")
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.threads.discard(self.file.take());
    }
}
