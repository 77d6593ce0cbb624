//! Node configuration.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use lockkeeper_core::FeatureLevel;

/// A node's ID within its cluster, 1 or greater. The ID is tied to one data directory until the
/// member is removed.
pub type NodeId = u64;

/// A cluster member's ID and peer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's ID.
    pub id: NodeId,
    /// The `host:port` of the member's peer listener.
    pub peer_address: String,
}

/// How a node with an empty data directory starts. A node that already has data uses the member
/// list only to locate its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Bootstrap a single-node cluster. No peer listener is needed until a member is added.
    Single,
    /// Bootstrap a cluster with the listed members. All of them must be started with the same list.
    Together(Vec<Member>),
    /// Wait to be added to an existing cluster.
    Join,
}

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node's ID.
    pub id: NodeId,
    /// The data directory, which is created if it does not exist.
    pub data_dir: PathBuf,
    /// The `host:port` of the peer listener, or `None` for a standalone node.
    pub listen_peer: Option<String>,
    /// The `host:port` that peers use to reach this node, if it differs from `listen_peer`. Needed
    /// behind NAT or when listening on a wildcard address.
    pub advertise_peer: Option<String>,
    /// How the node starts if its data directory is empty.
    pub start: Start,
    /// The heartbeat interval and election timeouts.
    pub timers: Timers,
    /// The log growth, in bytes, that triggers a snapshot and a log purge.
    pub snapshot_log_bytes: u64,
    /// The size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// New commands are rejected when free disk space falls below this many bytes.
    pub free_space_bytes_min: u64,
    /// The capacity of the command queue, in bytes. Further commands are rejected as overload.
    pub queue_bytes_max: usize,
    /// The maximum session TTL that a client may request. Also the default length of the restore
    /// grace period, during which a restored cluster grants no locks.
    pub ttl_max: Duration,
    /// The minimum length of the restore grace period. If a protocol's session timeouts are not
    /// limited by `ttl_max`, set this to the longest such timeout.
    pub silence_min: Duration,
    /// How long after its last renewal a session may protect its locks, if that can exceed
    /// `ttl_max`. It is then the default restore grace period.
    pub protection_max: Duration,
    /// [ZooKeeper sessions](lockkeeper_core::Lease::ends_with_tick) expire at the first multiple of
    /// this interval after their lease ends. Zero disables the rounding.
    pub tick: Duration,
    /// The reachable voter with the highest priority is the preferred leader. A voter with priority
    /// 0 leads only as a last resort.
    pub leader_priority: u32,
    /// Instructions that tell the operator how to add this server to a cluster. They replace the
    /// default hint, which is to run `lockkeeper cluster add`.
    pub how_to_join: Option<String>,
    /// The lowest feature level at which the node serves clients, and the highest that it reports.
    /// Tests lower them to imitate an earlier release.
    pub feature_levels: RangeInclusive<FeatureLevel>,
}

/// The default value of [`NodeConfig::leader_priority`].
pub const LEADER_PRIORITY_DEFAULT: u32 = 1;

/// Raft's timers. They affect only availability, and may differ between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the duration of the leader lease.
    pub election_max: Duration,
}

impl Timers {
    /// The default timers, which tolerate a 300 ms round trip and a 500 ms stall. The heartbeat
    /// interval also suits peers and configurations with an election timeout of 100 ms.
    pub const LAN: Self = Self {
        heartbeat: Duration::from_millis(40),
        election_min: Duration::from_millis(1_000),
        election_max: Duration::from_millis(2_000),
    };

    /// Timers with fewer heartbeats, for multiple data centres.
    pub const WAN: Self = Self {
        heartbeat: Duration::from_millis(200),
        election_min: Duration::from_millis(1_000),
        election_max: Duration::from_millis(2_000),
    };

    /// Timers for tests, which need quick elections on a busy machine.
    pub const RELAXED: Self = Self {
        heartbeat: Duration::from_millis(60),
        election_min: Duration::from_millis(300),
        election_max: Duration::from_millis(600),
    };

    /// A peer is considered unreachable after this long without a message from it.
    #[must_use]
    pub fn peer_timeout(&self) -> Duration {
        (20 * self.heartbeat).clamp(self.election_max, 2 * self.election_max)
    }

    /// How long a request waits for a leader before failing. Longer than a normal election.
    #[must_use]
    pub fn request_timeout(&self) -> Duration {
        let timeout = (50 * self.heartbeat).clamp(2 * self.election_max, 5 * self.election_max);
        timeout.max(Duration::from_secs(1))
    }
}

impl NodeConfig {
    /// The member list that this server was started with.
    pub(crate) fn listed_members(&self) -> &[Member] {
        match &self.start {
            Start::Together(members) => members,
            Start::Single | Start::Join => &[],
        }
    }

    /// Returns the default configuration: a standalone node with LAN timers and a snapshot every 64
    /// MiB of log.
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
            protection_max: Duration::ZERO,
            tick: Duration::ZERO,
            leader_priority: LEADER_PRIORITY_DEFAULT,
            how_to_join: None,
            feature_levels: FeatureLevel::MINIMUM..=FeatureLevel::SUPPORTED,
        }
    }
}
