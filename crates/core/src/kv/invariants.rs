//! Invariant checks for the etcd key-value store.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{KeyPlace, Keys, at, directory, size};
use crate::SessionId;

impl Keys {
    /// Checks all invariants, in time linear in the number of key versions.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (mut newest, mut bytes, mut last) = (BTreeMap::new(), 0, None);
        for version in self.changes(KeyPlace::default()) {
            let is_next = last < Some(version.place) && version.place.revision <= self.revision;
            ensure(is_next, "etcd key versions are out of order")?;
            last = Some(version.place);
            bytes += size(version);
            newest.insert(&version.key, version);
        }
        ensure(bytes == self.bytes, "the total size of etcd keys is wrong")?;
        let has_size = |position: &KeyPlace, bytes| {
            self.history.get(at(*position)).is_some_and(|(_, version)| size(version) == bytes)
        };
        ensure(self.charges.is_consistent(has_size), "a charge for an etcd key is wrong")?;
        for (own, is_deleted) in [(&self.live, false), (&self.deleted, true)] {
            let all = newest.iter().map(|(key, version)| (*key, *version));
            let is_same = own.iter().eq(all.filter(|(_, it)| it.is_deleted() == is_deleted));
            ensure(is_same, "the etcd key index does not match the history")?;
        }
        let mut leases = BTreeMap::<SessionId, usize>::new();
        let mut leased: Vec<(SessionId, &Arc<[u8]>)> = Vec::new();
        for (key, version) in newest.into_iter().filter(|(_, it)| it.lease != SessionId(0)) {
            *leases.entry(version.lease).or_default() += 1;
            leased.push((version.lease, key));
        }
        leased.sort_by_key(|(_, key)| directory(key));
        let own = self.by_directory.iter().map(|(key, lease)| (*lease, key));
        ensure(own.eq(leased.iter().copied()), "the directory index does not match the etcd keys")?;
        leased.sort();
        let own = self.leased.iter().map(|((lease, key), ())| (*lease, key));
        ensure(own.eq(leased), "the lease index does not match the etcd keys")?;
        ensure(self.leases.iter().eq(&leases), "the key count of a lease is wrong")
    }
}

fn ensure(holds: bool, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation.to_owned()) }
}
