//! A test client that calls a node in the same way as a front end. Its sink records all calls.
//!
//! The simulator's node tests also use this file, with their own nodes and a virtual clock.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockkeeper_core::{
    Command, Event, Mode, Number, OwnerRef, Refusal, Reply, Request, Secret, SessionId, Stamp,
    StateMachine, Token,
};
use lockkeeper_node::{Sink, Unavailable, WatchId};
use parking_lot::{Condvar, Mutex};

use super::client_environment::{Instant, NodeHandle, TIMEOUT, eventually, sleep, wait_for_change};

/// A recorded call to a [`Sink`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Received {
    Reply(u64, Result<Reply, Unavailable>),
    Event(Option<WatchId>, Event),
    Confirmed(u64),
    Closed,
}

#[derive(Default)]
pub(crate) struct RecordingSink {
    received: Mutex<Vec<Received>>,
    arrived: Condvar,
}

impl RecordingSink {
    fn record(&self, received: Received) {
        self.received.lock().push(received);
        self.arrived.notify_all();
    }

    /// Waits for the first recorded call for which `pick` returns a value.
    pub(crate) fn wait<T>(&self, what: &str, mut pick: impl FnMut(&Received) -> Option<T>) -> T {
        let started = Instant::now();
        let (mut received, mut checked) = (self.received.lock(), 0);
        loop {
            if let Some(found) = received[checked..].iter().find_map(&mut pick) {
                return found;
            }
            checked = received.len();
            wait_for_change(&self.arrived, &mut received);
            let is_late = started.elapsed() >= TIMEOUT;
            assert!(!is_late, "timed out waiting for {what}; received so far: {received:?}");
        }
    }

    /// Returns all calls recorded so far.
    pub(crate) fn calls(&self) -> Vec<Received> {
        self.received.lock().clone()
    }

    pub(crate) fn has(&self, mut is_it: impl FnMut(&Received) -> bool) -> bool {
        self.received.lock().iter().any(&mut is_it)
    }
}

impl Sink for RecordingSink {
    fn reply(&self, id: u64, reply: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {
        self.record(Received::Reply(id, reply.cloned().map_err(Clone::clone)));
    }

    fn event(&self, watch: Option<WatchId>, event: &Event, _: &StateMachine, _: Stamp) {
        self.record(Received::Event(watch, event.clone()));
    }

    fn confirmed(&self, id: u64) {
        self.record(Received::Confirmed(id));
    }

    fn flush(&self) {}

    fn close(&self, _: &'static str) {
        self.record(Received::Closed);
    }
}

static IDS: AtomicU64 = AtomicU64::new(1);

fn next_id() -> u64 {
    IDS.fetch_add(1, Ordering::Relaxed)
}

/// A session and its current connection.
pub(crate) struct Client {
    /// `None` while disconnected. A test must drop all handles to a node before it kills the node.
    node: Option<NodeHandle>,
    pub(crate) session: SessionId,
    pub(crate) secret: Secret,
    pub(crate) sink: Arc<RecordingSink>,
    number: u64,
}

pub(crate) const EXCLUSIVE: Mode = Mode::Exclusive;

impl Client {
    /// Opens a session whose TTL is longer than any test, so it needs no heartbeats.
    pub(crate) fn open(node: &NodeHandle) -> Self {
        Self::open_with_ttl(node, 600_000)
    }

    /// Returns a client whose session is not open yet.
    pub(crate) fn without_session(node: &NodeHandle) -> Self {
        let (session, secret) = (SessionId(next_id() << 32), Secret([7; 16]));
        Self { node: Some(node.clone()), session, secret, sink: Arc::default(), number: 0 }
    }

    pub(crate) fn open_with_ttl(node: &NodeHandle, ttl_ms: u32) -> Self {
        let client = Self::without_session(node);
        let (session, secret) = (client.session, client.secret);
        let reply = client.execute(|| Command::OpenSession {
            session,
            secret,
            ttl_ms,
            owner: OwnerRef::default(),
        });
        assert_eq!(reply, Reply::Done);
        client
    }

    /// Opens a session and acquires a free lock, without waiting between the two commands.
    pub(crate) fn open_and_acquire(node: &NodeHandle, lock: &str) -> Token {
        let client = Self::without_session(node);
        let Self { session, secret, .. } = client;
        let owner = OwnerRef::default();
        let open = Command::OpenSession { session, secret, ttl_ms: 600_000, owner };
        let (number, floor) = (Number(1), Number(1));
        let reply = client.execute(|| {
            node.propose(&open, next_id(), &client.sink());
            Command::Request { session, number, floor, request: acquire(lock) }
        });
        match reply {
            Reply::Granted { token } => token,
            other => panic!("{lock} was not granted: {other:?}"),
        }
    }

    pub(crate) fn node(&self) -> &NodeHandle {
        self.node.as_ref().expect("the client is connected to a node")
    }

    /// Switches to another node and keeps the same sink.
    pub(crate) fn switch_to(&mut self, node: &NodeHandle) {
        self.node = Some(node.clone());
    }

    /// Drops the node handle.
    pub(crate) fn disconnect(&mut self) {
        self.node = None;
    }

    pub(crate) fn sink(&self) -> Arc<dyn Sink> {
        Arc::clone(&self.sink) as Arc<dyn Sink>
    }

    /// Resumes the session on `node` with a new sink.
    pub(crate) fn resume(&mut self, node: &NodeHandle, attach: impl FnOnce(&Self)) {
        self.switch_to(node);
        self.sink = Arc::default();
        attach(self);
    }

    /// Proposes a command and returns the reply. Retries while the cluster is unavailable.
    pub(crate) fn execute<'a>(&self, command: impl Fn() -> Command<'a>) -> Reply {
        let started = Instant::now();
        loop {
            match self.try_execute(&command()) {
                Ok(reply) => return reply,
                Err(why) => {
                    assert!(started.elapsed() < TIMEOUT, "the cluster stayed unavailable: {why}");
                    sleep(Duration::from_millis(1));
                }
            }
        }
    }

    pub(crate) fn try_execute(&self, command: &Command<'_>) -> Result<Reply, Unavailable> {
        let id = next_id();
        self.node().propose(command, id, &self.sink());
        self.reply(id)
    }

    pub(crate) fn reply(&self, id: u64) -> Result<Reply, Unavailable> {
        self.sink.wait("a reply", |received| match received {
            Received::Reply(replied_id, reply) if *replied_id == id => Some(reply.clone()),
            _ => None,
        })
    }

    pub(crate) fn request(&self, number: u64, request: &Request<'_>) -> Reply {
        let (session, floor) = (self.session, Number(1));
        let number = Number(number);
        self.execute(|| Command::Request { session, number, floor, request: request.clone() })
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Requests a lock. Returns the request's sequence number, which identifies the held lock or
    /// the queue entry, together with the reply.
    pub(crate) fn acquire(&mut self, lock: &str) -> (u64, Reply) {
        let number = self.next_number();
        (number, self.request(number, &acquire(lock)))
    }

    /// Acquires a lock that is free.
    pub(crate) fn acquire_free(&mut self, lock: &str) -> (u64, Token) {
        match self.acquire(lock) {
            (number, Reply::Granted { token }) => (number, token),
            (_, other) => panic!("{lock} is not free: {other:?}"),
        }
    }

    /// Queues for a lock that is held.
    pub(crate) fn queue(&mut self, lock: &str) -> u64 {
        match self.acquire(lock) {
            (number, Reply::Queued { .. }) => number,
            (_, other) => panic!("{lock} is not held: {other:?}"),
        }
    }

    pub(crate) fn release(&mut self, acquire: u64) -> Reply {
        let number = self.next_number();
        self.request(number, &Request::Release { acquire: Number(acquire) })
    }

    /// Ends the session. A retry that finds the session already ended counts as success.
    pub(crate) fn end(&self) -> Reply {
        let session = self.session;
        let reason = lockkeeper_core::EndReason::Closed;
        let times = Cell::new(0);
        let reply = self.execute(|| {
            times.set(times.get() + 1);
            Command::EndSession { session, reason }
        });
        let was_done = times.get() > 1 && reply == refused(Refusal::UnknownSession);
        if was_done { Reply::Done } else { reply }
    }

    /// Waits until a queued request is granted.
    pub(crate) fn granted(&self, acquire: u64) -> Token {
        self.sink.wait("a grant", |received| match received {
            Received::Event(None, Event::Granted { number, token, .. }) if number.0 == acquire => {
                Some(*token)
            }
            _ => None,
        })
    }

    /// Sends a heartbeat and returns its ID.
    pub(crate) fn heartbeat(&self) -> u64 {
        let id = next_id();
        self.node().heartbeat(self.session, id, &self.sink());
        id
    }

    /// Sends heartbeats until one is confirmed, which requires a quorum.
    pub(crate) fn heartbeat_until_confirmed(&self) {
        eventually("a confirmation", || {
            let beat = self.heartbeat();
            let sent = Instant::now();
            while !self.is_confirmed(beat) && sent.elapsed() < Duration::from_secs(1) {
                sleep(Duration::from_millis(5));
            }
            self.is_confirmed(beat)
        });
    }

    pub(crate) fn is_confirmed(&self, id: u64) -> bool {
        self.sink.has(|received| *received == Received::Confirmed(id))
    }
}

pub(crate) fn acquire(lock: &str) -> Request<'_> {
    Request::Acquire { lock, mode: EXCLUSIVE, wait: true, purpose: "" }
}

/// Builds a rejection reply for comparisons.
pub(crate) fn refused(refusal: Refusal) -> Reply {
    Reply::Refused(refusal)
}
