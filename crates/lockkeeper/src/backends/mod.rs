//! Locks on external coordination services: etcd, ZooKeeper and Consul.
//!
//! A [`Backend`] stores queue entries for sessions. The [bridge] is an in-process server for the
//! native protocol that implements locks on top of a backend. Request numbering, retries, deadlines
//! and guards therefore use the same code for every backend.
//!
//! **Invariants.** A backend belongs to its other clients too, so the client bounds whatever it can
//! make grow there, and changes no permissions. Any request may arrive late or twice.

#![cfg_attr(
    not(any(feature = "etcd", feature = "zookeeper", feature = "consul")),
    expect(dead_code, reason = "used only by the backend features")
)]

#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
mod address;
mod bridge;
#[cfg(feature = "consul")]
mod consul;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
mod credentials;
mod error;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
mod failover;
pub(crate) mod gateway;
mod once;
mod queue;
pub(crate) mod service;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
mod stream;
#[cfg(test)]
mod tests;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
mod timing;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
mod value;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::error::BackendError;
use self::queue::Blockers;
use crate::clock::Clock;
use crate::network::Network;
use crate::views::{Mode, Owner};

/// The capabilities and guarantees of a backend, returned by
/// [`Client::promises`](crate::Client::promises).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promises {
    /// The name of the backend: `lockkeeper`, `etcd`, `zookeeper` or `consul`.
    pub engine: &'static str,
    /// Whether requests are granted in arrival order.
    pub is_fair: bool,
    /// Whether shared locks are supported.
    pub has_shared: bool,
    /// Whether semaphores are supported.
    pub has_permits: bool,
    /// Whether run-once jobs ([`Client::once`](crate::Client::once)) are supported.
    pub has_once: bool,
    /// The minimum TTL. The backend raises a shorter TTL to this value.
    pub shortest_lease: Duration,
    /// The longest time that a crashed client's lock can stay held after its TTL has elapsed. The
    /// lock then passes to the next waiter.
    pub late_by: Duration,
    /// Whether a lock stays held when any one server of a cluster fails. This is false for Consul,
    /// which ends a session when the session's node is deregistered.
    pub survives_server_loss: bool,
    /// Whether fencing tokens keep increasing after a restore from a backup, and run-once jobs that
    /// the backup may have missed are reported as interrupted. If false, a restore reuses tokens
    /// and can repeat jobs.
    pub survives_restore: bool,
}

impl Promises {
    /// The capabilities of Lockkeeper servers.
    pub(crate) const NATIVE: Self = Self {
        engine: "lockkeeper",
        is_fair: true,
        has_shared: true,
        has_permits: true,
        has_once: true,
        shortest_lease: Duration::from_millis(200),
        late_by: Duration::from_millis(200),
        survives_server_loss: true,
        survives_restore: true,
    };
}

/// An external service that stores sessions and lock queues.
pub(crate) trait Backend: Send + Sync + 'static {
    /// The capabilities and guarantees of the backend.
    const CAPABILITIES: Promises;
    /// Whether a later query can recover the fencing token of a grant.
    const SHOWS_TOKENS: bool = true;
    /// Whether [`Self::dequeue`] also removes an entry that a late request has recreated, without
    /// renewing the session.
    const MAY_BE_LATE: bool = false;
    /// Whether a read can miss a completed change, unless [`Self::sync`] precedes it.
    const NEEDS_SYNC: bool = false;
    /// Whether `/a` is a valid lock name that differs from `a`.
    const ALLOWS_LEADING_SLASH: bool = false;
    /// Whether a record remains after its retention has elapsed, until a client deletes it.
    const KEEPS_EXPIRED: bool = false;
    /// What an operator can do when the backend is nearly full.
    const SPACE_ADVICE: &str = "";

    /// Returns how long [`Self::renew`] takes on a fast network.
    fn renewal_delay(_ttl: Duration) -> Duration {
        Duration::ZERO
    }
    /// Returns the measured round-trip time, or zero before the first response.
    fn rtt(&self) -> Duration;
    /// Checks that the backend is reachable and accepts this client.
    fn check(&self) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// Opens a session that expires no earlier than `ttl` after its last renewal.
    fn open(
        &self,
        session: u64,
        ttl: Duration,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// Returns the ID and secret that the backend assigned to a session. Another process can use
    /// them to end the session. Returns `None` if the backend uses the client's session ID.
    fn identity(&self, _session: u64) -> Option<Identity> {
        None
    }
    /// Renews a session. On success, the session cannot expire within one TTL of the *start* of
    /// this call.
    fn renew(&self, session: u64) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// Ends a session and removes all its queue entries. The session may belong to another process.
    fn end(
        &self,
        session: u64,
        secret: &[u8],
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// Discards the local state of a session that has ended.
    fn forget(&self, _session: u64) {}
    /// Returns the names under which the backend stores an existing queue entry.
    fn names(&self, spec: &EntrySpec) -> Vec<String>;
    /// Creates a queue entry idempotently. `is_repeated` indicates that an earlier attempt had an
    /// unknown outcome. Returns the queue if the same request has read it.
    fn enqueue(
        &self,
        spec: &EntrySpec,
        is_repeated: bool,
    ) -> impl Future<Output = Result<Option<LockQueue>, BackendError>> + Send;
    /// Ensures that later reads reflect every change that completed before this call started.
    /// `session` is the requesting session, or 0 if there is none.
    fn sync(&self, _session: u64) -> impl Future<Output = Result<(), BackendError>> + Send {
        async { Ok(()) }
    }
    /// Reads a lock's queue, oldest entry first. `own` is the entry on whose behalf the queue is
    /// read, or `None` for a query. An entry's mode is accurate if the entry is a holder, or if its
    /// mode can affect `own`. Other entries may be reported as exclusive. Entries may be omitted if
    /// that does not change whether `own` is granted.
    fn read_queue(
        &self,
        session: u64,
        lock: &str,
        own: Option<&EntrySpec>,
    ) -> impl Future<Output = Result<LockQueue, BackendError>> + Send;
    /// Loads the fencing tokens and metadata of the entries at the given indices.
    fn load_details(
        &self,
        _session: u64,
        _queue: &mut LockQueue,
        _indices: &[usize],
    ) -> impl Future<Output = Result<(), BackendError>> + Send {
        async { Ok(()) }
    }
    /// Returns the fencing token for the granted entry at index `at`, or `None` if the entry was
    /// deleted after the queue was read.
    fn grant_token(
        &self,
        spec: &EntrySpec,
        mut queue: LockQueue,
        at: usize,
    ) -> impl Future<Output = Result<Option<u64>, BackendError>> + Send {
        async move {
            self.load_details(spec.session, &mut queue, &[at]).await?;
            Ok(Some(queue.entries[at].token).filter(|token| *token > 0))
        }
    }
    /// Waits until enough of the blockers have been removed. May return spuriously.
    fn wait_for_removal(
        &self,
        session: u64,
        queue: &LockQueue,
        blockers: &Blockers,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// Checks with a majority of the servers that the entry that received `token` still exists.
    fn is_held(
        &self,
        spec: &EntrySpec,
        token: u64,
    ) -> impl Future<Output = Result<bool, BackendError>> + Send;
    /// Returns false if the entry that received `token` no longer exists. Otherwise, waits until
    /// the entry should be checked again, and returns true.
    fn watch_hold(
        &self,
        spec: &EntrySpec,
        token: u64,
    ) -> impl Future<Output = Result<bool, BackendError>> + Send;
    /// Removes a queue entry, and returns whether it existed.
    fn dequeue(&self, spec: &EntrySpec) -> impl Future<Output = Result<bool, BackendError>> + Send;
    /// Removes a session's *strays*: the queue entries that belong to none of its requests, because
    /// a late or duplicated request has created them.
    fn remove_strays(
        &self,
        _session: u64,
    ) -> impl Future<Output = Result<(), BackendError>> + Send {
        async { Ok(()) }
    }

    /// Reads the run-once record for a lock, and its pauses. `seems_one_time` lets the backend read
    /// the pauses only if the record proves to be recurring.
    fn read(
        &self,
        session: u64,
        lock: &str,
        seems_one_time: bool,
    ) -> impl Future<Output = Result<Stored, BackendError>> + Send;
    /// Returns whether a record's retention of `keep_ms` had elapsed, on the backend's clock, when
    /// the holder `spec` joined the queue. A backend that deletes such records itself may say no.
    fn has_expired(&self, _spec: &EntrySpec, _stored: &Stored, _keep_ms: u64) -> bool {
        false
    }
    /// Like [`Self::has_expired`], at the time `now_ms` on the client's clock.
    fn seems_expired(_stored: &Stored, _keep_ms: u64, _now_ms: u64) -> bool {
        false
    }
    /// Writes the run-once record, provided that the entry that received `token` still exists and
    /// the record and its pauses are unchanged since they were read. With `dequeues`, the same
    /// transaction removes the entry. Returns whether the record was written.
    fn write(
        &self,
        spec: &EntrySpec,
        token: u64,
        stored: Stored,
        dequeues: bool,
    ) -> impl Future<Output = Result<bool, BackendError>> + Send;
    /// Replaces or deletes a job's pauses, provided that its record exists and the pauses are
    /// unchanged since `stored` was read. Returns whether they were written.
    fn write_pauses(
        &self,
        _lock: &str,
        _stored: &Stored,
        _pauses: Option<&[u8]>,
    ) -> impl Future<Output = Result<bool, BackendError>> + Send {
        async { Err(BackendError::Unsupported("this backend cannot pause jobs".to_owned())) }
    }
    /// Reads the next page of the run-once records whose names start with `prefix` and sort after
    /// `after`.
    fn records(
        &self,
        prefix: &str,
        after: &str,
    ) -> impl Future<Output = Result<RecordPage, BackendError>> + Send;
    /// Returns how full the store of run-once records is, or `None` if the backend does not tell.
    fn usage(
        &self,
        _session: u64,
    ) -> impl Future<Output = Result<Option<Usage>, BackendError>> + Send {
        async { Ok(None) }
    }
    /// Counts `runs` further calls. If a sweep is due, returns keys whose records seem expired.
    /// `seed` differs between calls, and selects the records that are examined.
    fn find_expired(
        &self,
        _session: u64,
        _runs: usize,
        _seed: u64,
    ) -> impl Future<Output = Result<Vec<String>, BackendError>> + Send {
        async { Ok(Vec::new()) }
    }
}

/// The space that is in use on a backend, and its limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    pub(crate) bytes_max: u64,
}

/// A page of run-once records.
#[derive(Debug, Default)]
pub(crate) struct RecordPage {
    /// The records with the names of their locks, in name order.
    pub(crate) records: Vec<(String, Stored)>,
    /// Whether more records follow. If so, the page is not empty.
    pub(crate) has_more: bool,
}

/// A serialized run-once record with its storage metadata.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    /// The serialized record, or `None` if it does not exist.
    pub(crate) value: Option<Vec<u8>>,
    /// The retention time, or `None` to keep the record indefinitely.
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only etcd has record leases"))]
    pub(crate) keep_ms: Option<u64>,
    /// The version that the record had when it was read.
    #[cfg_attr(
        all(feature = "consul", not(any(feature = "etcd", feature = "zookeeper"))),
        expect(dead_code, reason = "Consul stores no records")
    )]
    pub(crate) version: u64,
    /// The etcd lease that the record had when it was read, or 0.
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only etcd has record leases"))]
    pub(crate) lease: i64,
    /// The state of the record's znode when it was read.
    #[cfg(feature = "zookeeper")]
    znode: zookeeper::RecordZnode,
    pub(crate) pauses: StoredPauses,
}

/// The serialized pauses of a job, and what a write of its record does with them.
#[derive(Debug, Default)]
#[cfg_attr(not(feature = "zookeeper"), expect(dead_code, reason = "etcd needs fewer fields"))]
pub(crate) struct StoredPauses {
    /// The serialized pauses, or `None` if there are none.
    pub(crate) value: Option<Vec<u8>>,
    /// Whether an operator can have paused the job since the read.
    pub(crate) may_change: bool,
    /// Whether the write keeps the pauses. Otherwise, it deletes them.
    pub(crate) are_kept: bool,
    /// The paths of the znodes that identify this value. Listings leave this empty.
    pub(crate) stamps: Vec<String>,
}

/// A session's ID and secret.
pub(crate) type Identity = (u64, [u8; 16]);

/// The parameters of a queue entry that a session requests.
#[derive(Clone, Debug)]
pub(crate) struct EntrySpec {
    pub(crate) session: u64,
    /// The sequence number of the acquire request. It distinguishes the entries of one session.
    pub(crate) number: u64,
    pub(crate) lock: String,
    pub(crate) mode: Mode,
    pub(crate) metadata: EntryMetadata,
    /// Whether the lock has probably never been used, like that of a new one-time key.
    pub(crate) is_first_use: bool,
}

/// The metadata of a queue entry, for display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryMetadata {
    pub(crate) owner: Owner,
    /// When the lock was requested, on the client's clock, in milliseconds since the Unix epoch.
    pub(crate) since_ms: u64,
    /// The TTL of the entry's session.
    pub(crate) ttl_ms: u32,
}

/// A snapshot of one lock's queue, including its holders.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockQueue {
    pub(crate) lock: String,
    pub(crate) entries: Vec<QueueEntry>,
    /// The backend's revision at the time of the snapshot.
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only etcd reads the revision"))]
    pub(crate) revision: u64,
    /// An upper bound on the number of omitted entries that precede the reader's own.
    pub(crate) omitted: usize,
}

/// An entry in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueEntry {
    /// The names of the entry's keys or znodes on the backend.
    pub(crate) names: Vec<String>,
    /// The session ID and the request's sequence number, if a Lockkeeper client created the entry.
    pub(crate) of: Option<(u64, u64)>,
    pub(crate) mode: Mode,
    /// The fencing token that the entry would receive if the lock were granted to it now. It is
    /// greater than every earlier holder's token.
    pub(crate) token: u64,
    /// Whether the entry belongs to no session. Such an entry is unrelated data and never expires.
    pub(crate) is_persistent: bool,
    pub(crate) metadata: EntryMetadata,
}

/// The client settings that a backend uses.
pub(crate) struct ClientEnv {
    pub(crate) network: Arc<dyn Network>,
    #[cfg_attr(not(feature = "zookeeper"), expect(dead_code, reason = "only ZooKeeper reads it"))]
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) ttl: Duration,
}

/// The sessions that this process has opened on an external backend.
pub(crate) trait Sessions: Send + Sync {
    /// Returns the ID and secret that the backend assigned to a session, or `None` if the backend
    /// uses the client's ID and secret.
    fn identity(&self, session: u64) -> Option<Identity>;
    /// Returns how long the backend takes to confirm a heartbeat on a fast network.
    fn renewal_delay(&self) -> Duration;
    /// Returns the measured round-trip time, or zero before the first response.
    fn rtt(&self) -> Duration;
}
