//! Builds the initial state of a cluster from the keys, leases and users of an etcd cluster.
//!
//! Keys keep their revisions and versions, so a comparison with a value read from etcd still holds.
//! The store's revision jumps ahead, and all earlier revisions are compacted. Fencing tokens
//! therefore keep growing, and a watcher that resumes from an etcd revision has to resynchronise.

use super::{KeyPlace, KeyRecord, Keys, UserOp, VERSION_BYTES};
use crate::{
    ClusterId, Command, KEYS_BYTES_MAX, KEYS_PER_LEASE_MAX, OwnerRef, Reply, SessionId, Stamp,
    StateMachine,
};

/// The amount by which an import advances the etcd revision. The margin also covers revisions that
/// the source creates after it was read.
const IMPORT_LEAP: i64 = 1_000_000_000;

/// The program name recorded as the owner of imported leases.
const PROGRAM: &str = "etcd import";

/// The current version of a key in an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedKey {
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
    /// The revision that created the key.
    pub created: i64,
    /// The revision that last modified the key.
    pub modified: i64,
    /// The number of writes to the key since its creation.
    pub version: i64,
    /// The lease that the key is attached to, or 0 for none.
    pub lease: SessionId,
}

impl ImportedKey {
    /// The maximum combined size of a key and its value, which must fit in one snapshot record.
    pub const BYTES_MAX: usize = 3 << 20;

    /// Returns the size that counts towards [`KEYS_BYTES_MAX`].
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        VERSION_BYTES + (self.key.len() + self.value.len()) as u64
    }
}

/// The contents of an etcd cluster at one revision.
#[derive(Debug, Default)]
pub struct KeyImport<'a> {
    /// The revision at which the keys were read.
    pub revision: i64,
    /// The keys, in any order.
    pub keys: Vec<ImportedKey>,
    /// The ID of each lease, and its TTL in seconds.
    pub leases: Vec<(SessionId, u64)>,
    /// The changes that recreate the users and roles. [`UserOp::Enable`] must come last.
    pub users: Vec<UserOp<'a>>,
}

impl StateMachine {
    /// Returns the initial state of a new cluster that continues from an etcd cluster.
    ///
    /// # Errors
    ///
    /// Returns a description if the contents are inconsistent or exceed a limit.
    pub fn imported(import: KeyImport<'_>, cluster: ClusterId, now: Stamp) -> Result<Self, String> {
        let KeyImport { revision, keys, leases, users } = import;
        let mut state = Self::default().restored(cluster, None, now);
        // Unlike a restored cluster, this one cannot have lost any run-once records.
        state.trust_once();
        let mut apply = |command| match state.apply(now, &command, &mut Vec::new()) {
            Reply::Refused(refusal) => Err(refusal),
            _ => Ok(()),
        };
        for (lease, seconds) in leases {
            let owner = OwnerRef { program: PROGRAM, ..OwnerRef::default() };
            apply(Command::GrantLease { lease, seconds, owner })
                .map_err(|why| format!("lease {:x} was rejected: {why:?}", lease.0))?;
        }
        for op in users {
            apply(Command::ChangeKeyUsers(op))
                .map_err(|why| format!("the users and roles were rejected: {why:?}"))?;
        }
        state.keys = state.imported_keys(revision, keys)?;
        state.check().map(|()| state)
    }

    fn imported_keys(&self, source: i64, mut all: Vec<ImportedKey>) -> Result<Keys, String> {
        let revision = Some(source).filter(|source| (1..i64::MAX / 2).contains(source));
        let revision = revision.ok_or_else(|| format!("invalid revision {source}"))? + IMPORT_LEAP;
        let mut keys = Keys { revision, compacted: revision, ..Keys::default() };
        // There are no superseded versions for compaction to remove.
        keys.unswept = KeyPlace::first_of(revision);
        all.sort_by_key(|key| key.modified);
        let mut place = KeyPlace::default();
        for ImportedKey { key, value, created, modified, version, lease } in all {
            let problem = |why| Err(format!("key \"{}\" {why}", key.escape_ascii()));
            if key.is_empty() || version < 1 || modified > source || keys.get(&key).is_some() {
                return problem("is repeated or has invalid metadata");
            }
            if key.len() + value.len() > ImportedKey::BYTES_MAX {
                return problem("is too large");
            }
            if lease != SessionId(0) && self.lease_seconds(lease).is_none() {
                return problem("is attached to an unknown lease");
            }
            if keys.count_of_lease(lease) >= KEYS_PER_LEASE_MAX {
                return problem("is attached to a lease with too many keys");
            }
            let is_same_revision = place.revision == modified;
            place = if is_same_revision { place.next() } else { KeyPlace::first_of(modified) };
            let (key, value) = (&key[..], &value[..]);
            keys.add_record(&KeyRecord::Version { key, value, place, created, version, lease })?;
        }
        if keys.bytes > KEYS_BYTES_MAX {
            return Err(format!("the keys exceed the limit of {KEYS_BYTES_MAX} bytes"));
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::apply;
    use crate::{KeyOp, KeyPut, KeyTxn};

    const LEASE: SessionId = SessionId(7);

    fn key(name: &str, modified: i64, lease: SessionId) -> ImportedKey {
        let (key, value) = (name.into(), b"value".into());
        ImportedKey { key, value, created: 2, modified, version: 3, lease }
    }

    fn import(keys: Vec<ImportedKey>) -> Result<StateMachine, String> {
        let import = KeyImport { revision: 50, keys, leases: vec![(LEASE, 60)], users: vec![] };
        StateMachine::imported(import, ClusterId(9), Stamp(1_000))
    }

    #[test]
    fn imported_keys_keep_their_metadata_and_leases_through_a_snapshot() {
        let mut large = key("large", 9, SessionId(0));
        large.value = vec![1; ImportedKey::BYTES_MAX - large.key.len()];
        let state = import(vec![key("a", 50, LEASE), key("b", 9, SessionId(0)), large]).unwrap();
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        let mut state = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
        let (start, a) = (50 + IMPORT_LEAP, state.keys().get(b"a").unwrap());
        assert_eq!((a.created, a.place.revision, a.version, a.lease), (2, 50, 3, LEASE));
        assert_eq!((state.keys().revision(), state.keys().compacted()), (start, start));
        assert_eq!(state.lease_seconds(LEASE), Some(60));
        assert!(state.once.is_unused(), "native jobs must not be in doubt");

        apply(&mut state, &Command::RevokeLease { lease: LEASE });
        let lease = Some(SessionId(0));
        let put = KeyPut { key: b"b", value: Some(b""), lease, wants_previous: false };
        let txn = KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() };
        apply(&mut state, &Command::Keys(txn));
        apply(&mut state, &Command::CompactKeys { revision: start + 2 });
        assert_eq!(state.keys().get(b"b").unwrap().version, 4);
        assert_eq!(state.keys().changes(KeyPlace::default()).count(), 2, "only `b` and `large`");
        state.check().unwrap();
    }

    #[test]
    fn inconsistent_contents_are_rejected() {
        for (keys, part) in [
            (vec![key("a", 9, SessionId(8))], "unknown lease"),
            (vec![key("a", 51, LEASE)], "invalid metadata"),
            (vec![key("a", 8, LEASE), key("a", 9, LEASE)], "repeated"),
            (vec![key("a", 1, LEASE)], "invalid version"),
        ] {
            let error = import(keys).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
