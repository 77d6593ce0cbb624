//! Types that describe locks, sessions and the cluster, as reported by the servers.

mod backlog;
mod info;
mod once;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use lockkeeper_wire::native::{self, mode};

use crate::error::Error;
use crate::printable::Printable;

pub use backlog::{Backlog, TimeRange};
pub use info::{
    ClusterInfo, HolderInfo, KeySpace, LockChange, LockInfo, Protocol, ServerInfo, SessionDetails,
    WaiterInfo,
};
pub use once::{FillingSpace, Once, OnceSchedule, OnceState, Onces, Output, PastRun, Pause};

/// A session ID, displayed as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for SessionId {
    type Err = Error;

    /// Parses a hexadecimal session ID. Accepts the `0x` prefix that ZooKeeper tools print, and the
    /// UUID of a Consul session, whose first 16 digits are its ID.
    fn from_str(text: &str) -> Result<Self, Error> {
        if text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
        {
            return text[..18].replace('-', "").parse();
        }
        let digits = text.strip_prefix("0x").unwrap_or(text);
        let is_id = !digits.is_empty() && digits.len() <= 16;
        let id = is_id.then(|| u64::from_str_radix(digits, 16).ok()).flatten();
        id.map(Self).ok_or_else(|| {
            Error::Config(format!(
                "{text:?} is not a valid session ID (up to 16 hexadecimal digits, or a UUID)"
            ))
        })
    }
}

/// The mode of a lock request. A lock cannot be used as a semaphore and as an exclusive or shared
/// lock at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// A single holder has the lock.
    #[default]
    Exclusive,
    /// Any number of shared holders can have the lock concurrently.
    Shared,
    /// The lock is a semaphore with `of` permits in total, and the holder has `take` of them.
    Permits {
        /// The number of permits requested, from 1 to `of`.
        take: u32,
        /// The total number of permits. It is 0 if the servers do not know the total, which happens
        /// only for [`LockKind::ZooKeeper`].
        of: u32,
    },
}

/// A client's self-reported description, for display only. It is not authenticated. Empty fields
/// are unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// The client's host name.
    pub host: String,
    /// The client's process ID, or 0 if unset.
    pub pid: u32,
    /// The name of the user that runs the client.
    pub user: String,
    /// The client's program name or command line.
    pub program: String,
    /// A description of the session's purpose.
    pub purpose: String,
    /// Up to 16 custom labels. Each key and value can have at most 128 bytes.
    pub labels: Vec<(String, String)>,
}

impl Owner {
    /// Adds the label `parent` if this process runs under `lockkeeper lock` or `once`. With it,
    /// `explain` finds a process that waits for the lock of its enclosing command.
    #[doc(hidden)]
    #[must_use]
    pub fn with_parent(mut self) -> Self {
        const LABELS_MAX: usize = 16;
        let parent = std::env::var("LOCKKEEPER_SESSION").ok();
        let parent = parent.and_then(|id| id.parse::<SessionId>().ok());
        if self.labels.len() < LABELS_MAX && self.labels.iter().all(|(key, _)| key != "parent") {
            self.labels.extend(parent.map(|id| ("parent".to_owned(), id.to_string())));
        }
        self
    }

    /// Describes the current process by its host name, process ID, user and program, where
    /// available.
    #[must_use]
    pub fn of_this_process() -> Self {
        let program = std::env::args_os().next().unwrap_or_default();
        let program = std::path::Path::new(&program).file_name().unwrap_or_default();
        Self {
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            pid: std::process::id(),
            user: std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).unwrap_or_default(),
            program: program.to_string_lossy().into_owned(),
            purpose: String::new(),
            labels: Vec::new(),
        }
    }
}

impl fmt::Display for Owner {
    /// Formats the owner as `alice@build-7 (pid 4121, "release 8.2")`, omitting unset fields.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.user.is_empty(), self.host.is_empty()) {
            (false, false) => write!(f, "{}@{}", Printable(&self.user), Printable(&self.host))?,
            (false, true) => write!(f, "{}", Printable(&self.user))?,
            (true, false) => write!(f, "{}", Printable(&self.host))?,
            (true, true) => f.write_str("an unknown client")?,
        }
        match (self.pid, self.purpose.is_empty()) {
            (0, true) => Ok(()),
            (0, false) => write!(f, " ({:?})", self.purpose),
            (pid, true) => write!(f, " (pid {pid})"),
            (pid, false) => write!(f, " (pid {pid}, {:?})", self.purpose),
        }
    }
}

/// A request's queue position, as last reported by a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueView {
    /// The name of the lock.
    pub lock: String,
    /// The queue position, starting at 1.
    pub place: u32,
    /// The oldest holder of the lock.
    pub holder: Option<Hold>,
    /// The number of holders.
    pub hold_count: u32,
}

/// The protocol of a lock's clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LockKind {
    /// A lock that the cluster grants through the native protocol.
    #[default]
    Native,
    /// A directory in which ZooKeeper clients queue for a lock. The lock name is the directory's
    /// path. The holder is determined from the names of the child znodes, in the same way as in the
    /// clients' lock recipes.
    ZooKeeper,
}

/// One grant of a lock to a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The name of the lock.
    pub lock: String,
    /// The holder's session.
    pub session: SessionId,
    /// The sequence number of the request that acquired the lock.
    pub acquire: u64,
    /// The fencing token.
    pub token: u64,
    /// The mode in which the lock is held.
    pub mode: Mode,
    /// The time of the grant on the leader's clock, in milliseconds since the Unix epoch. For
    /// display only.
    pub since_stamp_ms: u64,
    /// How long the lock has been held.
    pub held: Duration,
    /// The holder's stated purpose, or an empty string.
    pub purpose: String,
    /// Whether an operator has revoked the hold.
    pub is_revoked: bool,
    /// The holder's self-reported description.
    pub owner: Owner,
    /// The TTL of the holder's session.
    pub ttl: Duration,
    /// The session's remaining TTL according to the leader, or `None` if the leader was
    /// unavailable.
    pub lease_left: Option<Duration>,
    /// For a ZooKeeper lock, the name of the holder's znode. For such a lock, `token` is the zxid
    /// that created the znode (`czxid`), times are measured from the znode's creation, and
    /// `acquire` is unset.
    pub znode: Option<String>,
}

/// A request in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// The name of the lock.
    pub lock: String,
    /// The waiter's session.
    pub session: SessionId,
    /// The sequence number of the acquire request.
    pub acquire: u64,
    /// The requested lock mode.
    pub mode: Mode,
    /// When the request was queued, on the leader's clock, in milliseconds since the Unix epoch.
    /// For display only.
    pub since_stamp_ms: u64,
    /// How long the request has been waiting.
    pub waited: Duration,
    /// The waiter's stated purpose, or an empty string.
    pub purpose: String,
    /// The queue position, starting at 1.
    pub place: u32,
    /// The waiter's self-reported description.
    pub owner: Owner,
    /// For a ZooKeeper lock, the name of the waiter's znode.
    pub znode: Option<String>,
}

/// A lock that has holders or waiters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The name of the lock.
    pub name: String,
    /// The holders, oldest first, up to the requested limit.
    pub holds: Vec<Hold>,
    /// The total number of holders.
    pub hold_count: u32,
    /// The waiters in queue order, up to the requested limit.
    pub waiters: Vec<Waiter>,
    /// The total number of waiters.
    pub waiter_count: u32,
    /// The protocol of the lock's clients.
    pub kind: LockKind,
}

/// A live session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The session ID.
    pub id: SessionId,
    /// The session's TTL.
    pub ttl: Duration,
    /// The client's self-reported description.
    pub owner: Owner,
    /// When the session was opened, on the leader's clock, in milliseconds since the Unix epoch.
    /// For display only.
    pub opened_stamp_ms: u64,
    /// Whether an operator has revoked the session.
    pub is_revoked: bool,
    /// The locks that the session holds. This field is empty when the session is returned as part
    /// of a list.
    pub holds: Vec<Hold>,
    /// The session's queued requests. This field is empty when the session is returned as part of a
    /// list.
    pub waits: Vec<Waiter>,
    /// The total number of held locks and queued requests.
    pub item_count: u32,
    /// The session's remaining TTL according to the leader, or `None` if the leader was
    /// unavailable.
    pub lease_left: Option<Duration>,
}

/// The cluster status as seen by one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster ID, as 32 hexadecimal digits.
    pub cluster_id: String,
    /// The node ID of the responding server.
    pub node: u64,
    /// The node ID of the leader, if known.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// All cluster members, sorted by node ID.
    pub members: Vec<Member>,
    /// The last log index that the responding server has applied.
    pub applied_index: u64,
    /// The responding server's revision, which is an upper bound on the fencing tokens granted so
    /// far.
    pub revision: u64,
    /// The number of live sessions.
    pub session_count: u64,
    /// The number of locks in use.
    pub lock_count: u64,
    /// The total number of holders across all locks.
    pub hold_count: u64,
    /// The total number of waiters across all locks.
    pub waiter_count: u64,
    /// The software version of the responding server.
    pub version: String,
    /// Whether the restore grace period is in effect. No locks are granted during this period.
    pub is_silent: bool,
}

/// The restore grace period. After a restore from a backup, the cluster grants no locks while
/// clients of the old cluster may still hold them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Silence {
    /// The end of the grace period on the leader's clock, in milliseconds since the Unix epoch, or
    /// `None` if it is not known yet.
    pub until_stamp_ms: Option<u64>,
    /// The servers of the old cluster, if they are still running. They could grant the same locks,
    /// so the grace period lasts until they are stopped.
    pub old_cluster: Option<String>,
}

/// One server of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's node ID.
    pub node: u64,
    /// The address at which other members reach this member.
    pub peer_address: String,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// Whether the member is the leader.
    pub is_leader: bool,
    /// The time since the responding server's last contact with this member. It is `None` if there
    /// was no contact, or if neither server is the leader.
    pub heard_ago: Option<Duration>,
    /// The highest log index that the leader knows to be stored on this member.
    pub matched_index: Option<u64>,
}

/// A lock event, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockEvent {
    /// The event type: `queued`, `granted`, `released`, `cancelled`, `revoked` or `lost`.
    pub event: String,
    /// The name of the lock.
    pub lock: String,
    /// The session that made the request.
    pub session: SessionId,
    /// The sequence number of the acquire request.
    pub acquire: u64,
    /// The fencing token, if the lock was granted.
    pub token: Option<u64>,
    /// The time of the event on the leader's clock, in milliseconds since the Unix epoch. For
    /// display only.
    pub stamp_ms: u64,
    /// How long the request waited.
    pub waited: Duration,
    /// How long the lock was held.
    pub held: Duration,
    /// For a `queued` event, the queue position starting at 1. Otherwise 0.
    pub place: u32,
    /// For a `lost` or `cancelled` event, the reason. Otherwise empty.
    pub reason: String,
    /// The client's self-reported description.
    pub owner: Owner,
}

// ------------------------------------------------------------------ from and to the wire

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl From<Mode> for native::Mode {
    fn from(mode: Mode) -> Self {
        let kind = match mode {
            Mode::Exclusive => mode::Kind::Exclusive(true),
            Mode::Shared => mode::Kind::Shared(true),
            Mode::Permits { take, of } => mode::Kind::Permits(native::Permits { take, of }),
        };
        Self { kind: Some(kind) }
    }
}

impl From<native::Mode> for Mode {
    fn from(mode: native::Mode) -> Self {
        match mode.kind {
            None | Some(mode::Kind::Exclusive(_)) => Self::Exclusive,
            Some(mode::Kind::Shared(_)) => Self::Shared,
            Some(mode::Kind::Permits(permits)) => {
                Self::Permits { take: permits.take, of: permits.of }
            }
        }
    }
}

impl From<Owner> for native::Owner {
    fn from(owner: Owner) -> Self {
        let Owner { host, pid, user, program, purpose, labels } = owner;
        let label = |(key, value)| native::Label { key, value };
        let labels = labels.into_iter().map(label).collect();
        Self { host, pid, user, program, purpose, labels }
    }
}

impl From<native::Owner> for Owner {
    fn from(owner: native::Owner) -> Self {
        let native::Owner { host, pid, user, program, purpose, labels } = owner;
        let labels = labels.into_iter().map(|label| (label.key, label.value)).collect();
        Self { host, pid, user, program, purpose, labels }
    }
}

impl From<native::Hold> for Hold {
    fn from(hold: native::Hold) -> Self {
        Self {
            lock: hold.lock,
            session: SessionId(hold.session),
            acquire: hold.acquire,
            token: hold.token,
            mode: hold.mode.unwrap_or_default().into(),
            since_stamp_ms: hold.since_stamp_ms,
            held: ms(hold.held_ms),
            purpose: hold.purpose,
            is_revoked: hold.is_revoked,
            owner: hold.owner.unwrap_or_default().into(),
            ttl: ms(hold.ttl_ms.into()),
            lease_left: hold.lease_left_ms.map(|left| ms(left.into())),
            znode: Some(hold.znode).filter(|name| !name.is_empty()),
        }
    }
}

impl From<native::Waiter> for Waiter {
    fn from(waiter: native::Waiter) -> Self {
        Self {
            lock: waiter.lock,
            session: SessionId(waiter.session),
            acquire: waiter.acquire,
            mode: waiter.mode.unwrap_or_default().into(),
            since_stamp_ms: waiter.since_stamp_ms,
            waited: ms(waiter.waited_ms),
            purpose: waiter.purpose,
            place: waiter.place,
            owner: waiter.owner.unwrap_or_default().into(),
            znode: Some(waiter.znode).filter(|name| !name.is_empty()),
        }
    }
}

impl From<native::Session> for Session {
    fn from(session: native::Session) -> Self {
        Self {
            id: SessionId(session.session),
            ttl: ms(session.exact_ttl_ms.unwrap_or_else(|| session.ttl_ms.into())),
            owner: session.owner.unwrap_or_default().into(),
            opened_stamp_ms: session.opened_stamp_ms,
            is_revoked: session.is_revoked,
            holds: session.holds.into_iter().map(Into::into).collect(),
            waits: session.waits.into_iter().map(Into::into).collect(),
            item_count: session.item_count,
            lease_left: session
                .exact_lease_left_ms
                .or_else(|| session.lease_left_ms.map(u64::from))
                .map(ms),
        }
    }
}

impl From<native::Cluster> for Cluster {
    fn from(cluster: native::Cluster) -> Self {
        Self {
            cluster_id: cluster.cluster_id,
            node: cluster.node,
            leader: Some(cluster.leader).filter(|leader| *leader != 0),
            term: cluster.term,
            members: cluster.members.into_iter().map(Into::into).collect(),
            applied_index: cluster.applied_index,
            revision: cluster.revision,
            session_count: cluster.session_count,
            lock_count: cluster.lock_count,
            hold_count: cluster.hold_count,
            waiter_count: cluster.waiter_count,
            version: cluster.version,
            is_silent: cluster.is_silent,
        }
    }
}

impl From<native::Member> for Member {
    fn from(member: native::Member) -> Self {
        Self {
            node: member.node,
            peer_address: member.peer_address,
            is_voter: member.is_voter,
            is_leader: member.is_leader,
            heard_ago: member.heard_ms_ago.map(ms),
            matched_index: member.matched_index,
        }
    }
}

impl From<native::WatchEvent> for LockEvent {
    fn from(event: native::WatchEvent) -> Self {
        Self {
            event: event.event,
            lock: event.lock,
            session: SessionId(event.session),
            acquire: event.acquire,
            token: Some(event.token).filter(|token| *token != 0),
            stamp_ms: event.stamp_ms,
            waited: ms(event.waited_ms),
            held: ms(event.held_ms),
            place: event.place,
            reason: event.reason,
            owner: event.owner.unwrap_or_default().into(),
        }
    }
}
