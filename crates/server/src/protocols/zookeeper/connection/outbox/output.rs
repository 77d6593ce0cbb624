//! Buffers and limits the replies and notifications that a client has not yet read.

use bytes::{Bytes, BytesMut};
use lockkeeper_core::{SessionId, StateMachine};
use lockkeeper_wire::jute::{self, ReplyHeader, encode_reply};

use super::pipeline::Waiting;
use super::{Outbox, State};
use crate::net::client_memory::ClientMemory;
use crate::net::limits::{
    AUTH_REPLIES_BYTES_MAX, CONNECTION_BYTES_FREE, NOTIFIED_BYTES_MAX, OUTPUT_BYTES_MAX,
    REPLIES_WAITING_BYTES,
};
use crate::protocols::zookeeper::requests::reads;
use crate::protocols::zookeeper::watch_table::Change;

/// The next action of the connection's write loop.
pub(crate) enum WriteStep {
    /// Send the buffer, and wait for more output.
    Send,
    /// There is no output yet. Build the replies to requests that are ready.
    BuildReplies,
    /// Build the next reply on another thread.
    BuildLongReply,
    /// Send the buffer, and close the connection.
    SendAndClose,
}

impl Outbox {
    /// Sends a notification if the client may read the znode. Returns the connection's session ID
    /// if the notification was sent.
    pub(crate) fn notify(&self, frame: &Bytes, changed: &Change<'_>) -> Option<SessionId> {
        let state = &mut *self.state.lock();
        let Change { path, access, .. } = changed;
        if state.is_closing
            || !state.may_read(changed.acl)
            || !state.shared.may_see(access, &state.ids, path)
        {
            return None;
        }
        state.notify(frame, changed.zxid);
        if state.is_closing {
            self.closing.notify_waiters();
        }
        self.filled.notify_one();
        state.session.map(|session| session.id)
    }

    /// Waits until there is output or a delayed reply can be built. If there is output, swaps the
    /// output buffer with the empty `buffer`.
    pub(crate) async fn take(&self, buffer: &mut BytesMut, memory: &ClientMemory) -> WriteStep {
        loop {
            let awaits_memory = {
                let state = &mut *self.state.lock();
                let may_send = state.may_send();
                if state.is_closing && !may_send {
                    state.output.clear();
                }
                if state.is_closing || may_send && !state.output.is_empty() {
                    std::mem::swap(&mut state.output, buffer);
                    (state.notified_bytes, state.overrun_bytes) = (0, 0);
                    if std::mem::take(&mut state.unordered_bytes) >= AUTH_REPLIES_BYTES_MAX {
                        self.replied_to.notify_one();
                    }
                    state.sending_bytes = buffer.len();
                    state.count();
                    return if state.is_closing {
                        WriteStep::SendAndClose
                    } else {
                        WriteStep::Send
                    };
                }
                state.sending_bytes = 0;
                state.count();
                // A confirmation has arrived, so a ping may be ready.
                if !state.awaits_memory && state.has_output_capacity() && state.is_next_ready() {
                    return match state.is_next_long_read() {
                        true => WriteStep::BuildLongReply,
                        false => WriteStep::BuildReplies,
                    };
                }
                state.awaits_memory
            };
            if !awaits_memory {
                self.filled.notified().await;
                continue;
            }
            tokio::select! {
                biased;
                () = self.filled.notified() => {}
                () = memory.freed() => return WriteStep::BuildReplies,
            }
        }
    }
}

impl State {
    /// Whether the unread output is small enough to add another reply.
    pub(super) fn has_output_capacity(&self) -> bool {
        self.output.len() < REPLIES_WAITING_BYTES.min(self.memory.share())
    }

    /// Whether the next reply must wait because it is large and total client memory is at its
    /// limit.
    pub(super) fn must_wait_for_memory(&self, machine: &StateMachine) -> bool {
        if self.memory.has_capacity() {
            return false;
        }
        let bytes = match self.slots.front().map(|slot| &slot.waiting) {
            Some(Waiting::Read { frame, .. }) => reads::reply_bytes(frame, machine),
            Some(Waiting::Replied(frame) | Waiting::Written(frame)) => frame.len(),
            _ => 0,
        };
        bytes > CONNECTION_BYTES_FREE
    }

    /// Sends a reply that bypasses the pipeline.
    pub(super) fn send_unordered(&mut self, header: &ReplyHeader, reply: &jute::Reply<'_>) {
        let before = self.output.len();
        self.send(header, reply);
        self.unordered_bytes += self.output.len() - before;
    }

    pub(super) fn send(&mut self, header: &ReplyHeader, reply: &jute::Reply<'_>) {
        // Encoding fails only beyond 2 GiB.
        let _ = encode_reply(header, reply, &mut self.output);
        self.count();
    }

    /// Appends a notification. Closes the connection if the client has too many unread
    /// notifications.
    pub(super) fn notify(&mut self, frame: &Bytes, zxid: i64) {
        if self.done_writes.is_empty() {
            self.output.extend_from_slice(frame);
            self.notified_bytes += frame.len();
        } else {
            self.deferred.push_back((zxid, frame.clone()));
            self.deferred_bytes += frame.len();
        }
        self.traffic.last_zxid = self.traffic.last_zxid.max(zxid);
        self.traffic.sent += 1;
        self.shared.counters.sent();
        self.count();
        if self.notified_bytes + self.deferred_bytes > self.burst_bytes_max() {
            self.close_unread("notifications");
        }
    }

    /// The limit for output that cannot be delayed, in bytes. A single log entry can produce all of
    /// it before the client can read any.
    pub(super) fn burst_bytes_max(&self) -> usize {
        match self.memory.share() {
            OUTPUT_BYTES_MAX.. => NOTIFIED_BYTES_MAX,
            less => less,
        }
    }

    /// Discards the output and closes the connection, because too many `messages` are unread.
    pub(super) fn close_unread(&mut self, messages: &str) {
        tracing::warn!(
            session = self.session.map(|session| session.id.to_string()),
            waiting_bytes = self.output.len(),
            share_bytes = self.burst_bytes_max(),
            "client is not reading {messages}: closing the connection"
        );
        self.output.clear();
        self.is_closing = true;
    }

    /// Moves deferred notifications to the output, up to and including those for `zxid`.
    pub(super) fn send_deferred(&mut self, zxid: i64) {
        while let Some((_, frame)) = self.deferred.pop_front_if(|(at, _)| *at <= zxid) {
            self.output.extend_from_slice(&frame);
            self.deferred_bytes -= frame.len();
            self.notified_bytes += frame.len();
        }
    }

    /// Updates the amount of memory that is charged to this connection.
    pub(super) fn count(&mut self) {
        let bytes = self.output.len() + self.sending_bytes + self.slot_bytes + self.deferred_bytes;
        self.memory.change(self.counted_bytes, bytes);
        self.counted_bytes = bytes;
    }
}
