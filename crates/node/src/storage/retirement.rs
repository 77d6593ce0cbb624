//! Undoes the retirement of a stopped server.

use std::path::Path;

use lockkeeper_core::ClusterId;

use super::identity;
use super::markers::{self, IGNORED, RETIRED_BY};
use crate::{Disk, StartError};

/// Lets a retired server start again, and makes it ignore its successor permanently. Returns all
/// successors that the server now ignores, so the list is empty if it was never retired.
///
/// # Errors
///
/// Returns a [`StartError`] if the directory is in use, not writable or not a data directory.
pub fn unretire(directory: &Path, disk: &dyn Disk) -> Result<Vec<ClusterId>, StartError> {
    let name = directory.display().to_string();
    let failed = |error| StartError::Io(format!("cannot use the data directory {name}: {error}"));
    // Locking would create a missing directory.
    identity::server_of(directory, disk)?;
    let taken = disk.take_dir(directory).map_err(failed)?;
    let _guard = taken.ok_or_else(|| StartError::InUse(name.clone()))?;
    for successor in markers::load(disk, directory).map_err(failed)?.retired_by {
        let [from, to] = [RETIRED_BY, IGNORED].map(|it| directory.join(format!("{it}{successor}")));
        disk.rename(&from, &to).map_err(failed)?;
    }
    disk.sync_dir(directory).map_err(failed)?;
    Ok(markers::load(disk, directory).map_err(failed)?.ignored)
}
