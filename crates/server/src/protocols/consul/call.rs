//! One request: its parameters, its authorization, and its access to the node.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};
use lockkeeper_core::{Command, ConsulCommand, Limit, Refusal, Reply, StateMachine};
use lockkeeper_node::{ClientConnection, Unavailable};
use lockkeeper_tls::Token;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Consul;
use super::error::{Error, Result};
use super::response::Reservation;
use crate::auth::{Caller, Need};
use crate::http::messages::{Messages, ReadError, Whole};
use crate::net::call_memory::{CallMemory, Charge};
use crate::net::limits::FRAME_TIMEOUT;
use crate::scans::Size;

/// How long a request waits for a leader. The value is Consul's `rpc_hold_timeout`.
pub(super) const HOLD_TIMEOUT: Duration = Duration::from_secs(7);

/// The backoff after a request is rejected although the node is ready, as under overload.
const BACKOFF: Duration = Duration::from_millis(50);

/// Requests and responses of up to this size are converted on the node's thread.
pub(super) const SHORT_BYTES: usize = 32 << 10;

/// The state of one connection.
pub(super) struct Peer {
    pub(super) consul: Arc<Consul>,
    pub(super) caller: Caller,
    pub(super) connection: ClientConnection,
    /// The client's IP address.
    pub(super) address: String,
    pub(super) memory: CallMemory,
}

/// One request.
pub(super) struct Call<'a> {
    pub(super) peer: &'a Peer,
    pub(super) consul: &'a Consul,
    pub(super) caller: Caller,
    query: String,
    pub(super) reservation: Mutex<Reservation>,
}

impl<'a> Call<'a> {
    pub(super) fn new(peer: &'a Peer, query: Option<&str>) -> Self {
        let query = query.unwrap_or_default().to_owned();
        let reservation = Mutex::default();
        Self { peer, consul: &peer.consul, caller: peer.caller.fork(), query, reservation }
    }

    /// Returns the first value of a query parameter. It is empty if the parameter has no value.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs =
            self.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let (_, value) = pairs.find(|(own, _)| percent_decode_str(own).eq(name.bytes()))?;
        Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
    }

    /// Returns this request with only its consistency parameters, so that a read does not block.
    pub(super) fn without_blocking(&self) -> Self {
        let is_kept = |pair: &&str| pair.contains("stale") || pair.starts_with("consistent");
        let query = self.query.split('&').filter(is_kept).collect::<Vec<_>>().join("&");
        Self { query, caller: self.caller.fork(), reservation: Mutex::default(), ..*self }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.parameter(name).is_some()
    }

    /// Authenticates the client with its access token, if it sent one.
    pub(super) async fn identify(&self, headers: &HeaderMap) -> Result<()> {
        let header = |name: &str| Some(String::from_utf8_lossy(headers.get(name)?.as_bytes()));
        let bearer = || {
            let value = header(AUTHORIZATION.as_str())?;
            let (scheme, token) = value.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned())
        };
        let sent = [self.parameter("token"), header("x-consul-token").map(Into::into), bearer()];
        let sent = sent.into_iter().flatten().find(|token| !token.trim().is_empty());
        let Some(sent) = sent.filter(|_| self.caller.has_rules()) else { return Ok(()) };
        if let Ok(token) = sent.trim().parse::<Token>() {
            let log_in = |state: &StateMachine| {
                self.caller.authenticate_token(token.secret_sum(), state.access()).is_ok()
            };
            if self.query(log_in) {
                return Ok(());
            }
            // The token may have just been created through another server.
            self.read_index().await?;
            if self.query(log_in) {
                return Ok(());
            }
        }
        self.caller.enforce("ACL not found".to_owned()).map_err(|denial| {
            self.caller.record_denial(&denial);
            Error(StatusCode::FORBIDDEN, denial)
        })
    }

    pub(super) fn query<T>(&self, read: impl FnOnce(&StateMachine) -> T) -> T {
        self.consul.node.query(|state, _| read(state))
    }

    /// Checks a permission against this server's current state.
    pub(super) fn authorize(&self, need: Need<'_>) -> Result<()> {
        self.query(|state| self.caller.authorize(state, need)).map_err(|why| Error::denied(&why))
    }

    /// Checks a permission before a write. A denial is checked again after a linearizable read,
    /// because the rule may be new. The state machine decides finally.
    pub(super) async fn admit(&self, need: Need<'_>) -> Result<()> {
        if self.query(|state| self.caller.check(state, need)).is_err() {
            self.read_index().await?;
            self.authorize(need)?;
        }
        Ok(())
    }

    /// Checks that the client owns a session, or may operate on all sessions.
    pub(super) fn authorize_session(&self, uuid: u128) -> Result<()> {
        let checked = self.query(|state| {
            self.caller.check_with(state, |principal| {
                let denial = "the session belongs to another client; using it requires operate '*'";
                (!state.may_use_consul_session(&principal.ids(), uuid)).then(|| denial.to_owned())
            })
        });
        checked.inspect_err(|why| self.caller.record_denial(why)).map_err(|why| Error::denied(&why))
    }

    /// Repeats `attempt` while it fails in a way that guarantees that it had no effect.
    async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Unavailable>>,
    {
        let until = Instant::now() + HOLD_TIMEOUT;
        loop {
            let why = match attempt().await {
                Err(
                    why @ (Unavailable::NoQuorum { .. }
                    | Unavailable::Waiting { .. }
                    | Unavailable::Overloaded { .. }),
                ) if Instant::now() < until => why,
                result => return Ok(result?),
            };
            let mut readiness = self.consul.node.readiness();
            if readiness.borrow().is_ready {
                sleep(BACKOFF).await;
                continue;
            }
            let ready = timeout_at(until, readiness.wait_for(|it| it.is_ready));
            if !matches!(ready.await, Ok(Ok(_))) {
                return Err(why.into());
            }
        }
    }

    /// Waits until this server has applied everything that was committed before the call.
    pub(super) async fn read_index(&self) -> Result<()> {
        self.retry(|| self.consul.node.read_index()).await
    }

    /// Executes a command through the log.
    pub(super) async fn execute(&self, command: ConsulCommand<'_>) -> Result<Reply> {
        let (mut command, principal) = (Command::Consul(command), self.caller.principal());
        let mut inner = Vec::new();
        if self.caller.is_checked() {
            command.encode(&mut inner);
            command = Command::Checked { ids: principal.ids(), command: &inner };
        }
        match self.retry(|| self.peer.connection.execute(&command)).await? {
            Reply::Refused(Refusal::NotAllowed { .. }) => {
                let denial = "the access rules no longer allow the request";
                self.caller.record_denial(denial);
                Err(Error::denied(denial))
            }
            Reply::Refused(Refusal::LimitReached { limit, max }) => {
                Err(Error::internal(match limit {
                    Limit::SessionQuota => {
                        format!("this identity has reached its quota of {max} sessions")
                    }
                    Limit::Sessions => {
                        format!("the cluster has reached its limit of {max} sessions")
                    }
                    Limit::OwnerFieldBytes => format!("a session field is longer than {max} bytes"),
                    _ => format!("the request exceeds the limit of {max} for {limit:?}"),
                }))
            }
            Reply::Refused(why) => Err(Error::internal(format!("request rejected: {why:?}"))),
            reply => Ok(reply),
        }
    }

    /// Reads a request body of at most `bytes_max` bytes. It is counted until the charge is
    /// dropped.
    pub(super) async fn body(&self, body: Body, bytes_max: usize) -> Result<(Bytes, Charge)> {
        let too_large = |bytes: &str| {
            Error::too_large(format!(
                "Request body({bytes} bytes) too large, max size: {bytes_max} bytes."
            ))
        };
        let announced = axum::body::HttpBody::size_hint(&body).lower();
        if announced > bytes_max as u64 {
            return Err(too_large(&announced.to_string()));
        }
        let mut body = Messages::new(body, Whole(bytes_max), &self.peer.memory);
        match timeout(FRAME_TIMEOUT, body.next()).await.unwrap_or(Err(ReadError::TimedOut)) {
            Ok(bytes) => Ok((bytes.unwrap_or_default(), body.finish())),
            Err(ReadError::TooLarge(_)) => Err(too_large(&format!("more than {bytes_max}"))),
            Err(ReadError::Exhausted(error)) => Err(error.into()),
            Err(error) => Err(Error::bad_request(error.to_string())),
        }
    }

    /// Runs `work`, on another thread unless it is short.
    pub(super) async fn convert<T: Send + 'static>(
        &self,
        size: Size,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if size == Size::Short {
            return Ok(work());
        }
        let permit = self.consul.converting.turn(size).await;
        Ok(self.consul.node.run_blocking(move || (work(), drop(permit)).0).await?)
    }
}
