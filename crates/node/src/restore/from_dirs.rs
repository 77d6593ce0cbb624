//! Rebuilds a cluster's state from the surviving data directories after most of its servers are
//! lost.
//!
//! As in an election, the directory whose last entry has the highest term and index wins. All of
//! its entries are applied, committed or not, because clients may have received replies for them.
//!
//! The directories are not modified, except that a torn write at the end of the log is discarded,
//! as on every startup.

use std::io;
use std::path::{Path, PathBuf};

use lockkeeper_core::{Command, StateMachine};
use openraft::entry::{EntryPayload, RaftEntry};

use crate::raft::{Batch, EntryOf, StoredMembership, codec, entry, term_of};
use crate::restore::Backup;
use crate::storage::identity;
use crate::storage::log::{Log, LogOptions};
use crate::storage::meta::Meta;
use crate::storage::snapshot::SnapshotStore;
use crate::{Environment, Fault, StartError};

/// The number of log bytes to read at a time.
const READ_BYTES: usize = 4 << 20;

impl Backup {
    /// Reads the data directories of stopped servers that belong to one cluster. Returns the latest
    /// state and the directory in which it was found.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if a directory is in use, corrupted or not a data directory, or if
    /// the directories belong to different clusters.
    pub async fn from_data_dirs(
        directories: &[PathBuf],
        environment: &Environment,
    ) -> Result<(Self, PathBuf), StartError> {
        let mut newest: Option<((u64, u64), Self, &PathBuf)> = None;
        let mut read_before = Vec::new();
        for directory in directories {
            let backup = read(directory, environment).await?;
            let last = backup.meta.last_log_id().map_or((0, 0), |id| (term_of(&id), id.index));
            if let Some((_, other, at)) = &newest
                && other.state.cluster() != backup.state.cluster()
            {
                let (one, two) = (at.display(), directory.display());
                return Err(StartError::Config(format!(
                    "{one} and {two} belong to different clusters"
                )));
            }
            if newest.as_ref().is_none_or(|(newest, ..)| *newest < last) {
                let older = newest.replace((last, backup, directory));
                read_before.extend(older.into_iter().flat_map(|(_, older, _)| older.servers_read));
            } else {
                read_before.extend(backup.servers_read);
            }
        }
        let (_, mut backup, directory) = newest
            .ok_or_else(|| StartError::Config("no data directory was specified".to_owned()))?;
        backup.servers_read.append(&mut read_before);
        Ok((backup, directory.clone()))
    }
}

async fn read(directory: &Path, environment: &Environment) -> Result<Backup, StartError> {
    let (disk, name) = (&environment.disk, directory.display().to_string());
    if let Err(error) = disk.open(&directory.join("identity"), false) {
        return Err(match error.kind() {
            io::ErrorKind::NotFound => {
                StartError::Config(format!("{name} is not a Lockkeeper data directory"))
            }
            _ => StartError::Io(format!("{name}: {error}")),
        });
    }
    let taken = disk.take_dir(directory);
    let taken = taken.map_err(|error| StartError::Io(format!("{name}: {error}")))?;
    let held = taken.ok_or_else(|| StartError::InUse(name.clone()))?;
    let server = identity::server_of(directory, &**disk)?;
    let snapshot = SnapshotStore::new(directory.join("snapshots"), environment).load()?;
    let (meta, state) = snapshot.map(|(file, state)| (file.meta, state)).unwrap_or_default();
    let backup = Backup { meta, state, servers_read: vec![server], retired: Vec::new() };
    let log = directory.join("log");
    // Creating an empty log would hide its loss from the server's next start.
    if !Log::exists(&log, &**disk)? {
        let is_empty = || StartError::Config(format!("{name} has neither a log nor a snapshot"));
        return backup.meta.last.map(|_| backup).ok_or_else(is_empty);
    }
    let (log, _) = Log::open(&log, LogOptions::default(), environment, held)?;
    let replayed = replay(&log, backup);
    log.close().await;
    replayed
        .map_err(|detail| Fault::Corrupted { what: format!("the log in {name}"), detail }.into())
}

/// Applies all log entries after the snapshot.
fn replay(log: &Log, backup: Backup) -> Result<Backup, String> {
    let Backup { mut meta, mut state, .. } = backup;
    let there = log.state();
    // The initial membership entry may have index 0.
    let mut next = meta.last_log_id().map_or_else(|| there.first.min(1), |id| id.index + 1);
    if there.first < there.next && there.first > next {
        return Err(format!(
            "entries are missing between the snapshot and log entry {}",
            there.first
        ));
    }
    while next < there.next {
        let entries = log.read(next..there.next, READ_BYTES).map_err(|error| error.to_string())?;
        if entries.is_empty() {
            return Err(format!("entry {next} is missing"));
        }
        for found in entries {
            next = found.index + 1;
            let entry = codec::decode_entry(&found.body);
            let applied = entry.and_then(|entry| apply(&entry, &mut state, &meta));
            meta = applied.ok_or_else(|| format!("cannot decode entry {}", found.index))?;
        }
    }
    Ok(Backup { meta, state, ..backup })
}

/// Applies an entry and returns the new metadata, or `None` if the entry cannot be decoded.
fn apply(entry: &EntryOf, state: &mut StateMachine, meta: &Meta) -> Option<Meta> {
    let id = entry.log_id();
    let mut members = meta.stored_membership()?;
    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(Batch(bytes)) => {
            let batch = entry::decode(bytes)?;
            let mut rest = batch.commands;
            while !rest.is_empty() {
                let decoded = Command::decode(rest)?;
                rest = decoded.rest;
                state.apply(batch.timestamp, &decoded.command, &mut Vec::new());
            }
        }
        EntryPayload::Membership(changed) => {
            members = StoredMembership::new(Some(id), changed.clone());
        }
    }
    Some(Meta::new(Some(id), &members))
}
