//! A version of a key in a snapshot.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{KeyPlace, KeyServer, KeyVersion, Keys};
use crate::SessionId;
use crate::tree::octets;

/// A version, or what concerns all of them.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum KeyRecord<'a> {
    /// Before all versions.
    Head { revision: i64, compacted: i64, unswept: KeyPlace, alarms: Vec<u64> },
    /// One version, in the order of their places.
    Version {
        #[serde(serialize_with = "octets::all")]
        key: &'a [u8],
        #[serde(serialize_with = "octets::all")]
        value: &'a [u8],
        place: KeyPlace,
        created: i64,
        version: i64,
        lease: SessionId,
    },
    /// What clients are shown of a server.
    Server(u64, KeyServer),
}

impl<'a> KeyRecord<'a> {
    fn of(version: &'a Arc<KeyVersion>) -> Self {
        let KeyVersion { ref key, ref value, place, created, version, lease, .. } = **version;
        Self::Version { key, value, place, created, version, lease }
    }
}

impl Keys {
    /// As a snapshot has them.
    pub(crate) fn records(&self) -> impl Iterator<Item = KeyRecord<'_>> {
        let Self { revision, compacted, unswept, .. } = *self;
        let alarms = self.alarms().collect();
        let head = KeyRecord::Head { revision, compacted, unswept, alarms };
        let versions = self.changes(KeyPlace::default()).map(KeyRecord::of);
        let servers = self.servers.iter().map(|(id, it)| KeyRecord::Server(*id, it.clone()));
        (!self.is_unused()).then_some(head).into_iter().chain(versions).chain(servers)
    }

    /// Adds what a snapshot has next.
    ///
    /// # Errors
    ///
    /// What can't be, in words.
    pub(crate) fn add_record(&mut self, record: &KeyRecord<'_>) -> Result<(), String> {
        match *record {
            KeyRecord::Head { revision, compacted, unswept, ref alarms } => {
                if !self.is_unused() || revision < 1 || !(-1..=revision).contains(&compacted) {
                    return Err("the keys' revisions can't be".to_owned());
                }
                let alarms = alarms.iter().copied().collect();
                *self = Self { revision, compacted, unswept, alarms, ..Self::default() };
            }
            KeyRecord::Server(id, ref profile) => {
                Arc::make_mut(&mut self.servers).insert(id, profile.clone());
            }
            KeyRecord::Version { key, value, place, created, version, lease } => {
                let is_last = self.changes(place).next().is_none();
                let lies_right = is_last && (2..=self.revision).contains(&place.revision);
                let is_deleted = version == 0;
                let is_right = match is_deleted {
                    true => created == 0 && value.is_empty() && lease == SessionId(0),
                    false => version > 0 && (2..=place.revision).contains(&created),
                };
                if !lies_right || !is_right {
                    return Err(format!("a version of the key {:?} can't be", key.escape_ascii()));
                }
                let (key, previous) = self.stored(key);
                if let Some(old) = &previous {
                    self.detach(old.lease, &key);
                }
                self.attach(lease, &key);
                let (value, previous) = (value.into(), previous.map(|old| old.place));
                self.insert(KeyVersion { key, value, place, created, version, lease, previous });
            }
        }
        Ok(())
    }
}
