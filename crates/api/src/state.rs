//! Locks, sessions and the cluster, as `-o json` and the HTTP API show them.

use std::collections::BTreeMap;
use std::time::Duration;

use lockkeeper_types::views::{self, Mode};
use serde::{Deserialize, Serialize};

use crate::text::rfc3339;

/// Converts a duration to whole milliseconds, rounding down.
pub fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A client's self-reported description. The servers do not verify it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Owner {
    /// The host name.
    pub host: String,
    /// The process ID, or 0 if it is unknown.
    pub pid: u32,
    /// The user name.
    pub user: String,
    /// The program name.
    pub program: String,
    /// The purpose that the client gave.
    pub purpose: String,
    /// Custom labels.
    pub labels: BTreeMap<String, String>,
}

/// The lock mode: `exclusive`, `shared` or `permits`.
///
/// For a ZooKeeper semaphore, the total number of permits is unknown, so the `of` field is 0.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum LockMode {
    /// Excludes all other holders.
    Exclusive,
    /// Allows other shared holders.
    Shared,
    /// Permits of a semaphore.
    Permits {
        /// The number of permits of this request.
        take: u32,
        /// The total number of permits.
        of: u32,
    },
}

/// A holder of a lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Holder {
    /// The lock name.
    pub lock: String,
    /// The fencing token.
    pub token: u64,
    /// The session ID. Null if another program holds the lock on an etcd backend.
    pub session: Option<String>,
    /// The lock mode.
    pub mode: LockMode,
    /// The client's description of itself.
    pub owner: Owner,
    /// The purpose that the client gave for this hold.
    pub purpose: String,
    /// When the lock was granted. Null if another program holds the lock on an etcd backend.
    pub since: Option<String>,
    /// How long the lock has been held.
    pub held_ms: u64,
    /// The session's TTL, or 0 if it never expires.
    pub ttl_ms: u64,
    /// The remaining lease time. Null if the leader could not be queried.
    pub lease_left_ms: Option<u64>,
    /// Whether an operator has revoked the hold or its session.
    pub is_revoked: bool,
    /// The name of the holder's znode for a ZooKeeper lock, otherwise null.
    pub znode: Option<String>,
    /// The client's authenticated identity, as used in access rules. Null if access control is off.
    pub proven: Option<String>,
}

/// A request in a lock's queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Waiter {
    /// The lock name.
    pub lock: String,
    /// The queue position, starting at 1.
    pub place: u32,
    /// The session ID, or null if it is unknown.
    pub session: Option<String>,
    /// The lock mode.
    pub mode: LockMode,
    /// The client's description of itself.
    pub owner: Owner,
    /// The purpose that the client gave.
    pub purpose: String,
    /// When the request was queued. Null if it is unknown.
    pub since: Option<String>,
    /// The time in the queue.
    pub waited_ms: u64,
    /// The name of the waiter's znode for a ZooKeeper lock, otherwise null.
    pub znode: Option<String>,
    /// The client's authenticated identity. Null if access control is off.
    pub proven: Option<String>,
}

/// The protocol that a lock belongs to: `native`, `etcd`, `zookeeper` or `consul`.
///
/// For a ZooKeeper lock, the name is the parent znode's path, the fencing token is the child
/// znode's `czxid`, and `since` is the child's creation time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The native protocol.
    #[default]
    Native,
    /// The ZooKeeper protocol.
    ZooKeeper,
    /// The etcd API.
    Etcd,
    /// The Consul API.
    Consul,
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Native => "native",
            Self::ZooKeeper => "ZooKeeper",
            Self::Etcd => "etcd",
            Self::Consul => "Consul",
        })
    }
}

/// The output of `who`, and one entry of `ls`. In `ls` and in the HTTP API, `holders` and `waiters`
/// may be truncated.
#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Lock {
    /// The lock name.
    pub lock: String,
    /// The holders, oldest first.
    pub holders: Vec<Holder>,
    /// The number of holders.
    pub holder_count: u32,
    /// The waiters, in queue order.
    pub waiters: Vec<Waiter>,
    /// The number of waiters.
    pub waiter_count: u32,
    /// The lock's protocol.
    pub kind: Kind,
    /// In `who`, the independent locks that have the same name in other protocols.
    pub same_name: Vec<Self>,
}

/// The output of `ls`.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Locks {
    /// The locks, in name order.
    pub locks: Vec<Lock>,
    /// The length of the whole list. It can be null after the first page.
    pub total: Option<usize>,
    /// Whether the list is truncated.
    pub more: bool,
    /// Whether access rules may hide other locks from this client.
    pub is_partial: bool,
}

/// The output of `session show`, and one entry of `session ls`. In `session ls`, the `holds` and
/// `waits` fields are empty.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Session {
    /// The session ID.
    pub session: String,
    /// The client's description of itself.
    pub owner: Owner,
    /// When the session was opened.
    pub opened: String,
    /// The session's TTL, or 0 if it never expires.
    pub ttl_ms: u64,
    /// The remaining lease time. Null if the leader could not be queried.
    pub lease_left_ms: Option<u64>,
    /// Whether an operator has revoked the session.
    pub is_revoked: bool,
    /// The number of holds and queued requests.
    pub item_count: u32,
    /// The session's holds.
    pub holds: Vec<Holder>,
    /// The session's queued requests.
    pub waits: Vec<Waiter>,
    /// The client's authenticated identity. Null if access control is off.
    pub proven: Option<String>,
}

/// The output of `session ls`.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Sessions {
    /// The sessions, in ID order.
    pub sessions: Vec<Session>,
    /// The length of the whole list. It can be null after the first page.
    pub total: Option<usize>,
    /// Whether the list is truncated.
    pub more: bool,
}

/// One line of `watch` output.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Event {
    /// The event type: `queued`, `granted`, `released`, `cancelled`, `revoked` or `lost`.
    pub event: String,
    /// The time of the event.
    pub time: String,
    /// The lock name.
    pub lock: String,
    /// The session ID.
    pub session: String,
    /// The fencing token. Null if the event has none.
    pub token: Option<u64>,
    /// The client's description of itself.
    pub owner: Owner,
    /// The time in the queue.
    pub waited_ms: u64,
    /// How long the lock has been held.
    pub held_ms: u64,
    /// The queue position for a `queued` event, otherwise 0.
    pub place: u32,
    /// The cause of a `lost` or `cancelled` event.
    pub reason: String,
    /// The client's authenticated identity. Null if access control is off.
    pub proven: Option<String>,
    /// The lock's protocol. For etcd locks, `waited_ms` and `held_ms` are 0 if unknown.
    pub kind: Kind,
}

/// The output of `cluster status` and `status`. Without `read` on `*`, the counts, the term, the
/// applied index and the revision are 0, and members have only `node` and `is_voter`.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cluster {
    /// The cluster ID, as 32 hexadecimal digits.
    pub cluster_id: String,
    /// The ID of the responding server.
    pub node: u64,
    /// The leader's ID, or 0 if no leader is known.
    pub leader: u64,
    /// The Raft term.
    pub term: u64,
    /// The version of the responding server.
    pub version: String,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The highest feature level that the responding server supports.
    pub supported_feature_level: u32,
    /// The last log index that the responding server has applied.
    pub applied_index: u64,
    /// The responding server's revision.
    pub revision: u64,
    /// The number of sessions.
    pub session_count: u64,
    /// The number of native locks in use.
    pub lock_count: u64,
    /// The number of holds on native locks.
    pub hold_count: u64,
    /// The number of waiters.
    pub waiter_count: u64,
    /// Whether the cluster is in its restore grace period and grants no locks.
    pub is_silent: bool,
    /// When the restore grace period ends. Null if there is no grace period or its end is unknown.
    pub silent_until: Option<String>,
    /// The members, in ID order.
    pub members: Vec<Member>,
    /// Null if the responding server does not serve the etcd API.
    pub key_space: Option<KeySpace>,
    /// The usage of the run-once store. Null if the responding server does not report it.
    pub once_store: Option<KeySpace>,
    /// The usage of the Consul store. Null if it is empty or not reported.
    pub consul_store: Option<KeySpace>,
    /// A description of the responding server's certificate if it has expired, and otherwise null.
    pub expired_certificate: Option<String>,
}

/// The usage of the etcd key space or of another store.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeySpace {
    /// The size of the contents. For etcd, it includes all key versions.
    pub bytes: u64,
    /// The capacity.
    pub bytes_max: u64,
    /// Whether at least 80% is used.
    pub is_filling: bool,
    /// Whether new keys may be rejected.
    pub is_full: bool,
}

impl From<views::KeySpace> for KeySpace {
    fn from(
        views::KeySpace { bytes, bytes_max, is_filling, is_full, .. }: views::KeySpace,
    ) -> Self {
        Self { bytes, bytes_max, is_filling, is_full }
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Member {
    /// The server ID.
    pub node: u64,
    /// The address for other servers.
    pub peer_address: String,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// Whether the member is the leader.
    pub is_leader: bool,
    /// The time since the responding server last received a message from this member. Null if no
    /// message has been received, or if neither server is the leader.
    pub heard_ms_ago: Option<u64>,
    /// The highest log index known to be on this member's disk. Null unless the responding server
    /// is the leader.
    pub matched_index: Option<u64>,
    /// The round-trip time to this member. Null unless the responding server is the leader.
    pub round_trip_micros: Option<u64>,
    /// This member's leader priority. The voter with the highest priority is the preferred leader.
    /// Null if the responding server does not know the priority.
    pub leader_priority: Option<u32>,
    /// The member's share of recent requests. Only the leader reports it.
    pub request_percent: Option<u32>,
    /// Whether recent requests would have been faster with this member as the leader.
    pub is_better_leader: bool,
    /// Whether the responding server could not reach this member. Null if it did not check.
    pub is_down: Option<bool>,
}

impl From<&views::Owner> for Owner {
    fn from(owner: &views::Owner) -> Self {
        let views::Owner { host, pid, user, program, purpose, labels } = owner.clone();
        Self { host, pid, user, program, purpose, labels: labels.into_iter().collect() }
    }
}

impl From<Mode> for LockMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Exclusive => Self::Exclusive,
            Mode::Shared => Self::Shared,
            Mode::Permits { take, of } => Self::Permits { take, of },
        }
    }
}

impl From<&views::Hold> for Holder {
    fn from(hold: &views::Hold) -> Self {
        Self {
            lock: hold.lock.clone(),
            token: hold.token,
            session: (hold.session.0 != 0).then(|| hold.session.to_string()),
            mode: hold.mode.into(),
            owner: (&hold.owner).into(),
            purpose: hold.purpose.clone(),
            since: (hold.since_stamp_ms > 0).then(|| rfc3339(hold.since_stamp_ms)),
            held_ms: ms(hold.held),
            ttl_ms: ms(hold.ttl),
            lease_left_ms: hold.lease_left.map(ms),
            is_revoked: hold.is_revoked,
            znode: hold.znode.clone(),
            proven: None,
        }
    }
}

impl From<&views::Waiter> for Waiter {
    fn from(waiter: &views::Waiter) -> Self {
        Self {
            lock: waiter.lock.clone(),
            place: waiter.place,
            session: (waiter.session.0 != 0).then(|| waiter.session.to_string()),
            mode: waiter.mode.into(),
            owner: (&waiter.owner).into(),
            purpose: waiter.purpose.clone(),
            since: (waiter.since_stamp_ms > 0).then(|| rfc3339(waiter.since_stamp_ms)),
            waited_ms: ms(waiter.waited),
            znode: waiter.znode.clone(),
            proven: None,
        }
    }
}

impl From<&views::HolderInfo> for Holder {
    fn from(holder: &views::HolderInfo) -> Self {
        Self { proven: holder.proven.clone(), ..Self::from(&holder.hold) }
    }
}

impl From<&views::WaiterInfo> for Waiter {
    fn from(waiter: &views::WaiterInfo) -> Self {
        Self { proven: waiter.proven.clone(), ..Self::from(&waiter.waiter) }
    }
}

impl From<&views::LockInfo> for Lock {
    fn from(lock: &views::LockInfo) -> Self {
        Self {
            lock: lock.name.clone(),
            holders: lock.holders.iter().map(Into::into).collect(),
            holder_count: lock.holder_count,
            waiters: lock.waiters.iter().map(Into::into).collect(),
            waiter_count: lock.waiter_count,
            kind: lock.protocol.into(),
            same_name: Vec::new(),
        }
    }
}

impl Lock {
    /// Builds the output of `who NAME` from the locks that have this name in any protocol.
    pub fn named(name: &str, locks: &[views::LockInfo]) -> Self {
        let mut same_name: Vec<Self> = locks.iter().map(Into::into).collect();
        let lock = match same_name.first() {
            Some(first) if first.lock == name => same_name.remove(0),
            _ => Self { lock: name.to_owned(), ..Self::default() },
        };
        Self { same_name, ..lock }
    }
}

impl From<&views::SessionDetails> for Session {
    fn from(session: &views::SessionDetails) -> Self {
        Self {
            session: session.id.to_string(),
            owner: (&session.owner).into(),
            opened: rfc3339(session.opened_stamp_ms),
            ttl_ms: ms(session.ttl),
            lease_left_ms: session.lease_left.map(ms),
            is_revoked: session.is_revoked,
            item_count: session.item_count,
            holds: session.holds.iter().map(Into::into).collect(),
            waits: session.waits.iter().map(Into::into).collect(),
            proven: session.proven.clone(),
        }
    }
}

impl From<views::Protocol> for Kind {
    fn from(protocol: views::Protocol) -> Self {
        match protocol {
            views::Protocol::ZooKeeper => Self::ZooKeeper,
            views::Protocol::Etcd => Self::Etcd,
            views::Protocol::Consul => Self::Consul,
            _ => Self::Native,
        }
    }
}

impl From<&views::LockChange> for Event {
    fn from(change: &views::LockChange) -> Self {
        let event = &change.event;
        Self {
            event: event.event.clone(),
            time: rfc3339(event.stamp_ms),
            lock: event.lock.clone(),
            session: event.session.to_string(),
            token: event.token,
            owner: (&event.owner).into(),
            waited_ms: ms(event.waited),
            held_ms: ms(event.held),
            place: event.place,
            reason: event.reason.clone(),
            proven: change.proven.clone(),
            kind: change.protocol.into(),
        }
    }
}

impl From<&views::ClusterInfo> for Cluster {
    fn from(cluster: &views::ClusterInfo) -> Self {
        let grace = cluster.silence.as_ref();
        Self {
            cluster_id: cluster.cluster_id.clone(),
            node: cluster.node,
            leader: cluster.leader.unwrap_or(0),
            term: cluster.term,
            version: cluster.version.clone(),
            feature_level: cluster.feature_level,
            supported_feature_level: cluster.supported_feature_level,
            applied_index: cluster.applied_index,
            revision: cluster.revision,
            session_count: cluster.session_count,
            lock_count: cluster.lock_count,
            hold_count: cluster.hold_count,
            waiter_count: cluster.waiter_count,
            is_silent: cluster.is_silent,
            silent_until: grace.and_then(|grace| grace.until_stamp_ms).map(rfc3339),
            members: cluster.servers.iter().map(Into::into).collect(),
            key_space: cluster.key_space.map(Into::into),
            once_store: cluster.once_store.map(Into::into),
            consul_store: cluster.consul_store.map(Into::into),
            expired_certificate: cluster.expired_certificate.clone(),
        }
    }
}

impl From<&views::ServerInfo> for Member {
    fn from(server: &views::ServerInfo) -> Self {
        let member = &server.member;
        let round_trip = server.round_trip.map(|time| time.as_micros());
        Self {
            node: member.node,
            peer_address: member.peer_address.clone(),
            is_voter: member.is_voter,
            is_leader: member.is_leader,
            heard_ms_ago: member.heard_ago.map(ms),
            matched_index: member.matched_index,
            round_trip_micros: round_trip.map(|micros| u64::try_from(micros).unwrap_or(u64::MAX)),
            leader_priority: server.leader_priority,
            request_percent: server.request_percent,
            is_better_leader: server.is_better_leader,
            is_down: server.is_down,
        }
    }
}
