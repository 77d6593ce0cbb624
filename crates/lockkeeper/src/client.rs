//! The client and its builder. This module also manages the session that all of a client's locks
//! share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockkeeper_wire::native::{self, request, response};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::admin::Admin;
use crate::backends::service::{self, Service};
use crate::backends::{ClientEnv, Promises};
use crate::clock::{Boottime, Clock, SystemClock};
use crate::embedded::Starter;
use crate::error::{Error, is_outage};
use crate::lock::acquire::{Limit, Listeners, Notice};
use crate::lock::all::LockAllRequest;
use crate::lock::any::LockAnyRequest;
use crate::lock::request::LockRequest;
use crate::network::{Network, SystemNetwork};
use crate::once::OnceRequest;
use crate::session::background::Background;
use crate::session::driver::Driver;
use crate::session::shutdown::PlainGuards;
use crate::session::{Session, SessionInfo};
use crate::settings::{
    CONNECT_TIMEOUT_DEFAULT, CONNECT_TIMEOUT_MAX, HEARTBEAT_INTERVAL_MIN, Settings, TTL_DEFAULT,
    TTL_MAX, TTL_MIN,
};
use crate::stats::Stats;
use crate::transport::control::{ControlConnection, ControlPool, EARLY_QUERY_MAX, EarlyQuery};
use crate::transport::socket::check_length;
use crate::transport::url::{Target, Url};
use crate::views::{Owner, SessionId};

/// The duration of one round of initial connection attempts. Between rounds, callers are notified
/// of the delay.
const REACH_ROUND: Duration = Duration::from_secs(3);
/// Another round of connection attempts starts only if at least this much time remains.
const REACH_MIN: Duration = Duration::from_millis(20);
/// Extra time, beyond the connect timeout, for checking that all servers belong to one cluster.
const REACH_OVERTIME: Duration = Duration::from_secs(3);

/// A client for one cluster. Cloning is cheap, and clones share one session.
///
/// The first lock request opens the session, and a background thread renews it. A client can
/// therefore be shared between runtimes and outlive them, and blocking the calling thread does not
/// lose locks. If the session is lost, the next lock request opens a new session.
///
/// Dropping the last clone and the last guard ends the session in the background. Use
/// [`Client::close`] to wait until it has ended.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    settings: Arc<Settings>,
    /// Set once the first connection has passed the cluster check.
    checked: OnceCell<()>,
    /// Whether a call has asked for a replay together with the first handshake.
    has_early_query: AtomicBool,
    control_pool: ControlPool,
    current: Mutex<Current>,
}

#[derive(Default)]
struct Current {
    /// The latest session. The next lock request uses it if it is still usable.
    session: Option<Arc<Session>>,
    is_closed: bool,
}

impl Current {
    fn usable(&self) -> Option<&Arc<Session>> {
        self.session.as_ref().filter(|session| !self.is_closed && session.is_usable())
    }
}

/// Configuration for a [`Client`], created by [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `connect` is called"]
pub struct ClientBuilder {
    url: Url,
    ttl: Duration,
    heartbeat_interval: Duration,
    owner: Option<Owner>,
    connect_timeout: Option<Duration>,
    clock: Arc<dyn Clock>,
    network: Arc<dyn Network>,
    starter: Option<Arc<dyn Starter>>,
    runtime: Option<Handle>,
}

impl Client {
    pub(crate) fn with_settings(settings: Settings) -> Self {
        let settings = Arc::new(settings);
        let (checked, control_pool) = (OnceCell::new(), ControlPool::default());
        let current = Mutex::default();
        let has_early_query = AtomicBool::new(false);
        Self {
            inner: Arc::new(Inner { settings, checked, has_early_query, control_pool, current }),
        }
    }

    /// Connects to a cluster with the default settings of [`Client::builder`].
    ///
    /// The URL has one of these forms:
    ///
    /// - `lockkeeper://host:port,…` for any of a cluster's servers
    /// - `unix:/path` for a Unix socket
    /// - `embedded:` for the current user's embedded node on this machine
    /// - `etcd://host:port,…`, `zookeeper://host:port,…/chroot` or `consul://host:port`, if the
    ///   Cargo feature of the same name is enabled
    ///
    /// # Errors
    ///
    /// The same errors as [`ClientBuilder::connect`].
    pub async fn connect(url: impl Into<String>) -> Result<Self, Error> {
        Self::builder().url(url).connect().await
    }

    /// Creates a client that connects on first use. See [`ClientBuilder::connect_lazy`].
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the URL is invalid.
    pub fn connect_lazy(url: impl Into<String>) -> Result<Self, Error> {
        Self::builder().url(url).connect_lazy()
    }

    /// Returns a builder with the URL from the `LOCKKEEPER_URL` environment variable, which the
    /// `lockkeeper` command also reads.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the variable is unset or empty.
    pub fn from_env() -> Result<ClientBuilder, Error> {
        match std::env::var("LOCKKEEPER_URL") {
            Ok(url) if !url.is_empty() => Ok(Self::builder().url(url)),
            Ok(_) | Err(_) => {
                let what =
                    "LOCKKEEPER_URL is not set; set it to lockkeeper://host:port[,host:port…]";
                Err(Error::Config(what.to_owned()))
            }
        }
    }

    /// Returns a builder for configuring the URL, the TTL and other options.
    pub fn builder() -> ClientBuilder {
        ClientBuilder {
            url: Url::default(),
            ttl: TTL_DEFAULT,
            heartbeat_interval: Duration::MAX,
            owner: None,
            connect_timeout: None,
            clock: Arc::new(SystemClock),
            network: Arc::new(SystemNetwork),
            starter: None,
            runtime: None,
        }
    }

    /// Creates a request for the lock `name`.
    ///
    /// A lock name is a path of 1 to 1,024 bytes without empty segments or control characters. The
    /// server validates the name when the request is sent.
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        LockRequest::new(self.clone(), name.into())
    }

    /// Creates a request for several locks. They are acquired in name order, so two programs that
    /// use this method cannot deadlock.
    pub fn lock_all<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> LockAllRequest {
        LockAllRequest::new(self.clone(), names.into_iter().map(Into::into).collect())
    }

    /// Creates a request for any one of 1 to 1,000 locks, such as the resources of a pool.
    pub fn lock_any<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> LockAnyRequest {
        LockAnyRequest::new(self.clone(), names.into_iter().map(Into::into).collect())
    }

    /// Creates a request to run a job once for `key`. The job runs under the lock named `key`.
    ///
    /// ```no_run
    /// # async fn charge(token: u64) -> Result<u64, lockkeeper::Error> { Ok(token) }
    /// # async fn example(client: lockkeeper::Client) -> Result<(), lockkeeper::Error> {
    /// use lockkeeper::Begun;
    ///
    /// let receipt = match client.once("charge/order-42").input("10 EUR").begin().await? {
    ///     Begun::Done(receipt) => receipt, // the stored result of an earlier run
    ///     Begun::Now(attempt) => {
    ///         let receipt = charge(attempt.token()).await?;
    ///         attempt.done(&receipt).await?;
    ///         receipt
    ///     }
    ///     // An earlier attempt has an unknown outcome. Look up its token at the provider.
    ///     Begun::Interrupted { token, since, .. } => panic!("interrupted: {token:?}, {since:?}"),
    /// };
    /// # Ok(())
    /// # }
    /// ```
    pub fn once(&self, key: impl Into<String>) -> OnceRequest {
        OnceRequest::new(self.clone(), key.into())
    }

    /// Returns the capabilities and guarantees of this client's backend. Performs no I/O.
    #[must_use]
    pub fn promises(&self) -> Promises {
        self.inner.settings.promises
    }

    /// Returns statistics for this client and its clones. Performs no I/O.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let counters = &self.inner.settings.counters;
        let (mut stats, current) = (Stats::default(), self.inner.current.lock());
        // A closing client keeps its session open while locks are in use.
        if let Some(session) = &current.session
            && (!current.is_closed || session.is_usable())
        {
            (stats.held, stats.waiting) = session.held_and_waiting();
            stats.is_unserved = session.outage.borrow().is_some();
        }
        stats.granted = counters.granted.load(Ordering::Relaxed);
        stats.sessions_lost = counters.sessions_lost.load(Ordering::Relaxed);
        stats.connections = counters.connections.load(Ordering::Relaxed);
        stats
    }

    /// Returns the administrative API for locks, sessions and the cluster. It needs no session.
    #[must_use]
    pub fn admin(&self) -> Admin<'_> {
        Admin::new(self.settings(), &self.inner.control_pool)
    }

    /// Returns the session that the next lock request would use. Returns `None` before the first
    /// request and after the session is lost.
    #[must_use]
    pub fn session(&self) -> Option<SessionInfo> {
        self.inner.current.lock().usable().map(|session| session.info())
    }

    /// Tells all work to stop, and ends the session when all guards have been dropped. Drop or
    /// release your own guards first.
    ///
    /// All guards are lost immediately, and queued and later lock requests fail with
    /// [`Error::Closed`]. Each lock stays held on the servers until its guard is dropped.
    ///
    /// The call waits up to one TTL for the guards. If a plain guard remains, the call logs an
    /// error, on stderr if there is no `tracing` subscriber, and lets the lease expire. However,
    /// the lease is renewed as long as work runs in [`Guard::run`](crate::Guard::run) or one of its
    /// variants, or an attempt has no outcome after [`Attempt::run`](crate::Attempt::run).
    ///
    /// The call also waits up to `connect_timeout` for confirmation. Without confirmation, the
    /// session expires after its TTL.
    pub async fn close(&self) {
        if let Some(session) = self.start_closing() {
            session.close(PlainGuards::InUse).await;
        }
    }

    /// Like [`Client::close`], but releases the locks of plain guards at once. The caller must know
    /// that no work runs under them, as in an interpreter that has exited or in a load generator.
    /// This is not part of the stable API.
    #[doc(hidden)]
    pub async fn close_with_unused_guards(&self) {
        if let Some(session) = self.start_closing() {
            session.close(PlainGuards::Unused).await;
        }
    }

    /// Shuts the client down gracefully. Waits up to `limit` for all locks to be released and all
    /// requests to complete, and then calls [`Client::close`].
    ///
    /// New lock requests fail with [`Error::Closed`] immediately. Returns whether the client became
    /// idle within `limit`.
    pub async fn close_when_idle(&self, limit: Duration) -> bool {
        let Some(session) = self.start_closing() else { return true };
        session.close_when_idle(limit).await
    }

    /// Like [`Client::close`], but the guards stay valid during the wait, so their work can finish.
    ///
    /// New and queued lock requests fail with [`Error::Closed`] immediately. If all guards are
    /// dropped within `limit`, the session ends and the call returns true. Otherwise, the remaining
    /// guards are lost and renewals stop. Each lock is then released when its guard is dropped or
    /// the lease expires.
    pub async fn close_or_expire(&self, limit: Duration) -> bool {
        let Some(session) = self.start_closing() else { return true };
        session.close_or_expire(limit).await
    }

    /// Waits for the servers to confirm the releases that are running in the background, such as
    /// those of dropped guards. Call this before ending the process without its exit handlers.
    ///
    /// The call waits up to `connect_timeout`, and returns early if the client is disconnected.
    pub async fn flush(&self) {
        let session = self.inner.current.lock().session.clone();
        if let Some(session) = session.filter(|session| !*session.is_over.borrow()) {
            session.flush().await;
        }
    }

    /// Lets the release of the last lock, or the outcome of the last job, also end the session in
    /// the same commit. It is for a process that then exits, and that still calls [`Self::close`].
    #[doc(hidden)]
    pub fn close_with_last_release(&self) {
        if let Some(session) = &self.inner.current.lock().session {
            session.close_with_last_release();
        }
    }

    /// Rejects later lock requests, and returns the session to close.
    fn start_closing(&self) -> Option<Arc<Session>> {
        let mut current = self.inner.current.lock();
        current.is_closed = true;
        current.session.clone()
    }

    pub(crate) fn boottime(&self) -> Boottime {
        self.inner.settings.clock.boottime()
    }

    #[cfg(feature = "schedule")]
    pub(crate) fn wall_ms(&self) -> u64 {
        self.inner.settings.wall_ms()
    }

    pub(crate) fn background(&self) -> Background {
        self.inner.settings.background.clone()
    }

    /// Returns `connect_timeout` if the caller set it explicitly.
    pub(crate) fn acquire_connect_timeout(&self) -> Option<Duration> {
        self.inner.settings.acquire_connect_timeout
    }

    pub(crate) fn settings(&self) -> &Arc<Settings> {
        &self.inner.settings
    }

    /// Makes the first connection and verifies that the servers belong to one cluster. The call
    /// returns no later than `end`. An unfinished attempt continues in the background.
    async fn reach(&self, until: Instant, end: Instant) -> Result<(), Error> {
        let inner = Arc::clone(&self.inner);
        let reach = async move {
            let Inner { settings, checked, control_pool, .. } = &*inner;
            let reach = checked.get_or_try_init(|| async {
                control_pool.keep(ControlConnection::open(settings, until).await?);
                Ok(())
            });
            reach.await.copied()
        };
        let background = self.background();
        let reach = background.spawn(reach);
        match background.timeout_at(end, reach).await {
            Ok(Ok(reached)) => reached,
            Ok(Err(_)) | Err(_) => {
                Err(self.inner.settings.unreachable("no server has responded yet".to_owned()))
            }
        }
    }

    /// Returns the session for a new request, connecting first if necessary.
    pub(crate) async fn session_for(
        &self,
        limit: Limit,
        listeners: &Listeners,
    ) -> Result<Arc<Session>, Error> {
        self.await_server(limit, listeners).await?;
        self.open_session()
    }

    /// Returns `true` at most once, before the client has reached a server.
    pub(crate) fn may_replay_while_connecting(&self) -> bool {
        !self.inner.checked.initialized()
            && self.settings().sessions.is_none()
            && !self.inner.has_early_query.swap(true, Ordering::Relaxed)
    }

    /// Connects, and returns the record of a completed key if the server replays it meanwhile. A
    /// process that makes one such call then needs no session.
    pub(crate) async fn replay(
        &self,
        request: native::Acquire,
        limit: Limit,
        listeners: &Listeners,
    ) -> Result<Option<Box<native::Once>>, Error> {
        let query = EarlyQuery::set(self.settings(), request::Body::Replay(request));
        self.await_server(limit, listeners).await?;
        drop(query);

        let background = self.background();
        let until = background.now() + EARLY_QUERY_MAX;
        let response =
            self.inner.control_pool.early_response(limit.until.map_or(until, |it| it.min(until)));
        Ok(match background.within(response).await {
            Some(response::Body::Once(record)) => Some(Box::new(record)),
            _ => None,
        })
    }

    /// Waits until the client has reached a server of its cluster for the first time.
    async fn await_server(&self, limit: Limit, listeners: &Listeners) -> Result<(), Error> {
        let background = self.background();
        if background.is_forked_child() {
            let what = "this client was created before a fork and works only in the parent \
                        process; create a new client in the child";
            return Err(Error::Config(what.to_owned()));
        }
        let acquire_connect_timeout = self
            .acquire_connect_timeout()
            .map(|acquire_connect_timeout| limit.begun + acquire_connect_timeout);
        let until = [limit.until, acquire_connect_timeout].into_iter().flatten().min();
        let mut is_reported = false;
        while !self.inner.checked.initialized() {
            if self.inner.current.lock().is_closed {
                return Err(Error::Closed);
            }
            let now = background.now();
            // The first round is short, so that an outage is reported early. Later rounds must
            // outlast a handshake on a slow link.
            let handshake = if is_reported { self.settings().dial_limit() } else { Duration::ZERO };
            let round_end = now + REACH_ROUND + handshake;
            let end = until.map_or(round_end, |until| until.min(round_end));
            // End the attempt slightly early, so that its errors are available at the deadline.
            // The future is boxed, because every acquire would otherwise copy its space.
            let why = match Box::pin(self.reach(end - (end - now) / 20, end)).await {
                Ok(()) => break,
                Err(why) => why,
            };
            let is_over = until.is_some_and(|until| background.now() + REACH_MIN >= until);
            if is_over || !is_outage(&why) {
                return Err(why);
            }
            if !std::mem::replace(&mut is_reported, true) {
                listeners.notice(&Notice::Unserved(why));
            }
        }
        if is_reported {
            listeners.notice(&Notice::Served);
        }
        Ok(())
    }

    /// Returns the current session, or opens a new session if the current one is unusable.
    fn open_session(&self) -> Result<Arc<Session>, Error> {
        let mut current = self.inner.current.lock();
        if current.is_closed {
            return Err(Error::Closed);
        }
        if let Some(session) = current.usable() {
            return Ok(Arc::clone(session));
        }
        let (session, shared) = Session::new(self.settings())?;
        let background = &self.inner.settings.background;
        let first = self.inner.control_pool.hand_over();
        let driver = background.enter(|| Driver::new(Arc::clone(&shared), first))?;
        background.spawn_session(&shared, driver.run());
        let session = Arc::new(session);
        current.session = Some(Arc::clone(&session));
        Ok(session)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", self.inner.settings.url)
    }
}

impl ClientBuilder {
    /// Sets the cluster URL: `lockkeeper://host:port,…`, `unix:/path` or `embedded:`. With
    /// `file:/path`, the URL is read from that file for each connection.
    ///
    /// Both `lockkeeper://TOKEN@host,…` and `lockkeeper://host?tls=PATH` enable TLS. `PATH` is
    /// either a PEM file with the CA certificate or a directory that contains `ca.crt`. To
    /// authenticate the client, the directory must also contain `tls.crt` and `tls.key`.
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.url = Url::new(url.into());
        self
    }

    /// Sets the session TTL: how long the cluster waits for a heartbeat before it releases this
    /// client's locks. The range is 200 ms to 24 h, and the default is 10 s.
    ///
    /// A shorter TTL frees locks sooner after a crash, but also loses them sooner during an outage.
    /// If the TTL is shorter than a leader election, locks do not survive a failover.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Shortens the time between heartbeats. The client then detects a silent server sooner, and
    /// has more of its lease left when an outage begins. External backends ignore this setting.
    ///
    /// The value is clamped between 50 ms and the default, which is a third of the TTL or 10 s,
    /// whichever is shorter.
    pub const fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.heartbeat_interval = interval;
        self
    }

    /// Sets the client description that other users see. The default is [`Owner::of_this_process`].
    pub fn owner(mut self, owner: Owner) -> Self {
        self.owner = Some(owner);
        self
    }

    /// Sets how long a call waits for an available server before it fails. The maximum is one day.
    ///
    /// By default, the timeout is 10 s. The default does not apply to [`LockRequest::acquire`],
    /// which is then limited only by [`LockRequest::wait_at_most`]. On an external backend, queries
    /// get 12 more round-trip times, up to 30 s.
    pub const fn connect_timeout(mut self, limit: Duration) -> Self {
        self.connect_timeout = Some(limit);
        self
    }

    /// Sets the [`Starter`] for an `embedded:` URL. It launches the embedded node if the node is
    /// not running.
    pub fn starter(mut self, starter: Arc<dyn Starter>) -> Self {
        self.starter = Some(starter);
        self
    }

    /// Replaces the system clock, for use in simulations.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Replaces the system network, for use in simulations.
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.network = network;
        self
    }

    /// Runs the client's heartbeats, timers and sockets on `runtime` instead of the background
    /// thread. Use this in simulations, or if one thread cannot handle the load.
    ///
    /// If that runtime stalls, the client's timeouts stall too. If it shuts down, the session is
    /// lost.
    pub fn runtime(mut self, runtime: Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Connects to one of the servers. The session is opened later, by the first lock request.
    ///
    /// # Errors
    ///
    /// - [`Error::Config`] if the URL or TTL is invalid.
    /// - [`Error::Unreachable`] or [`Error::Protocol`] if no server responded correctly within
    ///   `connect_timeout`.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.connect_lazy()?;
        let until = client.background().now() + client.inner.settings.connect_timeout;
        client.reach(until, until + REACH_OVERTIME).await?;
        Ok(client)
    }

    /// Creates a client that connects on first use. This lets a service start before its lock
    /// servers.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the URL or TTL is invalid.
    pub fn connect_lazy(self) -> Result<Client, Error> {
        self.settings().map(Client::with_settings)
    }

    pub(crate) fn settings(self) -> Result<Settings, Error> {
        if self.ttl < TTL_MIN || self.ttl > TTL_MAX {
            let (requested, min, max) = (self.ttl, TTL_MIN, TTL_MAX.as_secs() / 3_600);
            return Err(Error::Config(format!(
                "invalid TTL {requested:?}; choose a value from {min:?} to {max} h"
            )));
        }
        let owner = self.owner.unwrap_or_else(Owner::of_this_process).with_parent();
        let fields = [&owner.host, &owner.user, &owner.program, &owner.purpose];
        let labels = owner.labels.iter().flat_map(|(key, value)| [key, value]);
        let owner_bytes = fields.into_iter().chain(labels).map(String::len).sum();
        check_length("the owner description", owner_bytes)?;
        let background = match self.runtime {
            Some(runtime) => Background::on(runtime),
            None => Background::own_thread().map_err(|error| {
                Error::Config(format!("cannot start the background thread: {error}"))
            })?,
        };
        let acquire_connect_timeout =
            self.connect_timeout.map(|limit| limit.min(CONNECT_TIMEOUT_MAX));
        let env =
            ClientEnv { network: self.network, clock: Arc::clone(&self.clock), ttl: self.ttl };
        let service = match service::from_url(self.url.reveal(), &env)? {
            Some(service) => service,
            None => Service::native(Target::parse(self.url.reveal())?, env.network),
        };
        let Service { target, network, promises, sessions, .. } = service;
        Ok(Settings {
            target,
            promises,
            sessions,
            url: self.url,
            ttl: self.ttl,
            heartbeat_interval: self.heartbeat_interval.max(HEARTBEAT_INTERVAL_MIN),
            owner,
            connect_timeout: acquire_connect_timeout.unwrap_or(CONNECT_TIMEOUT_DEFAULT),
            acquire_connect_timeout,
            clock: self.clock,
            network,
            starter: self.starter,
            background,
            servers: Arc::default(),
            counters: Arc::default(),
        })
    }
}

/// Ends another process's session, given its ID and secret, and releases all its locks. This is
/// intended for a supervisor of the process that held the locks. Succeeds if the session has
/// already ended.
///
/// # Errors
///
/// - [`Error::Config`] if the URL is invalid.
/// - [`Error::Unreachable`], [`Error::NoQuorum`] or [`Error::Unavailable`] if no server was
///   available within 10 s.
/// - [`Error::Refused`] if the secret is wrong.
pub async fn end_session(url: &str, id: SessionId, secret: [u8; 16]) -> Result<(), Error> {
    let settings = Client::builder().url(url).settings()?;
    Admin::new(&Arc::new(settings), &ControlPool::default()).end_session(id, secret).await
}
