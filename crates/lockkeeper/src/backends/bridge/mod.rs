//! The bridge: an in-process server that implements the native protocol and stores its locks on an
//! external backend.
//!
//! The client treats the bridge like any other server. After a disconnect, the client resumes its
//! session and retransmits pending requests. The bridge confirms a heartbeat only after the backend
//! has renewed the session. Without a confirmation, the lease expires on the client's clock.
//!
//! The bridge removes a queue entry only after the request that creates it has completed.
//! Otherwise, the removal could overtake the creation. A request that had no response can still
//! create an entry later, so the session also searches for such [strays].
//!
//! An acquire request is first in the [waiting] state and then in the [holding] state. An error may
//! end the waiting state. The holding state ends only when the lock is released or reported as
//! lost. The holder's queue entry is [removed](removal) only at the client's request.

mod binding;
mod holding;
mod limits;
mod operator;
mod pauses;
mod peer;
mod queries;
mod records;
mod removal;
pub(super) mod responses;
mod retry;
mod sessions;
mod space;
mod strays;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use lockkeeper_wire::native::{self, refused::Code, request::Body as RequestBody, response::Body};
use parking_lot::Mutex;
use tokio::io::{DuplexStream, duplex, split};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::AbortHandle;

use self::peer::Out;
pub(super) use self::peer::{Call, Peer};
use self::responses::{error_response, now_ms, rejection, unsupported};
use self::sessions::renew;
use super::{Backend, BackendError, EntryMetadata, EntrySpec, Identity, LockQueue, Sessions};
use crate::network::{Connecting, Connection, Network};
use crate::views::{Mode, Owner};

/// How long the removal of an entry is repeated after a request to create it has timed out. No
/// server buffers a request for longer than this while its leader is unreachable.
const LATE_MAX: Duration = Duration::from_secs(30);

/// The top-level name that is reserved for run-once records.
const RESERVED: &str = "lockkeeper-once";

/// The buffer size of the in-memory pipe between the client and the bridge.
const PIPE_BYTES: usize = 64 << 10;

/// The number of queries that one connection may have in flight, as on a Lockkeeper server.
const QUERIES_MAX: usize = 64;

/// Adapts a backend to the client's [`Network`] interface.
pub(super) struct Bridge<E>(Arc<Shared<E>>);

struct Shared<E> {
    backend: E,
    /// The client's network abstraction. The bridge uses it only to generate random numbers.
    network: Arc<dyn Network>,
    /// The TTL of the client's sessions.
    ttl: Duration,
    sessions: Mutex<BTreeMap<u64, Arc<Session>>>,
    /// A mutex that is held while a session is being opened, so that a duplicate request finds the
    /// same session.
    opening: tokio::sync::Mutex<()>,
    check: watch::Sender<sessions::Check>,
    /// The number of requests to open or resume a session so far.
    bindings: AtomicU64,
    space: space::Space,
}

/// The bridge's state for one client session.
struct Session {
    id: u64,
    secret: Vec<u8>,
    ttl_ms: u32,
    owner: Owner,
    state: Mutex<State>,
    /// The last renewal error that was logged, so that it is logged only once.
    renewal_error: Mutex<Option<BackendError>>,
}

#[derive(Default)]
struct State {
    /// Sends responses to the connection that is currently bound to the session.
    out: Option<Out>,
    /// The number of the request that bound it.
    binding: u64,
    /// The session's lock handles. Each is keyed by the sequence number of the acquire or re-entry
    /// request that created it.
    items: BTreeMap<u64, Item>,
    /// The final responses to completed requests. They are kept in case a request is retransmitted.
    settled: BTreeMap<u64, Body>,
    /// The requests whose responses are deferred until a queue entry has been removed.
    in_progress: BTreeSet<u64>,
    /// Notified when one of them completes.
    progress: Arc<Notify>,
    /// The low watermark. The client has received a response to every request with a lower sequence
    /// number.
    floor: u64,
    strays: strays::Strays,
    sweeps: operator::Sweeps,
}

/// A handle to a queue entry. A lock that has been re-entered has several handles.
#[derive(Clone)]
struct Item {
    /// The parameters of the queue entry.
    spec: EntrySpec,
    phase: Phase,
    /// The task that waits for the grant and then monitors the held lock.
    task: AbortHandle,
    /// The outcome of creating the queue entry. The mutex stays locked until the backend responds.
    creation: Arc<tokio::sync::Mutex<waiting::Creation>>,
    newest: records::Newest,
    /// The expiring record that the holder was told to replay. It may expire before it is read.
    replay: Option<Box<native::Once>>,
}

/// The state of an acquire request, as reported to the client. A request never returns to an
/// earlier phase.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The request has no response yet.
    Requested,
    /// The request is queued at this position.
    Waiting { position: u32 },
    /// The lock is granted.
    Holding { token: u64 },
    /// The lock has been reported as lost, but the client may still be running its work.
    Lost,
}

impl Item {
    /// Returns the fencing token, or `None` if the lock is not held.
    const fn token(&self) -> Option<u64> {
        match self.phase {
            Phase::Holding { token } => Some(token),
            Phase::Requested | Phase::Waiting { .. } | Phase::Lost => None,
        }
    }
}

impl State {
    fn send(&self, id: u64, body: Body) {
        if let Some(out) = &self.out {
            out.send(id, body);
        }
    }

    /// Sends a request's final response, and keeps it for retransmissions.
    fn complete(&mut self, id: u64, response: Body) {
        if self.in_progress.remove(&id) {
            self.progress.notify_waiters();
        }
        self.settled.insert(id, response.clone());
        self.send(id, response);
    }

    /// Returns whether the request is a retransmission. If it is and a response exists, sends that
    /// response again.
    fn replay(&mut self, id: u64, floor: u64) -> bool {
        self.floor = self.floor.max(floor);
        self.settled.retain(|number, _| *number >= floor);
        let response = match (self.settled.get(&id), self.items.get(&id).map(|item| item.phase)) {
            (Some(response), _) => response.clone(),
            (None, None) => return id < self.floor || self.in_progress.contains(&id),
            (None, Some(Phase::Requested)) => return true,
            (None, Some(Phase::Waiting { position })) => {
                Body::Queued(native::Queued { place: position, ..Default::default() })
            }
            (None, Some(Phase::Holding { token })) => {
                Body::Granted(native::Granted { token, begun: None })
            }
            (None, Some(Phase::Lost)) => {
                rejection(Code::NotHeld, "the request's queue entry was deleted")
            }
        };
        self.send(id, response);
        true
    }
}

impl<E: Backend> Shared<E> {
    /// The index of a request's entry in the queue.
    fn position(&self, queue: &LockQueue, spec: &EntrySpec) -> Option<usize> {
        let names = self.backend.names(spec);
        queue.entries.iter().position(|entry| entry.names == names)
    }
}

impl<E: Backend> Bridge<E> {
    pub(super) fn new(backend: E, network: &Arc<dyn Network>, ttl: Duration) -> Self {
        Self(Arc::new(Shared {
            backend,
            network: Arc::clone(network),
            ttl,
            sessions: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            check: watch::Sender::default(),
            bindings: AtomicU64::new(0),
            space: space::Space::default(),
        }))
    }

    pub(super) fn host(&self) -> Arc<dyn Host> {
        Arc::clone(&self.0) as Arc<dyn Host>
    }
}

/// A bridge that serves one session of a gateway. It keeps itself alive for one TTL after its
/// client has disconnected.
pub(super) trait Host: Send + Sync {
    /// Serves a connection of `session`, starting with the request `first`, until it closes.
    fn serve(self: Arc<Self>, session: u64, peer: Peer, first: Call) -> Serving;
}

pub(super) type Serving = Pin<Box<dyn Future<Output = ()> + Send>>;

impl<E: Backend> Host for Shared<E> {
    fn serve(self: Arc<Self>, session: u64, peer: Peer, first: Call) -> Serving {
        Box::pin(serve(self, Scope::Session(session), peer, first))
    }
}

/// The sessions that a connection may use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The client is in this process. It may also end the sessions of other processes.
    Process,
    /// The client uses a gateway, which has one bridge for each session.
    Session(u64),
}

impl Scope {
    fn includes(self, session: u64) -> bool {
        self == Self::Process || self == Self::Session(session)
    }
}

impl<E> fmt::Debug for Bridge<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Bridge")
    }
}

impl<E: Backend> Network for Bridge<E> {
    fn connect<'a>(&'a self, _: &'a str, _: u16) -> Connecting<'a> {
        Box::pin(async {
            if let Err(why) = self.0.check().await {
                // The client treats `PermissionDenied` and `InvalidInput` as permanent.
                let kind = match why {
                    BackendError::Unreachable(_) | BackendError::SessionGone => {
                        io::ErrorKind::Other
                    }
                    BackendError::Denied(_) => io::ErrorKind::PermissionDenied,
                    _ => io::ErrorKind::InvalidInput,
                };
                return Err(io::Error::new(kind, why));
            }
            let (near, far) = duplex(PIPE_BYTES);
            let shared = Arc::clone(&self.0);
            tokio::spawn(async move {
                let mut peer = Peer::accept(halves(far)).await?;
                let first = peer.next().await?;
                serve(shared, Scope::Process, peer, first).await;
                Some(())
            });
            Ok(halves(near))
        })
    }

    fn random(&self) -> io::Result<u64> {
        self.0.network.random()
    }
}

impl<E: Backend> Sessions for Bridge<E> {
    fn identity(&self, session: u64) -> Option<Identity> {
        self.0.backend.identity(session)
    }

    fn renewal_delay(&self) -> Duration {
        E::renewal_delay(self.0.ttl)
    }

    fn rtt(&self) -> Duration {
        self.0.backend.rtt()
    }
}

fn halves(stream: DuplexStream) -> Connection {
    let (reader, writer) = split(stream);
    Connection { reader: Box::new(reader), writer: Box::new(writer) }
}

/// Serves one connection from the client, starting with the request `first`.
async fn serve<E: Backend>(shared: Arc<Shared<E>>, scope: Scope, mut peer: Peer, first: Call) {
    let queries = Arc::new(Semaphore::new(QUERIES_MAX));
    let out = peer.out.clone();
    let mut handler = Handler { shared, scope, binding: 0, out, queries, session: None };
    handler.take(first).await;
    while let Some(call) = peer.next().await {
        handler.take(call).await;
    }
    peer.close().await;
    let Handler { shared, session, binding, .. } = handler;
    if let Some(session) = session.filter(|session| shared.knows(session.id)) {
        tokio::spawn(async move { shared.wait_for_client(&session, binding).await });
    }
}

/// The handler for one connection. It tracks the session that is bound to the connection.
struct Handler<E> {
    shared: Arc<Shared<E>>,
    scope: Scope,
    /// The number of the request that bound the session to this connection.
    binding: u64,
    out: Out,
    queries: Arc<Semaphore>,
    session: Option<Arc<Session>>,
}

impl<E: Backend> Handler<E> {
    async fn take(&mut self, Call { id, floor, body }: Call) {
        let response = match body {
            RequestBody::OpenSession(open) => Some(self.open(open).await),
            RequestBody::ResumeSession(resume) => Some(self.resume(&resume).await),
            RequestBody::EndSession(end) => Some(self.end(&end).await),
            RequestBody::ClusterStatus(_) if self.scope != Scope::Process => self.query(id, body),
            RequestBody::GetLock(_) => self.query(id, body),
            RequestBody::GetOnce(_)
            | RequestBody::ListOnces(_)
            | RequestBody::ForgetOnce(_)
            | RequestBody::ResolveOnce(_)
                if E::CAPABILITIES.has_once =>
            {
                self.query(id, body)
            }
            body => match self.session.clone() {
                Some(session) if session.state.lock().replay(id, floor) => None,
                Some(session) => self.handle_request(&session, id, body),
                None => Some(unsupported::<E>(&body)),
            },
        };
        if let Some(response) = response {
            self.out.send(id, response);
        }
    }

    /// Handles a request within a session. Returns `None` if the response is sent separately.
    fn handle_request(&self, session: &Arc<Session>, id: u64, body: RequestBody) -> Option<Body> {
        match body {
            RequestBody::Heartbeat(_) => {
                let (shared, session) = (Arc::clone(&self.shared), Arc::clone(session));
                tokio::spawn(renew(shared, session, id, self.out.clone()));
                None
            }
            RequestBody::Acquire(acquire) => self.acquire(session, id, acquire),
            RequestBody::Reenter(reenter) => session.reenter(id, &reenter),
            RequestBody::Release(native::Release { acquire })
            | RequestBody::Cancel(native::Cancel { acquire, .. }) => {
                self.shared.release(session, id, acquire);
                None
            }
            RequestBody::Confirm(confirm) => {
                let (shared, session) = (Arc::clone(&self.shared), Arc::clone(session));
                let out = self.out.clone();
                tokio::spawn(async move {
                    out.send(id, shared.confirm(&session, confirm.acquire).await);
                });
                None
            }
            RequestBody::BeginOnce(_)
            | RequestBody::BeginRun(_)
            | RequestBody::CatchUp(_)
            | RequestBody::SetSchedule(_)
            | RequestBody::EndOnce(_)
                if E::CAPABILITIES.has_once =>
            {
                records::handle_request(&self.shared, session, id, body)
            }
            other => Some(unsupported::<E>(&other)),
        }
    }

    /// Handles a request that needs no session. It runs in its own task, so that it cannot delay
    /// heartbeats.
    fn query(&self, id: u64, request: RequestBody) -> Option<Body> {
        let Ok(permit) = Arc::clone(&self.queries).try_acquire_owned() else {
            let why = format!("a connection has at most {QUERIES_MAX} queries in flight");
            return Some(rejection(Code::Overloaded, why));
        };

        let (shared, out) = (Arc::clone(&self.shared), self.out.clone());
        let session = self.session.as_ref().map_or(0, |session| session.id);
        tokio::spawn(async move {
            let _permit = permit;
            out.send(id, shared.query(session, &request).await);
        });
        None
    }

    fn acquire(&self, session: &Arc<Session>, id: u64, request: native::Acquire) -> Option<Body> {
        let mode = request.mode.map_or(Mode::Exclusive, Into::into);
        let capabilities = E::CAPABILITIES;
        let is_supported = match mode {
            Mode::Exclusive => true,
            Mode::Shared => capabilities.has_shared,
            Mode::Permits { .. } => capabilities.has_permits,
        };
        if !is_supported {
            let what = format!(
                "the {} backend does not support this lock mode; use an exclusive lock",
                capabilities.engine
            );
            return Some(rejection(Code::Unsupported, what));
        }
        if let Mode::Permits { take, of } = mode
            && (take == 0 || take > of)
        {
            return Some(rejection(
                Code::BadPermits,
                "the number of permits must be between 1 and the semaphore's total",
            ));
        }
        if let Err(what) = check_name::<E>(&request.lock) {
            return Some(rejection(Code::InvalidName, what));
        }
        let mut state = session.state.lock();
        // Another connection may have delivered the same request since the first check.
        if state.replay(id, 0) {
            return None;
        }
        let mut owner = session.owner.clone();
        if !request.purpose.is_empty() {
            owner.purpose = request.purpose;
        }
        if let Err(error) = limits::check(&request.lock, &owner, state.items.len()) {
            state.complete(id, error_response(error));
            return None;
        }

        let spec = EntrySpec {
            session: session.id,
            number: id,
            lock: request.lock,
            mode,
            metadata: EntryMetadata { owner, since_ms: now_ms(), ttl_ms: session.ttl_ms },
            is_first_use: request.begin.is_some(),
        };
        let creation = Arc::<tokio::sync::Mutex<_>>::default();
        let creating = Arc::clone(&creation).try_lock_owned().ok()?;
        let shared = Arc::clone(&self.shared);
        let begin = request.begin.filter(|_| capabilities.has_once);
        let enqueued =
            tokio::spawn(waiting::enqueue(Arc::clone(&shared), spec.clone(), begin, creating));
        let task =
            waiting::acquire(shared, Arc::clone(session), spec.clone(), request.wait, enqueued);
        let task = tokio::spawn(task).abort_handle();
        let newest = records::Newest::default();
        let item = Item { spec, phase: Phase::Requested, task, creation, newest, replay: None };
        state.items.insert(id, item);
        None
    }
}

fn check_name<E: Backend>(name: &str) -> Result<(), String> {
    let path = name.strip_prefix('/').filter(|_| E::ALLOWS_LEADING_SLASH).unwrap_or(name);
    let is_segment = |part: &str| !matches!(part, "" | "." | "..");
    let problem = if name.split('/').next() == Some(RESERVED) {
        "the name is reserved for run-once records"
    } else if !name.chars().any(char::is_control) && path.split('/').all(is_segment) {
        return Ok(());
    } else if E::ALLOWS_LEADING_SLASH {
        "use non-empty segments separated by slashes, with no trailing slash"
    } else {
        "use non-empty segments separated by slashes, with no leading or trailing slash"
    };
    Err(format!("{name:?} is not a valid lock name: {problem}"))
}

impl Session {
    /// Sends a message on the session's current connection. If the connection is broken, the client
    /// retransmits its request after reconnecting.
    fn send(&self, id: u64, body: Body) {
        self.state.lock().send(id, body);
    }

    /// Handles a re-entry request by adding a handle to a lock that the session already holds.
    fn reenter(&self, id: u64, reenter: &native::Reenter) -> Option<Body> {
        let mut state = self.state.lock();
        let is_it =
            |item: &&Item| item.token() == Some(reenter.token) && item.spec.lock == reenter.lock;
        let Some(item) = state.items.values().find(is_it) else {
            return Some(rejection(Code::StaleToken, "the hold with that fencing token has ended"));
        };
        let again = item.clone();
        state.items.entry(id).or_insert(again);
        // Sent under the lock, so that a loss event cannot overtake the grant.
        state.send(id, Body::Granted(native::Granted { token: reenter.token, begun: None }));
        None
    }
}
