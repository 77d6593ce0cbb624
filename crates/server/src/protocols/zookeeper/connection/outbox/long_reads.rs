//! Builds large replies on another thread, one at a time per server.
//!
//! The read takes effect when it sets its watch and copies the state. Its reply is later inserted
//! into the output at that point, so it precedes the notifications of all later changes. The read
//! stays at the front of the pipeline meanwhile, which holds the connection's later writes.

use std::sync::Arc;

use bytes::BytesMut;
use lockkeeper_core::StateMachine;

use super::pipeline::{Slot, Waiting};
use super::{Outbox, State};
use crate::net::limits::READ_BYTES;
use crate::protocols::zookeeper::Shared;
use crate::protocols::zookeeper::requests::reads::{self, Reader};

struct Built {
    /// The output that preceded the read, and the reply.
    output: BytesMut,
    /// The size of the reply, or `None` if the connection must close instead.
    reply_bytes: Option<usize>,
    zxid: i64,
}

impl Outbox {
    /// Replies to the long read at the front of the pipeline, unless it has to wait for memory.
    /// Only the write loop may call this, because no output may be sent until it returns.
    pub(crate) async fn reply_to_long_read(&self, shared: &Shared) {
        let turn = shared.long_reads.turn().await;
        let build = shared.node.query(|machine, _| self.state.lock().begin_long_read(machine));
        if let Some(build) = build {
            match shared.node.run_blocking(move || (build(), turn)).await {
                Ok((built, _turn)) => self.state.lock().finish_long_read(built),
                Err(_) => self.discard(),
            }
        }
        self.wake_tasks();
    }
}

impl State {
    /// Returns whether the next request is a long read, and marks it for the write loop.
    pub(super) fn defer_long_read(&mut self, machine: &StateMachine) -> bool {
        let Some(slot) = self.slots.front_mut() else { return false };
        let Waiting::Read { frame, .. } = &slot.waiting else { return false };
        slot.is_task =
            slot.is_task || reads::is_long(slot.op, frame, self.session.map(|it| it.id), machine);
        slot.is_task
    }

    pub(super) fn is_next_long_read(&self) -> bool {
        let next = self.slots.front();
        matches!(next, Some(Slot { waiting: Waiting::Read { .. }, is_task: true, .. }))
    }

    fn begin_long_read(
        &mut self,
        machine: &StateMachine,
    ) -> Option<impl FnOnce() -> Built + Send + use<>> {
        self.awaits_memory = self.must_wait_for_memory(machine);
        if self.awaits_memory || self.is_closing {
            return None;
        }
        let Waiting::Read { frame, ids } = &self.slots.front()?.waiting else { return None };
        let (frame, ids, shared) = (frame.clone(), Arc::clone(ids), Arc::clone(&self.shared));
        let (watcher, session) = (self.watcher, self.session.map(|session| session.id));
        let reader = Reader { shared: &shared, watcher, session, ids: &ids, machine };
        if !reader.watch_long(&frame) {
            self.is_closing = true;
            return None;
        }
        self.send_deferred(i64::MAX);
        let (mut output, copy) = (std::mem::take(&mut self.output), machine.clone());
        self.sending_bytes = output.len();
        Some(move || {
            let reader = Reader { shared: &shared, watcher, session, ids: &ids, machine: &copy };
            let start = output.len() + size_of::<i32>();
            let is_built = reader.respond_long(&frame, &mut output);
            let reply_bytes = is_built.then(|| output.len() - start);
            // Appending a few notifications must not copy the reply.
            output.reserve(READ_BYTES);
            Built { output, reply_bytes, zxid: copy.revision().0.cast_signed() }
        })
    }

    fn finish_long_read(&mut self, Built { output, reply_bytes, zxid }: Built) {
        let later = std::mem::replace(&mut self.output, output);
        self.output.extend_from_slice(&later);
        self.sending_bytes = 0;
        let Some((reply_bytes, slot)) = reply_bytes.zip(self.slots.pop_front()) else {
            self.is_closing = true;
            return;
        };
        self.first += 1;
        self.slot_bytes -= slot.bytes;
        self.shared.counters.replied(reply_bytes);
        self.replied(slot.op, slot.since, zxid);
    }
}
