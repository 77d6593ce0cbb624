//! What happened to the keys of etcd's clients: what the log says, and what clients saw.

use std::collections::BTreeMap;

use lockkeeper_core::{Event, KeyPlace, StateMachine};

use crate::Nanos;

/// The keys' part of a [`History`](crate::History).
#[derive(Clone, Debug, Default)]
pub struct KeyHistory {
    /// Every change, in the order of revisions.
    pub log: Vec<Version>,
    /// Every lease, by its id.
    pub leases: BTreeMap<i64, LeaseLife>,
    /// What clients saw and did, in the order of true time.
    pub seen: Vec<KeyEntry>,
    /// The servers' disks are slow, or their machines are.
    pub has_slow_servers: bool,
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The revision that wrote it.
    pub revision: i64,
    /// The revision that made the key; 0 if it was deleted.
    pub created: i64,
    /// The key.
    pub key: String,
    /// Its value. No client sends one twice, but for the empty one.
    pub value: String,
}

/// A lease in the log, by the times at which a node first applied its entries.
#[derive(Clone, Copy, Debug)]
pub struct LeaseLife {
    /// How long it lasts without a renewal.
    pub ttl: Nanos,
    /// Its grant.
    pub granted: Nanos,
    /// Its end.
    pub ended: Option<Nanos>,
}

/// One observation of a client.
#[derive(Clone, Debug)]
pub struct KeyEntry {
    /// When its request was sent.
    pub asked: Nanos,
    /// When it was made.
    pub at: Nanos,
    /// What.
    pub seen: KeySeen,
}

/// What a client of etcd's API saw or did.
#[derive(Clone, Debug)]
pub enum KeySeen {
    /// A linearizable read of a prefix was answered.
    Read {
        /// Of the keys.
        prefix: &'static str,
        /// Of the answer.
        revision: i64,
        /// The keys.
        found: Vec<Version>,
    },
    /// A compare-and-swap was answered.
    Swapped {
        /// Which key.
        key: &'static str,
        /// The revision that was to have written it last; 0: it was to be absent.
        expected: i64,
        /// The new value; empty to delete the key.
        value: String,
        /// Whether the condition held.
        has_held: bool,
        /// Of the answer.
        revision: i64,
    },
    /// The Lock service granted a lock.
    Locked {
        /// Of the keys in its line.
        prefix: &'static str,
        /// The holder's key.
        key: String,
        /// Of the answer.
        revision: i64,
    },
    /// A watch told events, or its progress.
    Watched {
        /// Of the keys.
        prefix: &'static str,
        /// The revision up to which the client had been told, by any server.
        after: i64,
        /// The same with this answer.
        revision: i64,
        /// The events.
        events: Vec<Version>,
    },
    /// A renewal of this lease is about to be sent.
    Renewing(i64),
    /// This lease was granted or renewed.
    Renewed(i64),
    /// The revocation of this lease is about to be sent.
    Revoking(i64),
}

impl KeyHistory {
    /// Notes an entry that a node is the first to apply.
    pub fn applied(&mut self, at: Nanos, events: &[Event], state: &StateMachine) {
        let next = self.log.last().map_or(0, |last| last.revision + 1);
        let changes = state.keys().changes(KeyPlace::first_of(next));
        self.log.extend(
            changes.map(|it| Version::new(it.place.revision, it.created, &it.key, &it.value)),
        );
        for event in events {
            match *event {
                Event::SessionOpened { session } => {
                    let Some(seconds) = state.lease_seconds(session) else { continue };
                    let life = LeaseLife { ttl: seconds * 1_000_000_000, granted: at, ended: None };
                    self.leases.insert(session.0.cast_signed(), life);
                }
                Event::SessionEnded { session, .. } => {
                    self.leases.entry(session.0.cast_signed()).and_modify(|it| it.ended = Some(at));
                }
                _ => {}
            }
        }
    }

    /// The changes of a prefix's keys after one revision, up to another.
    pub fn changes(&self, prefix: &str, after: i64, last: i64) -> impl Iterator<Item = &Version> {
        let later = &self.log[self.log.partition_point(|it| it.revision <= after)..];
        let within = later.iter().take_while(move |it| it.revision <= last);
        within.filter(move |it| it.key.starts_with(prefix))
    }

    /// The keys of a prefix as they were at a revision.
    #[must_use]
    pub fn at(&self, prefix: &str, revision: i64) -> BTreeMap<&str, &Version> {
        let mut keys: BTreeMap<_, _> =
            self.changes(prefix, 0, revision).map(|it| (&*it.key, it)).collect();
        keys.retain(|_, version| version.created != 0);
        keys
    }
}

impl Version {
    /// From bytes, which are text in all workloads.
    #[must_use]
    pub fn new(revision: i64, created: i64, key: &[u8], value: &[u8]) -> Self {
        let [key, value] = [key, value].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Self { revision, created, key, value }
    }
}
