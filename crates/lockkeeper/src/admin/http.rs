//! Requests to the servers' HTTP API, sent over the native protocol. They use the client's
//! credentials and failover, and also reach the embedded server.

use std::time::Duration;

use lockkeeper_wire::native::{self, request, response};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Admin, unexpected};
use crate::error::Error;
use crate::transport::control::{ControlConnection, Kind};
use crate::transport::servers::{Server, connect_and_handshake, look_up};

/// How long [`Admin::http_get_from_all`] waits for one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// A response of the HTTP API or the console.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers, with names in lower case.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Admin<'_> {
    /// Sends a `GET` request. `target` is a path with its query, such as
    /// `/api/v1/explain?name=deploy`.
    ///
    /// # Errors
    ///
    /// The [common errors](Admin#errors), and [`Error::Refused`] if no server has the HTTP API. An
    /// error status is returned as a response.
    pub async fn http_get(&self, target: &str) -> Result<HttpResponse, Error> {
        match self.call(http("GET", target, &[]), Kind::Repeatable).await {
            // During an upgrade, another server may already have the API.
            Err(error @ Error::Refused { .. }) => {
                self.http_get_from_all(target).await.into_iter().next().ok_or(error)
            }
            response => convert(response?),
        }
    }

    /// Sends a `POST` request.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin::http_get`], and [`Error::Unknown`] if the response was lost.
    pub async fn http_post(&self, target: &str, body: &[u8]) -> Result<HttpResponse, Error> {
        convert(self.call(http("POST", target, body), Kind::Change).await?)
    }

    /// Sends a `POST` request that is safe to repeat, and that a healthy server answers within 3 s.
    /// If the response is lost, the request is repeated on another server. The next request also
    /// goes to another server if this one is unavailable or does not have the route.
    ///
    /// # Errors
    ///
    /// The errors of [`Admin::http_get`].
    pub async fn http_post_repeatable(
        &self,
        target: &str,
        body: &[u8],
    ) -> Result<HttpResponse, Error> {
        let request = http("POST", target, body);
        let (response, connection) =
            self.control_pool.call(self.settings, request, Kind::Repeatable).await?;
        let response = convert(response)?;
        match response.status {
            405 | 503 => self.settings.servers.failed(connection.server()),
            _ => self.control_pool.keep(connection),
        }
        Ok(response)
    }

    /// Sends a `GET` request to each server in the URL, and returns the responses that arrive
    /// within 3 s each. Skips servers of another cluster.
    pub async fn http_get_from_all(&self, target: &str) -> Vec<HttpResponse> {
        let mut responses = Vec::new();
        for endpoint in self.settings.target.now().into_owned().endpoints {
            let found = look_up(self.settings, &endpoint, Instant::now() + SERVER_TIMEOUT).await;
            for address in found.unwrap_or_default() {
                let server = Server { endpoint: endpoint.clone(), address };
                responses.extend(self.http_get_from(server, target).await);
            }
        }
        responses
    }

    async fn http_get_from(&self, server: Server, target: &str) -> Option<HttpResponse> {
        let (until, far) = (Instant::now() + SERVER_TIMEOUT, Notify::new());
        let reached = connect_and_handshake(self.settings, server, until, &far).await.ok()?;
        if self.settings.servers.is_foreign(&reached) {
            return None;
        }
        let mut connection = ControlConnection::from(reached);
        let response = connection.call_once(http("GET", target, &[]), Kind::Repeatable, until);
        convert(response.await.ok()?).ok()
    }
}

fn http(method: &str, target: &str, body: &[u8]) -> request::Body {
    let (method, target) = (method.to_owned(), target.to_owned());
    request::Body::Http(native::HttpRequest { method, target, body: body.to_vec() })
}

fn convert(response: response::Body) -> Result<HttpResponse, Error> {
    match response {
        response::Body::Http(native::HttpResponse { status, headers, body }) => Ok(HttpResponse {
            status: status.try_into().unwrap_or(u16::MAX),
            headers: headers.into_iter().map(|header| (header.key, header.value)).collect(),
            body,
        }),
        other => Err(unexpected(&other)),
    }
}
