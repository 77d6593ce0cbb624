//! Reads a lock's queue from etcd in pages.
//!
//! The listing contains keys only, and skips nested prefixes. Values are read only for Lockkeeper's
//! own entries, so unrelated data under the lock's prefix is never transferred.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockkeeper_wire::etcd::{KeyValue, RangeRequest};

use super::client::Client;
use super::requests::{end_of, revision_of, successor};
use crate::backends::value;
use crate::backends::{BackendError, EntryMetadata, LockQueue, QueueEntry};
use crate::views::Mode;

/// The number of keys in the first page and in later pages. The first page is small, because etcd
/// loads the values even if it returns only keys.
const PAGE_KEYS: (i64, i64) = (128, 1_024);
/// The maximum number of values in one response. etcd allows 128 operations in a transaction.
const VALUES_MAX: usize = 128;
/// The maximum number of keys directly under a lock's prefix.
const ENTRIES_MAX: usize = 100_000;

/// The keys directly under a lock's prefix, at one revision.
struct Listing {
    /// The keys in key order, without values.
    keys: Vec<KeyValue>,
    /// The indices of the keys that do not directly follow the previous key in the store.
    gaps: Vec<usize>,
    revision: i64,
}

/// Reads a lock's queue. `own` is the key and the mode of the entry on whose behalf it is read.
pub(super) async fn read_queue(
    client: &Client,
    lock: &str,
    own: Option<(String, Mode)>,
) -> Result<LockQueue, BackendError> {
    let listing = list(client, lock).await?;
    let mut keys: Vec<&KeyValue> = listing.keys.iter().collect();
    keys.sort_by_key(|kv| kv.create_revision);
    let revision = listing.revision.cast_unsigned();
    let entries = keys.iter().map(|kv| entry(kv, revision)).collect();
    let mut queue = LockQueue { lock: lock.to_owned(), entries, revision };
    let own = own.and_then(|(key, mode)| {
        Some((queue.entries.iter().position(|entry| entry.names[0] == key)?, mode))
    });
    let before = own.map_or(keys.len(), |(at, _)| at);
    if before > 0 {
        let mut needs_modes = own.is_some_and(|(_, mode)| mode != Mode::Exclusive);
        if !needs_modes {
            load_values(client, &mut queue, &[0]).await?;
            needs_modes = queue.entries[0].mode != Mode::Exclusive;
        }
        if needs_modes && queue.entries[..before].iter().any(lacks_value) {
            let values = values_up_to(client, &listing, keys[before - 1].create_revision).await?;
            apply_values(&mut queue.entries[..before], &values);
        }
    }
    if let Some((at, mode)) = own {
        queue.entries[at].mode = mode;
    }
    Ok(queue)
}

/// Loads the modes and metadata of the Lockkeeper entries at the given indices.
pub(super) async fn load_values(
    client: &Client,
    queue: &mut LockQueue,
    indices: &[usize],
) -> Result<(), BackendError> {
    let missing = indices.iter().map(|at| &queue.entries[*at]).filter(|entry| lacks_value(entry));
    let keys: Vec<Bytes> = missing.map(|entry| entry.names[0].clone().into()).collect();
    for keys in keys.chunks(VALUES_MAX) {
        apply_values(&mut queue.entries, &client.get_all(keys.to_vec()).await?);
    }
    Ok(())
}

async fn list(client: &Client, lock: &str) -> Result<Listing, BackendError> {
    let prefix = format!("{lock}/");
    let mut listing = Listing { keys: Vec::new(), gaps: Vec::new(), revision: 0 };
    let (mut key, mut limit) = (Bytes::from(prefix.clone()), PAGE_KEYS.0);
    loop {
        let (range_end, revision) = (end_of(&prefix), listing.revision);
        let range = RangeRequest { key: key.clone(), range_end, limit, ..Default::default() };
        let page = client.range(RangeRequest { revision, keys_only: true, ..range }).await?;
        if revision == 0 {
            listing.revision = revision_of(page.header);
        }
        let is_last = !page.more || page.kvs.is_empty();
        for kv in page.kvs {
            match kv.key.iter().skip(prefix.len()).position(|byte| *byte == b'/') {
                Some(slash) => {
                    key = end_of(&kv.key[..=prefix.len() + slash]);
                    if listing.gaps.last() != Some(&listing.keys.len()) {
                        listing.gaps.push(listing.keys.len());
                    }
                }
                None => {
                    key = successor(&kv.key);
                    listing.keys.push(kv);
                }
            }
        }
        if is_last {
            return Ok(listing);
        }
        if listing.keys.len() > ENTRIES_MAX {
            return Err(BackendError::Refused(format!(
                "etcd has more than {ENTRIES_MAX} keys directly under {prefix:?}; choose another \
                 lock name"
            )));
        }
        limit = PAGE_KEYS.1;
    }
}

/// Reads the values of all Lockkeeper entries that were created at or before `created`. Adjacent
/// entries are read as one range.
async fn values_up_to(
    client: &Client,
    listing: &Listing,
    created: i64,
) -> Result<Vec<KeyValue>, BackendError> {
    let mut runs: Vec<Vec<&KeyValue>> = vec![Vec::new()];
    for (at, kv) in listing.keys.iter().enumerate() {
        let is_ours = owner(kv).is_some();
        let is_full = runs.last().is_some_and(|run| run.len() == VALUES_MAX);
        if !is_ours || is_full || listing.gaps.binary_search(&at).is_ok() {
            runs.push(Vec::new());
        }
        if let Some(run) = runs.last_mut().filter(|_| is_ours) {
            run.push(kv);
        }
    }
    let mut values = Vec::new();
    for mut run in runs {
        run.retain(|kv| kv.create_revision <= created);
        let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
        let (key, range_end, revision) =
            (first.key.clone(), successor(&last.key), listing.revision);
        let range = RangeRequest { key, range_end, revision, ..Default::default() };
        values.extend(client.range(range).await?.kvs);
    }
    Ok(values)
}

/// Returns the lease and the request number from the key of a Lockkeeper entry.
fn owner(kv: &KeyValue) -> Option<(u64, u64)> {
    let name = kv.key.rsplit(|byte| *byte == b'/').next()?;
    let (lease, number) = str::from_utf8(name).ok()?.split_once('-')?;
    let of = (u64::from_str_radix(lease, 16).ok()?, u64::from_str_radix(number, 16).ok()?);
    (kv.lease != 0).then_some(of)
}

/// Builds an entry without its value. The fencing token is the store's revision, because that is at
/// least the revision at which the previous holder's key was deleted. The key's creation revision
/// could be lower than the token of a client that uses the store's revision.
fn entry(kv: &KeyValue, revision: u64) -> QueueEntry {
    QueueEntry {
        names: vec![String::from_utf8_lossy(&kv.key).into_owned()],
        of: owner(kv),
        mode: Mode::Exclusive,
        token: revision,
        is_persistent: kv.lease == 0,
        metadata: EntryMetadata::default(),
    }
}

fn lacks_value(entry: &QueueEntry) -> bool {
    entry.of.is_some() && entry.metadata.since_ms == 0
}

fn apply_values(entries: &mut [QueueEntry], values: &[KeyValue]) {
    let values: BTreeMap<&[u8], &[u8]> = values.iter().map(|kv| (&*kv.key, &*kv.value)).collect();
    for entry in entries {
        if let Some(value) = values.get(entry.names[0].as_bytes()).and_then(|it| value::read(it)) {
            (entry.mode, entry.metadata) = value;
        }
    }
}
