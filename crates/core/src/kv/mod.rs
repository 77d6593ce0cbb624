//! The etcd key-value store: an ordered, multi-version map with history since the last compaction.
//!
//! Each command that modifies keys creates exactly one revision. These revisions are consecutive
//! and independent of the state machine's revision.
//!
//! - **Single write path.** Commands add versions only through `write`, which maintains the derived
//!   data: the latest version of each key, the keys of each lease and the total size.
//! - **Version chains.** Each version links to its predecessor and to one older version. A
//!   historical read takes a number of steps that is logarithmic in the number of later changes.
//! - **Incremental compaction.** Superseded versions are removed [in batches](compaction), so that
//!   no command has to remove all of them.
//!
//! Request semantics and the order of validation match etcd exactly.

mod budget;
mod commands;
mod compaction;
mod import;
mod invariants;
mod lease_access;
mod lease_end;
mod record;
mod select;
#[cfg(test)]
mod tests;
mod transaction;
mod types;
mod users;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use budget::KeyCost;
pub use import::{ImportedKey, KeyImport};
pub(crate) use record::KeyRecord;
pub use types::{
    KeyAttribute, KeyCondition, KeyError, KeyField, KeyOp, KeyOrder, KeyPlace, KeyPut, KeyRange,
    KeyReply, KeySelect, KeyServer, KeyTxn, KeyTxnReply, KeyVersion, Relation, Selected,
};

use types::Skip;
pub use users::{KeyUsers, Permission, UserError, UserOp};

use crate::SessionId;
use crate::access::Charges;
use crate::collections::Pages;

/// The overhead of a key version in bytes, excluding its key and value.
const VERSION_BYTES: u64 = 256;

/// The etcd key-value store. Its public methods are read-only, and only commands modify it. A clone
/// is a cheap point-in-time snapshot.
#[derive(Clone, Debug)]
pub struct Keys {
    /// The revision of the latest change, initially 1.
    revision: i64,
    /// The oldest readable revision, or -1 before the first compaction.
    compacted: i64,
    /// The latest version of each existing key.
    live: Pages<Arc<[u8]>, Arc<KeyVersion>>,
    /// The tombstones of deleted keys, which are kept until compaction. Releasing an etcd lock
    /// always leaves a tombstone. Storing the tombstones separately from `live` keeps scans of lock
    /// queues fast.
    deleted: Pages<Arc<[u8]>, Arc<KeyVersion>>,
    /// All versions, oldest first.
    history: Pages<KeyPlace, Arc<KeyVersion>>,
    /// The keys attached to each lease.
    leased: Pages<(SessionId, Arc<[u8]>), ()>,
    /// The lease of each key in `leased`, ordered by the key's directory first.
    by_directory: Pages<Arc<[u8]>, SessionId>,
    /// The number of keys attached to each lease. Leases without keys are omitted.
    leases: Pages<SessionId, usize>,
    /// The total size of all versions in bytes.
    bytes: u64,
    /// The versions that count towards byte quotas. Tombstones do not.
    pub(crate) charges: Charges<KeyPlace>,
    /// The history position where the next compaction batch starts.
    unswept: KeyPlace,
    /// The servers with a `NOSPACE` alarm. Puts and lease grants are rejected while any alarm is
    /// raised.
    alarms: BTreeSet<u64>,
    /// The names and client URLs of the members, by server ID.
    servers: Arc<BTreeMap<u64, KeyServer>>,
}

impl Default for Keys {
    fn default() -> Self {
        Self {
            revision: 1,
            compacted: -1,
            live: Pages::default(),
            deleted: Pages::default(),
            history: Pages::default(),
            leased: Pages::default(),
            by_directory: Pages::default(),
            leases: Pages::default(),
            bytes: 0,
            charges: Charges::default(),
            unswept: KeyPlace::default(),
            alarms: BTreeSet::new(),
            servers: Arc::default(),
        }
    }
}

impl Keys {
    /// Returns the revision of the latest change, which is 1 for a new store.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the oldest readable revision, or -1 if the store has never been compacted.
    #[must_use]
    pub const fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the total size of all key versions in bytes, including index overhead.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of existing keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// Returns whether the store contains no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    /// Iterates over the servers with a `NOSPACE` alarm. Puts and lease grants are rejected while
    /// any alarm is raised.
    pub fn alarms(&self) -> impl Iterator<Item = u64> {
        self.alarms.iter().copied()
    }

    /// Returns the names and client URLs of the members that serve the etcd API, by server ID.
    #[must_use]
    pub fn servers(&self) -> &BTreeMap<u64, KeyServer> {
        &self.servers
    }

    /// Returns whether the store is still in its initial state.
    pub(crate) fn is_unused(&self) -> bool {
        self.revision == 1
            && self.compacted == -1
            && self.alarms.is_empty()
            && self.servers.is_empty()
    }

    /// Iterates over the key changes in order, beginning at `start`.
    pub fn changes(&self, start: KeyPlace) -> impl Iterator<Item = &Arc<KeyVersion>> {
        self.history.iter_from(at(start)).map(|(_, version)| version)
    }

    /// Returns the version that the key had just before the revision in which `change` was made.
    /// Returns `None` if the key did not exist then, or if that version has been compacted.
    #[must_use]
    pub fn before(&self, change: &KeyVersion) -> Option<&Arc<KeyVersion>> {
        let mut version = self.history.get(at(change.previous?))?.1;
        while version.place.revision == change.place.revision {
            version = self.history.get(at(version.previous?))?.1;
        }
        Some(version).filter(|version| !version.is_deleted())
    }

    /// Iterates over the keys attached to a lease, in key order.
    pub fn of_lease(&self, lease: SessionId) -> impl Iterator<Item = &Arc<[u8]>> {
        let of_lease = self.leased.iter_from(lease_order(lease, b""));
        of_lease
            .map(|(position, ())| position)
            .take_while(move |(of, _)| *of == lease)
            .map(|(_, key)| key)
    }

    /// Iterates over all keys that are attached to a lease.
    pub fn leased(&self) -> impl Iterator<Item = (SessionId, &Arc<[u8]>)> {
        self.leased.iter().map(|((lease, key), ())| (*lease, key))
    }

    /// Like [`Self::leased`], in the order of the keys' directories, from the directory `start`.
    /// A directory is the part of a key before its last `/`.
    pub fn leased_by_directory<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (SessionId, &'a [u8], &'a Arc<[u8]>)> + use<'a> {
        let keys = self.by_directory.iter_from(|key| directory(key).cmp(start));
        keys.map(|(key, lease)| (*lease, directory(key), key))
    }

    /// Iterates over the leases that have keys.
    pub(crate) fn leases(&self) -> impl Iterator<Item = SessionId> {
        self.leases.iter().map(|(lease, _)| *lease)
    }

    /// Returns the number of keys attached to a lease.
    pub(crate) fn count_of_lease(&self, lease: SessionId) -> usize {
        self.leases.get(|of| of.cmp(&lease)).map_or(0, |(_, count)| *count)
    }

    /// Returns the current version of a key, or `None` if the key does not exist.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Arc<KeyVersion>> {
        self.live.get(key_order(key)).map(|(_, version)| version)
    }

    /// Returns the latest version of a key, which may be a tombstone.
    #[must_use]
    pub fn newest(&self, key: &[u8]) -> Option<&Arc<KeyVersion>> {
        self.get(key).or_else(|| Some(self.deleted.get(key_order(key))?.1))
    }

    /// Returns a reference-counted copy of `key`, together with the key's latest version. If the
    /// key is already stored, the copy shares the stored allocation.
    fn stored(&self, key: &[u8]) -> (Arc<[u8]>, Option<Arc<KeyVersion>>) {
        let newest = self.newest(key).cloned();
        (newest.as_ref().map_or_else(|| key.into(), |old| Arc::clone(&old.key)), newest)
    }

    /// Appends a version to the history and updates the indexes.
    fn write(&mut self, position: KeyPlace, new: NewVersion<'_>) {
        let (key, previous) = self.stored(new.key);
        let live = previous.as_ref().filter(|old| !old.is_deleted());
        let old_lease = live.map_or(SessionId(0), |old| old.lease);
        if old_lease != new.lease {
            self.detach(old_lease, &key);
            self.attach(new.lease, &key);
        }
        let (created, version) = match (new.is_deleted, live) {
            (true, _) => (0, 0),
            (false, None) => (position.revision, 1),
            (false, Some(old)) => (old.created, old.version + 1),
        };
        let skip = self.skip_after(previous.as_deref());
        let previous = previous.map(|old| old.place);
        let (value, lease) = (new.value, new.lease);
        self.insert(KeyVersion {
            key,
            value,
            place: position,
            created,
            version,
            lease,
            previous,
            skip,
        });
    }

    /// Returns the skip link for the version that follows `previous`. Two consecutive links of
    /// equal length are merged, so the lengths form a skew binary number.
    fn skip_after(&self, previous: Option<&KeyVersion>) -> Skip {
        let Some(previous) = previous else { return Skip::default() };
        let own = previous.skip;
        let target = (own.steps > 0).then(|| self.history.get(at(own.target()))).flatten();
        match target.map(|(_, target)| target.skip) {
            Some(next) if next.steps == own.steps => {
                Skip { steps: own.steps.saturating_mul(2).saturating_add(1), ..next }
            }
            _ => Skip { revision: previous.place.revision, part: previous.place.part, steps: 1 },
        }
    }

    fn insert(&mut self, version: KeyVersion) {
        self.bytes += size(&version);
        let version = Arc::new(version);
        let key = Arc::clone(&version.key);
        let (into, other) = match version.is_deleted() {
            true => (&mut self.deleted, &mut self.live),
            false => (&mut self.live, &mut self.deleted),
        };
        let old = into.insert(Arc::clone(&key), Arc::clone(&version), key_order(&key));
        if old.is_none() && version.previous.is_some() {
            other.remove(key_order(&key));
        }
        let position = version.place;
        self.history.insert(position, version, at(position));
    }

    fn attach(&mut self, lease: SessionId, key: &Arc<[u8]>) {
        if lease == SessionId(0) {
            return;
        }
        self.leased.insert((lease, Arc::clone(key)), (), lease_order(lease, key));
        self.by_directory.insert(Arc::clone(key), lease, directory_order(key));
        match self.leases.get_mut(|of| of.cmp(&lease)) {
            Some(count) => *count += 1,
            None => drop(self.leases.insert(lease, 1, |of| of.cmp(&lease))),
        }
    }

    fn detach(&mut self, lease: SessionId, key: &[u8]) {
        if self.leased.remove(lease_order(lease, key)).is_none() {
            return;
        }
        self.by_directory.remove(directory_order(key));
        let is_last = self.leases.get_mut(|of| of.cmp(&lease)).is_some_and(|count| {
            *count -= 1;
            *count == 0
        });
        if is_last {
            self.leases.remove(|of| of.cmp(&lease));
        }
    }
}

/// The contents of a key version that is about to be written.
struct NewVersion<'a> {
    key: &'a [u8],
    value: Arc<[u8]>,
    lease: SessionId,
    is_deleted: bool,
}

impl<'a> NewVersion<'a> {
    fn deleted(key: &'a [u8]) -> Self {
        Self { key, value: Arc::default(), lease: SessionId(0), is_deleted: true }
    }
}

fn size(version: &KeyVersion) -> u64 {
    VERSION_BYTES + (version.key.len() + version.value.len()) as u64
}

/// Returns a function that compares a stored key with `sought`.
fn key_order(sought: &[u8]) -> impl Fn(&Arc<[u8]>) -> Ordering {
    move |key| (**key).cmp(sought)
}

fn directory(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

fn directory_order(sought: &[u8]) -> impl Fn(&Arc<[u8]>) -> Ordering {
    let sought = (directory(sought), sought);
    move |key| (directory(key), &**key).cmp(&sought)
}

fn at(sought: KeyPlace) -> impl Fn(&KeyPlace) -> Ordering {
    move |position| position.cmp(&sought)
}

fn lease_order(lease: SessionId, sought: &[u8]) -> impl Fn(&(SessionId, Arc<[u8]>)) -> Ordering {
    move |(of, key)| of.cmp(&lease).then_with(|| (**key).cmp(sought))
}
