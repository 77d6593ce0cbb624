//! The key-value store and the sessions of the Consul API.
//!
//! The store is separate from the etcd keys, and keeps only the latest version of each key. A
//! Consul index is a revision of the state machine, so the index of an acquisition is also a
//! fencing token. A Consul session is an ordinary session with additional attributes.
//!
//! - **No wake-up is lost.** A deleted key leaves a tombstone, which raises the index of every
//!   query that covers the key. When old tombstones are discarded, their highest index becomes the
//!   minimum index of all queries that cannot prove otherwise.
//! - **A lock-delay never ends early.** It is part of the replicated state. The leader measures it
//!   on its monotonic clock and ends it with [`ConsulCommand::EndDelays`].

mod access;
mod record;
mod sessions;
#[cfg(test)]
mod tests;
mod transaction;
mod types;

use std::sync::Arc;

pub(crate) use record::ConsulRecord;
pub use types::{
    ConsulChange, ConsulCommand, ConsulEntry, ConsulError, ConsulHolder, ConsulOp, ConsulResult,
    ConsulSession, ConsulVerb,
};

use crate::access::{Charges, Ids};
use crate::collections::Pages;
use crate::model::{ApplyContext, Outcome};
use crate::{EndReason, FeatureLevel, IdRef, Refusal, Reply, SessionId, StateMachine};

/// The maximum length of a key, in bytes.
pub const CONSUL_KEY_BYTES_MAX: usize = 4 << 10;

/// The maximum size of a value, in bytes.
pub const CONSUL_VALUE_BYTES_MAX: usize = 512 << 10;

/// The maximum number of operations in a transaction.
pub const CONSUL_OPS_MAX: usize = 128;

/// The maximum number of keys that the tree operations of one transaction may cover.
pub const CONSUL_TREE_KEYS_MAX: usize = 10_000;

/// The maximum estimated size of all keys and values, in bytes.
pub const CONSUL_BYTES_MAX: u64 = 1 << 30;

/// The number of tombstones at which the older half is discarded. Discarding wakes queries, so it
/// happens rarely.
const TOMBSTONES_MAX: usize = 8_192;

/// The fixed overhead of a key, in bytes.
const ENTRY_BYTES: usize = 256;

type Key = Arc<str>;

/// The state of the Consul API. Cloning takes constant time.
#[derive(Clone, Debug, Default)]
pub struct ConsulStore {
    entries: Pages<Key, ConsulEntry>,
    /// The index at which each recently deleted key was deleted.
    tombstones: Pages<Key, u64>,
    sessions: Pages<SessionId, Arc<ConsulSession>>,
    /// The active lock-delays, by the index at which each began.
    delays: Pages<u64, Delay>,
    head: Head,
    /// The keys that are locked.
    locked: Pages<Key, ()>,
    /// The locked keys by session, and the number of them.
    held: Pages<(SessionId, Key), ()>,
    held_counts: Pages<SessionId, usize>,
    /// The keys that are in a lock-delay.
    delayed: Pages<Key, ()>,
    bytes: u64,
    pub(crate) charges: Charges<Key>,
    /// The key changes at `head.index`. Snapshots do not store them.
    changes: Arc<Vec<ConsulChange>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Head {
    /// The index of the latest change of a key or a session.
    index: u64,
    /// The index at which a session was last created or ended.
    sessions_index: u64,
    /// The highest index of a discarded tombstone.
    discarded: u64,
}

#[derive(Clone, Debug)]
struct Delay {
    ms: u32,
    keys: Arc<Vec<Key>>,
}

impl ConsulStore {
    /// Returns the index of the latest change of a key or a session, or 0 if there was none.
    #[must_use]
    pub const fn index(&self) -> u64 {
        self.head.index
    }

    /// Returns the key changes that were made at [`Self::index`], unless the state was read from a
    /// snapshot since.
    #[must_use]
    pub fn changes(&self) -> &[ConsulChange] {
        &self.changes
    }

    /// Returns the size that counts towards [`CONSUL_BYTES_MAX`].
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the entry of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&ConsulEntry> {
        self.entries.get(|own| (**own).cmp(key)).map(|(_, entry)| entry)
    }

    /// Iterates in key order over the entries whose keys start with `prefix`.
    pub fn under<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a ConsulEntry)> + use<'a> {
        under(&self.entries, prefix)
    }

    /// Returns the index of a query for one key. It rises whenever the key changes.
    #[must_use]
    pub fn index_of(&self, key: &str) -> u64 {
        let deleted = || self.tombstones.get(|own| (**own).cmp(key)).map(|(_, index)| *index);
        let known = self.get(key).map(|entry| entry.modified).or_else(deleted);
        known.unwrap_or(self.head.discarded).max(1)
    }

    /// Returns the index of a query for a prefix. It rises whenever a key with that prefix changes.
    /// Takes time linear in the number of such keys.
    #[must_use]
    pub fn index_under(&self, prefix: &str) -> u64 {
        let modified = self.under(prefix).map(|(_, entry)| entry.modified);
        let deleted = under(&self.tombstones, prefix).map(|(_, index)| *index);
        modified.chain(deleted).fold(self.head.discarded.max(1), u64::max)
    }

    /// Returns the index of a query for sessions.
    #[must_use]
    pub fn sessions_index(&self) -> u64 {
        self.head.sessions_index.max(1)
    }

    /// Returns the session with this UUID.
    #[must_use]
    pub fn session(&self, uuid: u128) -> Option<&Arc<ConsulSession>> {
        self.session_by_id(ConsulSession::id_of(uuid)).filter(|session| session.uuid == uuid)
    }

    /// Returns the Consul attributes of a session, or `None` if it is not a Consul session.
    #[must_use]
    pub fn session_by_id(&self, id: SessionId) -> Option<&Arc<ConsulSession>> {
        self.sessions.get(|own| own.cmp(&id)).map(|(_, session)| session)
    }

    /// Iterates over all sessions, in the order of their UUIDs.
    pub fn sessions(&self) -> impl Iterator<Item = &Arc<ConsulSession>> {
        self.sessions.iter().map(|(_, session)| session)
    }

    /// Iterates in order over the locked keys, starting at `first`.
    pub fn locked_from<'a>(&'a self, first: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.locked.iter_from(|own| (**own).cmp(first)).map(|(key, ())| &**key)
    }

    /// Iterates in order over the keys that a session has locked.
    pub fn held_by(&self, session: SessionId) -> impl Iterator<Item = &Arc<str>> {
        let held = self.held.iter_from(|(id, key)| (*id, &**key).cmp(&(session, "")));
        held.map(|(held, ())| held).take_while(move |(id, _)| *id == session).map(|(_, key)| key)
    }

    /// Returns the number of keys that a session has locked.
    #[must_use]
    pub fn held_count(&self, session: SessionId) -> usize {
        self.held_counts.get(|own| own.cmp(&session)).map_or(0, |(_, count)| *count)
    }

    /// Returns whether a key is in a lock-delay.
    #[must_use]
    pub fn is_delayed(&self, key: &str) -> bool {
        self.delayed.get(|own| (**own).cmp(key)).is_some()
    }

    /// Iterates over the active lock-delays that began after `index`, oldest first. Yields the
    /// index and the duration in milliseconds of each.
    pub fn delays_after(&self, index: u64) -> impl Iterator<Item = (u64, u32)> {
        let first = index.saturating_add(1);
        self.delays.iter_from(|own| own.cmp(&first)).map(|(index, delay)| (*index, delay.ms))
    }

    /// Stores or deletes an entry, and updates everything that is derived from it.
    fn replace(&mut self, key: &Key, entry: Option<ConsulEntry>) -> Option<ConsulEntry> {
        let holder = |entry: &Option<ConsulEntry>| Some(entry.as_ref()?.holder?.session());
        let size =
            |entry: &Option<ConsulEntry>| entry.as_ref().map_or(0, |it| size(key, &it.value));
        let (new_holder, new_size) = (holder(&entry), size(&entry));
        let old = match entry {
            Some(entry) => self.entries.insert(Arc::clone(key), entry, |own| own.cmp(key)),
            None => self.entries.remove(|own| own.cmp(key)).map(|(_, entry)| entry),
        };
        self.bytes = self.bytes - size(&old) + new_size;
        if holder(&old) != new_holder {
            holder(&old).into_iter().for_each(|session| self.set_held(session, key, false));
            new_holder.into_iter().for_each(|session| self.set_held(session, key, true));
        }
        old
    }

    fn set_held(&mut self, session: SessionId, key: &Key, is_held: bool) {
        let (held, count) = ((session, Arc::clone(key)), self.held_count(session));
        if is_held {
            self.locked.insert(Arc::clone(key), (), |own| own.cmp(key));
            self.held.insert(held.clone(), (), |own| own.cmp(&held));
        } else {
            self.locked.remove(|own| own.cmp(key));
            self.held.remove(|own| own.cmp(&held));
        }
        match if is_held { count + 1 } else { count - 1 } {
            0 => drop(self.held_counts.remove(|own| own.cmp(&session))),
            count => drop(self.held_counts.insert(session, count, |own| own.cmp(&session))),
        }
    }

    /// Starts or continues the change with the given index.
    fn advance(&mut self, index: u64) {
        if std::mem::replace(&mut self.head.index, index) != index {
            self.changes = Arc::default();
        }
    }

    /// Changes or deletes a key at `index`. `ended` is set if the end of its holder's session is
    /// the cause.
    fn change(
        &mut self,
        key: &Key,
        entry: Option<ConsulEntry>,
        index: u64,
        ended: Option<EndReason>,
    ) {
        self.advance(index);
        let after = entry.as_ref().and_then(|entry| entry.holder);
        if entry.is_none() {
            self.charges.remove(key);
            self.add_tombstone(key, index);
        } else if self.tombstones.get(|own| own.cmp(key)).is_some() {
            self.tombstones.remove(|own| own.cmp(key));
        }
        let before = self.replace(key, entry).and_then(|entry| entry.holder);
        let change = ConsulChange { key: Arc::clone(key), before, after, ended };
        Arc::make_mut(&mut self.changes).push(change);
    }

    fn add_tombstone(&mut self, key: &Key, index: u64) {
        self.tombstones.insert(Arc::clone(key), index, |own| own.cmp(key));
        if self.tombstones.len() < TOMBSTONES_MAX {
            return;
        }
        let mut indexes: Vec<u64> = self.tombstones.iter().map(|(_, index)| *index).collect();
        let discarded = *indexes.select_nth_unstable(TOMBSTONES_MAX / 2).1;
        self.head.discarded = self.head.discarded.max(discarded);
        let all = std::mem::take(&mut self.tombstones);
        for (key, index) in all.iter().filter(|(_, index)| **index > discarded) {
            self.tombstones.insert(Arc::clone(key), *index, |own| own.cmp(key));
        }
    }
}

fn under<'a, V: Clone>(
    map: &'a Pages<Key, V>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a V)> + use<'a, V> {
    map.iter_from(|own| (**own).cmp(prefix)).take_while(move |(key, _)| key.starts_with(prefix))
}

/// Returns the estimated size of an entry, in bytes.
const fn size(key: &str, value: &[u8]) -> u64 {
    (key.len() + value.len() + ENTRY_BYTES) as u64
}

impl StateMachine {
    /// Returns the state of the Consul API.
    #[must_use]
    pub const fn consul(&self) -> &ConsulStore {
        &self.consul
    }

    pub(crate) fn execute_consul(
        &mut self,
        command: &ConsulCommand<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if self.feature_level < FeatureLevel::CONSUL {
            return Err(Refusal::InvalidName);
        }
        match command {
            ConsulCommand::CreateSession(session) => {
                self.create_consul_session(session, ids.map(Ids::new), context)
            }
            ConsulCommand::DestroySession(uuid) => match self.consul.session(*uuid) {
                Some(_) => {
                    self.end_session(ConsulSession::id_of(*uuid), EndReason::Closed, context)
                }
                None => Ok(Reply::Done),
            },
            ConsulCommand::Transaction(ops) => Ok(Reply::Consul(self.transact(ops, ids, context))),
            ConsulCommand::EndDelays(indexes) => {
                indexes.iter().for_each(|index| self.consul.end_delay(*index));
                Ok(Reply::Done)
            }
        }
    }
}
