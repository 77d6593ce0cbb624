//! The budget of an etcd transaction.
//!
//! The cost is computed before anything changes, and only from replicated state, so every replica
//! reaches the same decision. It is an upper bound: keys that an earlier operation of the same
//! transaction deletes or overwrites are still counted. The weights are part of
//! [`FeatureLevel::KEY_BUDGETS`](crate::FeatureLevel::KEY_BUDGETS), and must not change.

use super::{KeyAttribute, KeyError, KeyField, KeyOp, KeyPut, KeyRange, KeySelect, KeyTxn, Keys};
use crate::{TXN_REPLY_BYTES_MAX, TXN_WORK_MAX};

/// The work of looking up the start of an operation's range.
const OP_WORK: u64 = 16;

/// The work of deleting one key.
const DELETE_WORK: u64 = 10;

/// The factor by which sorting, or finding an old version, increases the work of visiting a key.
const SLOW_FACTOR: u64 = 8;

/// Comparing this many bytes counts as one unit of work.
const BYTES_PER_WORK: usize = 512;

/// The size of a key's metadata in a response, in bytes.
const ITEM_BYTES: u64 = 128;

/// The cost of a transaction, or a limit for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCost {
    /// The amount of work. One unit is a visit to one short key.
    pub work: u64,
    /// The size of the response, in bytes.
    pub bytes: u64,
}

impl KeyCost {
    /// The highest cost of a transaction.
    pub const MAX: Self = Self { work: TXN_WORK_MAX, bytes: TXN_REPLY_BYTES_MAX };
}

impl Keys {
    /// Returns the cost of running `txn` now. The time that this takes is bounded by `limit`.
    ///
    /// # Errors
    ///
    /// Returns [`KeyError::OverBudget`] if the cost exceeds `limit`.
    pub fn cost(&self, txn: &KeyTxn<'_>, limit: KeyCost) -> Result<KeyCost, KeyError> {
        self.measure(txn, limit, false)
    }

    /// Like [`Self::cost`], but counts all branches, because the conditions may have other results
    /// by the time the transaction is applied.
    ///
    /// # Errors
    ///
    /// Returns [`KeyError::OverBudget`] if the cost exceeds `limit`.
    pub fn cost_of_all_branches(
        &self,
        txn: &KeyTxn<'_>,
        limit: KeyCost,
    ) -> Result<KeyCost, KeyError> {
        self.measure(txn, limit, true)
    }

    fn measure(
        &self,
        txn: &KeyTxn<'_>,
        limit: KeyCost,
        all_branches: bool,
    ) -> Result<KeyCost, KeyError> {
        let (used, written) = (KeyCost::default(), Vec::new());
        let mut meter = Meter { keys: self, limit, all_branches, used, written, has_writes: false };
        meter.txn(txn)?;
        Ok(meter.used)
    }
}

/// A key that an operation visits.
#[derive(Clone, Copy)]
struct Item {
    key_bytes: usize,
    value_bytes: usize,
    /// Whether the operation reads an older version than the latest one.
    is_old: bool,
    /// Whether the key exists and passes the operation's filters.
    is_wanted: bool,
}

impl Item {
    fn reply_bytes(self, keys_only: bool) -> u64 {
        ITEM_BYTES + (self.key_bytes + if keys_only { 0 } else { self.value_bytes }) as u64
    }
}

fn compare_work(bytes: usize) -> u64 {
    1 + (bytes / BYTES_PER_WORK) as u64
}

struct Meter<'a> {
    keys: &'a Keys,
    limit: KeyCost,
    all_branches: bool,
    used: KeyCost,
    /// The keys that earlier operations write, each with the length of its value.
    written: Vec<(&'a [u8], usize)>,
    /// Whether an earlier operation writes or deletes keys.
    has_writes: bool,
}

impl<'a> Meter<'a> {
    fn charge(&mut self, work: u64, bytes: u64) -> Result<(), KeyError> {
        self.used.work += work;
        self.used.bytes += bytes;
        let is_within = self.used.work <= self.limit.work && self.used.bytes <= self.limit.bytes;
        if is_within { Ok(()) } else { Err(KeyError::OverBudget) }
    }

    fn txn(&mut self, txn: &'a KeyTxn<'_>) -> Result<(), KeyError> {
        for condition in &txn.conditions {
            let value = match condition.attribute {
                KeyAttribute::Value(value) => value.len(),
                _ => 0,
            };
            self.charge(OP_WORK, 0)?;
            for version in self.keys.newest_in(condition.range, false) {
                self.charge(compare_work(version.key.len() + value.min(version.value.len())), 0)?;
            }
        }
        let has_held = txn.conditions.iter().all(|condition| self.keys.holds(condition));
        let other = if self.all_branches { txn.branch(!has_held) } else { &[] };
        txn.branch(has_held).iter().chain(other).try_for_each(|op| {
            self.charge(OP_WORK, ITEM_BYTES)?;
            self.has_writes |= matches!(op, KeyOp::Put(_) | KeyOp::Delete { .. });
            match op {
                KeyOp::Select(select) => self.select(select),
                KeyOp::Put(put) => self.put(put),
                KeyOp::Delete { range, wants_previous } => self.delete(*range, *wants_previous),
                KeyOp::Txn(inner) => self.txn(inner),
            }
        })
    }

    fn put(&mut self, put: &'a KeyPut<'_>) -> Result<(), KeyError> {
        let mut old = 0;
        if put.wants_previous || put.value.is_none() {
            self.visit(&KeySelect::all(KeyRange::one(put.key)), |_, item| {
                old = old.max(item.value_bytes);
                Ok(())
            })?;
        }
        let value = put.value.map_or(old, <[u8]>::len);
        let previous = if put.wants_previous { put.key.len() + old } else { 0 };
        self.written.push((put.key, value));
        self.charge(OP_WORK, previous as u64)
    }

    fn delete(&mut self, range: KeyRange<'_>, wants_previous: bool) -> Result<(), KeyError> {
        self.visit(&KeySelect::all(range), |meter, item| {
            let bytes = if wants_previous { item.reply_bytes(false) } else { 0 };
            meter.charge(DELETE_WORK * compare_work(item.key_bytes), bytes)
        })
    }

    fn select(&mut self, select: &KeySelect<'_>) -> Result<(), KeyError> {
        // The transaction will fail with a more specific error.
        if self.keys.readable(select.revision).is_err() {
            return Ok(());
        }
        let is_sorted = select.is_sorted() && !select.count_only;
        let limit = if select.limit == 0 { u64::MAX } else { select.limit as u64 };
        let (mut count, mut total, mut first, mut largest) = (0, 0, 0, 0);
        self.visit(select, |meter, item| {
            let is_by_value = is_sorted && select.by == KeyField::Value;
            let compared = item.key_bytes + if is_by_value { item.value_bytes } else { 0 };
            let is_slow = item.is_old || (is_sorted && limit > 1);
            if item.is_wanted && !select.count_only {
                let bytes = item.reply_bytes(select.keys_only);
                count += 1;
                total += bytes;
                first += if count <= limit { bytes } else { 0 };
                largest = largest.max(bytes);
            }
            meter.charge(compare_work(compared) * if is_slow { SLOW_FACTOR } else { 1 }, 0)
        })?;
        // Sorting and earlier operations can change which keys are within the limit.
        let is_in_order = !is_sorted && !self.has_writes;
        let bytes = if is_in_order { first } else { total.min(limit.saturating_mul(largest)) };
        self.charge(0, bytes)
    }

    /// Calls `each` for every key that `select` may visit, including those written earlier.
    fn visit(
        &mut self,
        select: &KeySelect<'_>,
        mut each: impl FnMut(&mut Self, Item) -> Result<(), KeyError>,
    ) -> Result<(), KeyError> {
        let keys = self.keys;
        let revision = keys.readable(select.revision)?;
        for newest in keys.newest_in(select.range, revision <= keys.revision) {
            let version = keys.as_of(newest, revision);
            let item = Item {
                key_bytes: newest.key.len(),
                value_bytes: version.map_or(0, |version| version.value.len()),
                is_old: newest.place.revision > revision,
                is_wanted: version.is_some_and(|version| select.wants(version)),
            };
            each(self, item)?;
        }
        for at in 0..self.written.len() {
            let (key, value_bytes) = self.written[at];
            self.charge(compare_work(key.len()), 0)?;
            if select.range.contains(key) {
                each(
                    self,
                    Item { key_bytes: key.len(), value_bytes, is_old: false, is_wanted: true },
                )?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::apply;
    use crate::{
        Command, FeatureLevel, KeyCondition, Refusal, Relation, Reply, SessionId, Stamp,
        StateMachine,
    };

    const ALL: KeyRange<'_> = KeyRange { start: b"k", end: b"l" };
    const OVER_BUDGET: Reply = Reply::Refused(Refusal::Keys(KeyError::OverBudget));

    fn put<'a>(key: &'a [u8], value: &'a [u8]) -> KeyOp<'a> {
        let lease = Some(SessionId(0));
        KeyOp::Put(KeyPut { key, value: Some(value), lease, wants_previous: false })
    }

    fn txn(then: Vec<KeyOp<'_>>) -> KeyTxn<'_> {
        KeyTxn { then, ..KeyTxn::default() }
    }

    fn filled(level: FeatureLevel, count: usize, value: &[u8]) -> StateMachine {
        let mut state = StateMachine::default();
        apply(&mut state, &Command::RaiseFeatureLevel { to: level });
        let keys: Vec<_> = (0..count).map(|at| format!("k{at}")).collect();
        let puts = keys.iter().map(|key| put(key.as_bytes(), value)).collect();
        apply(&mut state, &Command::Keys(txn(puts)));
        assert_eq!(state.keys().len(), count);
        state
    }

    /// A put and 46,656 reads of all keys.
    fn huge() -> Command<'static> {
        let nest = |op| KeyOp::Txn(txn(vec![op; 36]));
        let reads = nest(nest(nest(KeyOp::Select(KeySelect::all(ALL)))));
        Command::Keys(txn(vec![put(b"x", b""), reads]))
    }

    #[test]
    fn transaction_over_the_budget_changes_nothing() {
        let mut state = filled(FeatureLevel::KEY_BUDGETS, 8_000, b"");
        let count = KeyOp::Select(KeySelect { count_only: true, ..KeySelect::all(ALL) });
        let attribute = KeyAttribute::Version(1);
        let condition = KeyCondition { range: ALL, relation: Relation::Equal, attribute };
        let value = vec![0; 1 << 20];
        let with_put = |value, op, count| {
            Command::Keys(txn([vec![put(b"x", value)], vec![op; count]].concat()))
        };
        for command in [
            huge(),
            with_put(b"", count, 300),
            with_put(b"", KeyOp::Delete { range: ALL, wants_previous: false }, 30),
            with_put(&value, KeyOp::Select(KeySelect::all(KeyRange::one(b"x"))), 200),
            Command::Keys(KeyTxn { conditions: vec![condition; 300], ..txn(vec![put(b"x", b"")]) }),
        ] {
            assert_eq!(apply(&mut state, &command).0, OVER_BUDGET);
            state.apply_without_reply(Stamp(0), &command, &mut Vec::new());
            assert_eq!((state.keys().revision(), state.keys().len()), (2, 8_000));
        }
    }

    #[test]
    fn transaction_logged_before_budgets_keeps_its_effects_without_building_a_response() {
        let mut origin = filled(FeatureLevel::BASE, 8_000, b"");
        let mut replica = origin.clone();
        assert_eq!(apply(&mut origin, &huge()).0, Reply::Done);
        replica.apply_without_reply(Stamp(0), &huge(), &mut Vec::new());
        for state in [origin, replica] {
            assert_eq!(state.keys().get(b"x").map(|it| it.place.revision), Some(3));
        }
    }

    #[test]
    fn branch_that_is_not_selected_counts_only_on_request() {
        let state = filled(FeatureLevel::KEY_BUDGETS, 8_000, b"");
        let Command::Keys(huge) = huge() else { unreachable!() };
        let txn = KeyTxn { otherwise: huge.then, ..KeyTxn::default() };
        assert_eq!(state.keys().cost(&txn, KeyCost::MAX), Ok(KeyCost::default()));
        assert!(state.keys().cost_of_all_branches(&txn, KeyCost::MAX).is_err());
    }

    #[test]
    fn only_returned_values_count_towards_the_response_size() {
        let state = filled(FeatureLevel::KEY_BUDGETS, 100, &[0; 10_000]);
        let bytes = |select| {
            state.keys().cost(&txn(vec![KeyOp::Select(select)]), KeyCost::MAX).unwrap().bytes
        };
        let all = || KeySelect::all(ALL);
        assert!(bytes(all()) > 1_000_000);
        assert!(bytes(KeySelect { limit: 1, by: KeyField::Created, ..all() }) < 11_000);
        assert!(bytes(KeySelect { limit: 2, ..all() }) < 21_000);
        assert!(bytes(KeySelect { keys_only: true, ..all() }) < 14_000);
        assert!(bytes(KeySelect { count_only: true, ..all() }) < 200);
        assert!(bytes(KeySelect { modified: (3, 0), ..all() }) < 200);
    }
}
