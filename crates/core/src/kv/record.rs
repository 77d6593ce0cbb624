//! Snapshot records for the etcd key-value store.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{KeyPlace, KeyServer, KeyVersion, Keys};
use crate::SessionId;
use crate::model::octets;

/// A snapshot record of the etcd key-value store.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum KeyRecord<'a> {
    /// The store's metadata, which precedes all versions.
    Head { revision: i64, compacted: i64, unswept: KeyPlace, alarms: Vec<u64> },
    /// One key version. Versions are written in history order.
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
    /// The ID, name and client URLs of a server.
    Server(u64, KeyServer),
}

impl<'a> KeyRecord<'a> {
    fn of(version: &'a Arc<KeyVersion>) -> Self {
        let KeyVersion { ref key, ref value, place, created, version, lease, .. } = **version;
        Self::Version { key, value, place, created, version, lease }
    }
}

impl Keys {
    /// Returns the snapshot records of the store.
    pub(crate) fn records(&self) -> impl Iterator<Item = KeyRecord<'_>> {
        let Self { revision, compacted, unswept, .. } = *self;
        let alarms = self.alarms().collect();
        let head = KeyRecord::Head { revision, compacted, unswept, alarms };
        let versions = self.changes(KeyPlace::default()).map(KeyRecord::of);
        let servers = self.servers.iter().map(|(id, it)| KeyRecord::Server(*id, it.clone()));
        (!self.is_unused()).then_some(head).into_iter().chain(versions).chain(servers)
    }

    /// Adds the next record from a snapshot.
    ///
    /// # Errors
    ///
    /// Returns a description if the record is invalid.
    pub(crate) fn add_record(&mut self, record: &KeyRecord<'_>) -> Result<(), String> {
        match *record {
            KeyRecord::Head { revision, compacted, unswept, ref alarms } => {
                if !self.is_unused() || revision < 1 || !(-1..=revision).contains(&compacted) {
                    return Err("invalid etcd revision metadata".to_owned());
                }
                let alarms = alarms.iter().copied().collect();
                *self = Self { revision, compacted, unswept, alarms, ..Self::default() };
            }
            KeyRecord::Server(id, ref profile) => {
                Arc::make_mut(&mut self.servers).insert(id, profile.clone());
            }
            KeyRecord::Version { key, value, place, created, version, lease } => {
                let is_last = self.changes(place).next().is_none();
                let is_in_order = is_last && (2..=self.revision).contains(&place.revision);
                let is_deleted = version == 0;
                let is_valid = match is_deleted {
                    true => created == 0 && value.is_empty() && lease == SessionId(0),
                    false => version > 0 && (2..=place.revision).contains(&created),
                };
                if !is_in_order || !is_valid {
                    return Err(format!("invalid version of etcd key {:?}", key.escape_ascii()));
                }
                let (key, previous) = self.stored(key);
                if let Some(old) = &previous {
                    self.detach(old.lease, &key);
                }
                self.attach(lease, &key);
                let skip = self.skip_after(previous.as_deref());
                let (value, previous) = (value.into(), previous.map(|old| old.place));
                self.insert(KeyVersion {
                    key,
                    value,
                    place,
                    created,
                    version,
                    lease,
                    previous,
                    skip,
                });
            }
        }
        Ok(())
    }
}
