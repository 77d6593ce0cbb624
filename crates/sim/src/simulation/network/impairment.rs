//! Link faults that affect only some packets, and fixed link latencies.

use std::collections::BTreeMap;

use super::{MachineId, Net, PipeId, Segment};
use crate::lasting_fault::{PACKET_BYTES_MAX, retransmission_delay};
use crate::{Nanos, Rng};

/// A partial failure of one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Impairment {
    /// Delays each packet by this time.
    Latency(Nanos),
    /// Drops 30% of the packets.
    Loss,
    /// Drops large packets, which stalls their connections.
    MtuBlackHole,
    /// Drops the packets of connections that the sender opened, like a firewall at the receiver.
    FilteredPorts,
}

/// The latency and impairment of a link.
#[derive(Debug, Default)]
pub(super) struct Path {
    /// The one-way latency of the healthy link.
    distance: Nanos,
    impairment: Option<Impairment>,
    /// For each stalled pipe, the dropped segment and all later ones.
    stalled: BTreeMap<PipeId, Vec<Segment>>,
    /// When the latest retransmission of each pipe is sent.
    retransmissions: BTreeMap<PipeId, Nanos>,
}

impl Path {
    /// Returns the segment and its delay, or keeps the segment until the impairment ends.
    pub(super) fn transmit(
        &mut self,
        pipe: PipeId,
        segment: Segment,
        now: Nanos,
        rng: &mut Rng,
    ) -> Option<(Segment, Nanos)> {
        let mut delay = self.distance;
        let mut is_dropped = self.stalled.contains_key(&pipe);
        match self.impairment {
            None => {}
            Some(Impairment::Latency(latency)) => delay = delay.max(latency),
            Some(Impairment::Loss) => {
                // Segments that queue behind a lost one are sent with its retransmission.
                let sent = self.retransmissions.entry(pipe).or_default();
                if *sent < now {
                    *sent = now + retransmission_delay(rng).as_nanos() as Nanos;
                }
                delay += *sent - now;
            }
            Some(Impairment::MtuBlackHole) => {
                is_dropped |=
                    matches!(&segment, Segment::Bytes(_, it) if it.len() > PACKET_BYTES_MAX);
            }
            Some(Impairment::FilteredPorts) => is_dropped |= !pipe.is_multiple_of(2),
        }
        if is_dropped {
            self.stalled.entry(pipe).or_default().push(segment);
            return None;
        }
        Some((segment, delay))
    }
}

impl Net {
    /// Returns whether both directions between two machines have no fault.
    pub(crate) fn is_healthy(&self, one: MachineId, other: MachineId) -> bool {
        let state = self.state.lock();
        let mut links =
            [(one, other), (other, one)].into_iter().filter_map(|it| state.links.get(&it));
        links.all(|link| !link.is_blocked && link.slow.is_zero() && link.path.impairment.is_none())
    }

    /// Sets the one-way latency of a link. It is not a fault, so healing does not remove it.
    pub(crate) fn set_distance(&self, from: MachineId, to: MachineId, distance: Nanos) {
        self.state.lock().links.entry((from, to)).or_default().path.distance = distance;
    }

    /// Replaces the impairment of a link, and retransmits the segments of its stalled connections.
    pub(crate) fn impair(&self, from: MachineId, to: MachineId, impairment: Option<Impairment>) {
        let mut state = self.state.lock();
        let path = &mut state.links.entry((from, to)).or_default().path;
        path.impairment = impairment;
        for (pipe, segments) in std::mem::take(&mut path.stalled) {
            segments.into_iter().for_each(|segment| state.send(from, to, segment, pipe));
        }
    }
}
