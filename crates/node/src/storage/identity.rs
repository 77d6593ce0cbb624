//! The identity of a data directory, and the directory IDs of its peers.
//!
//! The `identity` file is short, human-readable, TOML-like text. It is replaced atomically: written
//! to a temporary file, synced and renamed, after which the directory is synced.
//!
//! # Guarantees
//!
//! - A directory with a different node ID or format is rejected at startup, with an error that
//!   describes the mismatch.
//! - Each member's directory ID is stored, so that a member that returns without its data is
//!   detected. See [`crate::raft::peer`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockkeeper_core::ClusterId;
use parking_lot::Mutex;

use crate::storage::cluster_id;
use crate::{Disk, NodeId, Random, StartError};

const FORMAT: u64 = 1;
const FILE: &str = "identity";
const FILE_NEW: &str = "identity.new";
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The contents of a data directory's `identity` file. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Identity {
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    record: Arc<Mutex<Record>>,
    /// Whether the identity was created at this start.
    pub(crate) is_new: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Record {
    node: NodeId,
    /// A random ID, generated when the directory is created.
    uuid: u128,
    /// The cluster that the data belongs to. Provisional until the cluster is bootstrapped; see
    /// [`crate::members::bootstrap`].
    cluster: Option<ClusterId>,
    /// Each peer's directory ID at first contact.
    peers: BTreeMap<NodeId, u128>,
}

impl Identity {
    /// Reads the directory's identity, or creates one.
    ///
    /// # Errors
    ///
    /// [`StartError::ForeignDirectory`], [`StartError::Io`].
    pub(crate) fn open(
        directory: &Path,
        node: NodeId,
        disk: Arc<dyn Disk>,
        random: &dyn Random,
    ) -> Result<Self, StartError> {
        let foreign = |reason: String| StartError::ForeignDirectory {
            directory: directory.display().to_string(),
            reason,
        };
        let failed = |error: io::Error| {
            StartError::Io(format!(
                "cannot access the data directory {}: {error}",
                directory.display()
            ))
        };
        let found = read(directory, &*disk).map_err(failed)?;
        let is_new = found.is_none();
        let record = match found {
            Some(text) => {
                let record = parse(&text).map_err(foreign)?;
                if record.node != node {
                    return Err(foreign(format!(
                        "it belongs to server {}, but this server was started with ID {node}; \
                         correct --data-dir or --id. If this server has never joined a cluster, \
                         empty the directory instead",
                        record.node
                    )));
                }
                record
            }
            None => {
                let uuid = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
                Record { node, uuid, ..Record::default() }
            }
        };
        let identity = Self {
            directory: directory.to_owned(),
            disk,
            record: Arc::new(Mutex::new(record.clone())),
            is_new,
        };
        identity.write(&record).map_err(failed)?;
        Ok(identity)
    }

    pub(crate) fn uuid(&self) -> u128 {
        self.record.lock().uuid
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.record.lock().cluster
    }

    /// Stores the cluster that this directory belongs to.
    ///
    /// # Errors
    ///
    /// Fails if the identity file cannot be written.
    pub(crate) fn set_cluster(&self, cluster: ClusterId) -> io::Result<()> {
        self.change(|record| record.cluster = Some(cluster))
    }

    /// Deletes the stored directory IDs of all servers that are not in `peers`.
    ///
    /// # Errors
    ///
    /// Fails if the identity file cannot be written.
    pub(crate) fn retain_peers(&self, peers: &BTreeSet<NodeId>) -> io::Result<()> {
        self.change(|record| record.peers.retain(|peer, _| peers.contains(peer)))
    }

    /// Returns whether a directory ID is stored for `peer`.
    pub(crate) fn has_peer(&self, peer: NodeId) -> bool {
        self.record.lock().peers.contains_key(&peer)
    }

    /// Returns whether `uuid` is the stored directory ID of `peer`. Performs no I/O.
    pub(crate) fn is_known_dir(&self, peer: NodeId, uuid: u128) -> bool {
        self.record.lock().peers.get(&peer) == Some(&uuid)
    }

    /// Returns whether `uuid` matches the peer's stored directory ID. Stores the ID of a new peer.
    ///
    /// # Errors
    ///
    /// Fails if the identity file cannot be written, in which case the peer must be rejected.
    pub(crate) fn check_or_store(&self, peer: NodeId, uuid: u128) -> io::Result<bool> {
        let known = self.record.lock().peers.get(&peer).copied();
        if let Some(known) = known {
            return Ok(known == uuid);
        }
        self.change(|record| {
            record.peers.insert(peer, uuid);
        })?;
        Ok(true)
    }

    fn change(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.record.lock();
        let mut changed = record.clone();
        change(&mut changed);
        if changed != *record {
            self.write(&changed)?;
            *record = changed;
        }
        Ok(())
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        let (new, path) = (self.directory.join(FILE_NEW), self.directory.join(FILE));
        let file = self.disk.open(&new, true)?;
        let text = print(record);
        file.set_len(0)?;
        file.write_all_at(text.as_bytes(), 0)?;
        file.sync_data()?;
        self.disk.rename(&new, &path)?;
        self.disk.sync_dir(&self.directory)
    }
}

/// The server that a data directory belongs to.
///
/// # Errors
///
/// Returns [`StartError::ForeignDirectory`] if the identity file is missing or invalid, or
/// [`StartError::Io`].
pub(crate) fn server_of(directory: &Path, disk: &dyn Disk) -> Result<NodeId, StartError> {
    let name = directory.display().to_string();
    let found = read(directory, disk).map_err(|error| {
        StartError::Io(format!("cannot read the data directory {name}: {error}"))
    })?;
    let record =
        found.ok_or_else(|| "it has no `identity` file".to_owned()).and_then(|it| parse(&it));
    let foreign = |reason| StartError::ForeignDirectory { directory: name, reason };
    Ok(record.map_err(foreign)?.node)
}

/// Returns the member ID stored in a data directory, or `None` if the directory does not belong to
/// a bootstrapped cluster.
#[must_use]
pub fn member_in(directory: &Path, disk: &dyn Disk) -> Option<NodeId> {
    let record = parse(&read(directory, disk).ok()??).ok()?;
    record.cluster.is_some_and(cluster_id::is_bootstrapped).then_some(record.node)
}

fn read(directory: &Path, disk: &dyn Disk) -> io::Result<Option<String>> {
    let file = match disk.open(&directory.join(FILE), false) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let length = file.len()?.min(FILE_BYTES_MAX);
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

fn print(record: &Record) -> String {
    let mut text = String::from("# The identity of this data directory. Don't edit or copy it.\n");
    text.push_str(&format!("format = {FORMAT}\nnode = {}\n", record.node));
    text.push_str(&format!("directory = {:032x}\n", record.uuid));
    if let Some(cluster) = record.cluster {
        text.push_str(&format!("cluster = {cluster}\n"));
    }
    for (peer, uuid) in &record.peers {
        text.push_str(&format!("peer {peer} = {uuid:032x}\n"));
    }
    text
}

fn parse(text: &str) -> Result<Record, String> {
    let mut record = Record::default();
    let mut format = None;
    for line in text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty()) {
        let damaged = || format!("its `identity` file has an invalid line: {line:?}");
        let (key, value) = line.split_once('=').ok_or_else(damaged)?;
        let (key, value) = (key.trim(), value.trim());
        let hex = || u128::from_str_radix(value, 16).map_err(|_| damaged());
        match key {
            "format" => format = value.parse().ok(),
            "node" => record.node = value.parse().map_err(|_| damaged())?,
            "directory" => record.uuid = hex()?,
            "cluster" => record.cluster = Some(ClusterId(hex()?)),
            _ => {
                let peer = key.strip_prefix("peer ").ok_or_else(damaged)?;
                record.peers.insert(peer.parse().map_err(|_| damaged())?, hex()?);
            }
        }
    }
    match format {
        Some(FORMAT) if record.node > 0 && record.uuid > 0 => Ok(record),
        Some(FORMAT) | None => Err("its `identity` file is incomplete or invalid".to_owned()),
        Some(other) => Err(format!(
            "it has format version {other}, but this release supports version {FORMAT}"
        )),
    }
}
