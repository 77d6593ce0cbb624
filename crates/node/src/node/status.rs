//! A node's view of itself and its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver;

use crate::members::restore_silence;
use crate::node::Node;
use crate::{Member, NodeId, Unavailable};

pub(super) fn status(node: &Node) -> Status {
    let leadership = node.consensus.leadership();
    let (voters_reached, _) = node.consensus.reached();
    let raft = node.consensus.raft().metrics();
    let raft = raft.borrow_watched();
    let now = node.context.now();
    let heard = node.consensus.presence.heard();
    let members = raft.membership_config.membership();
    let (own, node_priority) = (node.context.config.id, node.context.config.leader_priority);
    let voter_ids: BTreeSet<NodeId> = members.voter_ids().collect();
    // Followers don't exchange messages with each other.
    let leads = leadership.leader == Some(node.context.config.id);
    let can_hear = |id| leads || leadership.leader == Some(id);
    let round_trips =
        if leads { node.consensus.round_trips.lock().clone() } else { BTreeMap::new() };
    let priorities = if leads { node.admin.priorities.lock().clone() } else { BTreeMap::new() };
    let load = if leads && node.tracker.is_served() {
        node.admin.load.lock().clone()
    } else {
        Default::default()
    };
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
        heard_ms_ago: heard
            .get(&id)
            .filter(|_| can_hear(id))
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
        leader: node.consensus.leader_heard(),
        term: leadership.term,
        applied_index: raft.last_applied.map_or(0, |id| id.index),
        members: members.collect(),
        is_ready: node.tracker.is_served() && waits_for.is_none(),
        refusal: node
            .storage
            .disk_space
            .refusal()
            .or_else(|| restore_silence::refusal(&node.admin)),
        waits_for,
        voters_reached,
        peer_address: node.admin.peer_address.get().cloned(),
        queued_bytes: node.proposer.batcher.queued_bytes(),
        disk_free_bytes: node.storage.disk_space.free_bytes(),
        is_refusing_for_space: node.storage.disk_space.is_refusing(),
        lease_margins: node.tracker.expiry.margins(),
        leader_changes: node.leader_changes.load(Ordering::Relaxed),
        fsyncs: log.syncs,
        fsync_micros: u64::try_from(log.sync_time.as_micros()).unwrap_or(u64::MAX),
    }
}

/// A node's view of itself and its cluster.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// This node.
    pub id: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: u64,
    /// The last applied log index.
    pub applied_index: u64,
    /// The members, in order of id.
    pub members: Vec<MemberStatus>,
    /// Whether this node can serve linearizable requests now, as far as it knows: it leads and
    /// hears a quorum, or hears such a leader and can reach it.
    pub is_ready: bool,
    /// Why new locks are refused although there is a quorum: a disk is nearly full, or the state
    /// was restored from a backup a short while ago.
    pub refusal: Option<Unavailable>,
    /// What must happen before this server can join a cluster; `None`: nothing.
    pub waits_for: Option<String>,
    /// The number of voters that this node hears, itself included.
    pub voters_reached: u32,
    /// The address of its peer listener; `None` if there is none.
    pub peer_address: Option<String>,
    /// Bytes of commands that wait for the log or are in flight.
    pub queued_bytes: usize,
    /// Free bytes on the log's disk, as last checked.
    pub disk_free_bytes: u64,
    /// Whether new work is refused because this node's disk, the leader's, or too many voters' are
    /// nearly full.
    pub is_refusing_for_space: bool,
    /// The share of the lease that was left at each renewal, while this node led.
    pub lease_margins: LeaseMargins,
    /// Leader changes that this node has seen since it started.
    pub leader_changes: u64,
    /// The number of log fsyncs since the start.
    pub fsyncs: u64,
    /// Microseconds spent in them.
    pub fsync_micros: u64,
}

impl Status {
    /// Whether this node can grant locks now, as far as it knows.
    #[must_use]
    pub const fn takes_locks(&self) -> bool {
        self.is_ready && self.refusal.is_none()
    }
}

/// A histogram of the share of the lease that was left when a session was heard from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseMargins {
    /// The number of renewals with less than a tenth left, less than two tenths, and so on.
    pub tenths: [u64; 10],
    /// The sum of all shares, in thousandths.
    pub sum_permille: u64,
}

/// A member as one node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id and peer address.
    pub member: Member,
    /// Whether it votes; a learner doesn't.
    pub is_voter: bool,
    /// Whether it is a learner that gets its vote once it has caught up.
    pub awaits_vote: bool,
    /// Milliseconds since the answering node heard from it; `None`: never, or neither of the two
    /// leads, so they exchange no messages.
    pub heard_ms_ago: Option<u64>,
    /// Round-trip time of the newest heartbeat to it, in microseconds, if the answering node leads.
    pub round_trip_micros: Option<u64>,
    /// The last log index that is known to be on its disk, as the leader knows it.
    pub matched_index: Option<u64>,
    /// Its priority as a leader: this node's own, and those of the other voters if it leads.
    pub leader_priority: Option<u32>,
    /// Its share of the clients' recent requests, if the answering node leads and has counted some.
    pub request_percent: Option<u32>,
    /// Whether those requests would be faster under this member, so that it is to take over.
    pub is_better_leader: bool,
}
