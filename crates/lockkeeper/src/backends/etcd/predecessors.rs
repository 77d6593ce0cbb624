//! Reads only the part of a long queue that decides whether one entry is granted.
//!
//! Omitting entries can make a waiter look granted, but never the reverse. A partial queue is
//! therefore used only if it blocks the entry, or if the omitted entries are known not to.

use lockkeeper_wire::etcd::range_request::{SortOrder, SortTarget};
use lockkeeper_wire::etcd::{KeyValue, RangeRequest, RangeResponse};

use super::client::Client;
use super::listing::{entry, first_keys, load_values, nesting};
use super::requests::revision_of;
use crate::backends::{BackendError, LockQueue, queue};
use crate::views::Mode;

/// The number of keys that a reader examines, and the maximum for a semaphore.
const WINDOW_KEYS: (i64, i64) = (32, 1_024);

/// Returns whether the first page of a lock's keys shows a long queue. To sort, etcd loads every
/// value under the prefix, so the keys must not be other data.
pub(super) fn is_long(lock: &str, first: &RangeResponse) -> bool {
    first.more && first.kvs.iter().all(|kv| nesting(lock, &kv.key).is_none())
}

/// Reads the queue on behalf of the entry with the key `own`, which has the creation revision
/// `created`. Returns `None` if the caller must list the whole queue.
pub(super) async fn read(
    client: &Client,
    lock: &str,
    (own, mode): (&str, Mode),
    created: i64,
) -> Result<Option<LockQueue>, BackendError> {
    let sorted = |order: SortOrder, limit, revision| RangeRequest {
        revision,
        max_create_revision: created,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..first_keys(lock, limit)
    };
    let limit = match mode {
        Mode::Exclusive => 2,
        Mode::Shared => WINDOW_KEYS.0,
        Mode::Permits { of, .. } => (i64::from(of) + 2).min(WINDOW_KEYS.1),
    };
    let RangeResponse { kvs: mut keys, more, count, header } =
        client.range(sorted(SortOrder::Descend, limit, 0)).await?;
    let revision = revision_of(header);
    // A reader rewrites its key when it is granted, which shows that only readers precede it.
    let is_rewritten = |kv: &KeyValue| kv.mod_revision > kv.create_revision;
    let follows_reader = mode == Mode::Shared && keys.iter().skip(1).any(is_rewritten);
    if more && mode == Mode::Shared && !follows_reader {
        // Many readers can wait for one writer.
        keys.extend(client.range(sorted(SortOrder::Ascend, 1, revision)).await?.kvs);
    }
    let is_nested = keys.iter().any(|kv| nesting(lock, &kv.key).is_some());
    if is_nested || keys.first().is_none_or(|newest| newest.key != own.as_bytes()) {
        return Ok(None);
    }
    let (revision, at) = (revision.cast_unsigned(), keys.len() - 1);
    let others = usize::try_from(count).unwrap_or(0).saturating_sub(keys.len());
    let mut queue = LockQueue {
        lock: lock.to_owned(),
        entries: keys.iter().rev().map(|kv| entry(kv, revision)).collect(),
        revision,
        omitted: if more { others } else { 0 },
    };
    if mode != Mode::Exclusive {
        load_values(client, &mut queue, &(0..at).collect::<Vec<_>>()).await?;
    }
    queue.entries[at].mode = mode;
    let is_decided = !more || follows_reader || !queue::is_granted(&queue.entries, at);
    Ok(is_decided.then_some(queue))
}
