//! Request validation that does not depend on stored keys. Checks run in the same order as in etcd.

use std::collections::{BTreeMap, BTreeSet};

use lockkeeper_core::KeyRange;
use lockkeeper_wire::etcd::{self as wire, compare, range_request, request_op::Request};
use tonic::{Code, Status};

use crate::protocols::etcd::{convert, errors};

/// Maximum number of conditions and operations in a transaction, including all nested branches,
/// unless `etcd_txn_ops_max` allows more in a flat transaction.
const TOTAL_OPS_MAX: usize = 16_384;

pub(crate) fn range(range: &wire::RangeRequest) -> Result<(), Status> {
    key(&range.key)?;
    let is_order = range_request::SortOrder::try_from(range.sort_order).is_ok();
    let is_target = range_request::SortTarget::try_from(range.sort_target).is_ok();
    if is_order && is_target { Ok(()) } else { Err(errors::invalid("invalid sort option")) }
}

pub(crate) fn put(put: &wire::PutRequest) -> Result<(), Status> {
    key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(errors::invalid("value is provided"));
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(errors::invalid("lease is provided"));
    }
    Ok(())
}

pub(crate) fn delete_range(delete: &wire::DeleteRangeRequest) -> Result<(), Status> {
    key(&delete.key)
}

/// Decodes an enum field. The generated getters would replace an unknown value with the default.
pub(crate) fn known<E: TryFrom<i32>>(value: i32, field: &str) -> Result<E, Status> {
    E::try_from(value).map_err(|_| errors::invalid(&format!("unknown {field} {value}")))
}

fn condition(condition: &wire::Compare) -> Result<(), Status> {
    key(&condition.key)?;
    known::<compare::CompareResult>(condition.result, "compare result")?;
    known::<compare::CompareTarget>(condition.target, "compare target").map(drop)
}

fn key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(errors::invalid("key is not provided")) } else { Ok(()) }
}

pub(crate) fn txn(txn: &wire::TxnRequest, ops_max: usize) -> Result<(), Status> {
    if total_ops(txn) > TOTAL_OPS_MAX.max(ops_max.saturating_mul(3)) {
        return Err(errors::invalid("too many operations in txn request"));
    }
    ops(txn, ops_max)?;
    writes(&txn.success)?;
    writes(&txn.failure)?;
    Ok(())
}

fn total_ops(txn: &wire::TxnRequest) -> usize {
    let of_op = |op: &wire::RequestOp| match &op.request {
        Some(Request::RequestTxn(inner)) => 1 + total_ops(inner),
        _ => 1,
    };
    txn.compare.len() + txn.success.iter().chain(&txn.failure).map(of_op).sum::<usize>()
}

fn ops(txn: &wire::TxnRequest, ops_max: usize) -> Result<(), Status> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let Some(left) = ops_max.checked_sub(count) else {
        return Err(errors::invalid("too many operations in txn request"));
    };
    txn.compare.iter().try_for_each(condition)?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(it)) => range(it),
        Some(Request::RequestPut(it)) => put(it),
        Some(Request::RequestDeleteRange(it)) => delete_range(it),
        Some(Request::RequestTxn(inner)) => ops(inner, left),
        None => Err(errors::invalid("key not found")),
    })
}

/// The keys that one branch writes, and the ranges that it deletes.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// The keys that are deleted individually.
    deleted_keys: BTreeSet<&'a [u8]>,
    /// The deleted ranges as a map from start to end. Overlapping ranges are merged.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Writes<'a> {
    fn delete(&mut self, KeyRange { mut start, mut end }: KeyRange<'a>) {
        if end.is_empty() {
            self.deleted_keys.insert(start);
        }
        // As in etcd, this check treats an open-ended range as empty.
        if start >= end {
            return;
        }
        while let Some((&from, &to)) = self.deleted_ranges.range(..=end).next_back()
            && to >= start
        {
            self.deleted_ranges.remove(from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.deleted_ranges.insert(start, end);
    }

    fn add_deletes(&mut self, other: Self) {
        self.deleted_keys.extend(other.deleted_keys);
        for (start, end) in other.deleted_ranges {
            self.delete(KeyRange { start, end });
        }
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), Status> {
        let range = self.deleted_ranges.range(..=key).next_back();
        let is_deleted =
            self.deleted_keys.contains(key) || range.is_some_and(|(_, end)| key < *end);
        if is_deleted || !self.puts.insert(key) {
            return Err(errors::invalid("duplicate key given in txn request"));
        }
        Ok(())
    }
}

/// Checks that no key is written twice. Only one branch of a nested transaction runs, so its two
/// branches may write the same key.
fn writes(ops: &[wire::RequestOp]) -> Result<Writes<'_>, Status> {
    let mut all = Writes::default();
    let requests = || ops.iter().filter_map(|op| op.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            all.delete(convert::range(&delete.key, &delete.range_end));
        }
    }
    for request in requests() {
        if let Request::RequestTxn(inner) = request {
            let (then, otherwise) = (writes(&inner.success)?, writes(&inner.failure)?);
            then.puts.iter().try_for_each(|key| all.put(key))?;
            otherwise.puts.difference(&then.puts).try_for_each(|key| all.put(key))?;
            all.add_deletes(then);
            all.add_deletes(otherwise);
        }
    }
    for request in requests() {
        if let Request::RequestPut(put) = request {
            all.put(&put.key)?;
        }
    }
    Ok(all)
}

/// Whether a read-only transaction may be served from local, possibly stale, state.
pub(crate) fn is_serializable(txn: &wire::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        Some(Request::RequestTxn(inner)) => is_serializable(inner),
        _ => true,
    })
}

pub(crate) fn lease_seconds(requested: i64) -> Result<u64, Status> {
    let seconds = u64::try_from(requested).unwrap_or(0).max(1);
    if seconds > lockkeeper_core::LEASE_S_MAX {
        return Err(errors::status(Code::OutOfRange, "too large lease TTL"));
    }
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_conflicts_with_exactly_the_keys_in_the_deleted_ranges() {
        let bounds: [&[u8]; 7] = [b"", b"\0", b"b", b"c", b"d", b"e", b"f"];
        let ranges =
            || bounds[1..].iter().flat_map(|start| bounds.map(|end| KeyRange { start, end }));
        for (one, other) in ranges().flat_map(|one| ranges().map(move |other| (one, other))) {
            for key in [&b"a"[..], b"b", b"bb", b"c", b"cc", b"d", b"dd", b"e", b"f"] {
                let mut writes = Writes::default();
                writes.delete(one);
                writes.delete(other);
                let covers = |it: KeyRange<'_>| it.end != KeyRange::OPEN && it.contains(key);
                assert_eq!(writes.put(key).is_err(), covers(one) || covers(other));
            }
        }
    }
}
