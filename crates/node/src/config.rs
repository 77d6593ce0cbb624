//! The configuration of a node, as its front end passes it.

use std::path::PathBuf;
use std::time::Duration;

/// A node's id in its cluster: 1 or more. It belongs to one data directory until its member is
/// removed.
pub type NodeId = u64;

/// A member and its peer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub id: NodeId,
    /// `host:port` of its peer listener.
    pub peer_address: String,
}

/// How a node with an empty data directory starts. With data, a list of members only helps to
/// find them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Founds a cluster of one, without a peer listener until a member is added.
    Single,
    /// Founds a cluster together with the listed members: each of them is started with the same
    /// list.
    Together(Vec<Member>),
    /// Waits until the leader of a running cluster adds it.
    Join,
}

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node's id.
    pub id: NodeId,
    /// Its data directory; created if absent.
    pub data_dir: PathBuf,
    /// `host:port` of the peer listener; `None` for a node that stays alone.
    pub listen_peer: Option<String>,
    /// `host:port` where peers reach this node, if it differs from `listen_peer`: behind a NAT, or
    /// where the node listens on all addresses.
    pub advertise_peer: Option<String>,
    /// How a node with an empty directory starts.
    pub start: Start,
    /// Heartbeat interval and election time-outs.
    pub timers: Timers,
    /// Bytes of log after which a snapshot is taken and the log before it is purged.
    pub snapshot_log_bytes: u64,
    /// Bytes of one log segment.
    pub segment_bytes: u64,
    /// Free bytes on the disk below which new commands are refused.
    pub free_space_bytes_min: u64,
    /// Bytes of commands that may be queued; beyond this a command is refused as overload.
    pub queue_bytes_max: usize,
    /// The longest lease that a client may ask for. A restored cluster grants no lock for this
    /// long, unless the restore set another time.
    pub ttl_max: Duration,
    /// The shortest time for which a restored cluster grants no lock: the longest session time-out
    /// of protocols with limits of their own.
    pub silence_min: Duration,
    /// Interval at whose end [a ZooKeeper session](lockkeeper_core::Lease::ends_with_tick) expires
    /// after its lease has ended; zero: it expires with its lease.
    pub tick: Duration,
    /// The reachable voter with the greatest priority should lead. One with 0 leads only when
    /// nothing else is possible.
    pub leader_priority: u32,
    /// What an operator does to add this server, if that isn't `lockkeeper cluster add`.
    pub how_to_join: Option<String>,
}

/// The priority of a server that has no other one.
pub const LEADER_PRIORITY_DEFAULT: u32 = 1;

/// Raft's timers. `election_max` must be the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest election time-out.
    pub election_min: Duration,
    /// The longest election time-out, and the length of the leader's lease.
    pub election_max: Duration,
}

impl Timers {
    /// Within one data centre: a failover takes about 0.4 s.
    pub const LAN: Self = Self {
        heartbeat: Duration::from_millis(40),
        election_min: Duration::from_millis(100),
        election_max: Duration::from_millis(200),
    };

    /// Across data centres with round-trip times of up to about 150 ms.
    pub const WAN: Self = Self {
        heartbeat: Duration::from_millis(200),
        election_min: Duration::from_millis(1_000),
        election_max: Duration::from_millis(2_000),
    };

    /// For busy test machines, where a process may not run for a while.
    pub const RELAXED: Self = Self {
        heartbeat: Duration::from_millis(60),
        election_min: Duration::from_millis(300),
        election_max: Duration::from_millis(600),
    };
}

impl NodeConfig {
    /// The members on this server's own list.
    pub(crate) fn listed_members(&self) -> &[Member] {
        match &self.start {
            Start::Together(members) => members,
            Start::Single | Start::Join => &[],
        }
    }

    /// The defaults for node `id` in `data_dir`: alone, LAN timers, 64 MiB between snapshots.
    #[must_use]
    pub fn new(id: NodeId, data_dir: PathBuf) -> Self {
        Self {
            id,
            data_dir,
            listen_peer: None,
            advertise_peer: None,
            start: Start::Single,
            timers: Timers::LAN,
            snapshot_log_bytes: 64 << 20,
            segment_bytes: 16 << 20,
            free_space_bytes_min: 256 << 20,
            queue_bytes_max: 64 << 20,
            ttl_max: Duration::from_millis(u64::from(lockkeeper_core::TTL_MS_MAX)),
            silence_min: Duration::ZERO,
            tick: Duration::ZERO,
            leader_priority: LEADER_PRIORITY_DEFAULT,
            how_to_join: None,
        }
    }
}
