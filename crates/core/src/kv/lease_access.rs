//! Access rules for etcd leases and their keys.
//!
//! The owner of a lease is the client that was granted the lease. The owner needs no right to renew
//! or revoke the lease, or to delete its keys. Any other client needs write access to all keys of
//! the lease.

use std::collections::BTreeSet;

use super::{KeyOp, KeyRange, KeyTxn, Keys, lease_order};
use crate::{Command, EVERY_NAME, FeatureLevel, IdRef, Refusal, Right, SessionId, StateMachine};

const DENIED: Refusal = Refusal::NotAllowed { right: Right::Write };

/// A lease ID and the key that is being attached to the lease. The key is `None` if the lease is
/// being revoked.
type LeaseUse<'a> = (SessionId, Option<&'a [u8]>);

impl<'a> Command<'a> {
    /// Returns whether the command revokes a lease, or attaches a key to a lease in any transaction
    /// branch.
    #[must_use]
    pub fn uses_leases(&self) -> bool {
        !self.lease_uses().is_empty()
    }

    fn lease_uses(&self) -> Vec<LeaseUse<'a>> {
        let mut uses = Vec::new();
        match self {
            Self::Keys(txn) => collect_attachments(txn, &mut uses),
            Self::RevokeLease { lease } => uses.push((*lease, None)),
            _ => {}
        }
        uses
    }
}

fn collect_attachments<'a>(txn: &KeyTxn<'a>, uses: &mut Vec<LeaseUse<'a>>) {
    for op in txn.then.iter().chain(&txn.otherwise) {
        match op {
            KeyOp::Put(put) => {
                let lease = put.lease.filter(|lease| *lease != SessionId(0));
                uses.extend(lease.map(|lease| (lease, Some(put.key))));
            }
            KeyOp::Txn(inner) => collect_attachments(inner, uses),
            KeyOp::Select(_) | KeyOp::Delete { .. } => {}
        }
    }
}

impl StateMachine {
    /// Checks that a client may use the leases in `command`.
    ///
    /// At [`FeatureLevel::LEASE_OWNERSHIP`](crate::FeatureLevel::LEASE_OWNERSHIP) and above, the
    /// state machine runs this check when it applies a command. At lower levels, a server runs the
    /// check before it proposes the command.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NotAllowed`] if the client lacks the required right.
    pub fn check_lease_access(
        &self,
        ids: &[IdRef<'_>],
        command: &Command<'_>,
    ) -> Result<(), Refusal> {
        let mut checked = BTreeSet::new();
        for (lease, key) in command.lease_uses() {
            // Executing the command reports a missing lease.
            let Some(session) = self.sessions.get(&lease).filter(|it| it.lease_s.is_some()) else {
                continue;
            };
            if let (Some(owner), Some(key)) = (&session.ids, key)
                && !self.access.allows_keys(owner.iter(), Right::Write, KeyRange::one(key))
            {
                return Err(DENIED);
            }
            // The owner skips the scan of the keys, so filling a lease takes linear time.
            if !checked.insert(lease)
                || session.ids.as_ref().is_some_and(|owner| owner.is_same_client(ids))
                || self.access.allows(ids.iter().copied(), Right::Operate, EVERY_NAME)
            {
                continue;
            }
            if session.ids.is_some() && self.keys.of_lease(lease).next().is_none() {
                return Err(DENIED);
            }
            if !self.allows_lease_keys(ids, Right::Write, lease) {
                return Err(DENIED);
            }
        }
        Ok(())
    }

    /// Returns whether a client may renew or revoke a lease, as far as the lease's keys are
    /// concerned. [`Self::check_lease_access`] also protects a lease without keys.
    #[must_use]
    pub fn may_keep_or_end_lease(&self, ids: &[IdRef<'_>], lease: SessionId) -> bool {
        // The request itself reports a missing lease.
        self.lease_seconds(lease).is_none()
            // At lower levels the owner could not release its locks, so they must expire.
            || self.feature_level >= FeatureLevel::WITHDRAWN_RIGHTS && self.owns_lease(ids, lease)
            || self.knows(ids)
                && self.allows_lease_keys(ids, Right::Write, lease)
    }

    /// Returns whether a client has `right` on all keys of a lease. The cost depends on the number
    /// of the client's rules, not on the number of keys.
    #[must_use]
    pub fn allows_lease_keys(&self, ids: &[IdRef<'_>], right: Right, lease: SessionId) -> bool {
        self.keys.is_lease_covered(lease, |key| {
            let ids = ids.iter().copied();
            if !self.access.allows_keys(ids.clone(), right, KeyRange::one(key)) {
                return None;
            }
            let name = std::str::from_utf8(key).unwrap_or(EVERY_NAME);
            // `0` is the byte after `/`, so `name0` is the end of the keys below `name`.
            Some(match self.access.rule(ids, right, name).map(|rule| rule.name) {
                Some(EVERY_NAME) => KeyRange::OPEN.to_vec(),
                Some("/") => b"0".to_vec(),
                Some(name) if key.get(name.len()) == Some(&b'/') => {
                    [name.as_bytes(), b"0"].concat()
                }
                _ => Vec::new(),
            })
        })
    }

    /// Returns whether a transaction only deletes single keys of the client's own leases, on
    /// conditions that involve only such keys. All etcd lock clients release their locks this way.
    pub(crate) fn only_releases(&self, ids: &[IdRef<'_>], txn: &KeyTxn<'_>) -> bool {
        let is_own = |range: KeyRange<'_>| {
            let key = self.keys.get(range.start).filter(|_| range.is_one());
            key.is_some_and(|key| self.owns_lease(ids, key.lease))
        };
        let releases = |op: &KeyOp<'_>| match *op {
            KeyOp::Delete { range, wants_previous } => !wants_previous && is_own(range),
            KeyOp::Select(_) | KeyOp::Put(_) | KeyOp::Txn(_) => false,
        };
        !txn.then.is_empty()
            && txn.conditions.iter().all(|condition| is_own(condition.range))
            && txn.then.iter().chain(&txn.otherwise).all(releases)
    }

    /// Returns whether `ids` identify the owner of a lease. Anonymous clients cannot be told apart,
    /// so they never qualify.
    #[must_use]
    pub fn owns_lease(&self, ids: &[IdRef<'_>], lease: SessionId) -> bool {
        let session = self.sessions.get(&lease).filter(|session| session.lease_s.is_some());
        let owner = session.and_then(|session| session.ids.as_ref());
        owner.is_some_and(|owner| owner.iter().next().is_some() && owner.is_same_client(ids))
    }
}

impl Keys {
    /// Returns whether permitted ranges cover all keys of a lease. `permitted_until` returns the
    /// [end](KeyRange::end) of a permitted range that contains the given key, or `None` if there is
    /// no such range. The other keys in that range are skipped.
    pub(super) fn is_lease_covered(
        &self,
        lease: SessionId,
        permitted_until: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> bool {
        let mut from = Vec::new();
        loop {
            let next = self.leased.iter_from(lease_order(lease, &from)).next();
            let Some(((_, key), ())) = next.filter(|((of, _), ())| *of == lease) else {
                return true;
            };
            from = match permitted_until(key) {
                None => return false,
                Some(end) if end == KeyRange::OPEN => return true,
                Some(end) if end.is_empty() => [key, &b"\0"[..]].concat(),
                Some(end) => end,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{A as LEASE, apply};
    use crate::{AccessOp, FeatureLevel, KeyPut, OwnerRef, Reply, SUPER_SCHEME, TOKEN_SCHEME};

    const A: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "a" };
    const B: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "b" };
    const PROXY: IdRef<'_> = IdRef { scheme: "dns", id: "proxy" };
    const ADMIN: IdRef<'_> = IdRef { scheme: SUPER_SCHEME, id: "" };
    const RAISE: Command<'_> = Command::RaiseFeatureLevel { to: FeatureLevel::LEASE_OWNERSHIP };
    const REVOKE: Command<'_> = Command::RevokeLease { lease: LEASE };

    fn put(key: &str) -> Command<'_> {
        let (key, lease) = (key.as_bytes(), Some(LEASE));
        let put = KeyPut { key, value: Some(b""), lease, wants_previous: false };
        Command::Keys(KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() })
    }

    fn succeeds(state: &mut StateMachine, ids: &[IdRef<'_>], command: &Command<'_>) -> bool {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        let (reply, _) = apply(state, &Command::Checked { ids: ids.to_vec(), command: &bytes });
        !matches!(reply, Reply::Refused(_))
    }

    /// Returns a state at feature level 0 with one lease. If `owner` is `None`, the lease is
    /// granted without access control.
    fn granted(owner: Option<&[IdRef<'_>]>) -> StateMachine {
        let mut state = StateMachine::default();
        let rules = [(A, "a"), (B, "b"), (IdRef::parse("anyone").unwrap(), "shared")];
        let ops = rules.map(|(id, name)| AccessOp::Allow { id, right: Right::Write, name }).into();
        apply(&mut state, &Command::SetAccess { by: vec![ADMIN], ops, if_version: None });
        let grant = Command::GrantLease { lease: LEASE, seconds: 9, owner: OwnerRef::default() };
        match owner {
            Some(ids) => assert!(succeeds(&mut state, ids, &grant)),
            None => assert_eq!(apply(&mut state, &grant).0, Reply::Done),
        }
        state
    }

    #[test]
    fn lease_access_check_uses_the_feature_level_in_effect_when_a_command_is_applied() {
        let mut bytes = Vec::new();
        put("b/x").encode(&mut bytes);
        let as_user = Command::AsKeyUser { user: "u", changed: 0, command: &bytes };
        for command in [put("b/x"), put("shared/x"), as_user, REVOKE] {
            let mut state = granted(Some(&[A, PROXY]));
            assert!(succeeds(&mut state.clone(), &[B, PROXY], &command));
            apply(&mut state, &RAISE);
            assert!(!succeeds(&mut state, &[B, PROXY], &command));
            assert_eq!((state.keys().revision(), state.lease_seconds(LEASE)), (1, Some(9)));
        }
    }

    #[test]
    fn shared_lease_accepts_only_keys_that_its_owner_may_write() {
        for owner in [&[A][..], &[]] {
            let mut state = granted(Some(owner));
            apply(&mut state, &RAISE);
            assert!(succeeds(&mut state.clone(), &[ADMIN], &REVOKE));
            assert!(succeeds(&mut state, owner, &put("shared/1")));
            assert!(succeeds(&mut state, &[B], &put("shared/2")));
            assert!(!succeeds(&mut state, &[B], &put("b/x")));
            assert!(!succeeds(&mut state, &[ADMIN], &put("b/x")));
        }
    }

    fn withdraw(state: &mut StateMachine, id: IdRef<'_>, name: &str) {
        let ops = vec![AccessOp::Withdraw { id, name }];
        apply(state, &Command::SetAccess { by: vec![ADMIN], ops, if_version: None });
    }

    fn delete(range: KeyRange<'_>, wants_previous: bool) -> Command<'_> {
        let then = vec![KeyOp::Delete { range, wants_previous }];
        Command::Keys(KeyTxn { then, ..KeyTxn::default() })
    }

    #[test]
    fn owner_without_a_right_may_only_release() {
        let mut state = granted(Some(&[A]));
        assert!(succeeds(&mut state, &[A], &put("a/lock")));
        withdraw(&mut state, A, "a");
        let key = KeyRange::one(b"a/lock");
        let mut raised = state.clone();
        apply(&mut raised, &RAISE);
        assert_eq!(
            [&state, &raised].map(|it| it.may_keep_or_end_lease(&[A], LEASE)),
            [false, true]
        );
        for release in [delete(key, false), REVOKE] {
            assert!(!succeeds(&mut state.clone(), &[A], &release));
            assert!(!succeeds(&mut raised.clone(), &[B], &release));
            assert!(succeeds(&mut raised.clone(), &[A], &release));
        }
        let (prefix, other) = (KeyRange { end: b"a0", ..key }, KeyRange::one(b"a/other"));
        for denied in
            [delete(key, true), delete(prefix, false), delete(other, false), put("a/lock")]
        {
            assert!(!succeeds(&mut raised, &[A], &denied), "{denied:?}");
        }
    }

    #[test]
    fn anonymous_owner_needs_a_right_to_release() {
        let mut state = granted(Some(&[]));
        apply(&mut state, &RAISE);
        assert!(succeeds(&mut state, &[], &put("shared/lock")));
        withdraw(&mut state, IdRef::parse("anyone").unwrap(), "shared");
        assert!(!succeeds(&mut state, &[B], &delete(KeyRange::one(b"shared/lock"), false)));
        assert!(!succeeds(&mut state, &[B], &REVOKE));
    }

    #[test]
    fn lease_key_check_agrees_with_checking_each_key() {
        let keys = ["a", "a!", "a/", "a/1", "a/2/3", "a0", "b/1", "shared", "shared/1"];
        for subset in 0..1 << keys.len() {
            let mut state = granted(None);
            for (_, key) in keys.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1) {
                apply(&mut state, &put(key));
            }
            for ids in [&[A][..], &[A, B], &[ADMIN], &[]] {
                let expected = state.authorize_lease_revocation(ids, LEASE).is_ok();
                assert_eq!(state.allows_lease_keys(ids, Right::Write, LEASE), expected, "{subset}");
            }
        }
    }

    #[test]
    fn lease_key_check_skips_the_keys_of_a_permitted_range() {
        let (mut state, steps) = (granted(None), std::cell::Cell::new(0));
        (0..100).for_each(|number| drop(apply(&mut state, &put(&format!("a/{number}")))));
        assert!(state.keys().is_lease_covered(LEASE, |_| {
            steps.set(steps.get() + 1);
            Some(b"a0".to_vec())
        }));
        assert_eq!(steps.get(), 1);
    }

    #[test]
    fn certificates_with_the_same_subject_are_different_owners() {
        let subject = IdRef { scheme: "x509", id: "O=SPIRE" };
        let [a, b] =
            ["spiffe://x/a", "spiffe://x/b"].map(|id| [subject, IdRef { scheme: "uri", id }]);
        let mut state = granted(Some(&a));
        apply(&mut state, &RAISE);
        assert!(!succeeds(&mut state, &b, &put("shared/x")));
        assert!(!succeeds(&mut state, &b, &REVOKE));
        assert!(succeeds(&mut state, &a, &REVOKE));
    }

    #[test]
    fn attaching_a_key_to_a_lease_requires_write_access_to_the_keys_already_attached() {
        for owner in [Some(&[A][..]), None] {
            let mut state = granted(owner);
            apply(&mut state, &RAISE);
            assert!(succeeds(&mut state, &[A], &put("a/lock")));
            assert!(!succeeds(&mut state, &[B], &put("shared/x")));
        }
    }
}
