//! Tracks peer liveness and signals when a peer becomes reachable again (a *reconnect*).
//!
//! Connections do not recover immediately after a network partition, because TCP retransmits with a
//! backoff of up to 2 minutes. A task that is waiting for an unreachable peer therefore also waits
//! for the reconnect signal, and then opens a new connection.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{Monotonic, NodeId};

/// The minimum interval between reconnect signals for a peer. Limits connection attempts to a peer
/// that can send to this node but cannot be reached from it.
const RECONNECT_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The minimum interval between attempts to open a call connection to an unreachable peer.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);

/// Once this many connection attempts are pending, the next attempt starts only after
/// [`PENDING_DIAL_INTERVAL`]. New attempts are still needed, because TCP may not retransmit the
/// pending ones for several seconds.
const PENDING_DIALS_MAX: u32 = 3;
const PENDING_DIAL_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between warnings about an unreachable peer.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The number of samples needed to estimate a leader's heartbeat interval.
const INTERVALS_MIN: u32 = 4;

/// Tracks the reachability of this node's peers.
#[derive(Default)]
pub(crate) struct Presence {
    contacts: Mutex<BTreeMap<NodeId, Contact>>,
    /// The time of each peer's latest append. A deposed leader may still be sending them.
    followed: Mutex<BTreeMap<NodeId, Monotonic>>,
    heartbeat_stats: Mutex<HeartbeatStats>,
    /// The number of times that each peer has reconnected.
    reconnects: watch::Sender<BTreeMap<NodeId, u64>>,
}

/// An estimate of the leader's heartbeat interval and its jitter.
#[derive(Default)]
struct HeartbeatStats {
    leader: NodeId,
    last: Monotonic,
    /// The number of samples in the estimate.
    count: u32,
    interval: Duration,
    /// The mean deviation from `interval`.
    deviation: Duration,
}

impl HeartbeatStats {
    /// Records a heartbeat. Intervals of `outage` or longer are ignored as outliers.
    fn record_leader_heartbeat(&mut self, leader: NodeId, now: Monotonic, outage: Duration) {
        if self.leader != leader {
            *self = Self { leader, last: now, ..Self::default() };
            return;
        }
        let interval = now.since(std::mem::replace(&mut self.last, now));
        if interval >= outage {
            return;
        }
        self.count += 1;
        // Use the same moving averages as TCP's RTT estimator.
        let weight = self.count.min(8);
        let difference = interval.abs_diff(self.interval);
        self.interval = (self.interval * (weight - 1) + interval) / weight;
        if self.count > 1 {
            let weight = (self.count - 1).min(4);
            self.deviation = (self.deviation * (weight - 1) + difference) / weight;
        }
    }
}

#[derive(Default)]
struct Contact {
    last_received: Option<Monotonic>,
    /// When a connection attempt last failed. Cleared when the peer reconnects.
    missed: Option<Monotonic>,
    dialed: Option<Monotonic>,
    /// The number of connection attempts still pending since the last successful one.
    pending_dials: u32,
    reconnected_at: Option<Monotonic>,
    warned: Option<Monotonic>,
}

impl Presence {
    /// Records a message from a peer, and returns the time since its previous message, if any.
    /// Signals that the peer has reconnected if that time is at least `absence`, or if a connection
    /// attempt has failed.
    pub(crate) fn record_message(
        &self,
        peer: NodeId,
        now: Monotonic,
        absence: Duration,
    ) -> Option<Duration> {
        let (gap, has_reconnected) = {
            let mut contacts = self.contacts.lock();
            let contact = contacts.entry(peer).or_default();
            let gap = contact.last_received.replace(now).map(|last| now.since(last));
            let was_away = contact.missed.is_some() || gap.is_none_or(|time| time >= absence);
            let is_new =
                contact.reconnected_at.is_none_or(|last| now.since(last) >= RECONNECT_INTERVAL_MIN);
            if was_away && is_new {
                contact.missed = None;
                contact.reconnected_at = Some(now);
            }
            (gap, was_away && is_new)
        };
        if has_reconnected {
            self.signal_reconnect(peer);
        }
        gap
    }

    /// Restarts the pending connection attempts to a peer, and ends their backoff.
    pub(super) fn signal_reconnect(&self, peer: NodeId) {
        self.reconnects.send_modify(|reconnects| *reconnects.entry(peer).or_default() += 1);
    }

    /// Records an append or heartbeat. Returns the time of the peer's previous one.
    pub(crate) fn follow(&self, peer: NodeId, now: Monotonic) -> Option<Monotonic> {
        self.followed.lock().insert(peer, now)
    }

    /// Records a heartbeat from the leader. Intervals of `outage` or longer are ignored.
    pub(crate) fn record_leader_heartbeat(&self, leader: NodeId, now: Monotonic, outage: Duration) {
        self.heartbeat_stats.lock().record_leader_heartbeat(leader, now, outage);
    }

    /// Estimates the gap that two consecutive late heartbeats would cause. Returns `None` until
    /// there are enough samples.
    pub(crate) fn heartbeat_gap_max(&self, leader: NodeId) -> Option<Duration> {
        let heartbeat_stats = self.heartbeat_stats.lock();
        let is_known = heartbeat_stats.leader == leader && heartbeat_stats.count >= INTERVALS_MIN;
        is_known.then(|| 2 * heartbeat_stats.interval + 4 * heartbeat_stats.deviation)
    }

    /// Returns the time of the latest append or heartbeat from `peer`.
    pub(crate) fn last_followed(&self, peer: NodeId) -> Option<Monotonic> {
        self.followed.lock().get(&peer).copied()
    }

    /// When a leader last sent an append or a heartbeat.
    pub(crate) fn led_at(&self) -> Option<Monotonic> {
        self.followed.lock().values().max().copied()
    }

    /// Subscribes to the peers' reconnect counts.
    pub(crate) fn subscribe_reconnects(&self) -> watch::Receiver<BTreeMap<NodeId, u64>> {
        self.reconnects.subscribe()
    }

    /// Records a failed connection attempt and logs a rate-limited warning.
    pub(crate) fn miss(&self, peer: NodeId, now: Monotonic, error: &std::io::Error) {
        let mut contacts = self.contacts.lock();
        let contact = contacts.entry(peer).or_default();
        contact.missed = Some(now);
        if contact.warned.is_none_or(|last| now.since(last) >= WARN_INTERVAL) {
            contact.warned = Some(now);
            tracing::warn!(peer, %error, "peer unreachable: retrying");
        }
    }

    /// Returns whether the caller may open a call connection to a peer now. If so, the caller must
    /// report the outcome with [`Self::end_dial`].
    ///
    /// The rate limits are tracked per peer, because openraft creates a new client for each vote
    /// request. They apply both to a peer that refuses connections and to one that does not respond
    /// at all.
    pub(crate) fn claim_dial(&self, peer: NodeId, now: Monotonic) -> bool {
        let mut contacts = self.contacts.lock();
        let contact = contacts.entry(peer).or_default();
        let pause = if contact.pending_dials >= PENDING_DIALS_MAX {
            PENDING_DIAL_INTERVAL
        } else if contact.missed > contact.last_received {
            DIAL_INTERVAL
        } else {
            Duration::ZERO
        };
        let is_due = contact.dialed.is_none_or(|last| now.since(last) >= pause);
        if is_due {
            contact.dialed = Some(now);
            contact.pending_dials += 1;
        }
        is_due
    }

    /// Records the outcome of a connection attempt that `claim_dial` allowed.
    pub(crate) fn end_dial(&self, peer: NodeId, is_connected: bool) {
        let mut contacts = self.contacts.lock();
        let pending = &mut contacts.entry(peer).or_default().pending_dials;
        *pending = if is_connected { 0 } else { pending.saturating_sub(1) };
    }

    /// Returns the time of the last message from each peer.
    pub(crate) fn last_contacts(&self) -> BTreeMap<NodeId, Monotonic> {
        let contacts = self.contacts.lock();
        contacts
            .iter()
            .filter_map(|(&peer, contact)| Some((peer, contact.last_received?)))
            .collect()
    }

    pub(crate) fn last_contact(&self, peer: NodeId) -> Option<Monotonic> {
        self.contacts.lock().get(&peer)?.last_received
    }

    /// Returns the number of times that a peer has reconnected.
    pub(crate) fn reconnects(&self, peer: NodeId) -> u64 {
        self.reconnects.borrow().get(&peer).copied().unwrap_or_default()
    }

    /// Waits until a peer has reconnected more than `reconnects` times.
    pub(crate) async fn await_reconnect(&self, peer: NodeId, reconnects: u64) {
        let mut watched = self.reconnects.subscribe();
        // The sender lives in `self`.
        let _ = watched.wait_for(|now| now.get(&peer).is_some_and(|&now| now > reconnects)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deposed_leader_does_not_hide_the_heartbeats_of_its_successor() {
        let presence = Presence::default();
        presence.follow(2, Monotonic(1));
        presence.follow(1, Monotonic(2));
        assert_eq!(presence.last_followed(2), Some(Monotonic(1)));
    }

    #[test]
    fn irregular_heartbeats_increase_the_leader_failure_timeout() {
        let presence = Presence::default();
        let mut now = Monotonic(0);
        let mut beat = |leader, ms| {
            now = now.plus(Duration::from_millis(ms));
            presence.record_leader_heartbeat(leader, now, Duration::from_secs(2));
            presence.heartbeat_gap_max(leader).map(|limit| limit.as_millis())
        };
        assert_eq!([0, 200, 200, 200, 200].map(|ms| beat(1, ms)).last(), Some(&Some(400)));
        assert!(beat(1, 1_000) > Some(1_000), "a heartbeat is late");
        let settled = (0..20).map(|_| beat(1, 200)).last().flatten();
        assert!(settled < Some(600), "{settled:?}");
        assert_eq!(beat(1, 2_000), settled, "an outage");
        assert_eq!(beat(2, 200), None, "another leader");
    }

    #[test]
    fn an_unreachable_peer_is_dialed_by_one_caller_at_a_time() {
        let (presence, begun) = (Presence::default(), Monotonic(1));
        presence.miss(2, begun, &std::io::ErrorKind::ConnectionRefused.into());
        let later = begun.plus(DIAL_INTERVAL);
        let claims = [begun, begun, later, later].map(|now| presence.claim_dial(2, now));
        assert_eq!(claims, [true, false, true, false]);
        presence.record_message(2, later, Duration::MAX);
        assert!(presence.claim_dial(2, later));
    }

    #[test]
    fn dials_to_an_unresponsive_peer_are_rate_limited() {
        let presence = Presence::default();
        let at = |ms: u64| Monotonic(ms * 1_000_000);
        let pre_votes = (0..5_000).step_by(20);
        let dials: Vec<_> = pre_votes.filter(|&ms| presence.claim_dial(2, at(ms))).collect();
        assert_eq!(dials, [0, 20, 40, 1_040, 2_040, 3_040, 4_040]);
        assert!(presence.claim_dial(3, at(5_000)), "another peer");
        presence.end_dial(2, true);
        assert!(presence.claim_dial(2, at(5_000)));
    }

    #[test]
    fn peer_reconnect_is_signalled_only_after_a_message_gap_or_a_failed_dial() {
        let presence = Presence::default();
        let at = |ms: u64| Monotonic(ms * 1_000_000);
        let record_message = |ms| {
            presence.record_message(2, at(ms), Duration::from_millis(500));
            presence.reconnects(2)
        };
        assert_eq!(record_message(0), 1, "first message");
        assert_eq!((record_message(400), record_message(800)), (1, 1));
        assert_eq!(record_message(1_300), 2, "after a gap");
        let refused = std::io::ErrorKind::ConnectionRefused.into();
        presence.miss(2, at(1_310), &refused);
        assert_eq!((record_message(1_320), record_message(1_790)), (2, 2), "inbound traffic only");
        assert_eq!((record_message(1_810), record_message(1_820)), (3, 3), "retried after a delay");
        assert_eq!(presence.reconnects(3), 0);
        assert_eq!(presence.last_contacts(), BTreeMap::from([(2, at(1_820))]));
    }
}
