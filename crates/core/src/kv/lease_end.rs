//! Deletes the keys of a lease that has ended.
//!
//! The etcd backend gives each run-once record a lease whose TTL is the record's retention. If an
//! operator or a restore ends that lease early, deleting the record would run its job again. The
//! record is therefore only detached, and the backend's sweep deletes it later.

use std::sync::Arc;

use super::{KeyPlace, Keys, NewVersion};
use crate::SessionId;

/// The prefix of the etcd backend's keys.
const BACKEND_PREFIX: &[u8] = b"lockkeeper-once/";
/// The key that the backend's sweep uses as a clock. It must not outlive its lease.
const CLOCK_KEY: &[u8] = b"lockkeeper-once/.";

impl Keys {
    /// Deletes all keys attached to a lease in a single revision. If `keeps_records` is set,
    /// run-once records are detached instead.
    pub(crate) fn end_lease(&mut self, lease: SessionId, keeps_records: bool) {
        let keys: Vec<Arc<[u8]>> = self.of_lease(lease).cloned().collect();
        if keys.is_empty() {
            return;
        }
        self.revision += 1;
        let mut position = KeyPlace::first_of(self.revision);
        for key in keys {
            let is_kept = keeps_records && key.starts_with(BACKEND_PREFIX) && *key != *CLOCK_KEY;
            let mut version = NewVersion::deleted(&key);
            if let Some(kept) = is_kept.then(|| self.get(&key)).flatten() {
                version =
                    NewVersion { value: Arc::clone(&kept.value), is_deleted: false, ..version };
            }
            self.write(position, version);
            position = position.next();
        }
    }

    /// Returns whether a lease only measures the retention of run-once records, and so protects no
    /// lock.
    pub(crate) fn is_retention_lease(&self, lease: SessionId) -> bool {
        self.count_of_lease(lease) > 0
            && self.of_lease(lease).all(|key| key.starts_with(BACKEND_PREFIX))
    }
}

#[cfg(test)]
mod tests {
    use crate::test_support::apply;
    use crate::{
        ClusterId, Command, EndReason, FeatureLevel, KeyOp, KeyPut, KeyTxn, OwnerRef, SessionId,
        Stamp, StateMachine,
    };

    const LEASE: SessionId = SessionId(7);
    const KEYS: [&str; 3] = ["job/7", "lockkeeper-once/.", "lockkeeper-once/job"];

    fn with_keys(level: FeatureLevel, keys: &[&str]) -> StateMachine {
        let mut state = StateMachine::default();
        apply(&mut state, &Command::RaiseFeatureLevel { to: level });
        let owner = OwnerRef::default();
        apply(&mut state, &Command::GrantLease { lease: LEASE, seconds: 600, owner });
        for key in keys {
            let (key, value, lease) = (key.as_bytes(), Some(&b"done"[..]), Some(LEASE));
            let then = vec![KeyOp::Put(KeyPut { key, value, lease, wants_previous: false })];
            apply(&mut state, &Command::Keys(KeyTxn { then, ..KeyTxn::default() }));
        }
        assert_eq!(state.keys().count_of_lease(LEASE), keys.len());
        state
    }

    /// Returns the keys that remain after the lease has ended.
    fn remaining(state: &StateMachine) -> Vec<&'static str> {
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        let state = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
        state.check().unwrap();
        let remains = |key: &&str| {
            let version = state.keys().get(key.as_bytes());
            version.inspect(|it| assert_eq!((&*it.value, it.lease.0), (&b"done"[..], 0))).is_some()
        };
        KEYS.into_iter().filter(remains).collect()
    }

    #[test]
    fn record_outlives_its_lease_only_if_an_operator_ends_the_lease() {
        for (level, reason, expected) in [
            (FeatureLevel::KEPT_RECORDS, EndReason::Forced, &KEYS[2..]),
            (FeatureLevel::KEPT_RECORDS, EndReason::Revoked, &KEYS[2..]),
            (FeatureLevel::KEPT_RECORDS, EndReason::Expired, &[]),
            (FeatureLevel::KEPT_RECORDS, EndReason::Closed, &[]),
            (FeatureLevel::BASE, EndReason::Forced, &[]),
        ] {
            let mut state = with_keys(level, &KEYS);
            apply(&mut state, &Command::EndSession { session: LEASE, reason });
            assert_eq!(remaining(&state), expected, "{level} {reason:?}");
        }
    }

    #[test]
    fn restore_keeps_records_at_every_feature_level() {
        for level in [FeatureLevel::BASE, FeatureLevel::SUPPORTED] {
            let restored = with_keys(level, &KEYS).restored(ClusterId(9), None, Stamp(0));
            assert_eq!(remaining(&restored), KEYS[2..]);
        }
    }

    #[test]
    fn retention_lease_does_not_extend_the_restore_grace_period() {
        for (keys, expected) in [(&KEYS[1..], 0), (&KEYS[..], 600_000), (&[], 600_000)] {
            assert_eq!(with_keys(FeatureLevel::BASE, keys).lease_ms_max(), expected, "{keys:?}");
        }
    }
}
