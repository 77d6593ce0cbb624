//! State shared by openraft's tasks and the peer protocol.
//!
//! Code that holds two locks must acquire the replica lock first. No lock is held across an await.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockkeeper_core::StateMachine;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::context::Context;
use crate::raft::elections::SharedPolicy;
use crate::raft::leader_lease::LeaderLease;
use crate::raft::pair::Revealed;
use crate::raft::peer::addresses::Fallbacks;
use crate::raft::peer::contacts::Contacts;
use crate::raft::peer::health::PeerHealth;
use crate::raft::peer::presence::Presence;
use crate::raft::peer::spares::Spares;
use crate::raft::quorum::Acknowledgements;
use crate::raft::replica::Replica;
use crate::raft::roles::Roles;
use crate::raft::{LogId, Membership, Raft, Types, VoteOf};
use crate::sink::Waiters;
use crate::storage::Storage;
use crate::{Fault, Monotonic, NodeId, Unavailable};

/// After this long without a message from a peer, its connections may have failed silently.
const ABSENCE_MIN: Duration = Duration::from_millis(500);

/// The minimum time without heartbeats after which a leader is considered failed.
const LEADER_FAILURE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A node's Raft state: the replica, the openraft instance and peer tracking.
pub(crate) struct Consensus {
    pub(crate) context: Arc<Context>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) replica: Mutex<Replica>,
    /// Set once during startup, before any task uses it.
    pub(crate) raft: OnceLock<Raft>,
    /// Set together with `raft`.
    pub(super) roles: OnceLock<Roles>,
    pub(crate) contacts: Contacts,
    pub(crate) fallbacks: Fallbacks,
    pub(crate) presence: Presence,
    pub(crate) peer_health: PeerHealth,
    pub(crate) spares: Spares,
    pub(crate) acknowledgements: Acknowledgements,
    pub(crate) revealed: Revealed,
    /// Signals that a follower's client may wait for a deferred commit notice.
    pub(crate) commit_awaited: watch::Sender<()>,
    /// Notified when an unreachable peer sends a message again.
    pub(crate) peer_reachable_again: Notify,
    /// The round-trip time to each peer, measured by heartbeats on the leader and by handshakes
    /// otherwise.
    pub(crate) round_trips: Mutex<BTreeMap<NodeId, Duration>>,
    /// When each peer last responded to a heartbeat while it was waiting for its disk.
    pub(crate) busy_disks: Mutex<BTreeMap<NodeId, Monotonic>>,
    /// The last committed entry according to the latest heartbeat that this node received.
    pub(crate) leader_commit: Mutex<Option<LogId>>,
    /// The last handshake rejection for each peer, so that repeated errors are logged only once.
    pub(crate) logged_rejections: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) leader_lease: LeaderLease,
    pub(super) policy: SharedPolicy,
}

/// The leader and its term, as this node knows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: u64,
}

impl Consensus {
    pub(crate) fn new(storage: Arc<Storage>, replica: Replica) -> Self {
        Self {
            context: Arc::clone(&storage.context),
            policy: SharedPolicy::new(&storage.context),
            storage,
            replica: Mutex::new(replica),
            raft: OnceLock::new(),
            roles: OnceLock::new(),
            contacts: Contacts::new(),
            fallbacks: Fallbacks::default(),
            presence: Presence::default(),
            peer_health: PeerHealth::default(),
            spares: Spares::default(),
            acknowledgements: Acknowledgements::default(),
            revealed: Revealed::default(),
            commit_awaited: watch::Sender::new(()),
            peer_reachable_again: Notify::new(),
            round_trips: Mutex::default(),
            busy_disks: Mutex::default(),
            leader_commit: Mutex::default(),
            logged_rejections: Mutex::default(),
            leader_lease: LeaderLease::default(),
        }
    }

    pub(crate) fn raft(&self) -> &Raft {
        self.raft.get().expect("raft is set before any task starts")
    }

    /// Returns this node's local view of the leader and term.
    pub(crate) fn leadership(&self) -> Leadership {
        // openraft does not exist yet while the log is replayed at startup.
        let Some(raft) = self.raft.get() else { return Leadership { leader: None, term: 0 } };
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let vote = &metrics.vote;
        let is_known = vote.committed
            && (vote.leader_id.voted_for != self.context.config.id
                || metrics.state == ServerState::Leader);
        let leader = is_known.then_some(vote.leader_id.voted_for);
        Leadership { leader, term: vote.leader_id.term }
    }

    /// Returns this node's current vote.
    pub(crate) fn vote(&self) -> VoteOf {
        self.raft().server_metrics().borrow_watched().vote
    }

    /// Returns the current term if this node is the leader.
    pub(crate) fn leading(&self) -> Option<u64> {
        let Leadership { leader, term } = self.leadership();
        (leader == Some(self.context.config.id)).then_some(term)
    }

    /// Waits until this node has applied the entry at `index`.
    pub(crate) async fn applied(&self, index: u64) {
        let waiting = self.replica.lock().wait(index);
        // The sender is dropped only with the node.
        let _ = waiting.await;
    }

    /// Waits until the applied state satisfies `condition`.
    pub(crate) async fn await_state(&self, condition: impl Fn(&StateMachine) -> bool) {
        loop {
            let next = {
                let replica = self.replica.lock();
                if condition(&replica.state) {
                    return;
                }
                replica.applied.map_or(1, |applied| applied.index + 1)
            };
            self.applied(next).await;
        }
    }

    /// Whether this node is the only voter.
    pub(crate) fn is_single_voter(&self) -> bool {
        let replica = self.replica.lock();
        replica.membership.membership().voter_ids().eq([self.context.config.id])
    }

    /// Handles an openraft exit. Records a fatal error unless the node is already stopping.
    pub(crate) fn fail_raft(&self, fatal: &openraft::errors::Fatal<Types>) {
        if !self.context.is_stopping.load(Ordering::Relaxed) {
            self.context.fail(self.storage.cause(|| Fault::Internal(fatal.to_string())));
        }
    }

    /// Fails all `requests` with the error `why`.
    pub(crate) fn fail_all(&self, requests: &[Waiters], why: &Unavailable) {
        if requests.is_empty() {
            return;
        }
        let mut replica = self.replica.lock();
        for (sink, id) in requests.iter().flat_map(Waiters::iter) {
            replica.fail_request(sink, id, why);
        }
        replica.flush();
    }

    /// Returns the membership and the log ID of the entry that set it.
    pub(crate) fn members(&self) -> (Membership, Option<LogId>) {
        let metrics = self.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        (members.membership().clone(), *members.log_id())
    }

    /// A member's peer address, as this node knows it.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        let metrics = self.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let node = metrics.membership_config.membership().get_node(&node);
        node.map(|node| node.peer_address.clone())
    }

    /// The voters in this node's log; `None` before openraft has started.
    pub(crate) fn voters(&self) -> Option<Vec<NodeId>> {
        let metrics = self.raft.get()?.server_metrics();
        let metrics = metrics.borrow_watched();
        Some(metrics.membership_config.membership().voter_ids().collect())
    }

    /// The voters other than this node.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        let mut voters = self.voters().unwrap_or_default();
        voters.retain(|&voter| voter != self.context.config.id);
        voters
    }

    /// Returns the number of reachable voters, including this node, and the total number of voters.
    /// Uses the latest membership in the log, because a partitioned node may not know that this
    /// membership has been committed.
    pub(crate) fn reached(&self) -> (u32, u32) {
        let metrics = self.raft().server_metrics();
        let voters: Vec<NodeId> =
            metrics.borrow_watched().membership_config.membership().voter_ids().collect();
        let reached = voters.iter().filter(|&&voter| self.is_reachable(voter)).count();
        let count = |count| u32::try_from(count).unwrap_or(u32::MAX);
        (count(reached), count(voters.len()))
    }

    /// Returns whether a node sent a message within [`Context::peer_timeout`]. Always true for this
    /// node.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        let last_contact = self.presence.last_contact(node);
        node == self.context.config.id
            || last_contact
                .is_some_and(|last| self.context.now().since(last) < self.context.peer_timeout())
    }

    pub(crate) fn record_contact(&self, peer: NodeId) {
        let absence = self.context.config.timers.election_min.max(ABSENCE_MIN);
        let gap = self.presence.record_message(peer, self.context.now(), absence);
        if gap.is_none_or(|gap| gap >= self.context.peer_timeout()) {
            self.peer_reachable_again.notify_one();
        }
    }

    /// Returns the highest known round-trip time to any of `nodes`.
    pub(crate) fn round_trip_max(&self, nodes: &[NodeId]) -> Duration {
        let round_trips = self.round_trips.lock();
        nodes.iter().filter_map(|node| round_trips.get(node)).max().copied().unwrap_or_default()
    }

    /// Returns the upper median of the known round-trip times to the other voters.
    pub(crate) fn round_trip_median(&self) -> Duration {
        let voters = self.other_voters();
        let round_trips = self.round_trips.lock();
        let mut times: Vec<_> = voters.iter().filter_map(|voter| round_trips.get(voter)).collect();
        times.sort_unstable();
        times.get(times.len() / 2).map_or(Duration::ZERO, |time| **time)
    }

    /// Returns whether `peer` has reported a busy disk since the given time.
    pub(crate) fn had_busy_disk(&self, peer: NodeId, since: Monotonic) -> bool {
        self.busy_disks.lock().get(&peer).is_some_and(|&at| at >= since)
    }

    /// Records the round-trip time of a handshake.
    pub(crate) fn record_handshake(&self, peer: NodeId, round_trip: Duration) {
        // The leader uses heartbeats instead, which are more frequent and not skewed by peer
        // startup.
        if self.raft.get().is_some() && self.leading().is_none() {
            self.round_trips.lock().insert(peer, round_trip);
        }
    }

    /// Records an append or heartbeat from the leader.
    pub(crate) fn record_leader_message(&self, leader: NodeId) {
        self.record_contact(leader);
        let now = self.context.now();
        let before = self.presence.follow(leader, now);
        if before.is_none_or(|last| now.since(last) >= self.context.peer_timeout()) {
            self.peer_reachable_again.notify_one();
        }
    }

    /// Returns whether this node recently received an append or heartbeat from `leader`.
    pub(crate) fn is_led_by(&self, leader: NodeId) -> bool {
        let last = self.presence.last_followed(leader);
        last.is_some_and(|last| self.context.now().since(last) < self.context.peer_timeout())
    }

    /// Returns whether this follower received a message from its leader within half of the leader
    /// failure timeout. Using half the timeout prevents followers that lost the leader at about the
    /// same time from telling each other that it is alive.
    pub(crate) fn has_active_leader(&self) -> bool {
        let leader = self.leadership().leader;
        let last = leader.and_then(|leader| self.presence.last_followed(leader));
        let limit = self.leader_failure_timeout() / 2;
        last.is_some_and(|last| self.context.now().since(last) < limit)
    }

    /// Records a heartbeat's arrival time. Call this after [`Self::record_leader_message`].
    pub(crate) fn record_heartbeat(&self, leader: NodeId) {
        // Ignore heartbeats from a deposed leader.
        if self.leadership().leader == Some(leader) {
            let outage = self.context.config.timers.election_max;
            self.presence.record_leader_heartbeat(leader, self.context.now(), outage);
        }
    }

    /// Returns how long the leader may send nothing before it is considered failed. The timeout
    /// spans several heartbeats. It is longer on slow or busy links, and for a new leader whose
    /// heartbeat interval is not yet known.
    pub(crate) fn leader_failure_timeout(&self) -> Duration {
        let least = self.context.config.timers.election_min.max(LEADER_FAILURE_TIMEOUT_MIN);
        let leader = self.leadership().leader;
        let usual = leader.and_then(|leader| self.presence.heartbeat_gap_max(leader));
        // At the maximum election timeout, all voters would campaign at once and split the vote.
        let initial = || {
            let round_trip = self.round_trip_max(leader.as_slice());
            5 * self.context.config.timers.heartbeat.max(round_trip)
        };
        least.max(usual.unwrap_or_else(initial))
    }

    /// Returns the leader if it is active. The leader is active if it is this node and can reach a
    /// quorum, or if it is a peer that recently sent appends or heartbeats. Responses from the
    /// leader do not count, because a server that was removed while suspended still receives them.
    pub(crate) fn active_leader(&self) -> Option<NodeId> {
        let leader = self.leadership().leader?;
        let is_reachable = if leader == self.context.config.id {
            let (reached, voters) = self.reached();
            2 * reached > voters
        } else {
            self.is_led_by(leader)
        };
        is_reachable.then_some(leader)
    }
}
