//! The invariants of the keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{KeyPlace, Keys, size};
use crate::SessionId;

impl Keys {
    /// Walks all invariants. Linear in the versions.
    ///
    /// # Errors
    ///
    /// The first one that doesn't hold, in words.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (mut newest, mut bytes, mut last) = (BTreeMap::new(), 0, None);
        for version in self.changes(KeyPlace::default()) {
            let is_next = last < Some(version.place) && version.place.revision <= self.revision;
            ensure(is_next, "the versions of keys are out of order")?;
            last = Some(version.place);
            bytes += size(version);
            newest.insert(&version.key, version);
        }
        ensure(bytes == self.bytes, "the bytes of keys are miscounted")?;
        for (own, is_deleted) in [(&self.live, false), (&self.deleted, true)] {
            let all = newest.iter().map(|(key, version)| (*key, *version));
            let is_same = own.iter().eq(all.filter(|(_, it)| it.is_deleted() == is_deleted));
            ensure(is_same, "a key is missing")?;
        }
        let mut leases = BTreeMap::<SessionId, usize>::new();
        let mut leased: Vec<(SessionId, &Arc<[u8]>)> = Vec::new();
        for (key, version) in newest.into_iter().filter(|(_, it)| it.lease != SessionId(0)) {
            *leases.entry(version.lease).or_default() += 1;
            leased.push((version.lease, key));
        }
        leased.sort();
        let own = self.leased.iter().map(|((lease, key), ())| (*lease, key));
        ensure(own.eq(leased), "the keys of a lease are others")?;
        ensure(self.leases.iter().eq(&leases), "the keys of a lease are miscounted")
    }
}

fn ensure(holds: bool, broken: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(broken.to_owned()) }
}
