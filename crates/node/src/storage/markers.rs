//! Markers: empty files in the data directory that record a fact across restarts. They are not
//! fields of `identity`, because earlier releases reject unknown fields.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::Storage;
use crate::Disk;

pub(super) fn exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    match disk.open(path, false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true),
    }
}

/// Creates a marker. The caller must sync the directory.
pub(super) fn create(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.open(path, true)?.sync_data()
}

impl Storage {
    pub(crate) async fn has_marker(&self, name: &str) -> io::Result<bool> {
        let disk = Arc::clone(&self.context.environment.disk);
        let path = self.context.config.data_dir.join(name);
        self.run_locked(move || exists(&*disk, &path)).await
    }

    pub(crate) async fn create_marker(&self, name: &str) -> io::Result<()> {
        self.change_durably(name, create).await
    }

    pub(crate) async fn remove_marker(&self, name: &str) -> io::Result<()> {
        self.change_durably(name, |disk, path| disk.remove(path)).await
    }

    async fn change_durably(
        &self,
        name: &str,
        change: fn(&dyn Disk, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let disk = Arc::clone(&self.context.environment.disk);
        let directory = self.context.config.data_dir.clone();
        let path = directory.join(name);
        self.run_locked(move || change(&*disk, &path).and_then(|()| disk.sync_dir(&directory)))
            .await
    }
}
