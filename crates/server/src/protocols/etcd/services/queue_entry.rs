//! Lock and election queue entries, in the key layout of etcd's Go client.
//!
//! An entry is a key under the lock name, attached to a lease. The oldest key holds the lock. This
//! API, `etcdctl` and Go's `concurrency` package therefore share one queue.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockkeeper_core::{
    KeyAttribute, KeyCondition, KeyCost, KeyField, KeyOp, KeyOrder, KeyPlace, KeyPut, KeyRange,
    KeyReply, KeySelect, KeyTxn, KeyVersion, Keys, Relation, Right, SessionId, StateMachine,
};
use lockkeeper_wire::etcd as wire;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::lease;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::errors;
use crate::protocols::etcd::transport::call::Call;

/// The TTL, in seconds, of the lease that the server creates if a request does not specify a lease.
const LEASE_S: i64 = 60;

/// The number of changes that are searched for a waiter's predecessor before its queue is scanned.
const RECENT_CHANGES: u8 = 64;

/// Maximum attempts to delete the key of a cancelled call while the cluster is unavailable.
const DELETE_ATTEMPTS: usize = 10;
const DELETE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A key in a lock queue. If the entry is dropped before `keep` is called, the key is deleted. The
/// exception is when another call with the same lease may have been granted the lock.
pub(crate) struct QueueEntry {
    call: Call,
    pub(crate) key: Vec<u8>,
    pub(crate) lease: i64,
    /// The key's creation revision, which determines its queue position.
    pub(crate) created: i64,
    /// Whether this call created the key.
    is_own: bool,
    /// The revision at which this call joined the queue.
    pub(crate) revision: i64,
    queue: Queue,
    is_kept: bool,
    /// Makes a stopping server wait until the key is kept or deleted.
    unsettled: watch::Receiver<()>,
}

/// Determines which key is used when a client joins a queue again with the same lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyReuse {
    /// Reuse the key. This is safe for elections, because `Resign` specifies both key and revision.
    SameKey,
    /// Add a suffix to make the key unique. An `Unlock` request specifies only the key, so a
    /// retried `Unlock` could otherwise release a later acquisition of the lock.
    NewKey,
}

/// The key range of one lock queue.
#[derive(Clone)]
pub(crate) struct Queue {
    start: Vec<u8>,
    end: Vec<u8>,
}

/// A key of a queue, if there is one, and the keys in which it was found.
type Found = (Option<Arc<KeyVersion>>, Keys);

/// Returns the current version of a queue's key, unless the key has been deleted since `version`.
pub(crate) fn still_queued(keys: &Keys, version: &KeyVersion) -> Option<Arc<KeyVersion>> {
    keys.get(&version.key).filter(|now| now.created == version.created).cloned()
}

impl Queue {
    pub(crate) fn of(name: &[u8]) -> Self {
        // `0` is the byte after `/`, so this range covers the prefix.
        Self { start: [name, b"/"].concat(), end: [name, b"0"].concat() }
    }

    pub(crate) fn range(&self) -> KeyRange<'_> {
        KeyRange { start: &self.start, end: &self.end }
    }

    /// Returns the oldest key in the queue, and the latest keys.
    pub(crate) async fn first(&self, call: &Call) -> Result<Found, Status> {
        self.find(call, KeyOrder::Ascending, 0).await
    }

    /// Scans the queue for the first key in `order` of creation. If `created_max` is not 0, keys
    /// that were created after that revision are ignored.
    ///
    /// The result holds for the latest keys, which are returned with it. A caller that waited for
    /// changes after an older revision would be woken again immediately.
    async fn find(&self, call: &Call, order: KeyOrder, created_max: i64) -> Result<Found, Status> {
        while !call.is_short(|max| self.scan_fits(&call.local_keys(), max)).await {
            let found = call.read_medium_or_long(
                (self.clone(), call.clone(), order, created_max),
                |(queue, call, ..), max| queue.scan_fits(&call.local_keys(), max),
                |(queue, call, order, max), _| queue.one(&call.local_keys(), *order, *max),
            );
            let (found, keys) = (found.await?, call.local_keys());
            let now = found.as_ref().and_then(|found| still_queued(&keys, found));
            // Keys only ever join at the end of the queue.
            if now.is_some() || (found.is_none() && created_max != 0) {
                return Ok((now, keys));
            }
        }
        let keys = call.local_keys();
        Ok((self.one(&keys, order, created_max), keys))
    }

    fn scan_fits(&self, keys: &Keys, max: KeyCost) -> bool {
        keys.cost(&only_if(Vec::new(), KeyOp::Select(KeySelect::all(self.range()))), max).is_ok()
    }

    /// Returns a key that joined the queue shortly before revision `created` and is still in it. In
    /// a burst, the predecessor has just joined, and a scan for each waiter would be quadratic.
    fn recently_before(&self, keys: &Keys, created: i64) -> Option<Arc<KeyVersion>> {
        let start = KeyPlace::first_of(created - i64::from(RECENT_CHANGES));
        let changes = keys.changes(start).take(RECENT_CHANGES.into());
        let joined: Vec<_> = changes
            .filter(|it| it.version == 1 && it.created < created && self.range().contains(&it.key))
            .collect();
        joined.iter().rev().find_map(|joined| still_queued(keys, joined))
    }

    fn one(&self, keys: &Keys, order: KeyOrder, created_max: i64) -> Option<Arc<KeyVersion>> {
        let all = KeySelect::all(self.range());
        let (by, created) = (KeyField::Created, (0, created_max));
        let selected = keys.select(&KeySelect { order, by, created, limit: 1, ..all });
        selected.ok()?.keys.pop()
    }
}

impl QueueEntry {
    /// Joins the queue. Calls with the same lease share one entry.
    pub(crate) async fn take(
        call: Call,
        name: Bytes,
        lease: i64,
        value: Bytes,
        key_reuse: KeyReuse,
    ) -> Result<Self, Status> {
        // Use a task, so that the entry is still cleaned up if the client cancels during its
        // creation.
        let taken = tokio::spawn(async move {
            let lease = match lease {
                0 => {
                    call.query(Need::Read(Queue::of(&name).range()), |_| ()).await?;
                    let grant = wire::LeaseGrantRequest { ttl: LEASE_S, id: 0 };
                    lease::grant(call.clone(), grant).await?.id
                }
                lease => lease,
            };
            loop {
                if let Some(entry) = Self::try_take(&call, &name, lease, &value, key_reuse).await? {
                    return Ok(entry);
                }
            }
        });
        taken.await.map_err(|_| errors::stopped())?
    }

    /// Makes one attempt to join the queue. Returns `None` if the lease's key changed concurrently.
    async fn try_take(
        call: &Call,
        name: &[u8],
        lease: i64,
        value: &[u8],
        key_reuse: KeyReuse,
    ) -> Result<Option<Self>, Status> {
        let unsettled = call.etcd.queue_entries.subscribe();
        let plain = [name, format!("/{lease:x}").as_bytes()].concat();
        let mut key = plain.clone();
        if key_reuse == KeyReuse::NewKey && call.local_keys().newest(&plain).is_some() {
            key.extend(format!(".{:x}", call.etcd.random.next_u64()).bytes());
        }
        // `/` is the byte after `.`, so this range covers the key and its suffixed variants.
        let of_lease = KeyRange { start: &plain, end: &[&plain[..], b"/"].concat() };
        let create = KeyTxn {
            conditions: vec![KeyCondition { range: of_lease, ..created_at(&key, 0) }],
            then: vec![put(&key, value, lease)],
            otherwise: vec![KeyOp::Select(KeySelect::all(of_lease))],
        };
        let mut reply = call.change(create).await?;
        let (is_own, mut created) = (reply.has_held, reply.revision);
        if let Some(KeyReply::Selected(mut found)) = reply.replies.pop()
            && let Some(old) = found.keys.pop()
        {
            // Raising the key's version signals to the call that created it that the entry is
            // shared.
            (key, created) = (old.key.to_vec(), old.created);
            reply = call
                .change(only_if(vec![created_at(&key, created)], put(&key, value, lease)))
                .await?;
            if !reply.has_held {
                return Ok(None);
            }
        }
        let (call, queue, revision) = (call.clone(), Queue::of(name), reply.revision);
        let entry =
            Self { call, key, lease, created, is_own, revision, queue, is_kept: false, unsettled };
        // This server hadn't applied the earlier hold when it chose the key.
        let is_reused = |key: &Arc<KeyVersion>| key.version == 1 && key.has_previous();
        if is_own
            && key_reuse == KeyReuse::NewKey
            && entry.call.local_keys().get(&plain).is_some_and(is_reused)
        {
            let conditions = vec![created_at(&plain, created), written_once(&plain)];
            entry.call.change(only_if(conditions, delete(&plain))).await?;
            return Ok(None);
        }
        Ok(Some(entry))
    }

    /// Waits until no older key remains in the queue, and returns the revision at that point.
    ///
    /// # Errors
    ///
    /// Fails if this entry's key was deleted, by lease expiry or by another client, or if an
    /// operator has revoked its lease. Also fails as soon as the client may no longer acquire the
    /// lock.
    pub(crate) async fn wait_until_first(&self) -> Result<i64, Status> {
        let (wakeups, own) = (&self.call.etcd.wakeups, KeyRange::one(&self.key));
        let mut denied = pin!(self.call.loses(Right::Write, own));
        while let Some((older, revision)) = self.older().await? {
            tokio::select! {
                () = wakeups.changed(KeyRange::one(&older.key), revision) => {}
                () = wakeups.changed(own, revision) => {}
                () = self.call.stopping() => return Err(errors::stopped()),
                status = &mut denied => return Err(status),
            }
        }
        // This server may be lagging, so confirm with a linearizable read.
        let keys = self.call.keys(false, Need::Nothing).await?;
        self.call.still_has(Right::Write, own)?;
        let is_revoked = |state: &StateMachine, _| {
            state.lease(SessionId(self.lease.cast_unsigned())).is_some_and(|it| it.is_revoked)
        };
        match self.is_in(&keys) && !self.call.etcd.node.query(is_revoked) {
            true => Ok(keys.revision()),
            false => Err(Status::unknown("mutex: session is expired")),
        }
    }

    /// Returns the key that precedes this entry in the queue, and the current revision. Returns
    /// `None` if there is no such key or if this entry's key has been deleted.
    async fn older(&self) -> Result<Option<(Arc<KeyVersion>, i64)>, Status> {
        let keys = self.call.local_keys();
        let (older, keys) = match self.queue.recently_before(&keys, self.created) {
            None if self.is_in(&keys) => {
                drop(keys);
                self.queue.find(&self.call, KeyOrder::Descending, self.created - 1).await?
            }
            recent => (recent, keys),
        };
        Ok(older.filter(|_| self.is_in(&keys)).map(|older| (older, keys.revision())))
    }

    fn is_in(&self, keys: &Keys) -> bool {
        keys.get(&self.key).is_some_and(|now| now.created == self.created)
    }

    /// Transfers ownership of the entry to the client, and returns its key.
    pub(crate) fn keep(mut self) -> Vec<u8> {
        self.is_kept = true;
        std::mem::take(&mut self.key)
    }
}

impl Drop for QueueEntry {
    /// Deletes the key, because the client cancelled the call or the call failed.
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let (is_own, created, queue) = (self.is_own, self.created, self.queue.clone());
        let (call, key) = (self.call.without_rules(), std::mem::take(&mut self.key));
        let unsettled = self.unsettled.clone();
        tokio::spawn(async move {
            let _unsettled = unsettled;
            for attempt in 0..DELETE_ATTEMPTS {
                // The lock cannot have been granted if no other call shares the key.
                let mut conditions = vec![created_at(&key, created)];
                conditions.extend(is_own.then(|| written_once(&key)));
                // Otherwise, an older key must exist. The same applies to a retry, because a Go
                // `Mutex` with the same lease may have adopted the key without writing it.
                let holder;
                if !is_own || attempt > 0 {
                    let first = queue.first(&call).await.ok().and_then(|(first, _)| first);
                    let Some(first) = first.filter(|first| first.created < created) else { return };
                    holder = first;
                    conditions.push(created_at(&holder.key, holder.created));
                }
                match call.change(only_if(conditions, delete(&key))).await {
                    Err(status) if status.code() == Code::Unavailable => {}
                    _ => return,
                }
                sleep(DELETE_RETRY_DELAY).await;
            }
        });
    }
}

pub(crate) fn only_if<'a>(conditions: Vec<KeyCondition<'a>>, op: KeyOp<'a>) -> KeyTxn<'a> {
    KeyTxn { conditions, then: vec![op], otherwise: Vec::new() }
}

pub(crate) fn put<'a>(key: &'a [u8], value: &'a [u8], lease: i64) -> KeyOp<'a> {
    let lease = Some(SessionId(lease.cast_unsigned()));
    KeyOp::Put(KeyPut { key, value: Some(value), lease, wants_previous: false })
}

pub(crate) fn delete(key: &[u8]) -> KeyOp<'_> {
    KeyOp::Delete { range: KeyRange::one(key), wants_previous: false }
}

fn written_once(key: &[u8]) -> KeyCondition<'_> {
    KeyCondition { attribute: KeyAttribute::Version(1), ..created_at(key, 0) }
}

/// Builds a transaction condition that checks that `key` was created at `revision`. Revision 0
/// checks that the key does not exist.
pub(crate) fn created_at(key: &[u8], revision: i64) -> KeyCondition<'_> {
    let attribute = KeyAttribute::Created(revision);
    KeyCondition { range: KeyRange::one(key), relation: Relation::Equal, attribute }
}
