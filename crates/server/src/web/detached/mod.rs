//! Native locks whose session has no connection (`docs/reference/http-api.md`).
//!
//! A handle contains a session's ID and secret, so every server can act on it. The acquisition
//! and the start of a job have fixed request numbers, and an outcome or a release ends the session.
//! The state machine therefore executes each at most once, however often the call is repeated.
//!
//! # Guarantees
//!
//! - A handle is opened at most once, so a delayed call cannot acquire a released lock again.
//! - A session keeps a short TTL until its lock is granted, so an abandoned waiter blocks briefly.
//! - Only the arrival of a request shows that the caller of an attended handle is alive. A call
//!   that has waited in the queue therefore changes nothing afterwards.
//! - A validity period is reported only after a quorum has confirmed a renewal.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use lockkeeper_api::detached::HANDLE_START_HEADER;
use lockkeeper_core::{Command, Number, Refusal, Reply, StateMachine};
use lockkeeper_node::{ClientConnection, Clock, NodeHandle, Random, Unavailable};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::{Instant, timeout};

use self::failure::{Failure, Result};
use super::{BODY_BYTES_MAX, Request, Response, api, too_large, wrong_method};
use crate::auth::{Caller, Need};
use crate::config::ServerConfig;
use crate::inspect::Error;
use crate::net::client_memory::ClientMemory;

mod batch;
mod failure;
mod handle;
mod lease;
mod observe;
mod once;
mod opening;
mod outcome;
mod queue;
mod resolution;
mod scheduled;

const ACQUIRE: Number = Number(1);
const BEGIN: Number = Number(2);
const END: Number = Number(3);
// Stored sessions can have a reply with number 4, from the release request of earlier releases.
const RESOLVE: Number = Number(5);
const UNDO: Number = Number(6);

/// The TTL of a session until its lock is granted, unless `open` asks for less.
const WAITER_TTL_MS: u32 = 10_000;

/// The longest wait of one call. Many proxies and HTTP clients time out after 30 s.
const WAIT_MAX: Duration = Duration::from_secs(25);

/// The time after which a call reports that its outcome is unknown.
const CALL_MAX: Duration = Duration::from_secs(40);

/// The maximum size of a batch, or of a body that has a job's input or result, in bytes.
const LONG_BODY_BYTES_MAX: usize = 64 << 10;

/// Serves the routes of detached locks.
pub(crate) struct Detached {
    node: NodeHandle,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    memory: Arc<ClientMemory>,
    ttl_ms_max: u32,
}

#[derive(Clone, Copy)]
pub(super) enum Route {
    Open,
    Acquire,
    Renew,
    Release,
    Status,
    Observe,
    OpenJob,
    Begin,
    End,
    Batch,
}

impl Route {
    pub(super) fn of(route: &str) -> Option<Self> {
        Some(match route {
            "open" => Self::Open,
            "acquire" => Self::Acquire,
            "renew" => Self::Renew,
            "release" => Self::Release,
            "status" => Self::Status,
            "observe" => Self::Observe,
            "once/open" => Self::OpenJob,
            "once/begin" => Self::Begin,
            "once/end" => Self::End,
            "batch" => Self::Batch,
            _ => return None,
        })
    }

    pub(super) const fn body_bytes_max(self) -> usize {
        match self {
            Self::OpenJob | Self::Begin | Self::End | Self::Batch => LONG_BODY_BYTES_MAX,
            _ => BODY_BYTES_MAX,
        }
    }
}

/// One request.
struct Call<'a> {
    server: &'a Detached,
    node: &'a NodeHandle,
    caller: Arc<Caller>,
    connection: ClientConnection,
    arrived: Instant,
    body_bytes: usize,
    is_batch: bool,
}

impl Detached {
    pub(crate) fn new(
        node: &NodeHandle,
        (clock, random): (&Arc<dyn Clock>, &Arc<dyn Random>),
        memory: &Arc<ClientMemory>,
        config: &ServerConfig,
    ) -> Self {
        Self {
            node: node.clone(),
            clock: Arc::clone(clock),
            random: Arc::clone(random),
            memory: Arc::clone(memory),
            ttl_ms_max: u32::try_from(config.node.ttl_max.as_millis()).unwrap_or(u32::MAX),
        }
    }

    pub(super) async fn respond(
        &self,
        caller: Arc<Caller>,
        route: Route,
        request: &Request,
    ) -> Response {
        let (node, connection) = (&self.node, ClientConnection::new(self.node.clone()));
        let (arrived, body_bytes) = (Instant::now(), request.body.len());
        let is_batch = matches!(route, Route::Batch);
        let call = Call { server: self, node, caller, connection, arrived, body_bytes, is_batch };
        let response = timeout(CALL_MAX, call.serve(route, request)).await;
        let response = response.unwrap_or_else(|_| Err(Unavailable::Unknown.into()));
        let response = response.unwrap_or_else(|failure| failure.into_response(request));

        match call.state(|state| {
            state.seen().filter(|_| call.caller.check(state, Need::AnyRight).is_ok())
        }) {
            Some(seen) => response.with(HANDLE_START_HEADER, handle::start_text(seen)),
            None => response,
        }
    }
}

impl Call<'_> {
    async fn serve(&self, route: Route, request: &Request) -> Result<Response> {
        if !request.is_post()? {
            return Err(wrong_method().into());
        }
        if !request.query.is_empty() {
            return Err(Error::bad_request("this route takes a JSON body, and no query").into());
        }
        if request.body.len() > route.body_bytes_max() {
            return Err(too_large(route.body_bytes_max()).into());
        }
        match route {
            Route::Batch => self.batch(&api::body(request)?).await,
            _ => Ok(document(StatusCode::OK, &self.serve_one(route, &request.body).await?)),
        }
    }

    /// Serves a single call, which may be part of a batch.
    async fn serve_one(&self, route: Route, body: &[u8]) -> Result<Box<RawValue>> {
        Ok(match route {
            Route::Open if body.is_empty() => json(&self.open(Default::default()).await?),
            Route::Open => json(&self.open(api::parse(body)?).await?),
            Route::Acquire => json(&self.acquire(&api::parse(body)?).await?),
            Route::Renew => json(&self.renew(&api::parse(body)?).await?),
            Route::Release => json(&self.release(&api::parse(body)?).await?),
            Route::Status => json(&self.status(&api::parse(body)?).await?),
            Route::Observe => json(&self.observe(&api::parse(body)?).await?),
            Route::OpenJob => json(&self.open_job(api::parse(body)?).await?),
            // Every call would otherwise be as large as this one.
            Route::Begin => json(&Box::pin(self.begin(&api::parse(body)?)).await?),
            Route::End => json(&self.end(&api::parse(body)?).await?),
            Route::Batch => return Err(batch::other_route()),
        })
    }

    /// Returns how long the call waits if it asks for `wait_ms`.
    fn wait(&self, wait_ms: u64) -> Duration {
        if self.is_batch { Duration::ZERO } else { Duration::from_millis(wait_ms).min(WAIT_MAX) }
    }

    /// Reads the local state, which may lag.
    fn state<T>(&self, read: impl FnOnce(&StateMachine) -> T) -> T {
        self.node.query(|state, _| read(state))
    }

    async fn authorize(&self, need: Need<'_>) -> Result<()> {
        if self.state(|state| self.caller.check(state, need)).is_ok() {
            return Ok(());
        }
        // The rule may have just been added through another server.
        self.node.read_index().await?;
        let allowed = self.state(|state| self.caller.authorize(state, need));
        allowed.map_err(|denial| Error::denied(&self.caller, denial).into())
    }

    /// Executes a command with the client's current identities.
    async fn execute_checked(&self, command: &Command<'_>) -> Result<Reply> {
        if !self.caller.is_checked() {
            return Ok(self.connection.execute(command).await?);
        }
        let (principal, mut inner) = (self.caller.principal(), Vec::new());
        command.encode(&mut inner);
        let checked = Command::Checked { ids: principal.ids(), command: &inner };
        Ok(self.connection.execute(&checked).await?)
    }

    /// Describes the rejection of a request for the lock `name`.
    fn refused(&self, refusal: &Refusal, name: Option<&str>) -> Failure {
        if matches!(refusal, Refusal::NotAllowed { .. }) {
            self.caller.record_denial("the access rules no longer allow the request");
        }
        self.node.query(|state, now| Failure::refused(refusal, name, state, now))
    }
}

fn json(body: &impl Serialize) -> Box<RawValue> {
    to_raw_value(body).expect("the API's types have only string keys")
}

fn document(status: StatusCode, body: &RawValue) -> Response {
    Response::new(status, "application/json", [body.get().as_bytes(), b"\n"].concat())
}
