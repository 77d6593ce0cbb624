//! Extensible versions of the status types. Later releases may add fields and variants.
//!
//! Each type either dereferences or converts to its older counterpart.

use std::ops::Deref;
use std::time::Duration;

use lockkeeper_wire::native::{self, lock::Kind};

use super::{Cluster, Hold, Lock, LockEvent, LockKind, Member, Session, Silence, Waiter};

/// A lock that has holders or waiters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockInfo {
    /// The name of the lock.
    pub name: String,
    /// The protocol of the lock's clients.
    pub protocol: Protocol,
    /// The holders, oldest first, up to the requested limit.
    pub holders: Vec<HolderInfo>,
    /// The total number of holders.
    pub holder_count: u32,
    /// The waiters in queue order, up to the requested limit.
    pub waiters: Vec<WaiterInfo>,
    /// The total number of waiters.
    pub waiter_count: u32,
}

/// The protocol of the clients that use a lock. Clients of different protocols never share a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protocol {
    /// Lockkeeper's native protocol.
    #[default]
    Native,
    /// The ZooKeeper protocol. The lock is a directory, and the lock name is its path.
    ZooKeeper,
    /// The etcd API. The lock is a queue of keys with the lock name as their prefix.
    Etcd,
    /// The Consul API. The lock is a key that a session has acquired.
    Consul,
}

/// One holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HolderInfo {
    /// The details of the hold.
    pub hold: Hold,
    /// The client's authenticated identity, in the format of `AccessRule::id`. It is `None` if the
    /// servers do not authenticate clients.
    pub proven: Option<String>,
}

/// A request in a lock's queue, with its client's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaiterInfo {
    /// The details of the queued request.
    pub waiter: Waiter,
    /// The client's authenticated identity. See [`HolderInfo::proven`].
    pub proven: Option<String>,
}

/// A live session, with its client's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionDetails {
    /// The details of the session.
    pub session: Session,
    /// The client's authenticated identity. See [`HolderInfo::proven`].
    pub proven: Option<String>,
}

/// The cluster status as seen by one server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterInfo {
    /// The basic cluster status.
    pub cluster: Cluster,
    /// The cluster's servers, sorted by node ID.
    pub servers: Vec<ServerInfo>,
    /// The restore grace period, or `None` if it is not in effect.
    pub silence: Option<Silence>,
    /// The condition that must be met before the responding server joins the cluster, or `None` if
    /// the server has already joined.
    pub waits_for: Option<String>,
    /// Whether access rules limit the client to some of the locks. If so, counts and server
    /// addresses are omitted, and lists contain only the permitted items.
    pub is_partial: bool,
    /// The cluster's feature level. It increases once all members support a higher level.
    pub feature_level: u32,
    /// The highest feature level that the responding server supports.
    pub supported_feature_level: u32,
    /// The usage of the etcd key space, or `None` if the responding server does not report it.
    pub key_space: Option<KeySpace>,
    /// The usage of the run-once store, or `None` if the responding server does not report it.
    pub once_store: Option<KeySpace>,
    /// The usage of the Consul store, or `None` if it is empty or not reported.
    pub consul_store: Option<KeySpace>,
    /// A description of the responding server's certificate, if it has expired.
    pub expired_certificate: Option<String>,
}

/// The usage of the etcd key space or of another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeySpace {
    /// The size of the contents. For etcd, it includes all key versions.
    pub bytes: u64,
    /// The limit. For etcd, it is the responding server's quota if it has one.
    pub bytes_max: u64,
    /// Whether at least 80% is used.
    pub is_filling: bool,
    /// Whether new keys may be rejected for lack of space.
    pub is_full: bool,
}

/// One server of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerInfo {
    /// The server's membership details.
    pub member: Member,
    /// The heartbeat round-trip time to this server. Only the leader reports it.
    pub round_trip: Option<Duration>,
    /// The server's leader priority. The voter with the highest priority is preferred as leader,
    /// and a voter with priority 0 never becomes leader. Only the leader knows other servers'
    /// priorities, so this can be `None`.
    pub leader_priority: Option<u32>,
    /// The percentage of recent client requests that this server received. Only the leader reports
    /// it, and only if there were requests.
    pub request_percent: Option<u32>,
    /// Whether recent requests would have been faster with this server as the leader. If so,
    /// leadership should move to this server.
    pub is_better_leader: bool,
    /// Whether the responding server failed to connect to this server. Only `Admin::probe_cluster`
    /// reports it.
    pub is_down: Option<bool>,
}

/// A lock event, together with the lock's protocol and the client's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockChange {
    /// The details of the event.
    pub event: LockEvent,
    /// The protocol of the lock's clients. For etcd locks, the wait and hold durations are zero if
    /// they are unknown.
    pub protocol: Protocol,
    /// The client's authenticated identity. See [`HolderInfo::proven`].
    pub proven: Option<String>,
}

/// Implements `Deref` from an extensible type to its older counterpart.
macro_rules! deref {
    ($new:ty, $field:ident: $old:ty) => {
        impl Deref for $new {
            type Target = $old;

            fn deref(&self) -> &$old {
                &self.$field
            }
        }
    };
}

deref!(HolderInfo, hold: Hold);
deref!(WaiterInfo, waiter: Waiter);
deref!(SessionDetails, session: Session);
deref!(ClusterInfo, cluster: Cluster);
deref!(ServerInfo, member: Member);
deref!(LockChange, event: LockEvent);

// ------------------------------------------------------------------ from the wire

const fn protocol(kind: Kind) -> Protocol {
    match kind {
        Kind::Native => Protocol::Native,
        Kind::Zookeeper => Protocol::ZooKeeper,
        Kind::Etcd => Protocol::Etcd,
        Kind::Consul => Protocol::Consul,
    }
}

impl From<native::Lock> for LockInfo {
    fn from(lock: native::Lock) -> Self {
        Self {
            protocol: protocol(lock.kind()),
            name: lock.name,
            holders: lock.holds.into_iter().map(Into::into).collect(),
            holder_count: lock.hold_count,
            waiters: lock.waiters.into_iter().map(Into::into).collect(),
            waiter_count: lock.waiter_count,
        }
    }
}

impl From<native::Hold> for HolderInfo {
    fn from(mut hold: native::Hold) -> Self {
        let proven = proven(&mut hold.proven);
        Self { hold: hold.into(), proven }
    }
}

impl From<native::Waiter> for WaiterInfo {
    fn from(mut waiter: native::Waiter) -> Self {
        let proven = proven(&mut waiter.proven);
        Self { waiter: waiter.into(), proven }
    }
}

fn proven(id: &mut String) -> Option<String> {
    Some(std::mem::take(id)).filter(|id| !id.is_empty())
}

impl From<native::Session> for SessionDetails {
    fn from(mut session: native::Session) -> Self {
        let proven = proven(&mut session.proven);
        Self { session: session.into(), proven }
    }
}

impl From<native::Cluster> for ClusterInfo {
    fn from(cluster: native::Cluster) -> Self {
        let until = cluster.silent_until_stamp_ms;
        let silence = cluster.is_silent.then(|| Silence {
            until_stamp_ms: Some(until).filter(|until| *until != 0),
            old_cluster: Some(cluster.old_cluster.clone()).filter(|servers| !servers.is_empty()),
        });
        let waits_for = Some(cluster.waits_for.clone()).filter(|what| !what.is_empty());
        let is_partial = cluster.hidden;
        let expired_certificate =
            Some(cluster.expired_certificate.clone()).filter(|what| !what.is_empty());
        let native::Cluster { feature_level, supported_feature_level, .. } = cluster;
        let server = |member: &native::Member| ServerInfo {
            member: member.clone().into(),
            round_trip: member.round_trip_micros.map(Duration::from_micros),
            leader_priority: member.leader_priority,
            request_percent: member.request_percent,
            is_better_leader: member.is_better_leader,
            is_down: member.is_down,
        };
        let servers = cluster.members.iter().map(server).collect();
        let stores = [cluster.key_space, cluster.once_store, cluster.consul_store];
        let [key_space, once_store, consul_store] = stores.map(|space| {
            let native::KeySpace { bytes, bytes_max, is_filling, is_full } = space?;
            Some(KeySpace { bytes, bytes_max, is_filling, is_full })
        });
        let cluster = Cluster::from(cluster);
        Self {
            cluster,
            servers,
            silence,
            waits_for,
            is_partial,
            feature_level,
            supported_feature_level,
            key_space,
            once_store,
            consul_store,
            expired_certificate,
        }
    }
}

impl From<native::WatchEvent> for LockChange {
    fn from(mut event: native::WatchEvent) -> Self {
        let proven = proven(&mut event.proven);
        Self { protocol: protocol(event.kind()), event: event.into(), proven }
    }
}

// ------------------------------------------------------------------ the older types

impl From<LockInfo> for Lock {
    fn from(lock: LockInfo) -> Self {
        let kind = match lock.protocol {
            // `LockKind` has no variant for etcd or Consul.
            Protocol::Native | Protocol::Etcd | Protocol::Consul => LockKind::Native,
            Protocol::ZooKeeper => LockKind::ZooKeeper,
        };
        Self {
            kind,
            name: lock.name,
            holds: lock.holders.into_iter().map(|holder| holder.hold).collect(),
            hold_count: lock.holder_count,
            waiters: lock.waiters.into_iter().map(|waiter| waiter.waiter).collect(),
            waiter_count: lock.waiter_count,
        }
    }
}
