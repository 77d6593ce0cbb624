//! Reads the keys and leases of the source cluster, and decides which of them can be copied.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockkeeper_core::{ImportedKey, KEYS_BYTES_MAX, KEYS_PER_LEASE_MAX, SessionId};
use lockkeeper_wire::etcd as wire;
use prost::Message;
use tonic::Code;

use super::client::Client;
use super::{EtcdImportError as Error, KeyProblem};
use crate::config::etcd::REQUEST_BYTES_MAX;

const RANGE: &str = "/etcdserverpb.KV/Range";

/// The smallest key. As the end of a range, it means that the range has no end.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// The target size of a page of keys, and the limit on its number of keys.
const PAGE_BYTES: usize = 8 << 20;
const PAGE_KEYS_MAX: usize = 10_000;

/// The prefix under which the client library's etcd backend stores run-once records.
const ONCE_PREFIX: &[u8] = b"lockkeeper-once/";

/// The TTLs of a lease, in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ttl {
    granted: u64,
    /// The remaining time, rounded down.
    remaining: u64,
}

pub(super) type Leases = BTreeMap<SessionId, Ttl>;

/// Returns the current revision, using a linearizable read.
pub(super) async fn revision(client: &mut Client<'_>) -> Result<i64, Error> {
    let request = wire::RangeRequest { key: ZERO, count_only: true, ..Default::default() };
    let response: wire::RangeResponse = client.call(RANGE, request).await?;
    Ok(response.header.unwrap_or_default().revision)
}

/// Reads all keys as of `revision`.
pub(super) async fn read(
    client: &mut Client<'_>,
    revision: i64,
) -> Result<Vec<ImportedKey>, Error> {
    let (mut keys, mut bytes, mut start, mut limit) = (Vec::new(), 0, ZERO, 16_usize);
    loop {
        let request = wire::RangeRequest {
            key: start.clone(),
            range_end: ZERO,
            limit: limit as i64,
            revision,
            ..Default::default()
        };
        let page: wire::RangeResponse = match client.call(RANGE, request).await {
            Err(status) if limit > 1 && is_too_large(&status) => {
                limit = limit.div_ceil(8);
                continue;
            }
            page => page?,
        };
        check_revision(revision, page.header.unwrap_or_default().revision)?;
        let key_bytes = page.encoded_len() / page.kvs.len().max(1);
        limit = (PAGE_BYTES / key_bytes.max(1)).clamp(1, PAGE_KEYS_MAX.min(4 * limit));
        let next = page.kvs.last().map(|last| Bytes::from([&last.key[..], b"\0"].concat()));
        for key in page.kvs.into_iter().map(convert) {
            bytes += key.stored_bytes();
            keys.push(key);
        }
        if bytes > KEYS_BYTES_MAX {
            return Err(Error::TooLarge(KEYS_BYTES_MAX));
        }
        match next.filter(|_| page.more) {
            Some(next) => start = next,
            None => return Ok(keys),
        }
    }
}

fn is_too_large(status: &tonic::Status) -> bool {
    matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted)
        && !status.message().contains("mvcc")
}

fn convert(kv: wire::KeyValue) -> ImportedKey {
    ImportedKey {
        key: kv.key.into(),
        value: kv.value.into(),
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: SessionId(kv.lease.cast_unsigned()),
    }
}

/// Fails if the source's revision has moved from `first` to `now`.
pub(super) fn check_revision(first: i64, now: i64) -> Result<(), Error> {
    match first == now {
        true => Ok(()),
        false => Err(Error::Changed(format!("its revision went from {first} to {now}"))),
    }
}

/// Reads the TTLs of all leases.
pub(super) async fn leases(client: &mut Client<'_>) -> Result<Leases, Error> {
    let list: wire::LeaseLeasesResponse =
        client.call("/etcdserverpb.Lease/LeaseLeases", wire::LeaseLeasesRequest {}).await?;
    let mut leases = Leases::new();
    for wire::LeaseStatus { id } in list.leases {
        let request = wire::LeaseTimeToLiveRequest { id, keys: false };
        let lease: wire::LeaseTimeToLiveResponse =
            client.call("/etcdserverpb.Lease/LeaseTimeToLive", request).await?;
        // A lease that has ended since it was listed has no granted TTL.
        if let Ok(granted @ 1..) = u64::try_from(lease.granted_ttl) {
            let remaining = u64::try_from(lease.ttl).unwrap_or(0).min(granted);
            leases.insert(SessionId(id.cast_unsigned()), Ttl { granted, remaining });
        }
    }
    Ok(leases)
}

/// Fails if a lease was granted or renewed between two readings. Neither changes the revision.
pub(super) fn check_leases(before: &Leases, after: &Leases) -> Result<(), Error> {
    for (id, now) in after {
        let what = match before.get(id) {
            None => "granted",
            Some(then) if now.remaining > then.remaining => "renewed",
            Some(_) => continue,
        };
        return Err(Error::Changed(format!("lease {:x} was {what}", id.0)));
    }
    Ok(())
}

/// The keys and leases to copy, and the exceptions to report.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) keys: Vec<ImportedKey>,
    /// Each lease with its TTL in the new cluster.
    pub(super) leases: Vec<(SessionId, u64)>,
    /// The leases that may belong to running clients, each with one of its keys.
    pub(super) live: Vec<(u64, Option<Vec<u8>>)>,
    pub(super) once_records: usize,
    pub(super) skipped: Vec<KeyProblem>,
    pub(super) oversized: Vec<KeyProblem>,
}

/// Selects the keys that can be copied, and the new TTL of each lease.
///
/// A lease with only run-once records is a retention timer that no client renews, so it keeps its
/// remaining time. Any other lease keeps its granted TTL: a client that renews the lease relies on
/// that TTL, and would lose its locks unawares if the TTL were shorter.
pub(super) fn select(keys: Vec<ImportedKey>, leases: &Leases) -> Selection {
    let mut selection = Selection::default();
    let mut counts = BTreeMap::<SessionId, usize>::new();
    let (mut timers, mut examples) = (BTreeSet::new(), BTreeMap::new());
    for key in keys {
        let (bytes, is_leased) = (key.key.len() + key.value.len(), key.lease != SessionId(0));
        let is_once = key.key.starts_with(ONCE_PREFIX);
        if is_once {
            timers.insert(key.lease);
        } else {
            examples.entry(key.lease).or_insert_with(|| key.key.clone());
        }
        let count = counts.entry(key.lease).or_default();
        let problem = |reason| KeyProblem { key: key.key.clone(), reason };
        let obstacle = if bytes > ImportedKey::BYTES_MAX {
            Some(format!("it has {bytes} bytes, and the limit is {}", ImportedKey::BYTES_MAX))
        } else if is_leased && !leases.contains_key(&key.lease) {
            Some(format!("its lease {:x} does not exist", key.lease.0))
        } else if is_leased && *count >= KEYS_PER_LEASE_MAX {
            Some(format!("its lease {:x} has over {KEYS_PER_LEASE_MAX} keys", key.lease.0))
        } else {
            None
        };
        if let Some(reason) = obstacle {
            selection.skipped.push(problem(reason));
            continue;
        }
        if bytes > REQUEST_BYTES_MAX {
            let reason = format!("it has {bytes} bytes, and the limit is {REQUEST_BYTES_MAX}");
            selection.oversized.push(problem(reason));
        }
        *count += 1;
        selection.once_records += usize::from(is_once);
        selection.keys.push(key);
    }
    for (&id, ttl) in leases {
        let example = examples.remove(&id);
        if example.is_none() && timers.contains(&id) {
            selection.leases.push((id, (ttl.remaining + 1).min(ttl.granted)));
        } else {
            selection.leases.push((id, ttl.granted));
            selection.live.push((id.0, example));
        }
    }
    selection
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str, lease: u64) -> ImportedKey {
        let (key, value, lease) = (name.into(), Vec::new(), SessionId(lease));
        ImportedKey { key, value, created: 2, modified: 2, version: 1, lease }
    }

    fn leases(remaining: &[u64]) -> Leases {
        let lease = |(id, &remaining)| (SessionId(id), Ttl { granted: 100, remaining });
        (1..).zip(remaining).map(lease).collect()
    }

    #[test]
    fn only_leases_with_nothing_but_once_records_keep_their_remaining_time() {
        let keys = [("lockkeeper-once/a", 1), ("lockkeeper-once/b", 2), ("lock", 2), ("lost", 9)];
        let selection = select(keys.map(|(name, id)| key(name, id)).into(), &leases(&[40, 40, 40]));
        let ttls: Vec<_> = selection.leases.iter().map(|(_, ttl)| *ttl).collect();
        assert_eq!(ttls, [41, 100, 100]);
        assert_eq!(selection.live, [(2, Some(b"lock".to_vec())), (3, None)]);
        assert_eq!((selection.keys.len(), selection.once_records), (3, 2));
        assert_eq!(selection.skipped[0].to_string(), "lost: its lease 9 does not exist");
    }

    #[test]
    fn granted_and_renewed_leases_count_as_changes_but_expired_leases_do_not() {
        let check = |after| check_leases(&leases(&[40, 40]), &leases(after));
        assert!(check(&[40, 39]).is_ok() && check(&[39]).is_ok());
        assert!(check(&[40, 99]).unwrap_err().to_string().ends_with("lease 2 was renewed"));
        assert!(check(&[40, 40, 1]).unwrap_err().to_string().ends_with("lease 3 was granted"));
    }
}
