//! Connections for requests that need no session.
//!
//! These requests can have large or slow responses, such as a list of 10,000 locks, a 1 GB backup
//! or watch events that the caller does not read. They use a separate connection so that they
//! cannot delay heartbeats. One idle connection is kept for reuse.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_types::responses;
use lockkeeper_wire::native::{self, Request, request, response, unavailable};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::error::Error;
use crate::settings::Settings;
use crate::transport::servers::{Reached, Server, reach};
use crate::transport::socket::{CLUSTER_QUERY_ID, try_write_frame};

/// The response timeout for an administrative command. It is long because a command that adds a
/// member waits for that member to catch up.
const CHANGE_MAX: Duration = Duration::from_secs(600);

/// A round of connection attempts with less time than this can time out on a responsive server.
const SHORT_ROUND: Duration = Duration::from_millis(200);

/// The timeout for each further part of a response.
const PART_MAX: Duration = Duration::from_secs(60);

/// A member counts as unreachable if the leader has had no contact with it for this many
/// milliseconds.
const CONTACT_AGE_MS_MAX: u64 = 2_000;

/// The response timeout for the first attempt at a query. It doubles with each attempt, because all
/// servers may be distant.
const TRY_MAX: Duration = Duration::from_secs(3);

/// A new session reuses an idle connection only if it has been idle for less than this. An older
/// connection may be dead.
const FRESH_MAX: Duration = Duration::from_secs(1);

/// How long a call waits for the response to its early query, before it opens a session instead.
pub(crate) const EARLY_QUERY_MAX: Duration = Duration::from_secs(1);

/// While this exists, each new connection sends a query together with its handshake.
pub(crate) struct EarlyQuery<'a>(&'a Settings);

impl<'a> EarlyQuery<'a> {
    pub(crate) fn set(settings: &'a Settings, query: request::Body) -> Self {
        *settings.servers.early_query.lock() = Some(query);
        Self(settings)
    }
}

impl Drop for EarlyQuery<'_> {
    fn drop(&mut self) {
        *self.0.servers.early_query.lock() = None;
    }
}

/// A pool that holds at most one idle connection.
#[derive(Default)]
pub(crate) struct ControlPool {
    idle: Mutex<Option<ControlConnection>>,
}

/// Whether a request is safe to retry if its response is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The request is read-only or idempotent.
    Repeatable,
    /// The request changes state, so its outcome is unknown without a response.
    Change,
}

impl Kind {
    /// The timeout for optional diagnostic queries.
    pub(crate) const DIAGNOSTIC_TIMEOUT: Duration = Duration::from_secs(1);
}

/// A connection without a session. It handles one request at a time.
pub(crate) struct ControlConnection {
    reached: Reached,
    last_id: u64,
    /// When the last response arrived, or `None` while a request is in flight.
    last_response: Option<Instant>,
}

impl From<Reached> for ControlConnection {
    fn from(reached: Reached) -> Self {
        Self { reached, last_id: CLUSTER_QUERY_ID, last_response: Some(Instant::now()) }
    }
}

impl ControlPool {
    /// Returns an idle connection to the pool. A server that had no cluster must be checked again.
    pub(crate) fn keep(&self, connection: ControlConnection) {
        *self.idle.lock() = Some(connection).filter(|it| !it.reached.is_unjoined());
    }

    /// Removes the idle connection from the pool, and returns it if it was used recently, so that a
    /// session can reuse it. Most clients make no administrative requests, so they need only one
    /// connection.
    pub(crate) fn hand_over(&self) -> Option<Reached> {
        let idle = self.idle.lock().take()?;
        (idle.last_response?.elapsed() < FRESH_MAX).then_some(idle.reached)
    }

    /// Waits until `until` for the response to the early query of the idle connection.
    pub(crate) async fn early_response(&self, until: Instant) -> Option<response::Body> {
        let mut connection = self.idle.lock().take_if(|it| it.reached.has_early_query)?;
        let response = timeout_at(until, connection.receive_early()).await.ok()?.ok()?;

        connection.last_response = Some(Instant::now());
        self.keep(connection);
        Some(response)
    }

    /// Sends a request, retrying on other endpoints with backoff for up to `connect_timeout`, plus
    /// the allowance for a slow link.
    pub(crate) async fn call(
        &self,
        settings: &Arc<Settings>,
        body: request::Body,
        kind: Kind,
    ) -> Result<(response::Body, ControlConnection), Error> {
        settings.background.within(self.call_with_retries(settings, body, kind)).await
    }

    async fn call_with_retries(
        &self,
        settings: &Arc<Settings>,
        body: request::Body,
        kind: Kind,
    ) -> Result<(response::Body, ControlConnection), Error> {
        let base = Instant::now() + settings.connect_timeout;
        let mut until = base + settings.slow_link_allowance();
        // Reuse a connection only for retryable requests: if the server has closed it, the failure
        // looks like a lost response.
        let idle = self.idle.lock().take().filter(|_| kind == Kind::Repeatable);
        let mut next = idle;
        let mut round = 0;
        // An attempt that the deadline cuts short says less than the error before it.
        let mut earlier_error = None;
        loop {
            let mut connection = match next.take() {
                Some(connection) => connection,
                None => ControlConnection::open(settings, until)
                    .await
                    .map_err(|error| earlier_error.take().unwrap_or(error))?,
            };
            // Connecting has measured the round-trip time.
            let allowance = settings.slow_link_allowance();
            until = base + allowance;
            let limit = until.min(Instant::now() + TRY_MAX * (1 << round.min(8)) + allowance);
            let response = connection.call_once(body.clone(), kind, limit).await;
            match response {
                Ok(response) => return Ok((response, connection)),
                Err(Failed::Permanent(error)) => return Err(error),
                Err(Failed::Retryable(error)) => {
                    round += 1;
                    let again = Instant::now() + settings.pause(round);
                    if again >= until {
                        return Err(diagnose_timeout(settings).await.unwrap_or(error));
                    }
                    earlier_error = (again + Duration::from_secs(1) > base).then_some(error);
                    settings.servers.failed(connection.server());
                    sleep_until(again).await;
                }
            }
        }
    }
}

/// Uses the cluster status to find out why a query timed out. Linearizable queries block while
/// there is no quorum.
async fn diagnose_timeout(settings: &Settings) -> Option<Error> {
    let until = Instant::now() + Kind::DIAGNOSTIC_TIMEOUT;
    let mut connection = ControlConnection::open(settings, until).await.ok()?;
    let query = request::Body::ClusterStatus(native::ClusterStatus::default());
    let response = connection.call_once(query, Kind::Repeatable, until).await;
    let Ok(response::Body::Cluster(cluster)) = response else { return None };
    if cluster.leader != cluster.node {
        let why = match cluster.leader {
            0 => "it has no leader: a majority of the servers is needed",
            _ => "it is overloaded, or its leader is not responding",
        };
        let message = format!("{} is reachable, but {why}", connection.server());
        return Some(Error::Unavailable { message });
    }
    let voters = cluster.members.iter().filter(|member| member.is_voter);
    let of = u32::try_from(voters.clone().count()).ok()?;
    // Only the leader knows which members are reachable.
    let is_reachable = |member: &&native::Member| {
        member.node == cluster.node
            || member.heard_ms_ago.is_some_and(|ago| ago < CONTACT_AGE_MS_MAX)
    };
    let reached = u32::try_from(voters.filter(is_reachable).count()).ok()?;
    (2 * reached <= of).then_some(Error::NoQuorum { reached, of })
}

/// The failure of one request attempt.
pub(crate) enum Failed {
    /// A retry may succeed.
    Retryable(Error),
    Permanent(Error),
}

impl ControlConnection {
    /// Connects to the first reachable server, retrying until `until`.
    pub(crate) async fn open(settings: &Settings, until: Instant) -> Result<Self, Error> {
        let mut round = 0;
        let mut earlier = None;
        loop {
            let is_short = Instant::now() + SHORT_ROUND > until;
            let why = match reach(settings, until).await {
                Ok(reached) => return Ok(reached.into()),
                Err(why) => why,
            };
            round += 1;
            let again = Instant::now() + settings.pause(round);
            if let Some(error) = why.permanent_error() {
                return Err(error);
            }
            if again >= until {
                // The deadline of a short round must not hide why the round before it failed.
                let was_cut_off = is_short && Instant::now() >= until;
                return Err(earlier.filter(|_| was_cut_off).unwrap_or(why).to_error(settings));
            }

            earlier = Some(why);
            sleep_until(again).await;
        }
    }

    /// Returns the server at the other end of this connection.
    pub(crate) const fn server(&self) -> &Server {
        &self.reached.server
    }

    pub(crate) async fn call_once(
        &mut self,
        body: request::Body,
        kind: Kind,
        until: Instant,
    ) -> Result<response::Body, Failed> {
        let until = match kind {
            Kind::Repeatable => until,
            Kind::Change => Instant::now() + CHANGE_MAX,
        };
        let lost = |error: Error| match kind {
            Kind::Repeatable => Failed::Retryable(error),
            Kind::Change => Failed::Permanent(Error::Unknown { message: error.to_string() }),
        };
        self.send(body).await.map_err(|error| match error {
            Error::Config(_) => Failed::Permanent(error),
            error => lost(error),
        })?;
        let response = match timeout_at(until, self.receive()).await {
            Ok(Ok(response)) => response,
            Ok(Err(error @ Error::Protocol { .. })) => return Err(Failed::Permanent(error)),
            Ok(Err(error)) => return Err(lost(error)),
            Err(_) => return Err(lost(self.broken("the request timed out"))),
        };
        match response {
            response::Body::Unavailable(why) => {
                let error = responses::unavailable(&why);
                Err(match why.outcome() {
                    unavailable::Outcome::NotDone => Failed::Retryable(error),
                    unavailable::Outcome::Unknown | unavailable::Outcome::Unspecified => {
                        lost(error)
                    }
                })
            }
            response::Body::Refused(rejection) => {
                match responses::refused(rejection, String::new()) {
                    error @ Error::Unavailable { .. } => Err(Failed::Retryable(error)),
                    error => Err(Failed::Permanent(error)),
                }
            }
            response => Ok(response),
        }
    }

    async fn send(&mut self, body: request::Body) -> Result<(), Error> {
        self.last_id += 1;
        self.last_response = None;
        let mut frame = BytesMut::new();
        let request = Request { id: self.last_id, floor: 0, body: Some(body) };
        try_write_frame(&request, &mut frame)?;
        self.write(&frame).await
    }

    /// Receives the next part of a response that the server sends without long pauses.
    pub(crate) async fn receive_next_part(&mut self) -> Result<response::Body, Error> {
        let part = timeout_at(Instant::now() + PART_MAX, self.receive()).await;
        part.unwrap_or_else(|_| Err(self.broken("the server stopped sending its response")))
    }

    /// Receives the next response to the most recent request.
    pub(crate) async fn receive(&mut self) -> Result<response::Body, Error> {
        loop {
            match self.reached.input.next_response().map_err(|why| self.protocol(why))? {
                None => self.read().await?,
                Some(response) => match response.body {
                    Some(response::Body::Goodbye(goodbye)) => {
                        return Err(self.broken(&goodbye.message));
                    }
                    Some(body) if response.id == self.last_id => {
                        self.last_response = Some(Instant::now());
                        return Ok(body);
                    }
                    _ => {}
                },
            }
        }
    }

    async fn receive_early(&mut self) -> Result<response::Body, Error> {
        loop {
            let other = self.reached.input.next_response().map_err(|why| self.protocol(why))?;
            match (other, self.reached.input.early_response.take()) {
                (Some(_), _) => return Err(self.broken("the server is closing the connection")),
                (None, Some(body)) => return Ok(*body),
                (None, None) => self.read().await?,
            }
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let writer = &mut self.reached.socket.writer;
        let written = async {
            writer.write_all(bytes).await?;
            writer.flush().await
        };
        written.await.map_err(|error| self.broken(&error.to_string()))
    }

    async fn read(&mut self) -> Result<(), Error> {
        match self.reached.socket.reader.read_buf(self.reached.input.read_buffer()).await {
            Ok(0) => Err(self.broken("the server closed the connection")),
            Ok(_) => Ok(()),
            Err(error) => Err(self.broken(&error.to_string())),
        }
    }

    fn protocol(&self, message: String) -> Error {
        Error::Protocol { endpoint: self.reached.server.to_string(), message }
    }

    fn broken(&self, why: &str) -> Error {
        let endpoint = self.reached.server.to_string();
        Error::Unreachable { last: format!("{endpoint}: {why}"), endpoints: vec![endpoint] }
    }
}
