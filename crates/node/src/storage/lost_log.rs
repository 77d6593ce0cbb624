//! Detects a deleted log. A server that started without its log would forget votes, locks and
//! completed jobs, and could issue a fencing token again.
//!
//! A server creates its first segment before it joins a cluster, and never deletes its last one.
//! Only a restored or imported directory has a cluster ID without a log, until its first start. A
//! [marker](super::markers) records that start. A server that receives the restored snapshot from
//! the leader also creates the marker.

use std::io;
use std::path::Path;

use lockkeeper_core::ClusterId;

use super::cluster_id::is_bootstrapped;
use super::log::Log;
use super::markers;
use super::meta::Meta;
use crate::{Disk, Fault};

pub(crate) fn started_marker(cluster: ClusterId) -> String {
    format!("started-{cluster}")
}

/// Calls `open`, which creates a missing log, unless the data directory has lost its log.
pub(crate) fn open_unless_lost<T>(
    directory: &Path,
    disk: &dyn Disk,
    cluster: Option<ClusterId>,
    snapshot: Option<&Meta>,
    open: impl FnOnce(&Path) -> Result<T, Fault>,
) -> Result<T, Fault> {
    let log = directory.join("log");
    let Some(cluster) = cluster.filter(|cluster| is_bootstrapped(*cluster)) else {
        return open(&log);
    };
    let marker = directory.join(started_marker(cluster));
    let fault = |error: io::Error| Fault::Disk(format!("{}: {error}", marker.display()));
    if snapshot.is_some_and(Meta::is_restored) && !markers::exists(disk, &marker).map_err(fault)? {
        // The marker must follow the log, or a crash between the two would prevent the next start.
        let opened = open(&log)?;
        markers::create(disk, &marker).and_then(|()| disk.sync_dir(directory)).map_err(fault)?;
        return Ok(opened);
    }
    if Log::exists(&log, disk)? {
        return open(&log);
    }
    Err(Fault::Corrupted {
        what: format!("the data directory {}", directory.display()),
        detail: "the Raft log (log/*.log) is missing (if no other server has the data, see \
                 `lockkeeper cluster restore --help`)"
            .to_owned(),
    })
}
