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

/// Reads the queue on behalf of the entry with the key `own`, at the revision of `first`, the first
/// page of the lock's keys. Returns `None` if the caller must list the whole queue.
pub(super) async fn read(
    client: &Client,
    lock: &str,
    first: &RangeResponse,
    (own, mode): (&str, Mode),
) -> Result<Option<LockQueue>, BackendError> {
    // To sort, etcd loads every value under the prefix, so this must not be other data.
    let is_entry = |kv: &KeyValue| nesting(lock, &kv.key).is_none();
    if !first.more || !first.kvs.iter().all(is_entry) {
        return Ok(None);
    }
    let revision = revision_of(first.header);
    let get = RangeRequest {
        key: own.to_owned().into(),
        revision,
        keys_only: true,
        ..Default::default()
    };
    let Some(own) = client.range(get).await?.kvs.pop() else { return Ok(None) };
    let sorted = |order: SortOrder, limit| RangeRequest {
        revision,
        max_create_revision: own.create_revision,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..first_keys(lock, limit)
    };
    let limit = match mode {
        Mode::Exclusive => 2,
        Mode::Shared => WINDOW_KEYS.0,
        Mode::Permits { of, .. } => (i64::from(of) + 2).min(WINDOW_KEYS.1),
    };
    let RangeResponse { kvs: mut keys, more, .. } =
        client.range(sorted(SortOrder::Descend, limit)).await?;
    if more {
        // The oldest entry is the holder that the client shows.
        keys.extend(client.range(sorted(SortOrder::Ascend, 1)).await?.kvs);
    }
    keys.reverse();
    if !keys.iter().all(is_entry) || keys.last().is_none_or(|last| last.key != own.key) {
        return Ok(None);
    }
    let (revision, at) = (revision.cast_unsigned(), keys.len() - 1);
    let count = usize::try_from(first.count).unwrap_or(0);
    let mut queue = LockQueue {
        lock: lock.to_owned(),
        entries: keys.iter().map(|kv| entry(kv, revision)).collect(),
        revision,
        omitted: if more { count.saturating_sub(keys.len()) } else { 0 },
    };
    load_values(client, &mut queue, &(0..at).collect::<Vec<_>>()).await?;
    queue.entries[at].mode = mode;
    // A reader rewrites its key when it is granted, which shows that only readers precede it.
    let is_rewritten = |kv: &KeyValue| kv.mod_revision > kv.create_revision;
    let follows_reader = mode == Mode::Shared && keys[1.min(at)..at].iter().any(is_rewritten);
    let is_decided = !more || follows_reader || !queue::is_granted(&queue.entries, at);
    Ok(is_decided.then_some(queue))
}
