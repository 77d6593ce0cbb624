//! Markers: empty files in the data directory that record a fact across restarts. They are not
//! fields of `identity`, because earlier releases reject unknown fields.

use std::io;
use std::path::Path;
use std::sync::Arc;

use lockkeeper_core::ClusterId;

use super::Storage;
use crate::Disk;
use crate::admission::Stored;

/// The prefixes of the markers whose names end with a cluster ID. See [`Stored`].
pub(crate) const SIGHTING: &str = "old-cluster-";
pub(crate) const RETIRED_BY: &str = "retired-by-";
pub(super) const IGNORED: &str = "ignored-successor-";

/// Reads the markers that affect a server's admission.
pub(crate) fn load(disk: &dyn Disk, directory: &Path) -> io::Result<Stored> {
    let files = disk.list(directory)?;
    let [sightings, retired_by, ignored] = [SIGHTING, RETIRED_BY, IGNORED].map(|prefix| {
        let ids = files.iter().filter_map(|file| file.file_name()?.to_str()?.strip_prefix(prefix));
        ids.filter_map(|id| u128::from_str_radix(id, 16).ok().map(ClusterId)).collect()
    });
    Ok(Stored { sightings, retired_by, ignored })
}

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
