//! The snapshot records of the Consul store, and its invariants.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ConsulEntry, ConsulSession, ConsulStore, Delay, Head, size};
use crate::StateMachine;

/// A part of the store. Everything else is derived from these records.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ConsulRecord<'a> {
    Head(Head),
    /// The attributes of a session whose own record came earlier.
    Session(Arc<ConsulSession>),
    Entry(&'a str, ConsulEntry),
    Tombstone(&'a str, u64),
    /// A key in the lock-delay that began at `index`.
    Delayed {
        key: &'a str,
        index: u64,
        ms: u32,
    },
}

impl ConsulStore {
    pub(crate) fn records(&self) -> impl Iterator<Item = ConsulRecord<'_>> {
        let head = (self.head != Head::default()).then_some(ConsulRecord::Head(self.head));
        let sessions = self.sessions().cloned().map(ConsulRecord::Session);
        let entries = self.entries.iter().map(|(key, it)| ConsulRecord::Entry(key, it.clone()));
        let tombstones = self.tombstones.iter().map(|(key, at)| ConsulRecord::Tombstone(key, *at));
        let delayed = self.delays.iter().flat_map(|(&index, Delay { ms, keys })| {
            keys.iter().map(move |key| ConsulRecord::Delayed { key, index, ms: *ms })
        });
        head.into_iter().chain(sessions).chain(entries).chain(tombstones).chain(delayed)
    }
}

impl StateMachine {
    /// Adds a snapshot record. [`StateMachine::check`] validates the result.
    pub(crate) fn add_consul_record(&mut self, record: ConsulRecord<'_>) -> Result<(), String> {
        let store = &mut self.consul;
        let is_duplicate = match record {
            ConsulRecord::Head(head) => std::mem::replace(&mut store.head, head) != Head::default(),
            ConsulRecord::Session(attributes) => {
                let id = ConsulSession::id_of(attributes.uuid);
                let session =
                    self.sessions.get_mut(&id).ok_or("a Consul session has no session")?;
                session.consul = Some(Arc::clone(&attributes));
                store.sessions.insert(id, attributes, |own| own.cmp(&id)).is_some()
            }
            ConsulRecord::Entry(key, entry) => store.replace(&key.into(), Some(entry)).is_some(),
            ConsulRecord::Tombstone(key, index) => {
                store.tombstones.insert(key.into(), index, |own| (**own).cmp(key)).is_some()
            }
            ConsulRecord::Delayed { key, index, ms } => {
                let key = Arc::<str>::from(key);
                match store.delays.get_mut(|own| own.cmp(&index)) {
                    Some(delay) => Arc::make_mut(&mut delay.keys).push(Arc::clone(&key)),
                    None => {
                        let delay = Delay { ms, keys: Arc::new(vec![Arc::clone(&key)]) };
                        store.delays.insert(index, delay, |own| own.cmp(&index));
                    }
                }
                store.delayed.insert(Arc::clone(&key), (), |own| own.cmp(&key)).is_some()
            }
        };
        if is_duplicate { Err("duplicate Consul record".to_owned()) } else { Ok(()) }
    }

    /// Checks the invariants of the Consul store.
    pub(crate) fn check_consul(&self) -> Result<(), String> {
        let store = &self.consul;
        let Head { index, sessions_index, discarded } = store.head;
        let ensure = |holds: bool, what: &str| holds.then_some(()).ok_or_else(|| what.to_owned());
        let newest = store.delays.iter().map(|(at, _)| *at).fold(sessions_index, u64::max);
        ensure(newest.max(discarded) <= index && index <= self.revision.0, "invalid Consul index")?;
        let (mut bytes, mut held) = (0, 0);
        for (key, entry) in store.entries.iter() {
            let is_valid = (1..=entry.modified).contains(&entry.created)
                && entry.modified <= index
                && entry.lock_index <= index
                && entry.holder.is_none_or(|it| {
                    store.session(it.uuid).is_some() && !store.is_delayed(key) && it.token <= index
                });
            ensure(is_valid, "invalid Consul key")?;
            bytes += size(key, &entry.value);
            held += usize::from(entry.holder.is_some());
        }
        let counted: usize = store.held_counts.iter().map(|(_, count)| count).sum();
        let is_indexed = [store.held.len(), store.locked.len(), counted] == [held; 3];
        ensure(is_indexed && bytes == store.bytes, "the Consul size or lock index is wrong")?;
        let is_deleted = |(key, at): (&Arc<str>, &u64)| store.get(key).is_none() && *at <= index;
        ensure(store.tombstones.iter().all(is_deleted), "invalid Consul tombstone")?;
        for (id, attributes) in store.sessions.iter() {
            let session = self.sessions.get(id).filter(|session| session.lease_s.is_none());
            let is_linked = session.is_some_and(|it| it.consul.as_ref() == Some(attributes));
            ensure(is_linked && attributes.check().is_ok(), "invalid Consul session")?;
        }
        let has_size =
            |key: &Arc<str>, bytes| store.get(key).is_some_and(|it| size(key, &it.value) == bytes);
        ensure(store.charges.is_consistent(has_size), "a charge for a Consul key is wrong")
    }
}
