//! Requests to Consul agents, and the classification of their errors.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::io::join;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::api::Done;
use super::pool::{Pool, Sender};
use crate::backends::BackendError;
use crate::backends::credentials::Reloading;
use crate::backends::failover::{Call, Failover, Lane, Target};
use crate::backends::stream::Dialer;

/// The maximum response size. A Consul value has at most 512 KiB by default.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The maximum number of requests in flight, not counting renewals and blocking queries.
const CALLS_MAX: usize = 8;
/// Consul reports most errors with status 500. These fragments mark the temporary ones.
const TRANSIENT: [&str; 19] = [
    "leader",
    "no known consul servers",
    "no path to datacenter",
    "not ready",
    "timed out",
    "timeout",
    "deadline",
    "canceled",
    "eof",
    "connect",
    "failed to get conn",
    "broken pipe",
    "shutdown",
    "stream",
    "rate limit",
    "try again",
    "acl system",
    "bootstrap",
    "node registration",
];
/// Permanent errors that quote user text, which may contain one of those fragments.
const PERMANENT: [&str; 2] = ["invalid key name", "too large"];

/// An HTTP client for the Consul agents that a URL lists.
pub(super) struct Agents {
    pub(super) failover: Failover,
    dialer: Dialer,
    token: Reloading<Option<String>>,
    pub(super) pool: Arc<Pool>,
    calls: Semaphore,
}

/// An HTTP request, without its destination and credentials.
#[derive(Clone)]
pub(super) struct HttpRequest {
    method: Method,
    path: String,
    body: Bytes,
}

impl HttpRequest {
    pub(super) fn get(path: String) -> Self {
        Self { method: Method::GET, path, body: Bytes::new() }
    }

    pub(super) fn put(path: impl Into<String>, body: Vec<u8>) -> Self {
        Self { method: Method::PUT, path: path.into(), body: body.into() }
    }
}

/// An HTTP response from a Consul agent.
pub(super) struct HttpResponse {
    pub(super) status: StatusCode,
    /// The `X-Consul-Index` header, for use in blocking queries.
    pub(super) index: u64,
    pub(super) body: Bytes,
}

impl HttpResponse {
    /// Returns the start of the body, for error messages.
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(2_048)]).trim().to_owned()
    }

    /// Builds the error for a status that the caller does not expect.
    pub(super) fn unexpected(&self) -> BackendError {
        BackendError::Refused(format!("Consul returned {}: {}", self.status, self.text()))
    }

    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, BackendError> {
        serde_json::from_slice(&self.body).map_err(|why| match self.status {
            StatusCode::OK => {
                BackendError::Refused(format!("cannot parse Consul's response: {why}"))
            }
            _ => self.unexpected(),
        })
    }
}

impl Agents {
    pub(super) fn new(
        failover: Failover,
        dialer: Dialer,
        token: Reloading<Option<String>>,
    ) -> Self {
        Self { failover, dialer, token, pool: Arc::default(), calls: Semaphore::new(CALLS_MAX) }
    }

    /// Sends a request. If it is denied and the token has been replaced, sends it again.
    pub(super) async fn call(
        self: &Arc<Self>,
        call: Call,
        request: &HttpRequest,
    ) -> Result<HttpResponse, BackendError> {
        let (lane, _permit) = match call {
            Call::Renewal => (Lane::Renewals, None),
            Call::Read | Call::Write | Call::Poll => {
                (Lane::Requests, self.calls.acquire().await.ok())
            }
        };
        let token = self.token.last();
        match self.dispatch(call, lane, request).await {
            Err(BackendError::Denied(_)) if self.token.reload() != token => {
                self.dispatch(call, lane, request).await
            }
            response => response,
        }
    }

    async fn dispatch(
        self: &Arc<Self>,
        call: Call,
        lane: Lane,
        request: &HttpRequest,
    ) -> Result<HttpResponse, BackendError> {
        let (failover, send) = (&self.failover, |target| self.send(target, request));
        let target = failover.current(lane);
        match call {
            Call::Read | Call::Renewal => failover.hedged(lane, send).await,
            Call::Write => failover.once(target, send(target)).await,
            Call::Poll => failover.unhurried(target, send(target)).await,
        }
    }

    /// Sends a blocking query on its own connection. Gives up if another call to the agent fails.
    pub(super) async fn watch(
        &self,
        connection: &mut Option<(Target, Sender)>,
        request: &HttpRequest,
        wait: Duration,
    ) -> Result<HttpResponse, BackendError> {
        let (target, sender) = match connection.take() {
            Some((target, sender)) => (target, Some(sender)),
            None => (self.failover.current(Lane::Requests), None),
        };
        let limit = wait + self.failover.timing.limit();
        let response = tokio::select! {
            response = timeout(limit, self.exchange(target, sender, request)) => response.ok(),
            () = self.failover.failure_of(target) => None,
        };
        let (response, sender) = response.ok_or_else(|| self.failover.timed_out(target))??;
        *connection = Some((target, sender));
        self.classify(target, response)
    }

    /// Sends a request on a pooled connection. The exchange runs in its own task, because
    /// cancelling it would close the connection.
    async fn send(
        self: &Arc<Self>,
        target: Target,
        request: &HttpRequest,
    ) -> Result<HttpResponse, BackendError> {
        let (agents, request) = (Arc::clone(self), request.clone());
        let exchange = tokio::spawn(async move {
            let (failover, pool, sent) = (&agents.failover, &agents.pool, Instant::now());
            let exchange = async {
                let (response, sender) = match target.lane {
                    Lane::Renewals => agents.exchange_renewal(target, &request).await?,
                    Lane::Requests => agents.exchange(target, pool.take(target), &request).await?,
                };
                // An agent closes a connection that exceeds its limit.
                if response.status != StatusCode::TOO_MANY_REQUESTS {
                    failover.timing.observe(sent.elapsed());
                    pool.put(target, sender, failover.current(target.lane).server);
                }
                Ok::<_, BackendError>(response)
            };
            let response = pool.track(target, timeout(failover.timing.limit(), exchange)).await;
            let response = response.map_err(|_| failover.timed_out(target))??;
            agents.classify(target, response)
        });
        exchange.await.unwrap_or_else(|why| Err(BackendError::Unreachable(why.to_string())))
    }

    /// Sends a renewal on an existing connection, even if it must wait for another request.
    ///
    /// Each TLS handshake adds to the load of a slow agent, so only the copy of an overdue renewal
    /// opens a second connection. Without a connection to wait for, the renewal uses both a new one
    /// and the next idle one, and the first response wins.
    async fn exchange_renewal(
        &self,
        target: Target,
        request: &HttpRequest,
    ) -> Result<(HttpResponse, Sender), BackendError> {
        let busy = self.failover.target(target.server, Lane::Requests);
        if let Some(sender) = self.pool.reserve(target, busy).await {
            return self.exchange(target, Some(sender), request).await;
        }
        let mut on_new = pin!(self.exchange(target, None, request));
        let idle = tokio::select! {
            result = &mut on_new => return result,
            idle = self.pool.take_next(target) => idle,
        };
        let on_idle = pin!(self.exchange(target, Some(idle), request));
        match select(on_new, on_idle).await.factor_first() {
            (Ok(first), _) if first.0.status != StatusCode::TOO_MANY_REQUESTS => Ok(first),
            (_, other) => other.await,
        }
    }

    async fn exchange(
        &self,
        target: Target,
        sender: Option<Sender>,
        HttpRequest { method, path, body }: &HttpRequest,
    ) -> Result<(HttpResponse, Sender), BackendError> {
        let server = &self.failover.servers[target.server];
        let lost = |mut error: &dyn Error| {
            while let Some(cause) = error.source() {
                error = cause;
            }
            self.dialer.error(server, &error)
        };
        let mut sender = match sender {
            Some(sender) => sender,
            None => {
                self.token.reload();
                let connection = self.dialer.dial(server).await.map_err(|it| lost(&it))?;
                let stream = TokioIo::new(join(connection.reader, connection.writer));
                let (sender, connection) =
                    http1::handshake(stream).await.map_err(|it| lost(&it))?;
                tokio::spawn(connection);
                sender
            }
        };
        let mut request = Request::builder().method(method).uri(path).header("Host", server);
        if let Some(token) = self.token.last() {
            request = request.header("X-Consul-Token", token);
        }
        let invalid = |why| BackendError::Refused(format!("invalid Consul token or key: {why}"));
        let request = request.body(Full::new(body.clone())).map_err(invalid)?;
        sender.ready().await.map_err(|it| lost(&it))?;
        let response = sender.send_request(request).await.map_err(|it| lost(&it))?;
        let status = response.status();
        let index = response.headers().get("X-Consul-Index").and_then(|it| it.to_str().ok());
        let index = index.and_then(|index| index.parse().ok()).unwrap_or(0);
        let body = match Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                let why = format!("Consul's response exceeds {RESPONSE_BYTES_MAX} bytes");
                return Err(BackendError::Refused(why));
            }
            Err(error) => return Err(lost(&*error)),
        };
        Ok((HttpResponse { status, index, body }, sender))
    }

    /// Converts a response to an error, unless its meaning depends on the request.
    fn classify(
        &self,
        target: Target,
        response: HttpResponse,
    ) -> Result<HttpResponse, BackendError> {
        let (status, server) = (response.status, &self.failover.servers[target.server]);
        let text = || response.text();
        let has = |parts: &[&str]| parts.iter().any(|part| text().to_lowercase().contains(part));
        match status.as_u16() {
            403 if has(&["acl not found"]) => Err(BackendError::Denied(format!(
                "Consul: {}; check token_file in the URL, CONSUL_HTTP_TOKEN_FILE and \
                 CONSUL_HTTP_TOKEN",
                text()
            ))),
            401 | 403 => Err(BackendError::Denied(format!("Consul: {}", text()))),
            // A transaction reports a missing permission among its errors.
            409 => {
                let errors = response.json::<Done>()?.errors.into_iter().flatten();
                match errors.map(|it| it.what).find(|it| it.starts_with("Permission denied")) {
                    Some(denial) => Err(BackendError::Denied(format!("Consul: {denial}"))),
                    None => Ok(response),
                }
            }
            500 if has(&PERMANENT) => Err(response.unexpected()),
            500 if has(&["invalid session \""]) => Err(BackendError::SessionGone),
            500 if !has(&TRANSIENT) => Err(response.unexpected()),
            429 | 500 | 502..=504 => {
                Err(BackendError::Unreachable(format!("{server}: {status}: {}", text())))
            }
            _ => Ok(response),
        }
    }
}
