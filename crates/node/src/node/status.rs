//! A node's view of itself and its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use crate::members::restore_grace;
use crate::node::Node;
use crate::raft::peer::health::Health;
use crate::{Defect, Member, NodeId, Unavailable};

pub(super) fn status(node: &Node) -> Status {
    let leadership = node.consensus.leadership();
    let is_open = node.proposer.is_open(&node.consensus.replica.lock().state);
    let (voters_reached, _) = node.consensus.reached();
    let raft = node.consensus.raft().metrics();
    let raft = raft.borrow_watched();
    let now = node.context.now();
    let last_contacts = node.consensus.presence.last_contacts();
    let members = raft.membership_config.membership();
    let (own, node_priority) = (node.context.config.id, node.context.config.leader_priority);
    let voter_ids: BTreeSet<NodeId> = members.voter_ids().collect();
    // Followers don't exchange messages with each other.
    let leads = leadership.leader == Some(own);
    let exchanges_heartbeats = |id| leads || leadership.leader == Some(id);
    let round_trips =
        if leads { node.consensus.round_trips.lock().clone() } else { BTreeMap::new() };
    let priorities = if leads { node.admin.priorities.lock().clone() } else { BTreeMap::new() };
    let has_load = leads && node.tracker.is_served();
    let load = if has_load { node.admin.load.lock().clone() } else { Default::default() };
    let members = members.nodes().map(|(&id, node)| MemberStatus {
        leader_priority: match id == own {
            true => Some(node_priority),
            false => priorities.get(&id).copied(),
        },
        request_percent: load.percent(id),
        is_better_leader: load.better_leader == Some(id),
        member: Member { id, peer_address: node.peer_address.clone() },
        is_voter: voter_ids.contains(&id),
        awaits_vote: node.is_expected() && !voter_ids.contains(&id),
        heard_ms_ago: last_contacts
            .get(&id)
            .filter(|_| exchanges_heartbeats(id))
            .map(|&last| u64::try_from(now.since(last).as_millis()).unwrap_or(u64::MAX)),
        round_trip_micros: round_trips
            .get(&id)
            .map(|round_trip| u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX)),
        matched_index: raft
            .replication
            .as_ref()
            .and_then(|matched| Some(matched.get(&id)?.as_ref()?.index)),
    });
    let log = node.storage.log.stats();
    let waits_for = node.admin.waits_for();
    Status {
        id: node.context.config.id,
        leader: node.consensus.active_leader(),
        term: leadership.term,
        applied_index: raft.last_applied.map_or(0, |id| id.index),
        members: members.collect(),
        is_ready: node.tracker.is_served() && is_open && waits_for.is_none(),
        refusal: node
            .storage
            .disk_space
            .unavailability()
            .or_else(|| restore_grace::grant_error(&node.admin)),
        waits_for,
        voters_reached,
        peer_address: node.admin.peer_address.get().cloned(),
        queued_bytes: node.proposer.batcher.queued_bytes(),
        disk_free_bytes: node.storage.disk_space.free_bytes(),
        is_refusing_for_space: node.storage.disk_space.is_refusing(),
        lease_margins: node.tracker.expiry.margins(),
        leader_changes: node.leader_changes.load(Ordering::Relaxed),
        fsyncs: log.syncs,
        slow_fsync: log.slow_sync,
        fsync_micros: u64::try_from(log.sync_time.as_micros()).unwrap_or(u64::MAX),
    }
}

pub(super) fn health(node: &Node) -> Vec<ServerHealth> {
    let (consensus, clock) = (&node.consensus, &node.context.cluster_clock);
    let own = ServerHealth {
        id: node.context.config.id,
        defect: consensus.fitness().defect(),
        clock_skew_ms: clock.own_skew_ms(),
    };
    let others = consensus.other_voters().into_iter().filter_map(|id| {
        let Health::Reported(defect) = consensus.peer_health.get(id) else { return None };
        Some(ServerHealth { id, defect, clock_skew_ms: clock.skew_ms(id)? })
    });
    std::iter::once(own).chain(others).collect()
}

/// The fitness verdict and the clock of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerHealth {
    /// The server's ID.
    pub id: NodeId,
    /// The reason why the server is unfit, if it is.
    pub defect: Option<Defect>,
    /// How far the server's wall clock is ahead of the cluster's.
    pub clock_skew_ms: i64,
}

/// A node's view of itself and its cluster.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// This node's ID.
    pub id: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: u64,
    /// The last applied log index.
    pub applied_index: u64,
    /// The members, sorted by ID.
    pub members: Vec<MemberStatus>,
    /// Whether this node believes that it can serve linearizable requests. This is the case if it
    /// is a leader with a quorum, or is connected to such a leader.
    pub is_ready: bool,
    /// The reason why new lock requests are rejected even though there is a quorum. This is either
    /// low disk space or the restore grace period.
    pub refusal: Option<Unavailable>,
    /// The condition that this server is waiting for before it can join a cluster, if any.
    pub waits_for: Option<String>,
    /// The number of voters that this node can reach, including itself.
    pub voters_reached: u32,
    /// The address of this node's peer listener, if it has one.
    pub peer_address: Option<String>,
    /// The total size of queued and in-flight commands, in bytes.
    pub queued_bytes: usize,
    /// Free bytes on the log's disk, as last checked.
    pub disk_free_bytes: u64,
    /// Whether new work is rejected because the leader or too many voters are low on disk space.
    pub is_refusing_for_space: bool,
    /// A histogram of the fraction of the TTL that remained at each session renewal. It covers the
    /// renewals made while this node was the leader.
    pub lease_margins: LeaseMargins,
    /// Leader changes that this node has seen since it started.
    pub leader_changes: u64,
    /// The number of log fsyncs since startup.
    pub fsyncs: u64,
    /// The total time spent in log fsyncs, in microseconds.
    pub fsync_micros: u64,
    /// The mean duration of the latest log fsyncs, if they show that the disk is slow.
    pub slow_fsync: Option<Duration>,
}

impl Status {
    /// Returns whether this node believes that it can grant locks.
    #[must_use]
    pub const fn takes_locks(&self) -> bool {
        self.is_ready && self.refusal.is_none()
    }
}

/// A histogram of the fraction of the TTL that remained when a session was renewed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseMargins {
    /// Renewal counts in 10% buckets: 0–10% of the TTL remaining, 10–20%, and so on.
    pub tenths: [u64; 10],
    /// The sum of all recorded fractions, in thousandths.
    pub sum_permille: u64,
}

/// One node's view of a cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's ID and peer address.
    pub member: Member,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// Whether the member is a learner that will be promoted once it has caught up.
    pub awaits_vote: bool,
    /// Milliseconds since the last message from the member. `None` if there has been none, or if
    /// neither node is the leader, since followers do not exchange heartbeats.
    pub heard_ms_ago: Option<u64>,
    /// The round-trip time of the latest heartbeat, in microseconds. Known only on the leader.
    pub round_trip_micros: Option<u64>,
    /// The last log index replicated to the member. Known only on the leader.
    pub matched_index: Option<u64>,
    /// The member's leader priority. A follower knows only its own priority.
    pub leader_priority: Option<u32>,
    /// The member's share of recent client requests. Known only on the leader, after sampling.
    pub request_percent: Option<u32>,
    /// Whether the member would have served recent requests faster than the current leader. Such a
    /// member is a candidate for a leadership transfer.
    pub is_better_leader: bool,
}
