//! An HTTP/1 client on the simulated network.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::simulation::{CONSUL_PORT, ClientNetwork};

/// How long a client waits for a response before it switches to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a client waits for a connection before it tries another server.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// A connection to one server.
pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The task that owns the socket.
    _driver: JoinSet<hyper::Result<()>>,
}

/// A response with a definite outcome.
pub(super) struct Response {
    /// The value of `X-Consul-Index`, or 0.
    pub(super) index: i64,
    /// The body, or null if it is not JSON.
    pub(super) json: Value,
}

impl Connection {
    pub(super) async fn open(network: &ClientNetwork, host: &str) -> Option<Self> {
        let (reader, writer) =
            timeout(CONNECT_TIMEOUT, network.reach(host, CONSUL_PORT)).await.ok()?.ok()?;
        let stream = TokioIo::new(tokio::io::join(reader, writer));
        let (sender, connection) = http1::handshake(stream).await.ok()?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Some(Self { sender, _driver: driver })
    }

    /// Sends a request. Returns `None` if the server fails or does not respond in time.
    pub(super) async fn call(
        &mut self,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Option<Response> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = Request::builder().method(method).uri(format!("/v1/{path}"));
        let exchange = async {
            self.sender.ready().await.ok()?;
            let response = self.sender.send_request(request.body(body.into()).ok()?).await.ok()?;
            let (head, body) = response.into_parts();
            let body = body.collect().await.ok()?.to_bytes();
            let index = head.headers.get("x-consul-index");
            let index = index.and_then(|index| index.to_str().ok()?.parse().ok()).unwrap_or(0);
            let json = serde_json::from_slice(&body).unwrap_or_default();
            (!head.status.is_server_error()).then_some(Response { index, json })
        };
        timeout(REQUEST_TIMEOUT, exchange).await.ok()?
    }
}
