//! Run-once records in etcd. A completed record normally has its own lease, which expires it.
//!
//! A job's pauses are in the key that follows its record, so one range reads both. Every write of
//! the pauses also rewrites the record, whose revision is therefore the version of both.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockkeeper_wire::etcd::compare::CompareResult;
use lockkeeper_wire::etcd::{KeyValue, RangeRequest};
use parking_lot::Mutex;

use super::client::Client;
use super::requests::{created, delete, end_of, put, successor, unchanged};
use super::status::{NO_MORE_LEASES, TOO_LARGE};
use crate::backends::{BackendError, EntrySpec, RecordPage, Stored};

/// The key prefix for run-once records. Lock names cannot use this prefix.
const PREFIX: &str = "lockkeeper-once/";
/// What follows a record's key in the key of its pauses. No lock name has a control character, so
/// no other record lies between the two.
const PAUSES_SUFFIX: &str = "\tpauses";
/// The name under which the retention clock is stored. It is not a valid lock name.
pub(super) const CLOCK_NAME: &str = ".";

/// Returns the etcd key of a lock's run-once record.
pub(super) fn key(lock: &str) -> Bytes {
    format!("{PREFIX}{lock}").into()
}

fn pauses_key(lock: &str) -> Bytes {
    format!("{PREFIX}{lock}{PAUSES_SUFFIX}").into()
}

/// Converts the keys of a range to records with their names. Pauses without a record, and the
/// clock, yield empty records, so that a page that has more is never empty.
fn group(kvs: Vec<KeyValue>) -> Vec<(String, Stored)> {
    let mut records: Vec<(String, Stored)> = Vec::new();
    for kv in kvs {
        let name = str::from_utf8(&kv.key).ok().and_then(|key| key.strip_prefix(PREFIX));
        let Some(name) = name else { continue };
        let paused = name.strip_suffix(PAUSES_SUFFIX);
        let name = paused.unwrap_or(name);

        let earlier = records.pop_if(|(last, _)| last == name);
        let (name, mut stored) = earlier.unwrap_or_else(|| (name.to_owned(), Stored::default()));
        if paused.is_some() {
            stored.pauses.value = Some(kv.value.into());
        } else if name != CLOCK_NAME {
            stored.value = Some(kv.value.into());
            stored.version = kv.mod_revision.cast_unsigned();
            stored.lease = kv.lease;
        }
        records.push((name, stored));
    }
    records
}

/// Reads a record and its pauses.
pub(super) async fn read(client: &Client, lock: &str) -> Result<Stored, BackendError> {
    let (key, range_end) = (key(lock), successor(&pauses_key(lock)));
    let range = client.range(RangeRequest { key, range_end, ..Default::default() }).await?;
    let found = group(range.kvs).into_iter().find(|(name, _)| name == lock);
    Ok(found.map(|(_, stored)| stored).unwrap_or_default())
}

/// Replaces or deletes the pauses of the record `stored`, unless it has been written again.
pub(super) async fn write_pauses(
    client: &Client,
    lock: &str,
    stored: &Stored,
    pauses: Option<&[u8]>,
) -> Result<bool, BackendError> {
    let op = match pauses {
        Some(pauses) => put(pauses_key(lock), pauses.to_vec(), 0),
        None => delete(pauses_key(lock)),
    };
    let rewrite = stored.value.clone().map(|value| put(key(lock), value, stored.lease));
    let is_unchanged = unchanged(key(lock), stored.version.cast_signed());
    Ok(client.txn(vec![is_unchanged], rewrite.into_iter().chain([op])).await?.succeeded)
}

/// Reads about `limit` records whose names start with `prefix` and sort after `after`. Reads fewer
/// if they exceed the maximum response size.
pub(super) async fn page(
    client: &Client,
    (prefix, after): (&str, &str),
    mut limit: i64,
) -> Result<RecordPage, BackendError> {
    let start = key(prefix).max(successor(&pauses_key(after)));
    let range_end = end_of(key(prefix));
    if start >= range_end {
        return Ok(RecordPage::default());
    }
    let page = loop {
        let (key, range_end) = (start.clone(), range_end.clone());
        let range = RangeRequest { key, range_end, limit: limit + 1, ..Default::default() };
        match client.range(range).await {
            Err(BackendError::Refused(why)) if why.contains(TOO_LARGE) && limit > 1 => {
                limit = (limit / 8).max(1);
            }
            page => break page?,
        }
    };

    let mut records = group(page.kvs);
    // The pauses of the last record may be the first key of the next page.
    records.pop_if(|(_, last)| page.more && last.pauses.value.is_none());
    Ok(RecordPage { has_more: page.more && !records.is_empty(), records })
}

/// Writes records, and revokes the leases that the writes leave without a key.
#[derive(Default)]
pub(super) struct Writer {
    /// The leases of writes that failed or have an unknown outcome, by session and request number.
    doubtful: Mutex<BTreeMap<(u64, u64), Vec<Doubtful>>>,
}

/// A lease that may be unused, and the key of the record that may use it.
pub(super) type Doubtful = (i64, Bytes);

impl Writer {
    /// Writes a record if it is unchanged, and the queue entry `entry` that received `token`
    /// exists. With `dequeues`, also deletes the entry.
    pub(super) async fn write(
        &self,
        client: &Client,
        spec: &EntrySpec,
        (entry, token): (Bytes, u64),
        stored: Stored,
        dequeues: bool,
    ) -> Result<bool, BackendError> {
        let (key, owner) = (key(&spec.lock), (spec.session, spec.number));
        let keep_ms = stored.keep_ms.filter(|_| stored.value.is_some());
        let random = || getrandom::u64().map_err(|why| BackendError::Refused(why.to_string()));
        let lease = if keep_ms.is_some() { super::lease(random()?) } else { 0 };
        let leases = [stored.lease, lease].into_iter().filter(|lease| *lease != 0);
        self.doubtful.lock().entry(owner).or_default().extend(leases.map(|it| (it, key.clone())));
        let granted = match keep_ms {
            Some(keep_ms) => grant(client, lease, keep_ms).await?,
            None => 0,
        };
        let op = match stored.value {
            Some(value) => put(key.clone(), value, granted),
            None => delete(key.clone()),
        };
        let is_unchanged = unchanged(key, stored.version.cast_signed());
        let mut ops = vec![op];
        if stored.pauses.value.is_some() && !stored.pauses.are_kept {
            ops.push(delete(pauses_key(&spec.lock)));
        }
        ops.extend(dequeues.then(|| delete(entry.clone())));
        let exists = created(entry.clone(), CompareResult::Greater, 0);
        // A late request can recreate the entry, but only at a later revision.
        let is_same = created(entry, CompareResult::Less, token.cast_signed() + 1);
        match client.txn(vec![exists, is_same, is_unchanged], ops).await {
            // The missing lease belongs to the record, so the session may still be alive.
            Err(BackendError::SessionGone) => {
                Err(BackendError::Unreachable("the record's lease expired".to_owned()))
            }
            Ok(response) if response.succeeded => {
                let is_revoked = stored.lease != 0 && revoke_if_empty(client, stored.lease).await;
                if let Some(leases) = self.doubtful.lock().get_mut(&owner) {
                    leases.retain(|(it, _)| *it != lease && !(is_revoked && *it == stored.lease));
                }
                Ok(true)
            }
            response => response.map(|_| false),
        }
    }

    /// Forgets the doubtful leases of one request or of all requests, and returns them.
    pub(super) fn take(&self, session: u64, number: Option<u64>) -> Vec<Doubtful> {
        let requests = (session, number.unwrap_or(0))..=(session, number.unwrap_or(u64::MAX));
        self.doubtful.lock().extract_if(requests, |_, _| true).flat_map(|(_, it)| it).collect()
    }
}

/// Grants a record's lease and returns its ID. Returns 0 if a Lockkeeper server's session limit is
/// reached, so that the outcome of a job can still be stored. Only a sweep deletes such a record.
async fn grant(client: &Client, id: i64, keep_ms: u64) -> Result<i64, BackendError> {
    match client.grant(id, i64::try_from(keep_ms.div_ceil(1_000)).unwrap_or(i64::MAX)).await {
        Err(BackendError::Refused(why)) if why.contains(NO_MORE_LEASES) => Ok(0),
        result => result.map(|_| id),
    }
}

/// Revokes those leases that their records do not use. Call this only after the writers' queue
/// entries were deleted, so that a delayed write can no longer use one of the leases.
pub(super) async fn clean_up(client: &Client, leases: Vec<Doubtful>) {
    for (lease, key) in leases {
        // A lease's list of keys may be stale, so the decision needs a linearizable read.
        if client.get(key).await.is_ok_and(|(kv, _)| kv.is_none_or(|kv| kv.lease != lease)) {
            revoke_if_empty(client, lease).await;
        }
    }
}

/// Revokes a lease unless it has keys. Returns false if the outcome is unknown.
async fn revoke_if_empty(client: &Client, id: i64) -> bool {
    let result = match client.lease(id).await {
        Ok(lease) if lease.granted_ttl > 0 && lease.keys.is_empty() => client.revoke(id).await,
        other => other.map(drop),
    };
    !result.is_err_and(|error| error.is_transient())
}
