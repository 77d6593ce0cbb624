//! The builder for a lock request.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use lockkeeper_wire::native::{self, request};

use crate::client::Client;
use crate::error::{Error, is_outage, is_session_timeout};
use crate::lock::acquire::{self, Acquired, Limit, Listeners, Notice};
use crate::lock::guard::Guard;
use crate::session::RequestId;
use crate::session::requests::unsent;
use crate::transport::socket::check_length;
use crate::views::{Mode, QueueView};

/// How long `try_acquire` waits for an available server. This is longer than a leader election
/// takes.
const TRY_MAX: Duration = Duration::from_secs(5);

/// A request for one lock, created by [`Client::lock`]. Call [`LockRequest::acquire`] or
/// [`LockRequest::try_acquire`] to send it.
#[derive(Clone)]
#[must_use = "a request does nothing until `acquire` or `try_acquire` is called"]
pub struct LockRequest {
    client: Client,
    name: String,
    mode: Mode,
    purpose: String,
    wait_at_most: Option<Duration>,
    listeners: Listeners,
}

/// The start of a run-once job that travels with an acquire request. It is sent in only one
/// session, so at most one attempt can start without the caller's knowledge.
#[derive(Default)]
pub(crate) struct JobStart {
    pub(crate) begin: Option<native::BeginOnce>,
    /// The session and the sequence number of the request that carried `begin`.
    pub(crate) sent: Option<RequestId>,
}

impl fmt::Debug for LockRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, mode, wait_at_most, .. } = self;
        write!(f, "LockRequest({name:?}, {mode:?}, wait_at_most: {wait_at_most:?})")
    }
}

impl LockRequest {
    pub(crate) const fn new(client: Client, name: String) -> Self {
        let mode = Mode::Exclusive;
        let listeners = Listeners { on_wait: None, on_notice: None };
        Self { client, name, mode, purpose: String::new(), wait_at_most: None, listeners }
    }

    /// Copies this request's options into a request for another lock.
    pub(crate) fn for_name(&self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self.clone() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    /// Requests the lock in shared (read) mode. Shared and exclusive requests use the same queue,
    /// so a shared request never overtakes an exclusive request.
    pub const fn shared(mut self) -> Self {
        self.mode = Mode::Shared;
        self
    }

    /// Requests `take` permits from a semaphore that has `of` permits in total.
    ///
    /// The smallest total among the holders and this request applies. You can therefore change the
    /// total during a rolling deployment.
    pub const fn permits(mut self, take: u32, of: u32) -> Self {
        self.mode = Mode::Permits { take, of };
        self
    }

    /// Sets a description of at most 256 bytes that is shown to waiting clients.
    pub fn purpose(mut self, purpose: impl Into<String>) -> Self {
        self.purpose = purpose.into();
        self
    }

    /// Sets a timeout that covers connecting, opening the session, leader elections and queueing.
    /// By default, the request waits indefinitely. A zero timeout is equivalent to
    /// [`LockRequest::try_acquire`].
    ///
    /// The call returns at the timeout even if the servers do not respond. The request is then
    /// cancelled in the background.
    pub const fn wait_at_most(mut self, limit: Duration) -> Self {
        self.wait_at_most = Some(limit);
        self
    }

    /// Sets a callback that receives the request's queue position and the lock's holder. It is
    /// called when the request is queued, and again after a reconnect if the position has changed.
    /// The callback runs in the waiting task.
    pub fn on_wait(mut self, on_wait: impl Fn(&QueueView) + Send + Sync + 'static) -> Self {
        self.listeners.on_wait = Some(Arc::new(on_wait));
        self
    }

    /// Sets a callback that is called when an outage starts or ends, and when the request loses its
    /// queue position. The callback runs in the waiting task.
    pub fn on_notice(mut self, on_notice: impl Fn(&Notice) + Send + Sync + 'static) -> Self {
        self.listeners.on_notice = Some(Arc::new(on_notice));
        self
    }

    /// Waits until the lock is granted, and returns its guard.
    ///
    /// This method is cancel-safe. Dropping the future cancels the request in the background, and
    /// releases the lock if it was already granted.
    ///
    /// # Errors
    ///
    /// - [`Error::TimedOut`] after `wait_at_most`, if a server reported that the lock is held.
    /// - [`Error::NoQuorum`], [`Error::Unreachable`] or [`Error::Unavailable`] after
    ///   `wait_at_most`, if the state of the lock is unknown. These errors occur earlier only if
    ///   you set a shorter [`connect_timeout`](crate::ClientBuilder::connect_timeout).
    /// - [`Error::Lost`] with the reason `Revoked` or `Forced`, if an operator ended the session or
    ///   force-released the lock before the caller received the grant.
    /// - [`Error::Refused`] if the cluster rejected the request.
    /// - [`Error::Config`], [`Error::Protocol`] or [`Error::Closed`].
    pub async fn acquire(self) -> Result<Guard, Error> {
        self.acquire_with(&mut JobStart::default()).await?.into_guard()
    }

    /// Like [`Self::acquire`], but the first request also carries the start of a job.
    pub(crate) async fn acquire_with(&self, job: &mut JobStart) -> Result<Acquired, Error> {
        let (begun, wait) =
            (self.client.background().now(), self.wait_at_most != Some(Duration::ZERO));
        let until = match (wait, self.client.acquire_connect_timeout()) {
            // Treat a timeout that overflows the clock as no timeout.
            (true, _) => self.wait_at_most.and_then(|limit| begun.checked_add(limit)),
            (false, Some(timeout)) => Some(begun + timeout),
            (false, None) => Some(self.try_deadline(begun).await?),
        };
        self.call(wait, Limit { begun, until }, job).await
    }

    /// Acquires the lock if it is available without queueing.
    ///
    /// # Errors
    ///
    /// - [`Error::Busy`] if the lock is held or other requests are queued for it.
    /// - The errors of [`LockRequest::acquire`]. The call waits for an available server for 5 s, or
    ///   for [`connect_timeout`](crate::ClientBuilder::connect_timeout) if that is set. On an
    ///   external backend, the default grows by 12 round-trip times, up to 30 s.
    pub async fn try_acquire(self) -> Result<Guard, Error> {
        self.wait_at_most(Duration::ZERO).acquire().await
    }

    /// Returns the default deadline of `try_acquire`. On an external backend, this connects first,
    /// because the deadline depends on the round-trip time.
    async fn try_deadline(&self, begun: Instant) -> Result<Instant, Error> {
        self.check_lengths()?;
        let mut until = begun + TRY_MAX;
        while self.client.settings().sessions.is_some() {
            let limit = Limit { begun, until: Some(until) };
            let session = self.client.session_for(limit, &self.listeners).await;
            let extended = begun + TRY_MAX + self.client.settings().slow_link_allowance();
            match session {
                Ok(_) => return Ok(extended),
                Err(error) if is_outage(&error) && extended > until + TRY_MAX => until = extended,
                Err(error) => return Err(error),
            }
        }
        Ok(until)
    }

    fn check_lengths(&self) -> Result<(), Error> {
        check_length("the lock name", self.name.len())?;
        check_length("the purpose", self.purpose.len())
    }

    async fn call(&self, wait: bool, limit: Limit, job: &mut JobStart) -> Result<Acquired, Error> {
        self.check_lengths()?;
        let message = |begin| native::Acquire {
            lock: self.name.clone(),
            mode: (self.mode != Mode::Exclusive).then(|| self.mode.into()),
            wait,
            purpose: self.purpose.clone(),
            begin,
        };
        if job.begin.is_some() && self.client.may_replay_while_connecting() {
            let replay = self.client.replay(message(job.begin.clone()), limit, &self.listeners);
            // The future is large, and only a client's first call gets here.
            if let Some(record) = Box::pin(replay).await? {
                return Ok(Acquired::Replay(record));
            }
        }

        loop {
            let session = self.client.session_for(limit, &self.listeners).await?;
            let begin = job.begin.take();
            let id = match begin {
                Some(_) => job.sent.insert(RequestId::default()),
                None => &mut RequestId::default(),
            };
            let acquire = unsent(request::Body::Acquire(message(begin)));
            match acquire::request(session, acquire, &self.listeners, limit, id).await {
                // The queue entry ended with the old session, so retry in a new session.
                Err(Error::Lost(reason)) if is_session_timeout(reason) => {
                    tracing::info!(lock = self.name, %reason, "queue position lost; retrying");
                    self.listeners.notice(&Notice::PlaceLost(reason));
                }
                outcome => return outcome,
            }
        }
    }
}
