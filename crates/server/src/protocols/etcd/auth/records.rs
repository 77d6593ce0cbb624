//! Protects the run-once records that `etcd://` clients store as keys.
//!
//! A record contains a job's output, so reading it requires `write`, as in the native protocol. The
//! etcd API cannot withhold part of a value, so the whole request is denied.

use lockkeeper_core::{KeyOp, KeyRange, KeyTxn, Right, StateMachine};

use super::denial;
use crate::auth::Principal;

/// The keys with the prefix `lockkeeper-once/`.
const RECORDS: KeyRange<'static> =
    KeyRange { start: b"lockkeeper-once/", end: b"lockkeeper-once0" };

/// Returns the denial if `range` has a current or past record that the client may not write.
pub(super) fn of_range(
    state: &StateMachine,
    client: &Principal,
    range: KeyRange<'_>,
) -> Option<String> {
    let records = if range.is_one() {
        RECORDS.contains(range.start).then_some(range)?
    } else {
        let end = if range.end == KeyRange::OPEN { RECORDS.end } else { range.end };
        let (start, end) = (range.start.max(RECORDS.start), end.min(RECORDS.end));
        (start < end).then_some(KeyRange { start, end })?
    };
    // A search without any steps succeeds only in an empty range.
    if state.keys().changes_in(records, 0, 0).is_some() {
        return None;
    }
    denial::of_range(state, client, Right::Write, records)
}

/// Like [`of_range`], for every range that a transaction reads or compares.
pub(super) fn of_txn(state: &StateMachine, client: &Principal, txn: &KeyTxn<'_>) -> Option<String> {
    let of_op = |op: &KeyOp<'_>| match op {
        KeyOp::Select(select) => of_range(state, client, select.range),
        KeyOp::Txn(inner) => of_txn(state, client, inner),
        KeyOp::Put(_) | KeyOp::Delete { .. } => None,
    };
    let of_conditions = txn.conditions.iter().find_map(|it| of_range(state, client, it.range));
    of_conditions.or_else(|| txn.then.iter().chain(&txn.otherwise).find_map(of_op))
}
