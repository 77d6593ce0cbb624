//! The request pipeline of a connection, which sends replies in request order.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lockkeeper_core::{Reply, StateMachine};
use lockkeeper_node::Monotonic;
use lockkeeper_wire::jute::{self, ErrorCode, OpCode, ReplyHeader, xids};
use tokio::time::Instant;

use super::{Outbox, State};
use crate::auth::identity::Identity;
use crate::net::limits::{
    AUTH_REPLIES_BYTES_MAX, PIPELINE_BYTES_MAX, PIPELINE_MAX, REPLIES_PER_YIELD_MAX,
    SCAN_REQUEST_COST,
};
use crate::protocols::zookeeper::connection::session_confirmation::Confirmation;
use crate::protocols::zookeeper::requests::reads::Reader;
use crate::protocols::zookeeper::requests::writes::{self, WriteKind};

/// A pending request in the pipeline.
pub(super) struct Slot {
    pub(super) xid: i32,
    pub(super) op: OpCode,
    pub(super) since: Monotonic,
    /// The size of the request in bytes. Once the reply has been encoded, this is the size of the
    /// reply.
    pub(super) bytes: usize,
    /// Whether this request waits for a background task or a session confirmation.
    pub(super) is_task: bool,
    /// Whether the reply must be built as soon as it is ready (see `read_order.rs`).
    pub(super) is_urgent: bool,
    pub(super) waiting: Waiting,
}

impl Slot {
    /// How much the reply counts towards [`REPLIES_PER_YIELD_MAX`].
    pub(super) fn cost(&self) -> usize {
        match self.op {
            OpCode::MULTI_READ
            | OpCode::SET_WATCHES
            | OpCode::SET_WATCHES2
            | OpCode::GET_EPHEMERALS => SCAN_REQUEST_COST.max(self.bytes >> 10),
            _ => 1,
        }
    }
}

/// The state of a pending request.
pub(super) enum Waiting {
    /// A write that is waiting to be committed.
    Write(WriteKind),
    /// A read that is waiting to reach the front of the pipeline.
    Read { frame: Bytes, ids: Arc<Vec<Identity>> },
    /// A ping. Its reply is sent once it reaches the front of the pipeline and the session has been
    /// confirmed recently.
    Ping,
    /// A write that will not be proposed until an earlier request has been replied to.
    Held,
    /// A request, such as `sync`, that waits for a background task before it is executed.
    Sync { frame: Bytes, is_done: bool },
    /// The reply has been encoded, but its zxid is not filled in yet.
    Replied(BytesMut),
    /// The write has completed. The encoded reply already contains the write's zxid.
    Written(BytesMut),
    /// The request fails with this error.
    Fails(ErrorCode),
    /// The operation is unknown. The connection closes after the error reply.
    Unknown,
}

/// The offset of the zxid in a reply frame, after the length and the xid.
pub(super) const ZXID_AT: usize = 2 * size_of::<i32>();

fn set_zxid(reply: &mut [u8], zxid: i64) {
    if let Some(field) = reply.get_mut(ZXID_AT..ZXID_AT + size_of::<i64>()) {
        field.copy_from_slice(&zxid.to_be_bytes());
    }
}

impl Outbox {
    /// Whether the pipeline has capacity for another request.
    pub(crate) fn has_capacity(&self) -> bool {
        let state = self.state.lock();
        state.slots.len() < PIPELINE_MAX
            && state.slot_bytes < PIPELINE_BYTES_MAX.min(state.memory.share())
            && state.unordered_bytes < AUTH_REPLIES_BYTES_MAX
    }

    /// Waits until a request may have completed, or the connection is closing.
    pub(crate) async fn wait_for_reply(&self) {
        self.replied_to.notified().await;
    }

    /// Adds a slot for a write of `bytes` bytes before it is proposed. Returns the slot's id.
    pub(crate) fn begin_write(&self, xid: i32, op: OpCode, kind: WriteKind, bytes: usize) -> u64 {
        let state = &mut *self.state.lock();
        let id = state.push(xid, op, bytes, Waiting::Write(kind));
        state.proposing = Some((id, false));
        id
    }

    /// Ends the current proposal attempt. Returns `false` if the proposal failed because the node's
    /// queue was full.
    pub(crate) fn was_queued(&self) -> bool {
        let proposing = self.state.lock().proposing.take();
        proposing.is_none_or(|(_, was_refused)| !was_refused)
    }

    /// Adds a slot for a write that must not be proposed yet. Returns the slot's id.
    pub(crate) fn hold_write(&self, xid: i32, op: OpCode, bytes: usize) -> u64 {
        self.state.lock().push(xid, op, bytes, Waiting::Held)
    }

    /// Records that the delayed write in slot `id` is about to be proposed.
    pub(crate) fn begin_held_write(&self, id: u64, kind: WriteKind) {
        let state = &mut *self.state.lock();
        state.set_waiting(id, Waiting::Write(kind));
        state.proposing = Some((id, false));
    }

    /// Whether the request in slot `id` has been replied to.
    pub(crate) fn has_replied(&self, id: u64) -> bool {
        self.state.lock().first > id
    }

    /// Adds a slot for a read.
    pub(crate) fn add_read(&self, xid: i32, op: OpCode, frame: Bytes) {
        let state = &mut *self.state.lock();
        let ids = Arc::clone(&state.ids);
        state.push(xid, op, frame.len(), Waiting::Read { frame, ids });
    }

    /// Adds a slot for a request that waits for a task. Returns the slot's id.
    pub(crate) fn add_waiting(&self, xid: i32, op: OpCode, frame: Bytes) -> u64 {
        let state = &mut *self.state.lock();
        state.push(xid, op, frame.len(), Waiting::Sync { frame, is_done: false })
    }

    /// Waits until slot `id` reaches the front of the pipeline.
    pub(crate) async fn wait_until_first(&self, id: u64) {
        loop {
            let advanced = self.advanced.notified();
            {
                let state = self.state.lock();
                if state.first >= id && !state.awaits_move() {
                    return;
                }
            }
            advanced.await;
        }
    }

    /// Fails the request in the slot `id`.
    pub(crate) fn fail_waiting(&self, id: u64, error: ErrorCode) {
        self.state.lock().set_waiting(id, Waiting::Fails(error));
    }

    /// Sets the reply for slot `id`. The zxid is filled in when the reply is sent.
    pub(crate) fn set_reply(&self, id: u64, xid: i32, reply: &jute::Reply<'_>) {
        self.state.lock().set_waiting(id, Waiting::Replied(writes::unnumbered(xid, reply)));
    }

    /// Marks the given requests as done after their tasks have finished.
    pub(crate) fn mark_done(&self, ids: &[u64]) {
        let state = &mut *self.state.lock();
        for id in ids {
            if let Some(Slot { waiting: Waiting::Sync { is_done, .. }, .. }) = state.slot(*id) {
                *is_done = true;
            }
        }
    }

    /// Adds a slot for an unknown operation. The connection closes after the error reply.
    pub(crate) fn fail_unknown(&self, xid: i32, op: OpCode) {
        self.state.lock().push(xid, op, 0, Waiting::Unknown);
    }

    /// Adds a slot whose reply is already known. The zxid is filled in when the reply is sent.
    pub(crate) fn reply_with(&self, xid: i32, op: OpCode, reply: &jute::Reply<'_>) {
        let frame = writes::unnumbered(xid, reply);
        self.state.lock().push(xid, op, frame.len(), Waiting::Replied(frame));
    }

    /// Adds a slot for a request that fails.
    pub(crate) fn fail(&self, xid: i32, op: OpCode, error: ErrorCode) {
        self.state.lock().push(xid, op, 0, Waiting::Fails(error));
    }

    /// Sends a reply with a zxid of 0 immediately, ahead of all pending requests.
    pub(crate) fn reply_now(
        &self,
        xid: i32,
        op: OpCode,
        error: ErrorCode,
        reply: &jute::Reply<'_>,
    ) {
        let state = &mut *self.state.lock();
        state.traffic.received += 1;
        state.shared.counters.received();
        state.traffic.last_op = Some(op);
        state.traffic.last_xid = xid;
        state.send_unordered(&ReplyHeader { xid, zxid: 0, err: error }, reply);
        self.filled.notify_one();
    }

    /// Adds a slot for a ping.
    pub(crate) fn add_ping(&self) {
        self.state.lock().push(xids::PING, OpCode::PING, 0, Waiting::Ping);
    }

    /// Whether the request at the front of the pipeline is ready for its reply.
    pub(crate) fn has_ready_request(&self) -> bool {
        let state = self.state.lock();
        !state.is_closing && state.has_output_capacity() && state.is_next_ready()
    }

    /// Replies to the requests that are ready.
    pub(crate) fn reply_to_ready(&self, machine: &StateMachine) {
        let mut state = self.state.lock();
        let first = state.first;
        state.reply_to_ready(machine);
        let is_deferred = state.first == first && !state.is_closing && state.is_next_ready();
        drop(state);
        match is_deferred {
            // The write loop resumes a deferred reply. The read loop would retry without yielding.
            true => self.filled.notify_one(),
            false => self.wake_tasks(),
        }
    }
}

impl State {
    pub(super) fn push(&mut self, xid: i32, op: OpCode, bytes: usize, waiting: Waiting) -> u64 {
        let id = self.first + self.slots.len() as u64;
        self.traffic.received += 1;
        self.shared.counters.received();
        self.traffic.last_op = Some(op);
        self.traffic.last_xid = xid;
        self.slot_bytes += bytes;
        let since = self.shared.clock.monotonic();
        let is_task = matches!(waiting, Waiting::Ping | Waiting::Sync { .. });
        if matches!(waiting, Waiting::Read { .. }) || op == OpCode::GET_ALL_CHILDREN_NUMBER {
            self.reads_end = id + 1;
        }
        self.slots.push_back(Slot { xid, op, since, bytes, is_task, is_urgent: false, waiting });
        self.count();
        id
    }

    pub(super) fn slot(&mut self, id: u64) -> Option<&mut Slot> {
        let at = usize::try_from(id.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(at)
    }

    pub(super) fn set_waiting(&mut self, id: u64, waiting: Waiting) {
        if let Some(slot) = self.slot(id) {
            slot.waiting = waiting;
        }
    }

    pub(super) fn is_next_ready(&self) -> bool {
        if self.awaits_move() {
            return false;
        }
        match self.slots.front().map(|slot| &slot.waiting) {
            None
            | Some(Waiting::Write(_) | Waiting::Held | Waiting::Sync { is_done: false, .. }) => {
                false
            }
            Some(Waiting::Ping) => {
                let covers_ping = |confirmation: &Confirmation| {
                    confirmation.covers_ping(self.shared.clock.monotonic())
                };
                self.confirmation.as_ref().is_none_or(covers_ping)
            }
            Some(
                Waiting::Read { .. }
                | Waiting::Sync { is_done: true, .. }
                | Waiting::Replied(_)
                | Waiting::Written(_)
                | Waiting::Fails(_)
                | Waiting::Unknown,
            ) => true,
        }
    }

    /// Replies to a limited number of ready requests. If the limit is reached, there is output to
    /// send, so the write loop runs again and handles the remaining requests.
    pub(super) fn reply_to_ready(&mut self, machine: &StateMachine) {
        let mut left = REPLIES_PER_YIELD_MAX;
        self.awaits_memory = false;
        while !self.is_closing && self.is_next_ready() {
            if self.is_next_urgent() {
                if self.would_overrun(machine) {
                    return self.close_unread("replies");
                }
            } else if left == 0 || !self.has_output_capacity() {
                return;
            } else if self.must_wait_for_memory(machine) {
                self.awaits_memory = true;
                return;
            } else if self.defer_long_read(machine) {
                return;
            }
            let Some(slot) = self.slots.pop_front() else { return };
            left = left.saturating_sub(slot.cost());
            self.first += 1;
            self.slot_bytes -= slot.bytes;
            let is_last = slot.op == OpCode::CLOSE_SESSION;
            let counted = self.output.len() + slot.bytes;
            let is_estimated = slot.is_urgent && matches!(slot.waiting, Waiting::Read { .. });
            self.run(slot, machine);
            if is_estimated {
                self.overrun_bytes += self.output.len().saturating_sub(counted);
            }
            self.is_closing |= is_last;
        }
    }

    /// Replies to the request at the front of the pipeline.
    pub(super) fn run(&mut self, slot: Slot, machine: &StateMachine) {
        let Slot { xid, op, since, waiting, .. } = slot;
        let revision = machine.revision().0.cast_signed();
        // Reply zxids must never decrease. The next write may already have completed with its own
        // zxid, so earlier replies must not report a higher one.
        let zxid = self.done_writes.front().map_or(revision, |write| revision.min(*write));
        if matches!(waiting, Waiting::Read { .. }) {
            // A read sees the current state, so the client must have all notifications first.
            self.send_deferred(i64::MAX);
        }
        let start = self.output.len();
        match waiting {
            Waiting::Read { frame, ids } => self.execute(&frame, &ids, machine),
            Waiting::Sync { frame, .. } => {
                self.execute(&frame, &[], machine);
                set_zxid(&mut self.output[start..], zxid);
            }
            Waiting::Replied(mut frame) => {
                set_zxid(&mut frame, zxid);
                self.output.extend_from_slice(&frame);
            }
            Waiting::Written(frame) => {
                self.done_writes.pop_front();
                self.output.extend_from_slice(&frame);
            }
            Waiting::Unknown => {
                let header = ReplyHeader { xid, zxid: -1, err: ErrorCode::UNIMPLEMENTED };
                self.send(&header, &jute::Reply::Empty);
                self.is_closing = true;
            }
            Waiting::Fails(err) => self.send(&ReplyHeader { xid, zxid, err }, &jute::Reply::Empty),
            Waiting::Ping => {
                self.send(&ReplyHeader { xid, zxid, err: ErrorCode::OK }, &jute::Reply::Empty);
            }
            Waiting::Write(_) | Waiting::Held => {}
        }
        self.shared.counters.replied(self.output.len().saturating_sub(start + size_of::<i32>()));
        self.send_deferred(self.done_writes.front().copied().unwrap_or(i64::MAX));
        self.replied(op, since, zxid);
    }

    pub(super) fn execute(&mut self, frame: &[u8], ids: &[Identity], machine: &StateMachine) {
        let reader = Reader {
            shared: &self.shared,
            watcher: self.watcher,
            session: self.session.map(|session| session.id),
            ids,
            machine,
        };
        if !reader.respond(frame, &mut self.output) {
            self.is_closing = true;
        }
        self.count();
    }

    pub(super) fn replied(&mut self, op: OpCode, since: Monotonic, zxid: i64) {
        let took = self.shared.clock.monotonic().since(since);
        self.traffic.sent += 1;
        self.shared.counters.sent();
        self.shared.counters.replied_to(op, took);
        self.traffic.last_reply = Some(Instant::now());
        self.traffic.last_zxid = zxid;
        self.traffic.latency.add(took);
        self.shared.latency.lock().add(took);
        self.count();
    }

    /// Handles the state machine's reply to the write in slot `id`.
    pub(super) fn write_done(&mut self, id: u64, reply: &Reply, machine: &StateMachine) {
        if self.has_read_before(id) {
            // The read would see this write. A lost connection is the only correct reply left.
            self.is_closing = true;
            return;
        }
        let Some(slot) = self.slot(id) else { return };
        let Waiting::Write(kind) = &slot.waiting else { return };
        let zxid = machine.revision().0.cast_signed();
        let mut frame = BytesMut::new();
        if writes::respond(kind, slot.xid, zxid, reply, &mut frame) {
            let before = std::mem::replace(&mut slot.bytes, frame.len());
            let after = slot.bytes;
            slot.waiting = Waiting::Written(frame);
            self.done_writes.push_back(zxid);
            self.slot_bytes = self.slot_bytes - before + after;
            self.count();
        } else {
            // The session has ended, or moved to another connection.
            self.is_closing = true;
        }
    }
}
