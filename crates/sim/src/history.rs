//! The input of the checkers: client observations ordered by time, and log events ordered by index.
//!
//! Timestamps use the *global clock*, which is the simulator's clock or, for real processes, the
//! host's `CLOCK_MONOTONIC`. The processes under test never base a decision on it.

use std::collections::BTreeMap;
use std::fmt;

use lockkeeper_core::{EndReason, Event, Mode, SessionId, Token};

use crate::checker::progress::Window;
use crate::key_history::KeyHistory;

/// Nanoseconds on the global clock since the start of the history.
pub type Nanos = u64;

/// Identifies one client session. A client that opens a new session gets a new `ClientId`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u32);

/// Identifies one attempt to acquire a lock. Unique within a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt(pub u64);

/// The complete record of one test run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Client observations, ordered by time.
    pub observed: Vec<Entry>,
    /// Lock and session events in log order. All replicas must agree on them.
    ///
    /// Empty if the log is unavailable, as with real processes. A non-empty log is complete: it
    /// contains every grant.
    pub log: Vec<Transition>,
    /// For each session, the latest time until which its client relied on it.
    pub deadlines: BTreeMap<SessionId, Nanos>,
    /// For each expired session, the time at which the first replica applied the expiry.
    pub expiries: BTreeMap<SessionId, Nanos>,
    /// Client observations of run-once jobs, ordered by time.
    pub once: Vec<OnceEntry>,
    /// The history of etcd keys and leases.
    pub keys: KeyHistory,
    /// The history of Consul keys and sessions.
    pub consul: KeyHistory,
    /// The time of the first wall clock jump, or `None` if no clock jumped. Before that time, the
    /// wall clocks differed only because of drift.
    pub first_clock_jump: Option<Nanos>,
    /// The grace periods that follow restores from a backup. No lock may be granted during them.
    pub grace_periods: Vec<GracePeriod>,
    /// Hashes of the replicas' states, in any order.
    pub digests: Vec<Digest>,
    /// The observed leaders, in any order.
    pub leaders: Vec<Leadership>,
    /// The committed entries that each node reported, in any order. A node reports entries again
    /// after a restart.
    pub commits: Vec<Commit>,
    /// The liveness timeout after all faults have healed, or `None` for the default. It must exceed
    /// the longest lease in the history. See [`liveness`](crate::checker::liveness).
    pub bound: Option<Nanos>,
    /// The periods in which the cluster must make progress despite faults.
    pub windows: Vec<Window>,
}

/// The range of log indexes that a restore grace period covers. The entries in this range must not
/// grant any lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GracePeriod {
    /// The first log index of the grace period.
    pub from: u64,
    /// The index of the entry that ended the grace period, or `u64::MAX` if it never ended. That
    /// entry may grant locks.
    pub until: u64,
}

/// A hash of a replica's state at a given log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The replica's node ID.
    pub node: u64,
    /// The last applied log index.
    pub index: u64,
    /// A hash of the replica's snapshot.
    pub digest: u64,
}

/// An observation that a node was the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The time of the observation. In a simulation, this is when the first replica applied an
    /// entry of the term.
    pub at: Nanos,
    /// The leader's node ID.
    pub node: u64,
    /// The leader's Raft term.
    pub term: u64,
}

/// A log entry that a node reported as committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The ID of the reporting node.
    pub node: u64,
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// A hash of the entry's bytes.
    pub digest: u64,
}

/// A timestamped client observation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time of the observation.
    pub at: Nanos,
    /// The observed event.
    pub observed: Observation,
}

/// A state machine event and its position in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The index of the log entry that caused the event.
    pub index: u64,
    /// The state machine event.
    pub event: Event,
}

/// An action or a response that a client recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The server confirmed a new session.
    Opened {
        /// The client that opened the session.
        client: ClientId,
        /// The session's ID in the log, if known.
        session: Option<SessionId>,
    },
    /// The client considers its session to have ended. Either the server notified it, its lease
    /// expired, or it sent a close request.
    Ended {
        /// The client whose session ended.
        client: ClientId,
    },
    /// The client is about to send an acquire request.
    Requested {
        /// The ID of the new acquire attempt.
        attempt: Attempt,
        /// The requesting client.
        client: ClientId,
        /// The lock name.
        lock: String,
        /// The requested lock mode.
        mode: Mode,
        /// Whether the request waits in the queue if the lock is busy.
        wait: bool,
    },
    /// The server responded that the acquire request is queued.
    Queued {
        /// The queued attempt.
        attempt: Attempt,
    },
    /// The client believes that it holds the lock and starts its critical section.
    Held {
        /// The granted attempt.
        attempt: Attempt,
        /// The fencing token.
        token: Token,
    },
    /// The client has left its critical section and is about to send the release request.
    Releasing {
        /// The attempt that holds the lock.
        attempt: Attempt,
    },
    /// The release was acknowledged.
    Released {
        /// The attempt that held the lock.
        attempt: Attempt,
    },
    /// The client detected that it lost the lock without releasing it.
    Lost {
        /// The attempt that held the lock.
        attempt: Attempt,
        /// When the client stopped relying on the lock. This is no later than its local lease
        /// deadline. A paused client detects the loss only after this time.
        since: Nanos,
    },
    /// The acquire attempt ended without a grant.
    GaveUp {
        /// The failed attempt.
        attempt: Attempt,
        /// The reason for the failure.
        why: GiveUp,
    },
    /// An operator is about to force-release a hold. From this time on, the holder is exempt from
    /// the mutual exclusion check. This event is recorded before the command is sent.
    Forced {
        /// The lock name.
        lock: String,
        /// The fencing token of the force-released hold.
        token: Token,
    },
    /// A fenced resource responded to a write. Writes under the same lock are recorded in the order
    /// in which the resource processed them.
    Wrote {
        /// The lock that protects the resource.
        lock: String,
        /// The writer's lock mode. Only exclusive grants invalidate older fencing tokens.
        mode: Mode,
        /// The fencing token sent with the write.
        token: Token,
        /// Whether the resource accepted the write.
        accepted: bool,
    },
    /// A linearizable read of one lock completed.
    LockRead {
        /// The lock name.
        lock: String,
        /// When the request was sent. The entry's timestamp is the time of the response.
        requested_at: Nanos,
        /// The fencing tokens of all current holders, oldest first.
        holders: Vec<Token>,
        /// The number of waiters.
        waiters: usize,
    },
    /// An event on a ZooKeeper connection, recorded in arrival order.
    Tree {
        /// The client that owns the connection.
        client: ClientId,
        /// The connection event.
        received: TreeObservation,
    },
    /// All faults have healed. The liveness timeout starts now.
    Healed,
    /// The test run has finished. Operations that are still pending will never complete.
    Finished,
}

/// A timestamped observation of a run-once job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnceEntry {
    /// The time of the observation.
    pub at: Nanos,
    /// The job's key.
    pub key: String,
    /// The interval between runs of the job, or 0 if the job does not recur. The value never
    /// changes for a given key.
    pub every: Nanos,
    /// The observed event.
    pub observed: OnceObservation,
}

/// An action or a response that a client recorded for a run-once job. Each attempt is identified by
/// its fencing token. Each result is identified by the token of the attempt that performed the side
/// effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnceObservation {
    /// The server allowed the client to start an attempt.
    Begun {
        /// The attempt's fencing token.
        token: Token,
        /// When the client requested the run.
        requested_at: Nanos,
        /// The interrupted attempts that the server reported to the client.
        interrupted: Vec<Token>,
    },
    /// The server reported that the job's latest run was interrupted.
    Interrupted {
        /// When the client requested the run.
        requested_at: Nanos,
        /// The fencing tokens of the interrupted run's attempts.
        attempts: Vec<Token>,
    },
    /// The job performed its side effect. A client must not repeat the side effect without knowing
    /// about this attempt.
    SideEffect {
        /// The attempt's fencing token.
        token: Token,
    },
    /// A client is about to store a result.
    Storing {
        /// The fencing token of the attempt that produced the result.
        result: Token,
    },
    /// The servers have acknowledged a result.
    Stored {
        /// The fencing token of the attempt that produced the result.
        result: Token,
    },
    /// The server reported that the job had already completed.
    AlreadyDone {
        /// When the client requested the run.
        requested_at: Nanos,
        /// The fencing token of the attempt that produced the result.
        result: Token,
    },
}

/// An event that a ZooKeeper client recorded. Revisions are zxids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeObservation {
    /// The server accepted a connection. The new connection has no watches yet.
    Connected {
        /// The latest zxid that the client had seen, which it sent in the handshake.
        zxid: u64,
    },
    /// A reply arrived with a zxid in its header.
    Revision {
        /// The zxid in the reply header.
        zxid: u64,
    },
    /// The client completed a read that also sets a watch.
    Watching {
        /// The path of the watched znode.
        path: String,
        /// The watch type.
        watch: Watch,
        /// The revision at which the znode was read.
        zxid: u64,
    },
    /// The client is about to restore its watches after a reconnect.
    Rewatching {
        /// The latest zxid that the client has seen.
        since: u64,
        /// The paths and types of the watches.
        watches: Vec<(String, Watch)>,
    },
    /// The server responded to `setWatches`.
    Rewatched {
        /// The zxid of the response.
        zxid: u64,
    },
    /// A watch notification arrived.
    Notified {
        /// The path of the changed znode.
        path: String,
        /// The type of change.
        change: Change,
        /// The zxid of the notification.
        zxid: u64,
    },
    /// This client completed a write.
    Changed {
        /// The path of the changed znode.
        path: String,
        /// The type of change.
        change: Change,
        /// The write's revision.
        zxid: u64,
    },
    /// The server violated the ZooKeeper protocol.
    ProtocolError {
        /// A description of the violation.
        message: String,
    },
}

/// The type of a ZooKeeper watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Watch {
    /// Watches for the creation of a znode.
    Exists,
    /// Watches a znode's data.
    Data,
    /// Watches a znode's list of children.
    Children,
}

/// The event type of a ZooKeeper watch notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The znode was created.
    Created,
    /// The znode was deleted.
    Deleted,
    /// The znode's data was set.
    DataChanged,
    /// A child znode was created or deleted.
    ChildrenChanged,
}

/// The reason why an acquire attempt ended without a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GiveUp {
    /// The server rejected the request, or the lock was busy and the client did not wait. The lock
    /// was never granted.
    Refused,
    /// The client cancelled the request, and the server acknowledged the cancellation.
    Cancelled,
    /// The session ended before the grant.
    SessionEnded,
    /// The outcome is unknown. Until its session ends, the attempt may be holding the lock or
    /// waiting in the queue.
    Unknown,
}

impl History {
    /// Updates [`Self::expiries`] with the events of an entry that was first applied at `at`.
    pub(crate) fn record_expiries(&mut self, at: Nanos, events: &[Event]) {
        for event in events {
            match event {
                Event::SessionEnded { session, reason: EndReason::Expired } => {
                    self.expiries.entry(*session).or_insert(at);
                }
                // A client retries an unacknowledged open request with the same ID. The first
                // session may expire meanwhile, which is harmless if the client never used it.
                Event::SessionOpened { session } if !self.deadlines.contains_key(session) => {
                    self.expiries.remove(session);
                }
                _ => {}
            }
        }
    }

    /// Appends an observation. Calls must be in chronological order.
    pub fn record(&mut self, at: Nanos, observed: Observation) {
        self.observed.push(Entry { at, observed });
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}", self.0)
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "attempt {}", self.0)
    }
}
