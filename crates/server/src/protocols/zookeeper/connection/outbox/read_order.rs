//! Keeps a pipelined read from seeing a later write of the same connection.
//!
//! A write is applied whenever it commits, so every earlier read must have executed by then. Before
//! a write is proposed, the pending requests up to the last read are handled in one of two ways:
//!
//! - If they are few, small and wait only for earlier writes, they are marked as *urgent*. An
//!   urgent request is replied to as soon as the preceding write is applied, even if the client has
//!   unread output. The new write is proposed immediately, so writes still share commits.
//! - Otherwise, the write is held until the last read has been replied to.

use lockkeeper_core::StateMachine;

use super::pipeline::{Slot, Waiting};
use super::{Outbox, State};
use crate::net::limits::{OUTPUT_BYTES_MAX, REPLIES_PER_YIELD_MAX, REPLIES_WAITING_BYTES};
use crate::protocols::zookeeper::requests::reads;

impl Outbox {
    /// Whether a pending read has not yet been passed to [`Outbox::order_reads`].
    pub(crate) fn has_unordered_reads(&self) -> bool {
        !self.state.lock().unordered_slots().is_empty()
    }

    /// Orders the pending reads before the next write. Returns the ID of a slot if the write must
    /// be held until that slot has been replied to.
    pub(crate) fn order_reads(&self, machine: &StateMachine) -> Option<u64> {
        let blocking = self.state.lock().order_reads(machine);
        if blocking.is_none() {
            self.reply_to_ready(machine);
        }
        blocking
    }
}

impl State {
    /// The IDs of the slots up to the last read that are not yet ordered before later writes.
    fn unordered_slots(&self) -> std::ops::Range<u64> {
        self.first.max(self.ordered_end)..self.reads_end
    }

    fn order_reads(&mut self, machine: &StateMachine) -> Option<u64> {
        let ids = self.unordered_slots();
        let last_read = ids.clone().next_back()?;
        self.ordered_end = ids.end;
        let Some(estimates) = self.estimate_if_cheap(ids.clone(), machine) else {
            return Some(last_read);
        };
        for (id, bytes) in ids.zip(estimates) {
            let slot = self.slot(id)?;
            slot.is_urgent = true;
            slot.bytes += bytes;
            self.slot_bytes += bytes;
        }
        self.count();
        None
    }

    /// Estimates the size of each slot's reply. Returns `None` if the slots cannot all be replied
    /// to while a write is being applied.
    fn estimate_if_cheap(
        &mut self,
        ids: std::ops::Range<u64>,
        machine: &StateMachine,
    ) -> Option<Vec<usize>> {
        if self.awaits_move() || self.memory.share() < OUTPUT_BYTES_MAX {
            return None;
        }
        let mut bytes_left =
            REPLIES_WAITING_BYTES.checked_sub(self.output.len() + self.slot_bytes)?;
        let mut cost_left = REPLIES_PER_YIELD_MAX;
        let estimate = |id| {
            let slot: &Slot = self.slot(id).filter(|slot| !slot.is_task)?;
            let Waiting::Read { frame, .. } = &slot.waiting else { return Some(0) };
            let bytes = reads::reply_bytes(frame, machine);
            cost_left = cost_left.checked_sub(slot.cost())?;
            bytes_left = bytes_left.checked_sub(bytes)?;
            Some(bytes)
        };
        ids.map(estimate).collect()
    }

    /// Whether the next reply must be built now, because a later write is already proposed.
    pub(super) fn is_next_urgent(&self) -> bool {
        self.slots.front().is_some_and(|slot| slot.is_urgent)
    }

    /// Whether the next reply has outgrown its estimate so far that it must not be buffered.
    pub(super) fn would_overrun(&self, machine: &StateMachine) -> bool {
        let Some(Slot { waiting: Waiting::Read { frame, .. }, bytes, .. }) = self.slots.front()
        else {
            return false;
        };
        let growth = reads::reply_bytes(frame, machine).saturating_sub(*bytes);
        self.overrun_bytes + growth > self.burst_bytes_max()
    }

    /// Whether a read precedes slot `id`. This must never be true once the write in that slot has
    /// been applied.
    pub(super) fn has_read_before(&self, id: u64) -> bool {
        let mut earlier = (self.first..id).zip(&self.slots);
        earlier.any(|(_, slot)| matches!(slot.waiting, Waiting::Read { .. }))
    }
}
