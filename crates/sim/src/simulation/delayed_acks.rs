//! A fault that delays the acknowledgements sent to a leader until after a partition and an
//! election.
//!
//! First, messages from the peers to the leader are held back. The peers still receive and
//! acknowledge entries. Then the leader is partitioned, and its peers elect a successor. Finally,
//! the old acknowledgements arrive one by one, before any message from the new term. A leader that
//! treats them as recent would serve stale reads and renew sessions that have expired.

use std::time::Duration;

use super::MILLI;
use super::network::{MachineId, Net};
use crate::Nanos;
use crate::rng::Rng;

/// Messages that would have arrived within this time after the partition began are also delivered
/// late. The time is shorter than any election timeout, so none of these messages belongs to a
/// newer term.
const IN_FLIGHT: Nanos = 50 * MILLI;

/// The state of one `delayed-acks` fault.
#[derive(Clone, Debug)]
pub(super) struct DelayedAcks {
    leader: MachineId,
    peers: Vec<MachineId>,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Holding,
    Partitioned { since: Nanos },
    Delivered,
}

impl DelayedAcks {
    /// Holds back everything that `peers` send to `leader`.
    pub(super) fn hold(net: &Net, leader: MachineId, peers: Vec<MachineId>) -> Self {
        for &peer in &peers {
            net.set_link(peer, leader, true, Duration::ZERO);
        }
        Self { leader, peers, phase: Phase::Holding }
    }

    /// Completes the partition by also blocking messages from the leader to its peers.
    pub(super) fn partition(&mut self, net: &Net, now: Nanos) {
        for &peer in &self.peers {
            net.set_link(self.leader, peer, true, Duration::ZERO);
        }
        self.phase = Phase::Partitioned { since: now };
    }

    /// Delivers one message that a randomly chosen peer sent before the partition. Returns false if
    /// no such message remains.
    pub(super) fn deliver_one(&self, net: &Net, rng: &mut Rng) -> bool {
        let Phase::Partitioned { since } = self.phase else { return false };
        let first = rng.below(self.peers.len() as u64) as usize;
        let mut peers = self.peers.iter().cycle().skip(first).take(self.peers.len());
        peers.any(|&peer| net.deliver_held(peer, self.leader, since + IN_FLIGHT))
    }

    /// Returns whether the partition is still to come.
    pub(super) fn is_holding(&self) -> bool {
        matches!(self.phase, Phase::Holding)
    }

    /// Restores the links.
    pub(super) fn heal(&self, net: &Net) {
        for &peer in &self.peers {
            net.set_link(peer, self.leader, false, Duration::ZERO);
            net.set_link(self.leader, peer, false, Duration::ZERO);
        }
    }

    /// Advances the fault by one step, on a random schedule. Returns the time at which the next
    /// step is due, or `None` once the fault is over.
    pub(super) fn step(&mut self, net: &Net, now: Nanos, rng: &mut Rng) -> Option<Nanos> {
        let pause_ms = match self.phase {
            Phase::Holding => {
                self.partition(net, now);
                // The leader closes a connection after 5 s without a response.
                rng.between(300, 4_500)
            }
            Phase::Partitioned { .. } if self.deliver_one(net, rng) => rng.between(1, 10),
            Phase::Partitioned { .. } => {
                self.phase = Phase::Delivered;
                rng.between(10, 3_000)
            }
            Phase::Delivered => {
                self.heal(net);
                return None;
            }
        };
        Some(now + pause_ms * MILLI)
    }
}
