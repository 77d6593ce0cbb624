//! The history of keys and leases in the etcd or Consul API. It consists of the changes in the log
//! and the clients' observations. A Consul session counts as a lease with twice its TTL.

use std::collections::BTreeMap;
use std::ops::Range;

use lockkeeper_core::{Event, KeyPlace, SessionId, StateMachine};

use crate::Nanos;

/// The prefix of the Consul keys whose changes are recorded.
pub const CONSUL_PREFIX: &str = "k/";

/// The etcd or Consul part of a [`History`](crate::History).
#[derive(Clone, Debug, Default)]
pub struct KeyHistory {
    /// All key changes, ordered by revision.
    pub log: Vec<Version>,
    /// All leases, by ID.
    pub leases: BTreeMap<i64, LeaseLife>,
    /// Client observations, ordered by time.
    pub observed: Vec<KeyEntry>,
    /// Whether the servers have slow disks or stall periodically.
    pub has_slow_servers: bool,
    /// The periods in which a packet between two servers awaited retransmission, in order.
    pub retransmissions: Vec<Range<Nanos>>,
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The revision that wrote this version.
    pub revision: i64,
    /// The revision that created the key, or 0 if this version is a deletion.
    pub created: i64,
    /// The key.
    pub key: String,
    /// The value. Clients never write the same non-empty value twice.
    pub value: String,
}

/// The lifetime of a lease. Each timestamp is the time at which a node first applied the
/// corresponding log entry.
#[derive(Clone, Copy, Debug)]
pub struct LeaseLife {
    /// The lease's time to live.
    pub ttl: Nanos,
    /// When the lease was granted.
    pub granted: Nanos,
    /// When the lease expired or was revoked.
    pub ended: Option<Nanos>,
}

/// A timestamped observation of a client.
#[derive(Clone, Debug)]
pub struct KeyEntry {
    /// When the request was sent.
    pub requested_at: Nanos,
    /// The time of the observation.
    pub at: Nanos,
    /// The observed event.
    pub observed: KeyObservation,
}

/// An action or a response that a client recorded.
#[derive(Clone, Debug)]
pub enum KeyObservation {
    /// The client completed a linearizable read of all keys with a given prefix.
    Read {
        /// The key prefix that was read.
        prefix: &'static str,
        /// The revision in the response header.
        revision: i64,
        /// The returned keys.
        found: Vec<Version>,
    },
    /// The client completed a compare-and-swap operation.
    Swapped {
        /// The compared key.
        key: &'static str,
        /// The expected modification revision, or 0 if the key was expected to be absent.
        expected: i64,
        /// The new value. An empty value deletes the key.
        value: String,
        /// Whether the comparison succeeded.
        succeeded: bool,
        /// The revision in the response header.
        revision: i64,
    },
    /// The etcd Lock service granted a lock.
    Locked {
        /// The key prefix of the lock's queue.
        prefix: &'static str,
        /// The holder's key.
        key: String,
        /// The revision in the response header.
        revision: i64,
    },
    /// A watch delivered events or a progress notification.
    Watched {
        /// The watched key prefix.
        prefix: &'static str,
        /// The last revision that the client had received from any server before this response.
        after: i64,
        /// The last revision that this response covers.
        revision: i64,
        /// The delivered events.
        events: Vec<Version>,
    },
    /// The client is about to send a request to renew this lease.
    Renewing(i64),
    /// This lease was granted or renewed.
    Renewed(i64),
    /// The client is about to send a request to revoke this lease.
    Revoking(i64),
    /// A Consul session acquired the lock.
    Acquired {
        /// The session's ID.
        session: i64,
        /// The index of the acquisition.
        token: i64,
        /// The session's lock-delay.
        delay: Nanos,
    },
    /// The client is about to release the lock of this Consul session.
    Releasing(i64),
}

impl KeyHistory {
    /// Records a log entry the first time that any node applies it.
    pub fn applied(&mut self, at: Nanos, events: &[Event], state: &StateMachine) {
        let next = self.log.last().map_or(0, |last| last.revision + 1);
        let changes = state.keys().changes(KeyPlace::first_of(next));
        self.log.extend(
            changes.map(|it| Version::new(it.place.revision, it.created, &it.key, &it.value)),
        );
        self.track_leases(at, events, |id| Some(state.lease_seconds(id)? * 1_000_000_000));
    }

    /// Like [`Self::applied`], for the Consul API. Its store keeps no earlier versions, but clients
    /// write only by check-and-set, so a log entry changes each key at most once.
    pub fn applied_to_consul(&mut self, at: Nanos, events: &[Event], state: &StateMachine) {
        let (store, last) = (state.consul(), self.log.last().map_or(0, |last| last.revision));
        let versions = store.under(CONSUL_PREFIX).map(|(key, entry)| {
            let [modified, created] = [entry.modified, entry.created].map(u64::cast_signed);
            Version::new(modified, created, key.as_bytes(), &entry.value)
        });
        let mut new: Vec<_> = versions.filter(|version| version.revision > last).collect();
        new.sort_by_key(|version| version.revision);
        self.log.extend(new);
        self.track_leases(at, events, |id| {
            Some(Nanos::from(store.session_by_id(id)?.ttl_ms) * 2_000_000)
        });
    }

    fn track_leases(
        &mut self,
        at: Nanos,
        events: &[Event],
        ttl_of: impl Fn(SessionId) -> Option<Nanos>,
    ) {
        for event in events {
            match *event {
                Event::SessionOpened { session } => {
                    let Some(ttl) = ttl_of(session) else { continue };
                    let life = LeaseLife { ttl, granted: at, ended: None };
                    self.leases.insert(session.0.cast_signed(), life);
                }
                Event::SessionEnded { session, .. } => {
                    self.leases.entry(session.0.cast_signed()).and_modify(|it| it.ended = Some(at));
                }
                _ => {}
            }
        }
    }

    /// Returns the changes to keys under `prefix` with revisions in `(after, last]`.
    pub fn changes(&self, prefix: &str, after: i64, last: i64) -> impl Iterator<Item = &Version> {
        let later = &self.log[self.log.partition_point(|it| it.revision <= after)..];
        let within = later.iter().take_while(move |it| it.revision <= last);
        within.filter(move |it| it.key.starts_with(prefix))
    }

    /// Returns the keys under `prefix` as of `revision`.
    #[must_use]
    pub fn at(&self, prefix: &str, revision: i64) -> BTreeMap<&str, &Version> {
        let mut keys: BTreeMap<_, _> =
            self.changes(prefix, 0, revision).map(|it| (&*it.key, it)).collect();
        keys.retain(|_, version| version.created != 0);
        keys
    }
}

impl Version {
    /// Creates a version from raw bytes. All workloads use UTF-8 keys and values.
    #[must_use]
    pub fn new(revision: i64, created: i64, key: &[u8], value: &[u8]) -> Self {
        let [key, value] = [key, value].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Self { revision, created, key, value }
    }
}
