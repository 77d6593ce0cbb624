//! Server selection: connects to the nearest responsive server.
//!
//! Servers are tried in URL order. The next attempt starts in parallel if the TCP connection takes
//! longer than is typical within a data centre, or if the handshake takes more than 200 ms. The
//! first completed handshake wins. A client therefore prefers a server in its own data centre,
//! regardless of URL order. A busy server is not mistaken for a distant one, because its kernel
//! still accepts connections quickly. This keeps a burst of clients from connecting to all servers.
//!
//! If a server fails or times out, all of the client's connections try it last. They also wait
//! longer before they start the parallel attempt on that server.
//!
//! Each address of a host name counts as a separate server, and each client starts at a random
//! address. A name that resolves to a whole cluster therefore spreads the load, and a dead address
//! costs a single 200 ms delay.
//!
//! [Discovered](discovery) servers are tried after those in the URL.
//!
//! An address does not identify a server, because it may belong to a load balancer. A late attempt
//! is therefore repeated in parallel: see [`repeat_if_late`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use lockkeeper_types::error::rejection;
use lockkeeper_wire::native::{self, request};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::{Error, RefusedCode};
use crate::settings::Settings;
use crate::transport::cluster_check;
use crate::transport::discovery::{self, Discovered};
use crate::transport::socket::{Greeting, Input, Socket, Welcome};
use crate::transport::tls;
use crate::transport::url::Endpoint;

/// The delay before the next server is tried in parallel. Opening a connection and completing the
/// handshake take two round trips, and this delay covers both between most regions.
const HEAD_START: Duration = Duration::from_millis(200);

/// The delay before a server that failed recently is tried. Without this delay, a nearby server
/// that cannot process requests would always be chosen over distant healthy servers.
const HEAD_START_BEFORE_FAILED: Duration = Duration::from_millis(600);

/// A server that takes longer than this to accept a connection is assumed to be in another data
/// centre.
const NEAR: Duration = Duration::from_millis(5);

/// How long a server is tried last after a failure. The time is limited so that clients return to a
/// server that has recovered.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// The maximum number of recorded failures. This bounds memory use as addresses change over a
/// client's lifetime.
const FAILURES_MAX: usize = 256;

/// The maximum number of a session's concurrent handshakes with one address, and of its concurrent
/// resume requests.
pub(crate) const RACERS_MAX: u32 = 4;

/// The maximum delay before a late attempt is repeated in parallel.
pub(crate) const STAGGER_MAX: Duration = Duration::from_secs(1);

/// A server, identified by its endpoint in the URL and its resolved address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) endpoint: Endpoint,
    pub(crate) address: Endpoint,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.endpoint, &self.address) {
            (Endpoint::Tcp(name, _), Endpoint::Tcp(address, _)) if name != address => {
                write!(f, "{} ({address})", self.endpoint)
            }
            _ => write!(f, "{}", self.endpoint),
        }
    }
}

/// A client's record of server failures and successes.
#[derive(Default)]
pub(crate) struct Servers {
    /// The sequence number and time of the latest failure of each endpoint and address. A
    /// successful connection removes the entry.
    failures: Mutex<BTreeMap<Endpoint, (u64, Instant)>>,
    /// The server that most recently completed a handshake. It is probably the nearest one.
    last: Mutex<Option<Server>>,
    /// The number of servers, based on the host names that have been resolved so far.
    count: AtomicUsize,
    /// The ID of the client's cluster, once the [cluster check](cluster_check) has chosen one.
    cluster: Mutex<Option<String>>,
    /// Held during a survey, so that concurrent connections share its result.
    pub(super) surveying: tokio::sync::Mutex<()>,
    /// A read that overlaps the cluster check. Its response counts only after that has passed.
    pub(crate) early_query: Mutex<Option<request::Body>>,
    pub(super) discovered: Mutex<Option<Arc<Discovered>>>,
    /// The URL's servers at the latest connection attempt, or `None` if discovery is disabled.
    pub(super) discovery_url: Mutex<Option<Vec<Endpoint>>>,
}

impl Servers {
    /// The number of servers, at least 1.
    pub(crate) fn count(&self) -> usize {
        let discovered = self.discovered.lock().as_ref().map_or(0, |it| it.endpoints.len());
        self.count.load(Ordering::Relaxed).max(1) + discovered
    }

    pub(super) fn cluster(&self) -> Option<String> {
        self.cluster.lock().clone()
    }

    /// Whether the server has reported the client's cluster.
    pub(crate) fn is_own(&self, reached: &Reached) -> bool {
        reached.cluster().is_some() && reached.cluster() == self.cluster.lock().as_deref()
    }

    /// Whether the server has reported a cluster other than the one that the client has chosen.
    pub(crate) fn is_foreign(&self, reached: &Reached) -> bool {
        reached.cluster().zip(self.cluster()).is_some_and(|(reported, own)| reported != own)
    }

    /// Sets the client's cluster, and discards the discovered servers of any other.
    pub(super) fn use_cluster(&self, cluster: &str) {
        self.discovered.lock().take_if(|it| it.cluster != cluster);
        *self.cluster.lock() = Some(cluster.to_owned());
    }

    /// Records a server failure, so that other servers are tried first.
    pub(crate) fn failed(&self, server: &Server) {
        let mut failures = self.failures.lock();
        let newest = failures.values().map(|(number, _)| *number).max().unwrap_or(0);
        let failure = (newest + 1, Instant::now());
        failures.insert(server.endpoint.clone(), failure);
        failures.insert(server.address.clone(), failure);
        while failures.len() > FAILURES_MAX {
            let oldest = failures.iter().min_by_key(|(_, at)| **at).map(|(name, _)| name.clone());
            oldest.and_then(|name| failures.remove(&name));
        }
    }

    /// Records a success, so that the server is tried first.
    pub(crate) fn serves(&self, server: &Server) {
        *self.last.lock() = Some(server.clone());
        let mut failures = self.failures.lock();
        failures.remove(&server.endpoint);
        failures.remove(&server.address);
    }

    /// Sorts servers by preference. The server that most recently succeeded comes first. Servers
    /// that failed come last, with the most recent failure at the end. Returns the number of
    /// servers without a recent failure.
    fn sort(&self, servers: &mut [Endpoint]) -> usize {
        let mut failures = self.failures.lock();
        failures.retain(|_, (_, at)| at.elapsed() < FAILURE_AGE_MAX);
        let last = self.last.lock();
        let is_last = |server: &Endpoint| {
            last.as_ref().is_some_and(|last| last.endpoint == *server || last.address == *server)
        };
        let failure = |server: &Endpoint| failures.get(server).map_or(0, |(number, _)| *number);
        servers.sort_by_key(|server| (failure(server), !is_last(server)));
        servers.iter().filter(|server| failure(server) == 0).count()
    }
}

/// A connection that has completed the handshake.
pub(crate) struct Reached {
    pub(crate) socket: Socket,
    pub(crate) input: Input,
    pub(crate) server: Server,
    /// The server's cluster status. It is missing if the client has only one server, or has no
    /// access rule.
    pub(crate) status: Option<Box<native::Cluster>>,
    /// What a session needs to open together with its first request, if the cluster supports that.
    pub(crate) opening: Option<native::Opening>,
    /// Whether the handshake was accompanied by the client's [early query](Servers::early_query).
    pub(crate) has_early_query: bool,
    /// The time taken to connect and complete the handshake.
    pub(crate) handshake_time: Duration,
}

impl Reached {
    /// Returns the cluster ID that the server has reported.
    pub(crate) fn cluster(&self) -> Option<&str> {
        self.status.as_ref().map(|status| status.cluster_id.as_str()).filter(|id| !id.is_empty())
    }

    /// Whether the server has reported that it belongs to no cluster yet.
    pub(super) fn is_unjoined(&self) -> bool {
        self.status.is_some() && self.cluster().is_none()
    }
}

pub(crate) type Racer<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

type Attempt<'a> = Racer<'a, Result<Reached, ConnectErrors>>;

/// Connects to the first server in the URL that completes the handshake, or else to a discovered
/// server. All attempts end by `until`, except that a survey of the servers may finish later.
pub(crate) async fn reach(settings: &Settings, until: Instant) -> Result<Reached, ConnectErrors> {
    let (url, discovered) = discovery::endpoints(settings);
    let round = || reach_among(settings, &url, None, until);
    // With several servers in the URL, a round already has parallel attempts.
    let reached = match url.len() {
        1 => repeat_if_late(settings, round).await,
        _ => round().await,
    };
    let mut errors = match reached {
        Ok(reached) => return Ok(reached),
        Err(errors) => errors,
    };
    reach_among(settings, &[], discovered.as_deref(), until).await.map_err(|more| {
        errors.0.extend(more.0);
        errors
    })
}

/// Connects to any server, in order to resume a session. Discovered servers do not wait for those
/// in the URL to fail.
pub(crate) async fn reach_to_resume(
    settings: &Settings,
    until: Instant,
) -> Result<Reached, ConnectErrors> {
    let (url, discovered) = discovery::endpoints(settings);
    repeat_if_late(settings, || reach_among(settings, &url, discovered.as_deref(), until)).await
}

/// While the first round of attempts is running, starts further rounds at intervals of [`stagger`].
/// They end with the first round, so a refused connection is not repeated.
async fn repeat_if_late<F>(
    settings: &Settings,
    round: impl Fn() -> F + Sync,
) -> Result<Reached, ConnectErrors>
where
    F: Future<Output = Result<Reached, ConnectErrors>> + Send,
{
    let round = &round;
    let repeat = |number| -> Racer<'_, _> {
        Box::pin(async move {
            sleep(stagger(settings) * number).await;
            round().await.ok()
        })
    };
    let mut repeats = (1..RACERS_MAX).map(repeat).collect();
    let reached = tokio::select! {
        biased;
        outcome = round() => outcome?,
        Some(reached) = first_success(&mut repeats), if settings.can_switch() => reached,
    };
    // Dropping the other rounds can record a failure for the winner's address.
    drop(repeats);
    settings.servers.serves(&reached.server);
    Ok(reached)
}

/// Returns the delay before a late attempt is repeated in parallel.
pub(crate) fn stagger(settings: &Settings) -> Duration {
    (settings.dial_limit() / RACERS_MAX).clamp(HEAD_START, STAGGER_MAX)
}

/// Races the endpoints of the URL and the discovered ones.
pub(super) async fn reach_among(
    settings: &Settings,
    url: &[Endpoint],
    discovered: Option<&Discovered>,
    until: Instant,
) -> Result<Reached, ConnectErrors> {
    let others = discovered.map_or(&[][..], |it| &it.endpoints);
    let mut endpoints = [url, others].concat();
    let healthy = settings.servers.sort(&mut endpoints);
    endpoints[..healthy].sort_by_key(|endpoint| others.contains(endpoint));
    let far = Notify::new();
    let attempt = |endpoint| -> Attempt<'_> {
        let cluster = discovered.filter(|_| others.contains(&endpoint)).map(|it| &*it.cluster);
        let attempt = reach_endpoint(settings, endpoint, cluster, until, &far);
        match cluster {
            Some(_) => Box::pin(async { attempt.await.map_err(ConnectErrors::temporary) }),
            None => Box::pin(attempt),
        }
    };
    let attempts = endpoints.into_iter().map(attempt).collect();
    race(&settings.servers, attempts, healthy, &far).await
}

/// Connects to one of the addresses of an endpoint. A discovered endpoint must belong to `cluster`.
async fn reach_endpoint(
    settings: &Settings,
    endpoint: Endpoint,
    cluster: Option<&str>,
    until: Instant,
    far: &Notify,
) -> Result<Reached, ConnectErrors> {
    let mut addresses = {
        let server = Server { endpoint: endpoint.clone(), address: endpoint.clone() };
        let trial = Trial::begin(settings, server);
        let found = look_up(settings, &endpoint, until).await;
        trial.end(found)?
    };
    if cluster.is_none() {
        let count = addresses.len() + settings.target.endpoints.len() - 1;
        settings.servers.count.fetch_max(count, Ordering::Relaxed);
    }
    let mut healthy = addresses.len();
    if addresses.len() > 1 {
        // If the RNG fails, start at the first address. This only affects load balancing.
        let first = settings.network.random().unwrap_or(0) % addresses.len() as u64;
        addresses.rotate_left(usize::try_from(first).unwrap_or(0));
        healthy = settings.servers.sort(&mut addresses);
    }
    let attempt = |address| -> Attempt<'_> {
        let server = Server { endpoint: endpoint.clone(), address };
        match cluster {
            Some(cluster) => Box::pin(discovery::connect(settings, server, cluster, until, far)),
            None => Box::pin(cluster_check::connect(settings, server, until, far)),
        }
    };
    let attempts = addresses.into_iter().map(attempt).collect();
    race(&settings.servers, attempts, healthy, far).await.map_err(ConnectErrors::of_one_name)
}

/// Waits for a connection to be established. Notifies `far` if this takes longer than [`NEAR`].
pub(crate) async fn connect_noting_distance<T>(
    connecting: impl Future<Output = T>,
    far: &Notify,
) -> T {
    let mut connecting = pin!(connecting);
    if let Ok(connected) = timeout(NEAR, &mut connecting).await {
        return connected;
    }
    far.notify_one();
    connecting.await
}

/// Resolves an endpoint to at least one address.
pub(crate) async fn look_up(
    settings: &Settings,
    endpoint: &Endpoint,
    until: Instant,
) -> Result<Vec<Endpoint>, (Kind, String)> {
    let Endpoint::Tcp(host, port) = endpoint else { return Ok(vec![endpoint.clone()]) };
    match timeout_at(until, settings.network.look_up(host, *port)).await {
        Ok(Ok(found)) if found.is_empty() => {
            Err((Kind::Unresolved, "the host name has no addresses".to_owned()))
        }
        Ok(Ok(found)) => Ok(found.into_iter().map(|to| Endpoint::Tcp(to, *port)).collect()),
        Ok(Err(error)) => {
            let message = error.to_string();
            // These fragments match the C libraries' messages for a temporary resolver failure.
            let is_temporary = ["emporary", "ry again"].iter().any(|part| message.contains(part));
            let kind = if is_temporary { Kind::Unreachable } else { Kind::Unresolved };
            Err((kind, message))
        }
        Err(_) => Err((Kind::Unreachable, "the DNS lookup timed out".to_owned())),
    }
}

/// Connects to one address and performs the handshake, without checking the server's cluster.
/// Notifies `far` if the address appears to be in another data centre.
pub(crate) async fn connect_and_handshake(
    settings: &Settings,
    server: Server,
    until: Instant,
    far: &Notify,
) -> Result<Reached, ConnectErrors> {
    connect_with_query(settings, server, until, far, None).await
}

/// Like [`connect_and_handshake`], but also sends a query without waiting for its response.
pub(super) async fn connect_with_query(
    settings: &Settings,
    server: Server,
    until: Instant,
    far: &Notify,
    early_query: Option<request::Body>,
) -> Result<Reached, ConnectErrors> {
    let limit = settings.dial_limit();
    let until = until.min(Instant::now() + limit);
    let trial = Trial::begin(settings, server.clone());
    let asks_cluster = settings.servers.count() > 1;
    let has_early_query = early_query.is_some();
    let established = async {
        let mut socket = Socket::dial(settings, &server, until, far).await?;
        let mut input = Input::new();
        // Restart the timeout for an embedded node, because starting it may have taken a while.
        let is_embedded = settings.target.is_embedded;
        let until = if is_embedded { Instant::now() + limit } else { until };
        let token = match server.endpoint {
            Endpoint::Tcp(..) => {
                settings.target.now().credentials.as_ref().and_then(tls::access_token)
            }
            Endpoint::Unix(_) => None,
        };
        let asks_opening = settings.sessions.is_none();
        let greeting = Greeting { token, asks_opening, asks_cluster, early_query };
        match timeout_at(until, socket.perform_handshake(&mut input, greeting)).await {
            Ok(Ok(welcome)) => Ok((socket, input, welcome)),
            Ok(Err(why)) => Err(why),
            Err(_) => Err((
                Kind::Unreachable,
                format!("the handshake timed out after {} ms", trial.begun.elapsed().as_millis()),
            )),
        }
    };
    let established = established.await;
    let handshake_time = trial.begun.elapsed();
    let (socket, input, Welcome { opening, status }) = trial.end(established)?;
    Ok(Reached { socket, input, server, status, opening, has_early_query, handshake_time })
}

/// Runs connection attempts concurrently with staggered starts, and returns the first success. The
/// first `healthy` attempts are for servers without a recent failure.
async fn race(
    servers: &Servers,
    attempts: Vec<Attempt<'_>>,
    healthy: usize,
    far: &Notify,
) -> Result<Reached, ConnectErrors> {
    let count = attempts.len();
    let mut waiting = attempts.into_iter();
    let mut running: Vec<Attempt<'_>> = Vec::new();
    let mut reasons = ConnectErrors::default();
    loop {
        running.extend(waiting.next());
        if running.is_empty() {
            return Err(reasons);
        }
        let is_next_healthy = count - waiting.len() < healthy;
        let head_start = if is_next_healthy { HEAD_START } else { HEAD_START_BEFORE_FAILED };
        let ended = tokio::select! {
            biased;
            ended = first_of(&mut running) => ended,
            () = far.notified(), if waiting.len() > 0 && is_next_healthy => continue,
            () = sleep(head_start), if waiting.len() > 0 => continue,
        };
        match ended {
            Ok(reached) => {
                // Dropping the remaining attempts records the unresponsive servers as failed.
                drop(running);
                servers.serves(&reached.server);
                return Ok(reached);
            }
            Err(why) if why.is_conflict() => return Err(why),
            Err(why) => reasons.0.extend(why.0),
        }
    }
}

/// Returns the first connection, or `None` when all attempts have failed. Cancel-safe.
pub(crate) async fn first_success(
    running: &mut Vec<Racer<'_, Option<Reached>>>,
) -> Option<Reached> {
    while !running.is_empty() {
        if let Some(reached) = first_of(running).await {
            return Some(reached);
        }
    }
    None
}

/// Waits for the first attempt to finish, removes it and returns its result.
pub(super) async fn first_of<T>(running: &mut Vec<Racer<'_, T>>) -> T {
    poll_fn(|cx| {
        for index in 0..running.len() {
            if let Poll::Ready(outcome) = running[index].as_mut().poll(cx) {
                drop(running.remove(index));
                return Poll::Ready(outcome);
            }
        }
        Poll::Pending
    })
    .await
}

/// Tracks a connection attempt. If the attempt is dropped after it has run for at least
/// [`HEAD_START`], it counts as a failure.
struct Trial<'a> {
    servers: &'a Servers,
    server: Server,
    begun: Instant,
    is_over: bool,
}

impl<'a> Trial<'a> {
    fn begin(settings: &'a Settings, server: Server) -> Self {
        Self { servers: &settings.servers, server, begun: Instant::now(), is_over: false }
    }

    fn end<T>(mut self, outcome: Result<T, (Kind, String)>) -> Result<T, ConnectErrors> {
        self.is_over = true;
        outcome.map_err(|(kind, message)| {
            self.servers.failed(&self.server);
            ConnectErrors(vec![Reason { server: self.server.clone(), kind, message }])
        })
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        if !self.is_over && self.begun.elapsed() >= HEAD_START {
            self.servers.failed(&self.server);
        }
    }
}

/// The errors of all failed connection attempts.
#[derive(Debug, Default)]
pub(crate) struct ConnectErrors(Vec<Reason>);

#[derive(Debug)]
struct Reason {
    server: Server,
    kind: Kind,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The server is temporarily unreachable.
    Unreachable,
    /// The peer does not speak the Lockkeeper protocol.
    WrongProtocol,
    /// The server's identity could not be verified.
    Unverified,
    /// The server rejected the client's access token.
    Denied,
    /// The host name does not exist.
    Unresolved,
    /// The URL's servers belong to different clusters, and none has a majority.
    Conflict,
}

impl ConnectErrors {
    /// Records that a server cannot be used, although it completed the handshake.
    pub(super) fn reject(servers: &Servers, server: &Server, message: &str) -> Self {
        servers.failed(server);
        let (server, message) = (server.clone(), message.to_owned());
        Self(vec![Reason { server, kind: Kind::Unreachable, message }])
    }

    /// Returns the error of a survey that began at `server` and found no majority.
    pub(super) fn conflict(server: &Server, message: String) -> Self {
        Self(vec![Reason { server: server.clone(), kind: Kind::Conflict, message }])
    }

    fn is_conflict(&self) -> bool {
        self.0.first().is_some_and(|reason| reason.kind == Kind::Conflict)
    }

    /// Marks the errors as temporary. A discovered server's errors say nothing about the URL.
    fn temporary(mut self) -> Self {
        self.0.iter_mut().for_each(|reason| reason.kind = Kind::Unreachable);
        self
    }

    /// `localhost` can resolve to an IPv4 and an IPv6 address, of which a server uses only one. The
    /// unused address must not make that server's permanent error look temporary.
    fn of_one_name(mut self) -> Self {
        let is_permanent = |reason: &Reason| reason.kind != Kind::Unreachable;
        let is_localhost = |reason: &Reason| match &reason.server.endpoint {
            Endpoint::Tcp(name, _) => name == "localhost",
            Endpoint::Unix(_) => false,
        };
        if self.0.iter().all(is_localhost) && self.0.iter().any(is_permanent) {
            self.0.retain(is_permanent);
        }
        self
    }

    /// Returns an error if retrying cannot help, for example because of a wrong protocol, host name
    /// or access token.
    pub(crate) fn permanent_error(&self) -> Option<Error> {
        let first = self.0.first()?;
        if self.is_conflict() {
            return Some(Error::Config(first.message.clone()));
        }
        if self.0.iter().all(|reason| reason.kind == Kind::WrongProtocol) {
            let (endpoint, message) = (first.server.to_string(), first.message.clone());
            return Some(Error::Protocol { endpoint, message });
        }
        if let Some(denied) = self.0.iter().find(|reason| reason.kind == Kind::Denied) {
            return Some(rejection(RefusedCode::NotAllowed, denied.message.clone()));
        }
        let is_permanent = self.0.iter().all(|reason| reason.kind != Kind::Unreachable);
        is_permanent.then(|| Error::Config(format!("no server can be reached: {}", self.reasons())))
    }

    fn reasons(&self) -> String {
        let reasons: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        reasons.join("; ")
    }

    pub(crate) fn to_error(&self, settings: &Settings) -> Error {
        if let Some(denied) = self.0.iter().find(|reason| reason.kind == Kind::Denied) {
            return settings.unreachable(format!("authentication failed: {}", denied.message));
        }
        settings.unreachable(self.reasons())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, kind, message } = self;
        match kind {
            // The errors of an external backend name their servers.
            _ if message.starts_with(&format!("{server}: ")) => f.write_str(message),
            Kind::Unreachable | Kind::Unverified | Kind::Denied => write!(f, "{server}: {message}"),
            Kind::Conflict => f.write_str(message),
            Kind::WrongProtocol => {
                write!(f, "{server} does not speak the Lockkeeper protocol: {message}")
            }
            Kind::Unresolved => write!(f, "{server}: cannot resolve the host name: {message}"),
        }
    }
}
