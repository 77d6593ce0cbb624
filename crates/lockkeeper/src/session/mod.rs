//! A session: its lease and the requests made under it.
//!
//! Callers hold a [`Session`], and lock a mutex briefly to update its [`State`]. They assign
//! sequence numbers to their requests and encode them into the output buffer, so that the driver
//! can send a whole batch in one write. The [driver] owns the socket and the timer.
//!
//! The first connection opens the session. The session ends when its lease expires, when a server
//! ends it, or when the client closes it. The client then creates a new session with no state from
//! the old one.

pub(crate) mod background;
pub mod clock;
pub(crate) mod driver;
pub(crate) mod lease;
pub(crate) mod requests;
pub(crate) mod shutdown;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_wire::native::{Cancel, Request, request, response};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, oneshot, watch};

use crate::clock::{Boottime, Moment};
use crate::error::{Error, LossReason};
use crate::session::lease::Lease;
use crate::session::requests::{Delivery, Outcome, PositionSender, ReplyTo, Requests};
use crate::session::shutdown::{Shutdown, Worker};
use crate::settings::Settings;
use crate::transport::socket::write_frame;
use crate::transport::url::printable_url;
use crate::views::{QueueView, SessionId};

/// The bit that is set in the IDs of heartbeats, queries and handshakes. It keeps these IDs
/// distinct from the sequence numbers of other requests. Servers do not cache responses for these
/// IDs.
pub(crate) const UNNUMBERED: u64 = 1 << 63;

/// The maximum number of concurrent queries on a session's connection. Servers accept 64.
const QUERIES_MAX: usize = 32;

/// An owning handle to a session, shared by its callers. Dropping it closes the session.
#[derive(Debug)]
pub(crate) struct Session {
    shared: Arc<Shared>,
}

/// The information that another process needs to monitor a session and to end it with
/// [`end_session`](crate::end_session).
#[derive(Clone)]
#[non_exhaustive]
pub struct SessionInfo {
    /// The session ID.
    pub id: SessionId,
    /// The secret that authenticates the session's client. Any process that knows it can end the
    /// session.
    pub secret: [u8; 16],
    /// The session's TTL.
    pub ttl: Duration,
    /// The client's URL, including any access token. Use [`printable_url`] before logging it.
    pub url: String,
    /// Whether the connected server runs on this machine with the same boot ID. If so, the client
    /// and the server measure the lease on the same clock.
    pub is_same_boot: bool,
}

impl fmt::Debug for SessionInfo {
    /// Formats the session without its secret or access token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = printable_url(&self.url);
        write!(f, "SessionInfo({} at {url}, ttl {:?})", self.id, self.ttl)
    }
}

/// The session state that callers share with the driver.
pub(crate) struct Shared {
    /// It changes at most once, while the state is locked and before the session is open.
    id: AtomicU64,
    pub(crate) secret: [u8; 16],
    pub(crate) settings: Arc<Settings>,
    pub(crate) state: Mutex<State>,
    /// Wakes the driver when there is data to write or the session must close.
    pub(crate) wake: Notify,
    /// Wakes one caller that is waiting for space in the window of in-flight requests. That caller
    /// then wakes the next one.
    pub(crate) window_space: Notify,
    /// Limits the number of concurrent queries.
    queries: Semaphore,
    /// Notifies guards of a revocation or loss.
    pub(crate) revocations: Notify,
    /// The lease deadline, or 0 before the session is open.
    pub(crate) deadline: watch::Sender<Boottime>,
    pub(crate) is_over: watch::Sender<bool>,
    /// The cause of the current outage, once it has lasted for 1 s.
    pub(crate) outage: watch::Sender<Option<Error>>,
    /// Wakes the process's exit handler, so that it can check whether the servers have confirmed
    /// the pending lock releases.
    pub(crate) response_ready: Condvar,
    /// Wakes the callers of [`Shared::flush`] for the same purpose.
    pub(crate) progress: Notify,
}

/// Identifies a submitted request among those of all sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) session: u64,
    pub(crate) number: u64,
}

/// The reason why an acquire request has not been granted.
pub(crate) enum Waits {
    /// A server reported that the lock is held.
    ForTheLock(Box<QueueView>),
    /// The state of the lock is unknown because no server is available. The error gives the reason.
    ForAServer(Error),
}

/// The result of querying the lock shortly before a request's deadline. The query is needed because
/// the holder may have changed since the request was queued.
#[derive(Default)]
pub(crate) enum FinalQuery {
    /// No query was needed, or there was too little time to draw a conclusion.
    #[default]
    Skipped,
    /// A server responded to the query, or to another lock query of the session.
    Responded,
    /// No response arrived within this duration.
    TimedOut(Duration),
    /// The query failed with this error.
    Failed(Error),
}

/// The life-cycle phase of a session.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    /// No server has confirmed the session yet.
    Opening,
    Open,
    /// The client is ending the session on the servers. Its guards are already lost.
    Closing {
        since: Boottime,
    },
    /// The session has ended, and later calls fail with this error.
    Over(Error),
}

pub(crate) struct State {
    pub(crate) phase: Phase,
    /// The lease, or `None` until the session is open.
    pub(crate) lease: Option<Lease>,
    pub(crate) requests: Requests,
    /// The pending queries. They have no sequence numbers, but like other requests they are
    /// retransmitted after a reconnect.
    pub(crate) queries: Vec<Query>,
    pub(crate) next_unnumbered: u64,
    /// Encoded frames waiting to be written to the current connection.
    pub(crate) out: BytesMut,
    /// Whether the session is bound to the current connection, so that requests can be sent.
    pub(crate) is_bound: bool,
    /// The latest connection error. It is relevant only while the session is not bound to a
    /// connection.
    pub(crate) connection_error: Error,
    /// The round-trip time of the latest confirmed heartbeat.
    pub(crate) heartbeat_rtt: Duration,
    /// The number of lock queries that have succeeded.
    lock_responses: u64,
    /// Whether the server has the same boot ID as the client, and therefore the same clock.
    pub(crate) is_same_boot: bool,
    /// Whether all servers of the cluster know `ReleaseAndClose`.
    may_release_and_close: bool,
    pub(crate) shutdown: Shutdown,
    /// The lease state that was last published to watchers.
    pub(crate) published: lease::State,
}

pub(crate) struct Query {
    pub(crate) request: Request,
    pub(crate) reply: oneshot::Sender<response::Body>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shared({})", self.id())
    }
}

// ------------------------------------------------------------------ for callers

impl Session {
    /// Returns a handle that does not keep the session open.
    pub(crate) fn share(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Creates a session with a random ID and secret. Nothing is sent until its driver runs.
    pub(crate) fn new(settings: &Arc<Settings>) -> Result<(Self, Arc<Shared>), Error> {
        let mut secret = [0; 16];
        secret[..8].copy_from_slice(&settings.random()?.to_ne_bytes());
        secret[8..].copy_from_slice(&settings.random()?.to_ne_bytes());
        let shared = Arc::new(Shared {
            // The protocol uses 0 for an unset session ID.
            id: AtomicU64::new(settings.random()?.max(1)),
            secret,
            settings: Arc::clone(settings),
            state: Mutex::new(State {
                phase: Phase::Opening,
                lease: None,
                requests: Requests::default(),
                queries: Vec::new(),
                next_unnumbered: UNNUMBERED,
                out: BytesMut::new(),
                is_bound: false,
                connection_error: settings.unreachable("no server has responded yet".to_owned()),
                heartbeat_rtt: Duration::ZERO,
                lock_responses: 0,
                is_same_boot: false,
                may_release_and_close: false,
                shutdown: Shutdown::NotRequested,
                published: lease::State::Held,
            }),
            wake: Notify::new(),
            window_space: Notify::new(),
            queries: Semaphore::new(QUERIES_MAX),
            revocations: Notify::new(),
            deadline: watch::Sender::new(Boottime::default()),
            is_over: watch::Sender::new(false),
            outage: watch::Sender::new(None),
            response_ready: Condvar::new(),
            progress: Notify::new(),
        });
        Ok((Self { shared: Arc::clone(&shared) }, shared))
    }
}

impl Deref for Session {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.end();
    }
}

impl Shared {
    pub(crate) fn id(&self) -> SessionId {
        SessionId(self.id.load(Ordering::Acquire))
    }

    /// Gives the session another ID, which is as random as the first.
    fn replace_id(&self) {
        self.id.store((!self.id().0).max(1), Ordering::Release);
    }

    /// Lets the release of the last lock also end the session, if the servers support that.
    pub(crate) fn close_with_last_release(&self) {
        let mut state = self.state.lock();
        state.requests.closes_with_last_release = state.may_release_and_close;
    }

    pub(crate) fn closes_with_last_release(&self) -> bool {
        self.state.lock().requests.closes_with_last_release
    }

    pub(crate) fn info(&self) -> SessionInfo {
        let settings = &self.settings;
        let service = settings.sessions.as_ref();
        let known_as = service.and_then(|service| service.identity(self.id().0));
        let (id, secret) = known_as.unwrap_or_else(|| (self.id().0, self.secret));
        SessionInfo {
            id: SessionId(id),
            secret,
            ttl: settings.ttl,
            url: settings.url.reveal().to_owned(),
            is_same_boot: self.state.lock().is_same_boot,
        }
    }

    /// Returns the connection error that prevents sending requests, or `None` if connected.
    pub(crate) fn connection_error(&self) -> Option<Error> {
        let state = self.state.lock();
        (!state.is_bound).then(|| state.connection_error.clone())
    }

    /// Whether the session is neither closed nor expired, and so accepts new requests.
    pub(crate) fn is_usable(&self) -> bool {
        self.lock_state().0.usable().is_ok()
    }

    /// Submits a request with a new sequence number. If too many requests are in flight, first
    /// waits for space. The request is sent as soon as there is a connection. If the future is
    /// dropped early, nothing is submitted.
    pub(crate) async fn request(
        &self,
        request: Box<Request>,
        position_updates: Option<PositionSender>,
    ) -> Result<(RequestId, oneshot::Receiver<Result<Outcome, Error>>), Error> {
        let mut has_waited = false;
        loop {
            {
                let (mut state, now) = self.lock_state();
                let usable = match request.body {
                    Some(request::Body::Acquire(_)) if state.shutdown >= Shutdown::WhenReleased => {
                        Err(Error::Closed)
                    }
                    _ => state.usable(),
                };
                if usable.is_err() || !state.requests.is_full() {
                    if has_waited {
                        self.window_space.notify_one();
                    }
                    usable?;
                    let (to, reply) = oneshot::channel();
                    let number = state.requests.submit(request, Some(to), position_updates, now);
                    self.send(&mut state);
                    return Ok((RequestId { session: self.id().0, number }, reply));
                }
            }
            has_waited = true;
            self.window_space.notified().await;
        }
    }

    /// Sends a query on the session's connection and waits for the response.
    ///
    /// # Errors
    ///
    /// If the session ends before the response arrives, returns the error that ended the session.
    pub(crate) async fn call(&self, body: request::Body) -> Result<response::Body, Error> {
        let _permit = self.queries.acquire().await;
        let reply = {
            let (mut state, _) = self.lock_state();
            state.usable()?;
            let (to, reply) = oneshot::channel();
            let request = state.unnumbered(body);
            if state.is_bound {
                write_frame(&request, &mut state.out);
            }
            state.queries.push(Query { request, reply: to });
            self.wake.notify_one();
            reply
        };
        reply.await.map_err(|_| match &self.state.lock().phase {
            Phase::Over(error) => error.clone(),
            Phase::Opening | Phase::Open | Phase::Closing { .. } => Error::Closed,
        })
    }

    /// Submits a request with a new sequence number, and does not wait for the response.
    pub(crate) fn post(&self, body: request::Body) {
        let (mut state, now) = self.lock_state();
        if matches!(state.phase, Phase::Opening | Phase::Open) {
            state.requests.post(body, None, now);
            self.send(&mut state);
        }
    }

    /// Cancels an acquire request that its caller has abandoned. `reply` is dropped if there is
    /// nothing to cancel.
    pub(crate) fn abandon(&self, acquire: u64, reply: Option<ReplyTo>) {
        let (mut state, now) = self.lock_state();
        if matches!(state.phase, Phase::Opening | Phase::Open) {
            state.requests.abandon(acquire, reply, now);
            self.send(&mut state);
        }
    }

    /// Releases a held lock. If the lock is already lost, returns the reason instead.
    pub(crate) fn release(&self, acquire: u64, reply: Option<ReplyTo>) -> Result<(), LossReason> {
        let (mut state, lease, now) = self.lock_state_with_lease();
        if let Err(reason) = state.requests.check_owned(acquire, lease) {
            // The loss releases the lock on the server, so only local state needs cleaning up.
            state.requests.forget(acquire, reason);
            drop(state);
            self.acknowledge_loss(acquire);
            // A closing session may have been waiting for this guard.
            self.wake.notify_one();
            return Err(reason);
        }
        state.requests.release(acquire, reply, now);
        self.send(&mut state);
        Ok(())
    }

    /// Makes a closing session keep renewing a lock. Fails if the session no longer holds it.
    pub(crate) fn retain(&self, acquire: u64, worker: Worker) -> Result<(), LossReason> {
        let (mut state, lease, _) = self.lock_state_with_lease();
        state.requests.check_owned(acquire, lease)?;
        state.requests.set_worker(acquire, Some(worker));
        Ok(())
    }

    /// Tells an external backend that no work is running under a lost lock, so that the backend can
    /// remove what remains of the queue entry. Lockkeeper servers keep no state for a lost lock.
    pub(crate) fn acknowledge_loss(&self, acquire: u64) {
        if self.settings.sessions.is_some() {
            self.post(request::Body::Cancel(Cancel { acquire, undo: false }));
        }
    }

    /// Returns the current state of the lock that the request `acquire` obtained.
    pub(crate) fn state_of(&self, acquire: u64) -> lease::State {
        let mut state = self.state.lock();
        let now = self.settings.clock.now();
        let was_pause_suspected = state.is_pause_suspected();
        state.compare_clocks(now);
        if state.is_pause_suspected() && !was_pause_suspected {
            // Wake the driver to send the heartbeat that ends the suspension.
            self.wake.notify_one();
        }
        let lease = state.lease_state(now.boottime);
        state.requests.state_of(acquire, lease)
    }

    /// Whether the process or its clock may have been paused since the last confirmed heartbeat.
    pub(crate) fn is_pause_suspected(&self) -> bool {
        self.state.lock().is_pause_suspected()
    }

    /// Handles a `NotHeld` response, and returns the best known reason for the loss.
    pub(crate) fn not_held(&self, acquire: u64) -> LossReason {
        let (mut state, lease, _) = self.lock_state_with_lease();
        match state.requests.state_of(acquire, lease) {
            lease::State::Lost(reason) => reason,
            // The loss event has not arrived yet.
            lease::State::Held | lease::State::Suspended { .. } => {
                state.requests.lose_hold(acquire, LossReason::Forced);
                LossReason::Forced
            }
        }
    }

    pub(crate) fn watch(&self, acquire: u64) -> watch::Receiver<lease::State> {
        let (mut state, lease, _) = self.lock_state_with_lease();
        state.requests.watch(acquire, lease)
    }

    pub(crate) fn is_revoked(&self, acquire: u64) -> bool {
        self.state.lock().requests.is_revoked(acquire)
    }

    /// Determines why an acquire request has not been granted after waiting for the duration
    /// `waited`.
    pub(crate) fn waits_for(
        &self,
        acquire: u64,
        waited: Duration,
        final_query: &FinalQuery,
    ) -> Waits {
        let mut state = self.state.lock();
        // During an outage, the last known holder may be out of date.
        if !state.is_bound
            && let Some(outage) = &*self.outage.borrow()
        {
            return Waits::ForAServer(outage.clone());
        }
        match final_query {
            FinalQuery::Failed(why) => return Waits::ForAServer(why.clone()),
            FinalQuery::TimedOut(_) if !state.is_bound => {
                return Waits::ForAServer(state.connection_error.clone());
            }
            // Allow three round trips, because a distant server may not have had time to respond.
            FinalQuery::TimedOut(elapsed) if *elapsed > 3 * state.heartbeat_rtt => {
                let elapsed = elapsed.as_secs_f64();
                let why = format!("the server has not responded for {elapsed:.1} s");
                return Waits::ForAServer(self.settings.unreachable(why));
            }
            FinalQuery::TimedOut(_) | FinalQuery::Responded | FinalQuery::Skipped => {}
        }
        if let Some(view) = state.requests.queue_view(acquire) {
            return Waits::ForTheLock(Box::new(view.clone()));
        }
        let why = state.requests.unavailable(acquire);
        Waits::ForAServer(why.unwrap_or_else(|| {
            if state.is_bound {
                let waited = waited.as_secs_f64();
                let why = format!("the server has not responded within {waited:.1} s");
                return self.settings.unreachable(why);
            }
            state.connection_error.clone()
        }))
    }

    /// Returns the number of lock queries that have succeeded.
    pub(crate) fn lock_responses(&self) -> u64 {
        self.state.lock().lock_responses
    }

    pub(crate) fn held_and_waiting(&self) -> (usize, usize) {
        self.lock_state().0.requests.held_and_waiting()
    }

    pub(crate) fn update_queue_view(&self, acquire: u64, view: QueueView) {
        self.state.lock().requests.update_queue_view(acquire, view);
    }

    pub(crate) fn queue_view(&self, acquire: u64) -> Option<QueueView> {
        self.state.lock().requests.queue_view(acquire).cloned()
    }
}

// ------------------------------------------------------------------ for callers and driver

impl Shared {
    /// Locks the state and checks the lease for expiry. Returns the state and the current time.
    pub(crate) fn lock_state(&self) -> (MutexGuard<'_, State>, Boottime) {
        let mut state = self.state.lock();
        let now = self.settings.clock.boottime();
        if let Some(lease) = &mut state.lease {
            lease.state_at(now);
        }
        (state, now)
    }

    fn lock_state_with_lease(&self) -> (MutexGuard<'_, State>, lease::State, Boottime) {
        let mut state = self.state.lock();
        let now = self.settings.clock.boottime();
        let lease = state.lease_state(now);
        (state, lease, now)
    }

    /// Encodes newly submitted requests and wakes the driver. If the buffer was not empty, the
    /// driver has already been woken.
    fn send(&self, state: &mut State) {
        let was_empty = state.out.is_empty();
        state.write_requests();
        if !state.is_bound || (was_empty && !state.out.is_empty()) {
            self.wake.notify_one();
        }
    }
}

impl State {
    /// Returns the state of the lease at `now`.
    pub(crate) fn lease_state(&mut self, now: Boottime) -> lease::State {
        match &mut self.lease {
            Some(lease) => lease.state_at(now),
            None => match &self.phase {
                Phase::Opening | Phase::Open => lease::State::Held,
                Phase::Over(Error::Lost(reason)) => lease::State::Lost(*reason),
                Phase::Over(_) | Phase::Closing { .. } => lease::State::Lost(LossReason::Released),
            },
        }
    }

    /// Suspends the lease if the wall clock shows a pause that the boot-time clock missed.
    pub(crate) fn compare_clocks(&mut self, now: Moment) {
        if let Some(lease) = &mut self.lease {
            lease.compare_clocks(now);
        }
    }

    fn is_pause_suspected(&self) -> bool {
        self.lease.as_ref().is_some_and(Lease::is_pause_suspected)
    }

    /// Returns an error if the session no longer accepts requests.
    fn usable(&self) -> Result<(), Error> {
        match (&self.phase, self.lease.as_ref().and_then(Lease::lost)) {
            (Phase::Over(error), _) => Err(error.clone()),
            (Phase::Closing { .. }, _) => Err(Error::Closed),
            (Phase::Opening | Phase::Open, Some(reason)) => Err(Error::Lost(reason)),
            (Phase::Opening | Phase::Open, None) => Ok(()),
        }
    }

    /// Creates a request whose ID is outside the range of sequence numbers.
    pub(crate) fn unnumbered(&mut self, body: request::Body) -> Request {
        self.next_unnumbered += 1;
        Request { id: self.next_unnumbered, floor: 0, body: Some(body) }
    }

    pub(crate) fn write_requests(&mut self) {
        if self.is_bound {
            self.requests.write_unsent(&mut self.out);
        }
    }

    /// Binds the session to a new connection and retransmits all pending requests, except that the
    /// connection's handshake may have `carried` the first one.
    pub(crate) fn bind(&mut self, carried: Option<u64>) {
        self.is_bound = true;
        self.requests.restart(carried);
        self.requests.write_unsent(&mut self.out);
        self.queries.retain(|query| !query.reply.is_closed());
        for query in &self.queries {
            write_frame(&query.request, &mut self.out);
        }
    }

    /// Detaches the session from its connection and discards unsent output.
    pub(crate) fn unbind(&mut self) {
        self.is_bound = false;
        self.out.clear();
    }

    /// Delivers the response to a pending query.
    pub(crate) fn complete_query(&mut self, id: u64, body: response::Body) {
        self.lock_responses += u64::from(matches!(body, response::Body::Lock(_)));
        if let Some(index) = self.queries.iter().position(|query| query.request.id == id) {
            // The caller may have stopped waiting.
            drop(self.queries.swap_remove(index).reply.send(body));
        }
    }

    /// Ends the session locally. Current and future callers receive `error`.
    pub(crate) fn finish(&mut self, error: Error, out: &mut Vec<Delivery>) {
        if let Some(lease) = &mut self.lease {
            lease.end(match &error {
                Error::Lost(reason) => *reason,
                _ => LossReason::Released,
            });
        }
        self.unbind();
        self.queries.clear();
        self.requests.end(&error, out);
        self.phase = Phase::Over(error);
    }
}
