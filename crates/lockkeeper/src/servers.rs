//! Finding the nearest server that answers, without waiting for those that don't.
//!
//! The servers of a URL are tried in order. If connecting to one takes longer than within a data
//! centre, or if it hasn't greeted after 200 ms, it is given time, but the next one is tried beside
//! it, and the first greeting wins. So a client in a data centre with a server uses that one, in
//! whatever order the URL has them. A busy server isn't taken for a distant one, because the kernel
//! accepts its connections: a crowd of clients doesn't dial all servers.
//!
//! A server that was silent or failed goes to the end of the order, for all connections of the
//! client, and the others get more time.
//!
//! Each address of a host name is a server of its own, and clients begin at different ones. So a
//! name that stands for a whole cluster spreads its clients, and a dead address costs 200 ms once.

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::{Error, Refused, RefusedCode};
use crate::settings::Settings;
use crate::socket::{Greeting, Input, Socket};
use crate::tls;
use crate::url::Endpoint;

/// How long a server is waited for before the next one is tried beside it. Connecting and greeting
/// take two round trips, which is less between most places on Earth.
const HEAD_START: Duration = Duration::from_millis(200);

/// The same before a server is tried that has failed. One that is near and can't serve would
/// otherwise greet before the distant ones that can, each time.
const HEAD_START_BEFORE_FAILED: Duration = Duration::from_millis(600);

/// A server to which connecting takes longer than this is in another data centre.
const NEAR: Duration = Duration::from_millis(5);

/// How long a failure counts. A server that is well again is the nearest for its clients.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// Failures that are remembered; addresses come and go, and a client may live for years.
const FAILURES_MAX: usize = 256;

/// One server: what the URL says, and the address behind it.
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

/// What a client remembers of its servers.
#[derive(Default)]
pub(crate) struct Servers {
    /// When each endpoint and address failed last, and the number of that failure. Those that have
    /// served since then aren't listed.
    failures: Mutex<BTreeMap<Endpoint, (u64, Instant)>>,
    /// The one that greeted last: most likely the nearest.
    last: Mutex<Option<Server>>,
    /// How many there are, as far as names have been looked up.
    count: AtomicUsize,
}

impl Servers {
    /// The number of servers, at least 1.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed).max(1)
    }

    /// A server couldn't be reached, or didn't serve: others come first from now on.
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

    fn serves(&self, server: &Server) {
        *self.last.lock() = Some(server.clone());
        let mut failures = self.failures.lock();
        failures.remove(&server.endpoint);
        failures.remove(&server.address);
    }

    /// Puts the one that greeted last first, and those that failed lately behind the others, the
    /// last one last. Returns how many haven't failed.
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

/// A connection on which greetings were exchanged.
pub(crate) struct Reached {
    pub(crate) socket: Socket,
    pub(crate) input: Input,
    pub(crate) server: Server,
    /// The question for the server's cluster went with the greeting.
    pub(crate) has_asked: bool,
    /// How long connecting and greeting took.
    pub(crate) greeted_in: Duration,
}

type Attempt<'a> = Pin<Box<dyn Future<Output = Result<Reached, Unreached>> + Send + 'a>>;

/// Connects to the first server that greets. Each attempt ends at `until`, or before.
pub(crate) async fn reach(
    settings: &Settings,
    greeting: Greeting,
    until: Instant,
) -> Result<Reached, Unreached> {
    let mut endpoints = settings.target.now().into_owned().endpoints;
    let sound = settings.servers.sort(&mut endpoints);
    let far = Notify::new();
    let attempt = |endpoint| -> Attempt<'_> {
        Box::pin(reach_endpoint(settings, endpoint, greeting, until, &far))
    };
    let attempts = endpoints.into_iter().map(attempt).collect();
    race(&settings.servers, attempts, sound, &far).await
}

/// Connects to one of the addresses of an endpoint.
async fn reach_endpoint(
    settings: &Settings,
    endpoint: Endpoint,
    greeting: Greeting,
    until: Instant,
    far: &Notify,
) -> Result<Reached, Unreached> {
    let mut addresses = {
        let server = Server { endpoint: endpoint.clone(), address: endpoint.clone() };
        let trial = Trial::begin(settings, server);
        let found = look_up(settings, &endpoint, until).await;
        trial.end(found)?
    };
    let count = addresses.len() + settings.target.endpoints.len() - 1;
    settings.servers.count.fetch_max(count, Ordering::Relaxed);
    let mut sound = addresses.len();
    if addresses.len() > 1 {
        // Without random bits all clients begin at the same one, which works as well.
        let first = settings.network.random().unwrap_or(0) % addresses.len() as u64;
        addresses.rotate_left(usize::try_from(first).unwrap_or(0));
        sound = settings.servers.sort(&mut addresses);
    }
    let attempt = |address| -> Attempt<'_> {
        let server = Server { endpoint: endpoint.clone(), address };
        Box::pin(greet(settings, server, greeting, until, far))
    };
    let attempts = addresses.into_iter().map(attempt).collect();
    race(&settings.servers, attempts, sound, far).await
}

/// Waits for a connection, and notifies `far` if it takes longer than within a data centre.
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

/// The addresses of an endpoint, at least one.
pub(crate) async fn look_up(
    settings: &Settings,
    endpoint: &Endpoint,
    until: Instant,
) -> Result<Vec<Endpoint>, (Kind, String)> {
    let Endpoint::Tcp(host, port) = endpoint else { return Ok(vec![endpoint.clone()]) };
    match timeout_at(until, settings.network.look_up(host, *port)).await {
        Ok(Ok(found)) if found.is_empty() => Err((Kind::Unnamed, "it has no address".to_owned())),
        Ok(Ok(found)) => Ok(found.into_iter().map(|to| Endpoint::Tcp(to, *port)).collect()),
        Ok(Err(error)) => {
            let message = error.to_string();
            // The words of the C libraries for a resolver that can't be reached now.
            let is_temporary = ["emporary", "ry again"].iter().any(|part| message.contains(part));
            let kind = if is_temporary { Kind::Silent } else { Kind::Unnamed };
            Err((kind, message))
        }
        Err(_) => Err((Kind::Silent, "the name hasn't been looked up in time".to_owned())),
    }
}

/// Connects to one address, and exchanges greetings: what answers there speaks the protocol. `far`
/// is notified if the address is in another data centre.
pub(crate) async fn greet(
    settings: &Settings,
    server: Server,
    greeting: Greeting,
    until: Instant,
    far: &Notify,
) -> Result<Reached, Unreached> {
    let limit = settings.dial_limit();
    let until = until.min(Instant::now() + limit);
    let trial = Trial::begin(settings, server.clone());
    let has_asked = greeting == Greeting::AsksForCluster && settings.servers.count() > 1;
    let greeted = async {
        let mut socket = Socket::dial(settings, &server, until, far).await?;
        let mut input = Input::new();
        // An embedded node may have been started meanwhile, which takes its time.
        let is_embedded = settings.target.is_embedded;
        let until = if is_embedded { Instant::now() + limit } else { until };
        let token = match server.endpoint {
            Endpoint::Tcp(..) => settings.target.now().credentials.as_ref().and_then(tls::to_show),
            Endpoint::Unix(_) => None,
        };
        match timeout_at(until, socket.exchange_greetings(&mut input, token, has_asked)).await {
            Ok(Ok(())) => Ok((socket, input)),
            Ok(Err(why)) => Err(why),
            Err(_) => Err((Kind::Silent, format!("no greeting within {} ms", limit.as_millis()))),
        }
    };
    let greeted = greeted.await;
    let greeted_in = trial.begun.elapsed();
    let (socket, input) = trial.end(greeted)?;
    Ok(Reached { socket, input, server, has_asked, greeted_in })
}

/// Runs one attempt after the other, each beside those before it; the first success ends them. The
/// first `sound` of them are with servers that haven't failed.
async fn race(
    servers: &Servers,
    attempts: Vec<Attempt<'_>>,
    sound: usize,
    far: &Notify,
) -> Result<Reached, Unreached> {
    let count = attempts.len();
    let mut waiting = attempts.into_iter();
    let mut running: Vec<Attempt<'_>> = Vec::new();
    let mut reasons = Unreached::default();
    loop {
        running.extend(waiting.next());
        if running.is_empty() {
            return Err(reasons);
        }
        let is_next_sound = count - waiting.len() < sound;
        let head_start = if is_next_sound { HEAD_START } else { HEAD_START_BEFORE_FAILED };
        let ended = tokio::select! {
            biased;
            ended = first_of(&mut running) => ended,
            () = far.notified(), if waiting.len() > 0 && is_next_sound => continue,
            () = sleep(head_start), if waiting.len() > 0 => continue,
        };
        match ended {
            Ok(reached) => {
                // Those that were silent until now are noted as failed.
                drop(running);
                servers.serves(&reached.server);
                return Ok(reached);
            }
            Err(why) => reasons.0.extend(why.0),
        }
    }
}

/// What the first attempt to end came to.
async fn first_of(running: &mut Vec<Attempt<'_>>) -> Result<Reached, Unreached> {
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

/// An attempt under way. One that is given up after its head start was silent, and that counts as a
/// failure.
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

    fn end<T>(mut self, outcome: Result<T, (Kind, String)>) -> Result<T, Unreached> {
        self.is_over = true;
        outcome.map_err(|(kind, message)| {
            self.servers.failed(&self.server);
            Unreached(vec![Reason { server: self.server.clone(), kind, message }])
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

/// Why no server was reached: a reason for each.
#[derive(Debug, Default)]
pub(crate) struct Unreached(Vec<Reason>);

#[derive(Debug)]
struct Reason {
    server: Server,
    kind: Kind,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It may be reached later.
    Silent,
    /// Another program listens there.
    Stranger,
    /// It isn't the server that the URL means, or can't prove it.
    Unproved,
    /// It doesn't know the client's token (any more).
    Denied,
    /// There is no such name.
    Unnamed,
}

impl Unreached {
    /// The error, if waiting doesn't help: another program isn't turned into a server by it, nor a
    /// wrong name into a right one.
    pub(crate) fn hopeless(&self) -> Option<Error> {
        let first = self.0.first()?;
        if self.0.iter().all(|reason| reason.kind == Kind::Stranger) {
            let (endpoint, message) = (first.server.to_string(), first.message.clone());
            return Some(Error::Protocol { endpoint, message });
        }
        if let Some(denied) = self.0.iter().find(|reason| reason.kind == Kind::Denied) {
            let (code, message) = (RefusedCode::NotAllowed, denied.message.clone());
            let (current_token, limit, current_mode) = (None, None, None);
            let refused = Refused { code, message, current_token, limit, current_mode };
            return Some(Error::Refused(Box::new(refused)));
        }
        let is_hopeless = self.0.iter().all(|reason| reason.kind != Kind::Silent);
        is_hopeless.then(|| Error::Config(format!("no server can be reached: {}", self.reasons())))
    }

    fn reasons(&self) -> String {
        let reasons: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        reasons.join("; ")
    }

    pub(crate) fn to_error(&self, settings: &Settings) -> Error {
        if let Some(denied) = self.0.iter().find(|reason| reason.kind == Kind::Denied) {
            return settings.unreachable(format!("the servers refuse: {}", denied.message));
        }
        settings.unreachable(self.reasons())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, kind, message } = self;
        match kind {
            Kind::Silent | Kind::Unproved | Kind::Denied => write!(f, "{server}: {message}"),
            Kind::Stranger => write!(f, "{server} doesn't speak this protocol: {message}"),
            Kind::Unnamed => write!(f, "{server}: the name can't be looked up: {message}"),
        }
    }
}
