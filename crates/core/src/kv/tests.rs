//! Tests for the key-value store, including a comparison with a reference model that stores a full
//! map for each revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::test_support::{A, Rng, apply};
use crate::{Command, EndReason, OwnerRef, Refusal, Reply, StateMachine};

/// The value and metadata of a key in the reference model.
#[derive(Clone, Debug, PartialEq)]
struct Key {
    value: Vec<u8>,
    created: i64,
    modified: i64,
    version: i64,
    lease: SessionId,
}

type Map = BTreeMap<Vec<u8>, Key>;

/// The key-value pairs returned by one operation.
type Seen = Vec<(Vec<u8>, Key)>;

/// The reference model: one map per revision, starting at revision 0.
struct Model(Vec<Map>);

const KEYS: [&[u8]; 7] = [b"a", b"a/1", b"a/2", b"a/2/x", b"b", b"b\0", b"c"];
const VALUES: [&[u8]; 3] = [b"", b"1", b"2"];
const LEASES: [SessionId; 3] = [SessionId(0), SessionId(7), SessionId(8)];

fn range(rng: &mut Rng) -> KeyRange<'static> {
    let start = rng.pick(&KEYS);
    let ends: [&[u8]; 6] = [b"", b"", b"\0", b"a0", b"b", b"c"];
    KeyRange { start, end: rng.pick(&ends) }
}

fn condition(rng: &mut Rng) -> KeyCondition<'static> {
    let number = i64::try_from(rng.below(4)).unwrap();
    let attribute = match rng.below(5) {
        0 => KeyAttribute::Version(number),
        1 => KeyAttribute::Created(number),
        2 => KeyAttribute::Modified(number),
        3 => KeyAttribute::Lease(number),
        _ => KeyAttribute::Value(rng.pick(&VALUES)),
    };
    let relations = [Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual];
    KeyCondition { range: range(rng), relation: rng.pick(&relations), attribute }
}

fn txn(rng: &mut Rng, depth: u32) -> KeyTxn<'static> {
    let ops = |rng: &mut Rng| (0..rng.below(4)).map(|_| op(rng, depth)).collect();
    let (then, otherwise) = (ops(rng), ops(rng));
    let conditions = (0..rng.below(3)).map(|_| condition(rng)).collect();
    KeyTxn { conditions, then, otherwise }
}

fn op(rng: &mut Rng, depth: u32) -> KeyOp<'static> {
    match rng.below(10) {
        0..5 => KeyOp::Put(KeyPut {
            key: rng.pick(&KEYS),
            value: (rng.below(5) > 0).then(|| rng.pick(&VALUES)),
            lease: (rng.below(5) > 0).then(|| rng.pick(&LEASES)),
            wants_previous: true,
        }),
        5..7 => KeyOp::Delete { range: range(rng), wants_previous: true },
        7..9 => KeyOp::Select(KeySelect::all(range(rng))),
        _ if depth < 2 => KeyOp::Txn(txn(rng, depth + 1)),
        _ => KeyOp::Select(KeySelect::all(range(rng))),
    }
}

fn shown(version: &Arc<KeyVersion>) -> (Vec<u8>, Key) {
    let KeyVersion { key, value, place, created, version, lease, .. } = &**version;
    let (created, modified, version, lease) = (*created, place.revision, *version, *lease);
    (key.to_vec(), Key { value: value.to_vec(), created, modified, version, lease })
}

impl Model {
    fn now(&self) -> &Map {
        self.0.last().unwrap()
    }

    fn all(map: &Map, range: KeyRange<'_>) -> Vec<(Vec<u8>, Key)> {
        let all = map.iter().filter(|(key, _)| range.contains(key));
        all.map(|(key, it)| (key.clone(), it.clone())).collect()
    }

    fn holds(&self, condition: &KeyCondition<'_>) -> bool {
        let missing =
            Key { value: vec![], created: 0, modified: 0, version: 0, lease: SessionId(0) };
        let all = Self::all(self.now(), condition.range);
        let keys = match all.is_empty() {
            true if matches!(condition.attribute, KeyAttribute::Value(_)) => return false,
            true => vec![missing],
            false => all.into_iter().map(|(_, key)| key).collect(),
        };
        keys.iter().all(|key| {
            condition.relation.holds(match condition.attribute {
                KeyAttribute::Version(other) => key.version.cmp(&other),
                KeyAttribute::Created(other) => key.created.cmp(&other),
                KeyAttribute::Modified(other) => key.modified.cmp(&other),
                KeyAttribute::Lease(other) => key.lease.0.cast_signed().cmp(&other),
                KeyAttribute::Value(other) => (*key.value).cmp(other),
            })
        })
    }

    /// Collects the operations that a transaction will execute, flattening nested transactions.
    fn chosen<'a>(&self, txn: &'a KeyTxn<'a>, ops: &mut Vec<&'a KeyOp<'a>>) {
        let has_held = txn.conditions.iter().all(|condition| self.holds(condition));
        for op in if has_held { &txn.then } else { &txn.otherwise } {
            match op {
                KeyOp::Txn(inner) => self.chosen(inner, ops),
                op => ops.push(op),
            }
        }
    }

    /// Runs a transaction and returns the results of its operations, or `None` if it is rejected.
    fn run(&mut self, txn: &KeyTxn<'_>) -> Option<Vec<Seen>> {
        let mut ops = Vec::new();
        self.chosen(txn, &mut ops);
        let (mut map, revision) = (self.now().clone(), i64::try_from(self.0.len()).unwrap());
        let keeps = |put: &KeyPut<'_>| put.value.is_none() || put.lease.is_none();
        let is_refused = |op: &KeyOp<'_>| match op {
            KeyOp::Put(put) => keeps(put) && !map.contains_key(put.key),
            _ => false,
        };
        if ops.iter().any(|op| is_refused(op)) {
            return None;
        }
        let (mut has_changed, mut seen) = (false, Vec::new());
        for op in ops {
            seen.push(match op {
                KeyOp::Select(select) => Self::all(&map, select.range),
                KeyOp::Delete { range, .. } => {
                    let deleted = Self::all(&map, *range);
                    deleted.iter().for_each(|(key, _)| drop(map.remove(key)));
                    has_changed |= !deleted.is_empty();
                    deleted
                }
                KeyOp::Put(put) => {
                    let old = map.get(put.key).cloned();
                    let value = put.value.map(<[u8]>::to_vec);
                    let value = value.or_else(|| old.as_ref().map(|old| old.value.clone()));
                    let lease = put.lease.or_else(|| old.as_ref().map(|old| old.lease));
                    let new = Key {
                        value: value.unwrap_or_default(),
                        created: old.as_ref().map_or(revision, |old| old.created),
                        modified: revision,
                        version: old.as_ref().map_or(0, |old| old.version) + 1,
                        lease: lease.unwrap_or(SessionId(0)),
                    };
                    map.insert(put.key.to_vec(), new);
                    has_changed = true;
                    old.map(|old| (put.key.to_vec(), old)).into_iter().collect()
                }
                KeyOp::Txn(_) => unreachable!("nested transactions are flattened"),
            });
        }
        if has_changed {
            self.0.push(map);
        }
        Some(seen)
    }

    /// Deletes all keys attached to a lease in a single revision.
    fn end(&mut self, lease: SessionId) {
        let mut map = self.now().clone();
        map.retain(|_, key| key.lease != lease);
        if map != *self.now() {
            self.0.push(map);
        }
    }
}

/// Collects the key-value pairs returned by each operation of a reply, in order.
fn seen(reply: &KeyTxnReply, all: &mut Vec<Seen>) {
    for reply in &reply.replies {
        match reply {
            KeyReply::Selected(selected) => all.push(selected.keys.iter().map(shown).collect()),
            KeyReply::Put { previous, .. } => all.push(previous.iter().map(shown).collect()),
            KeyReply::Deleted { previous, .. } => all.push(previous.iter().map(shown).collect()),
            KeyReply::Txn(inner) => seen(inner, all),
        }
    }
}

fn grant(state: &mut StateMachine, lease: SessionId) {
    let grant = Command::GrantLease { lease, seconds: 10, owner: OwnerRef::default() };
    assert_eq!(apply(state, &grant).0, Reply::Done);
}

/// Checks that replaying the changes from revision `start` reproduces the model's map at each
/// revision.
fn check_changes(state: &StateMachine, model: &Model, start: i64) {
    let keys = state.keys();
    let mut map = model.0[usize::try_from(start - 1).unwrap()].clone();
    let mut changes = keys.changes(KeyPlace::first_of(start)).peekable();
    for revision in start..=keys.revision() {
        let before = map.clone();
        while let Some(change) = changes.next_if(|change| change.place.revision == revision) {
            let (key, now) = shown(change);
            let previous = keys.before(change).map(|before| shown(before).1);
            assert_eq!(previous.as_ref(), before.get(&key));
            let _ = if change.is_deleted() { map.remove(&key) } else { map.insert(key, now) };
        }
        assert_eq!(map, model.0[usize::try_from(revision).unwrap()], "revision {revision}");
    }
}

/// Applies a transaction. Checks that its cost covers the reply, and that a replica without the
/// client reaches the same state.
fn apply_checking_cost(state: &mut StateMachine, txn: KeyTxn<'_>) -> Reply {
    let cost = state.keys().cost(&txn, KeyCost::MAX).unwrap();
    let (command, mut replica) = (Command::Keys(txn), state.clone());
    let reply = state.apply(crate::Stamp(0), &command, &mut Vec::new());
    replica.apply_without_reply(crate::Stamp(0), &command, &mut Vec::new());
    assert!(replica.keys().records().eq(state.keys().records()));
    if let Reply::Keys(reply) = &reply {
        let mut all = Vec::new();
        seen(reply, &mut all);
        let bytes = all.iter().flatten().map(|(key, it)| 128 + key.len() + it.value.len());
        assert!(bytes.sum::<usize>() as u64 <= cost.bytes, "{command:?}");
    }
    reply
}

#[test]
fn old_version_is_found_in_a_logarithmic_number_of_steps() {
    let mut state = StateMachine::default();
    let put =
        KeyPut { key: b"a", value: Some(b""), lease: Some(SessionId(0)), wants_previous: false };
    for written in 0..5_000 {
        let txn = KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() };
        apply(&mut state, &Command::Keys(txn));
        if written == 1_000 {
            apply(&mut state, &Command::CompactKeys { revision: 700 });
        }
    }
    let keys = state.keys();
    for revision in 700..=keys.revision() {
        let mut path = keys.versions_until(keys.get(b"a").unwrap(), revision);
        assert_eq!(path.by_ref().take(40).last().unwrap().place.revision, revision);
    }
}

#[test]
fn transaction_cannot_overfill_a_lease() {
    let mut state = StateMachine::default();
    let lease = SessionId(7);
    grant(&mut state, lease);
    let keys: Vec<_> = (0..=crate::KEYS_PER_LEASE_MAX as u64).map(u64::to_be_bytes).collect();
    let put = |key| {
        KeyOp::Put(KeyPut { key, value: Some(b""), lease: Some(lease), wants_previous: false })
    };
    let [most, last] = [&keys[2..], &keys[..2]].map(|keys| {
        Command::Keys(KeyTxn {
            then: keys.iter().map(|key| put(&key[..])).collect(),
            ..KeyTxn::default()
        })
    });
    apply(&mut state, &most);
    assert!(matches!(apply(&mut state.clone(), &last).0, Reply::Keys(_)), "released behaviour");
    apply(&mut state, &Command::RaiseFeatureLevel { to: crate::FeatureLevel::KEY_BUDGETS });
    assert_eq!(apply(&mut state, &last).0, Reply::Refused(Refusal::Keys(KeyError::LeaseFull)));
}

#[test]
fn store_agrees_with_reference_model() {
    for seed in 0..60 {
        let mut rng = Rng(seed);
        let (mut state, mut model) = (StateMachine::default(), Model(vec![Map::new(), Map::new()]));
        LEASES[1..].iter().for_each(|lease| grant(&mut state, *lease));
        for _ in 0..150 {
            match rng.below(20) {
                0 => {
                    let revision = i64::try_from(rng.below(model.0.len() as u64)).unwrap();
                    let is_new = revision > state.keys().compacted();
                    let (reply, _) = apply(&mut state, &Command::CompactKeys { revision });
                    assert_eq!(reply == Reply::Done, is_new, "{reply:?}");
                }
                1 => {
                    let lease = rng.pick(&LEASES[1..]);
                    let end = match rng.below(2) {
                        0 => Command::RevokeLease { lease },
                        _ => Command::EndSession { session: lease, reason: EndReason::Expired },
                    };
                    assert_eq!(apply(&mut state, &end).0, Reply::Done);
                    model.end(lease);
                    grant(&mut state, lease);
                }
                2 => {
                    let mut copy = Vec::new();
                    state.write_snapshot(&mut copy).unwrap();
                    state = StateMachine::read_snapshot(&mut &copy[..]).unwrap();
                }
                _ => {
                    let txn = txn(&mut rng, 0);
                    let expected = model.run(&txn);
                    match apply_checking_cost(&mut state, txn) {
                        Reply::Keys(reply) => {
                            let mut all = Vec::new();
                            seen(&reply, &mut all);
                            assert_eq!(Some(all), expected, "seed {seed}");
                        }
                        Reply::Refused(Refusal::Keys(KeyError::NoSuchKey)) => {
                            assert_eq!(expected, None);
                        }
                        other => panic!("{other:?}"),
                    }
                }
            }
            state.check().unwrap();
            let keys = state.keys();
            assert_eq!(usize::try_from(keys.revision()).unwrap(), model.0.len() - 1);
            let oldest = keys.compacted().max(1);
            let later = u64::try_from(keys.revision() - oldest).unwrap();
            let revision = oldest + i64::try_from(rng.below(later + 1)).unwrap();
            let range = range(&mut rng);
            let selected = keys.select(&KeySelect { revision, ..KeySelect::all(range) });
            let selected: Vec<_> = selected.unwrap().keys.iter().map(shown).collect();
            let map = &model.0[usize::try_from(revision).unwrap()];
            assert_eq!(selected, Model::all(map, range), "seed {seed}, revision {revision}");
            check_changes(&state, &model, revision + 1);
            let changes = keys.changes(KeyPlace::first_of(revision));
            let changes: Vec<_> = changes.filter(|it| range.contains(&it.key)).collect();
            if let Some(too_few) = changes.len().checked_sub(1) {
                assert_eq!(keys.changes_in(range, revision, too_few), None);
            }
            assert_eq!(keys.changes_in(range, revision, usize::MAX), Some(changes), "seed {seed}");
        }
    }
}

#[test]
fn range_query_applies_limits_filters_and_sorting() {
    let mut state = StateMachine::default();
    for (key, value) in [(b"a", b"3"), (b"b", b"1"), (b"c", b"2"), (b"a", b"4")] {
        let value = Some(&value[..]);
        let put = KeyPut { key, value, lease: Some(SessionId(0)), wants_previous: false };
        let txn = KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() };
        apply(&mut state, &Command::Keys(txn));
    }
    let all = KeySelect::all(KeyRange { start: b"a", end: KeyRange::OPEN });
    let names = |select: KeySelect<'_>| {
        let Selected { keys, has_more, count, .. } = state.keys().select(&select).unwrap();
        let names = keys.iter().map(|key| char::from(key.key[0])).collect::<String>();
        (names, has_more, count)
    };
    let expected = |names: &str, has_more| (names.to_owned(), has_more, 3);
    assert_eq!(names(all.clone()), expected("abc", false));
    assert_eq!(names(KeySelect { limit: 2, ..all.clone() }), expected("ab", true));
    assert_eq!(names(KeySelect { limit: 3, ..all.clone() }), expected("abc", false));
    assert_eq!(names(KeySelect { count_only: true, ..all.clone() }), expected("", false));
    assert_eq!(names(KeySelect { modified: (3, 4), ..all.clone() }), expected("bc", false));
    assert_eq!(names(KeySelect { created: (0, 3), limit: 1, ..all.clone() }), expected("a", true));
    for (by, order) in [
        (KeyField::Key, "cba"),
        (KeyField::Value, "acb"),
        (KeyField::Modified, "acb"),
        (KeyField::Created, "cba"),
        (KeyField::Version, "abc"),
    ] {
        let descending = KeySelect { by, order: KeyOrder::Descending, ..all.clone() };
        assert_eq!(names(descending.clone()), expected(order, false), "{by:?}");
        assert_eq!(
            names(KeySelect { limit: 1, ..descending }),
            expected(&order[..1], true),
            "{by:?}"
        );
    }
}

#[test]
fn sessions_and_leases_are_not_interchangeable() {
    let mut state = StateMachine::default();
    apply(&mut state, &crate::test_support::open(A));
    let put =
        |lease| KeyPut { key: b"a", value: Some(b""), lease: Some(lease), wants_previous: false };
    let txn = |lease| KeyTxn { then: vec![KeyOp::Put(put(lease))], ..KeyTxn::default() };
    let refused = |error| Reply::Refused(Refusal::Keys(error));
    let (reply, _) = apply(&mut state, &Command::Keys(txn(A)));
    assert_eq!(reply, refused(KeyError::NoSuchLease));
    let (reply, _) = apply(&mut state, &Command::RevokeLease { lease: A });
    assert_eq!(reply, refused(KeyError::NoSuchLease));
    let lease = SessionId(7);
    grant(&mut state, lease);
    assert_eq!(state.authenticate(lease, &crate::Secret([0; 16])), Some(false));
    let grant = Command::GrantLease { lease, seconds: 1, owner: OwnerRef::default() };
    assert_eq!(apply(&mut state, &grant).0, refused(KeyError::LeaseExists));
}

/// A restore must force clients to resynchronize if they saw revisions newer than the backup.
#[test]
fn restore_advances_the_etcd_revision_and_compacts_older_revisions() {
    let mut state = StateMachine::default();
    grant(&mut state, SessionId(7));
    for (key, lease) in [(b"a", SessionId(0)), (b"b", SessionId(7))] {
        let put = KeyPut { key, value: Some(b"1"), lease: Some(lease), wants_previous: false };
        let txn = KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() };
        apply(&mut state, &Command::Keys(txn));
    }
    let mut restored = state.restored(crate::ClusterId(1), None, crate::Stamp(0));
    while restored.keys().is_to_sweep() {
        apply(&mut restored, &Command::SweepKeys);
    }
    restored.check().unwrap();
    let keys = restored.keys();
    assert!(keys.revision() > 1_000_000_000 && keys.compacted() == keys.revision());
    let all = KeySelect::all(KeyRange { start: b"a", end: KeyRange::OPEN });
    assert_eq!(keys.select(&all).unwrap().count, 1);
    let old = KeySelect { revision: 3, ..all };
    assert_eq!(keys.select(&old), Err(KeyError::Compacted));
}
