//! Requests to the servers' HTTP API, sent over the native protocol. They use the client's
//! credentials and failover, and also reach the embedded server.

use lockkeeper_wire::native::{self, STALE_HEADER, request, response};

use super::{Admin, unexpected};
use crate::error::Error;
use crate::transport::control::Kind;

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
    /// `/api/v1/explain?name=deploy`. A server without a quorum is used only if no other server in
    /// the URL has one.
    ///
    /// # Errors
    ///
    /// The [common errors](Admin#errors), and [`Error::Refused`] on a backend. An error
    /// status is returned as a response.
    pub async fn http_get(&self, target: &str) -> Result<HttpResponse, Error> {
        let is_stale = |header: &native::Label| header.key == STALE_HEADER;
        let is_current = |response: &response::Body| match response {
            response::Body::Http(http) => !http.headers.iter().any(is_stale),
            _ => false,
        };
        convert(self.query_current(http("GET", target, &[]), is_current).await?)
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
    /// within 3 s. Skips servers of another cluster.
    pub async fn http_get_from_all(&self, target: &str) -> Vec<HttpResponse> {
        let mut queries = self.query_all(&http("GET", target, &[]), None).await;
        let mut responses = Vec::new();
        while let Some(response) = queries.join_next().await {
            responses.extend(response.ok().flatten().and_then(|(_, it)| convert(it).ok()));
        }
        responses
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
