//! The pending requests and the output of a ZooKeeper connection.
//!
//! Requests wait in a pipeline of slots, in arrival order. A write is proposed immediately, and its
//! slot waits for the commit. A read executes when its slot reaches the front, and sees the state
//! after the preceding write was applied. Replies are therefore sent in order, a client sees its
//! own writes, and a read never waits for another client's writes. `read_order.rs` keeps a read
//! from seeing later writes. A resuming client may get its connect response before the session's
//! move to this connection is applied. In that case, all replies wait until the move is applied.
//!
//! Pings also use slots, because some clients match replies to requests only by their order. After
//! any reply, a client assumes that its session is alive for two thirds of the timeout. The server
//! therefore replies to a ping only if a quorum confirmed the session within the last third of the
//! timeout. All other output also requires a recent confirmation (see `session_confirmation.rs`).
//! If a server loses its quorum, its clients therefore reconnect to another server in time.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lockkeeper_core::{Event, Reply, Stamp, StateMachine};
use lockkeeper_node::{Sink, Unavailable, WatchId};
use lockkeeper_wire::jute::ErrorCode;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::pipeline::{Slot, Waiting};
use self::session::Handshake;
use super::session_confirmation::Confirmation;
use super::traffic::{ConnectionView, Latency, Traffic};
use crate::auth::identity::Identity;
use crate::net::client_memory::ClientMemory;
use crate::protocols::zookeeper::Shared;
use crate::protocols::zookeeper::watch_table::WatcherId;

mod long_reads;
mod output;
mod pipeline;
mod read_order;
mod session;

pub(crate) use self::output::WriteStep;
pub(crate) use self::session::{HANDSHAKE, OPENING, Offer, Session};

/// The pending requests and the output buffer of one connection. The node's thread appends to the
/// buffer, and the connection's task writes it to the socket.
pub(crate) struct Outbox {
    state: Mutex<State>,
    /// Notified when there is output, or when the connection is closing.
    filled: Notify,
    /// Notified when a request completes, which may free a pipeline slot.
    replied_to: Notify,
    /// Notified when the connection is closing.
    closing: Notify,
    /// Notified when the first slot may have changed.
    advanced: Notify,
    pub(crate) address: SocketAddr,
    is_secure: bool,
    pub(crate) since: Instant,
}

struct State {
    shared: Arc<Shared>,
    /// Encoded frames that have not been sent yet.
    output: BytesMut,
    /// Total size of the notifications in `output`, in bytes.
    notified_bytes: usize,
    /// Total size of the replies in `output` that bypassed the pipeline, in bytes.
    unordered_bytes: usize,
    /// The number of bytes by which the urgent replies in `output` exceed their estimates.
    overrun_bytes: usize,
    /// Pending requests, oldest first.
    slots: VecDeque<Slot>,
    /// The zxids of completed writes whose replies are queued behind earlier requests, oldest
    /// first.
    done_writes: VecDeque<i64>,
    /// Notifications of changes that happened after the first write in `done_writes`, each with its
    /// zxid. They must not be sent before the reply to that write.
    deferred: VecDeque<(i64, Bytes)>,
    deferred_bytes: usize,
    /// The ID after that of the most recent read.
    reads_end: u64,
    /// Reads with lower IDs are guaranteed to execute before any later write is applied.
    ordered_end: u64,
    /// The id of the first slot.
    first: u64,
    /// Total size of the requests and replies in all slots, in bytes.
    slot_bytes: usize,
    /// Whether the next reply is delayed. A large reply waits until the memory used by all clients
    /// drops below the limit.
    awaits_memory: bool,
    /// Tracks the leader's confirmations of the session. It is `None` for a server-local session.
    confirmation: Option<Confirmation>,
    /// The ID of the last heartbeat that requested a confirmation.
    heartbeats: u64,
    /// The ID of the slot whose write is being proposed, and whether the proposal failed because
    /// the node's queue was full.
    proposing: Option<(u64, bool)>,
    session: Option<Session>,
    handshake: Handshake,
    watcher: WatcherId,
    ids: Arc<Vec<Identity>>,
    /// Whether the connection accepts no more requests and closes once its output is sent.
    is_closing: bool,
    sending_bytes: usize,
    counted_bytes: usize,
    memory: Arc<ClientMemory>,
    traffic: Traffic,
}

impl Outbox {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        address: SocketAddr,
        is_secure: bool,
        ids: Vec<Identity>,
    ) -> Arc<Self> {
        let state = State {
            shared: Arc::clone(shared),
            output: BytesMut::new(),
            notified_bytes: 0,
            unordered_bytes: 0,
            overrun_bytes: 0,
            slots: VecDeque::new(),
            done_writes: VecDeque::new(),
            deferred: VecDeque::new(),
            deferred_bytes: 0,
            reads_end: 0,
            ordered_end: 0,
            first: 0,
            slot_bytes: 0,
            awaits_memory: false,
            confirmation: None,
            heartbeats: 0,
            proposing: None,
            session: None,
            handshake: Handshake::None,
            watcher: 0,
            ids: Arc::new(ids),
            is_closing: false,
            sending_bytes: 0,
            counted_bytes: 0,
            memory: Arc::clone(&shared.memory),
            traffic: Traffic::default(),
        };
        let outbox = Arc::new(Self {
            state: Mutex::new(state),
            filled: Notify::new(),
            replied_to: Notify::new(),
            closing: Notify::new(),
            advanced: Notify::new(),
            address,
            is_secure,
            since: Instant::now(),
        });
        let watcher = shared.watch_table.add_connection(&outbox);
        outbox.state.lock().watcher = watcher;
        outbox
    }

    pub(crate) fn watcher(&self) -> WatcherId {
        self.state.lock().watcher
    }

    /// Closes the connection once all output is sent.
    pub(crate) fn finish(&self) {
        self.state.lock().is_closing = true;
        self.filled.notify_one();
        self.replied_to.notify_one();
        self.closing.notify_waiters();
    }

    /// Waits until the connection is closing.
    pub(crate) async fn is_closing(&self) {
        loop {
            let closing = self.closing.notified();
            if self.state.lock().is_closing {
                return;
            }
            closing.await;
        }
    }

    /// Drops all requests and output of a closed connection.
    pub(crate) fn discard(&self) {
        let state = &mut *self.state.lock();
        state.is_closing = true;
        state.output = BytesMut::new();
        state.slots = VecDeque::new();
        state.done_writes = VecDeque::new();
        (state.deferred, state.deferred_bytes) = (VecDeque::new(), 0);
        state.reads_end = 0;
        state.slot_bytes = 0;
        state.sending_bytes = 0;
        state.count();
        self.closing.notify_waiters();
        self.replied_to.notify_one();
    }

    pub(crate) fn view(&self) -> ConnectionView {
        let state = self.state.lock();
        ConnectionView {
            address: self.address,
            is_secure: self.is_secure,
            session: state.session.map(|session| session.id),
            timeout: state.session.map_or(Duration::ZERO, |session| session.timeout),
            is_local: state.session.is_some_and(|session| session.is_local),
            queued: state.slots.len(),
            age: self.since.elapsed(),
            traffic: state.traffic,
        }
    }

    /// Resets the counters.
    pub(crate) fn reset_traffic(&self) {
        let state = &mut *self.state.lock();
        state.traffic.received = 0;
        state.traffic.sent = 0;
        state.traffic.latency = Latency::default();
    }

    fn wake_tasks(&self) {
        let (is_closing, has_work) = {
            let state = self.state.lock();
            let has_work = !state.output.is_empty() || state.awaits_memory || state.is_next_ready();
            (state.is_closing, has_work)
        };
        if is_closing {
            self.closing.notify_waiters();
        }
        if is_closing || has_work {
            self.filled.notify_one();
        }
        self.replied_to.notify_one();
        self.advanced.notify_waiters();
    }
}

impl Drop for State {
    /// Returns the connection's memory to the shared budget, regardless of how the connection
    /// ended.
    fn drop(&mut self) {
        self.memory.change(self.counted_bytes, 0);
    }
}

impl Sink for Outbox {
    fn reply(&self, id: u64, reply: Result<&Reply, &Unavailable>, state: &StateMachine, _: Stamp) {
        let own = &mut *self.state.lock();
        if own.is_closing {
            return;
        }
        match reply {
            Ok(reply) if id == HANDSHAKE => own.handshake(reply, state),
            Ok(reply) => own.write_done(id, reply, state),
            Err(Unavailable::Overloaded { .. }) if own.proposing == Some((id, false)) => {
                own.proposing = Some((id, true));
            }
            // Nothing was written, and no other server would accept the write, so the client
            // retries here.
            Err(Unavailable::DiskFull { .. }) if id != HANDSHAKE => {
                own.set_waiting(id, Waiting::Fails(ErrorCode::OPERATION_TIMEOUT));
            }
            // The outcome is unknown. The client reconnects to another server and checks.
            Err(_) => own.is_closing = true,
        }
        own.reply_to_ready(state);
    }

    fn event(&self, _: Option<WatchId>, event: &Event, _: &StateMachine, _: Stamp) {
        self.state.lock().session_event(event);
    }

    fn confirmed(&self, id: u64) {
        if let Some(confirmation) = &mut self.state.lock().confirmation {
            confirmation.confirm(id);
        }
    }

    fn flush(&self) {
        self.wake_tasks();
    }

    fn close(&self, _: &'static str) {
        self.finish();
    }
}
