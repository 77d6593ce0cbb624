//! An async client API for request-response protocols such as gRPC and HTTP.
//!
//! A front end that pipelines many requests should instead implement [`Sink`] and use
//! [`NodeHandle::propose`], which needs no task or channel per request.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::Stream;
use lockkeeper_core::{Command, Event, Refusal, Reply, Secret, SessionId, Stamp, StateMachine};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::{NodeHandle, Sink, Unavailable, WatchId};

/// The maximum number of buffered events per stream.
const EVENTS_MAX: usize = 1_024;

/// A client's connection to a node. Create one per network connection, not per request. All
/// requests on a connection share one slot in the fair queue, so a busy client cannot delay other
/// clients. Dropping the connection ends its streams and detaches its sessions.
pub struct ClientConnection {
    node: NodeHandle,
    requests: Arc<Requests>,
    sink: Arc<dyn Sink>,
}

/// An event together with the revision at which it occurred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedEvent {
    /// The event.
    pub event: Event,
    /// The state machine's revision after the command that caused the event.
    pub revision: u64,
}

impl ClientConnection {
    /// A new connection to a node.
    #[must_use]
    pub fn new(node: NodeHandle) -> Self {
        let requests = Arc::new(Requests::default());
        let sink = Arc::clone(&requests) as Arc<dyn Sink>;
        Self { node, requests, sink }
    }

    /// Executes a command, and returns its reply once it is committed and applied here. Dropping
    /// the future doesn't cancel the command.
    ///
    /// A session that is opened or resumed this way is attached to this connection.
    ///
    /// # Errors
    ///
    /// [`Unavailable`]; after [`Unavailable::Unknown`] the command may have been executed.
    pub async fn execute(&self, command: &Command<'_>) -> Result<Reply, Unavailable> {
        let (id, reply) = self.requests.add();
        self.node.propose(command, id, &self.sink);
        // The sender is dropped without a reply only if the node is dropped.
        reply.await.unwrap_or(Err(Unavailable::Stopping))
    }

    /// Attaches a session to this connection, and detaches it from any other on this node.
    ///
    /// # Errors
    ///
    /// See [`NodeHandle::attach`].
    pub async fn attach(
        &self,
        session: SessionId,
        secret: &Secret,
    ) -> Result<Result<(), Refusal>, Unavailable> {
        Ok(self.node.attach(session, secret, &self.sink).await?.map(drop))
    }

    /// Renews a session's lease and waits for a quorum to confirm it. Never completes for a session
    /// that has ended or is about to end.
    pub async fn renew(&self, session: SessionId) {
        let (id, confirmed) = self.requests.add_renewal();
        self.node.heartbeat(session, id, &self.sink);
        if confirmed.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Performs a linearizable read. `read_state` blocks the node's thread, so it must be fast.
    ///
    /// # Errors
    ///
    /// See [`NodeHandle::read_index`].
    pub async fn read<R>(
        &self,
        read_state: impl FnOnce(&StateMachine, Stamp) -> R,
    ) -> Result<R, Unavailable> {
        self.node.read_index().await?;
        Ok(self.node.query(read_state))
    }

    /// Streams the events of all locks whose name starts with `prefix`, from the next log entry on.
    ///
    /// The stream ends if the connection is closed, the reader falls more than 1,024 events behind,
    /// or a snapshot is installed. Events may then have been missed, so subscribe again and reread
    /// the state.
    #[must_use]
    pub fn events(&self, prefix: &str) -> Events {
        let (watch, received) = self.requests.add_stream(true);
        if let Some(id) = watch {
            self.node.watch(prefix, id, &self.sink);
        }
        self.stream(watch, received)
    }

    /// Streams the events of the sessions attached to this connection: grants, revocations and
    /// session termination. The stream ends in the same cases as [`ClientConnection::events`].
    /// Calling this method again replaces the previous stream.
    #[must_use]
    pub fn session_events(&self) -> Events {
        let (watch, received) = self.requests.add_stream(false);
        self.stream(watch, received)
    }

    fn stream(&self, watch: Option<WatchId>, received: mpsc::Receiver<ObservedEvent>) -> Events {
        Events { received, watch, node: self.node.clone(), sink: Arc::clone(&self.sink) }
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        self.node.detach(&self.sink);
        self.requests.state.lock().streams.clear();
    }
}

impl std::fmt::Debug for ClientConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientConnection").finish_non_exhaustive()
    }
}

/// A stream of events; see [`ClientConnection::events`].
pub struct Events {
    received: mpsc::Receiver<ObservedEvent>,
    /// The watch ID, or `None` for a stream of session events.
    watch: Option<WatchId>,
    node: NodeHandle,
    sink: Arc<dyn Sink>,
}

impl Stream for Events {
    type Item = ObservedEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.received.poll_recv(context)
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        if let Some(id) = self.watch {
            self.node.unwatch(id, &self.sink);
        }
    }
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Events").field("watch", &self.watch).finish_non_exhaustive()
    }
}

/// The pending requests and streams of one connection. The methods of this type run with the
/// replica locked, so they must not call back into the node.
#[derive(Default)]
struct Requests {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    newest_id: u64,
    replies: BTreeMap<u64, oneshot::Sender<Result<Reply, Unavailable>>>,
    renewals: BTreeMap<u64, oneshot::Sender<()>>,
    /// The number of renewals at which cancelled ones are next removed.
    prune_renewals_at: usize,
    /// Event streams by watch ID. The key `None` is the stream of session events.
    streams: BTreeMap<Option<WatchId>, mpsc::Sender<ObservedEvent>>,
}

impl Requests {
    fn add(&self) -> (u64, oneshot::Receiver<Result<Reply, Unavailable>>) {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        state.newest_id += 1;
        let id = state.newest_id;
        state.replies.insert(id, sender);
        (id, receiver)
    }

    fn add_renewal(&self) -> (u64, oneshot::Receiver<()>) {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        // Prune cancelled renewals, which may never be confirmed.
        if state.renewals.len() >= state.prune_renewals_at {
            state.renewals.retain(|_, renewal| !renewal.is_closed());
            state.prune_renewals_at = 2 * state.renewals.len() + 1;
        }
        state.newest_id += 1;
        let id = state.newest_id;
        state.renewals.insert(id, sender);
        (id, receiver)
    }

    /// Adds a stream for a new watch if `is_watch` is set, and for session events otherwise.
    fn add_stream(&self, is_watch: bool) -> (Option<WatchId>, mpsc::Receiver<ObservedEvent>) {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        let mut state = self.state.lock();
        state.newest_id += 1;
        let watch = is_watch.then_some(state.newest_id);
        state.streams.insert(watch, sender);
        (watch, receiver)
    }
}

impl Sink for Requests {
    fn reply(&self, id: u64, reply: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {
        let waiting = self.state.lock().replies.remove(&id);
        if let Some(waiting) = waiting {
            // The receiver may have been dropped.
            let _ = waiting.send(reply.cloned().map_err(Clone::clone));
        }
    }

    fn event(&self, watch: Option<WatchId>, event: &Event, state: &StateMachine, _: Stamp) {
        let streams = &mut self.state.lock().streams;
        let Some(stream) = streams.get(&watch) else { return };
        let observed = ObservedEvent { event: event.clone(), revision: state.revision().0 };
        if stream.try_send(observed).is_err() {
            // The reader is gone or too far behind. End the stream rather than skip events.
            streams.remove(&watch);
        }
    }

    fn shed(&self, watch: WatchId) {
        self.state.lock().streams.remove(&Some(watch));
    }

    fn confirmed(&self, id: u64) {
        let waiting = self.state.lock().renewals.remove(&id);
        if let Some(waiting) = waiting {
            // The receiver may have been dropped.
            let _ = waiting.send(());
        }
    }

    fn flush(&self) {}

    fn close(&self, _: &'static str) {
        self.state.lock().streams.clear();
    }
}
