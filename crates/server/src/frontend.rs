//! The interface that each client protocol implements.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use bytes::BytesMut;
use lockkeeper_node::{BoxFuture, Clock, NodeHandle, Random};
use prometheus_client::collector::Collector;
use tokio::time::Instant;

use crate::auth::AccessLog;
use crate::auth::identity::Identity;
use crate::config::ServerConfig;
use crate::config::listeners::Service;
use crate::net::listeners::Addresses;
use crate::net::socket::Stream;
use crate::net::tls::{ClusterTls, Handshakes};
use crate::telemetry::lock_metrics::LockMetrics;
use crate::web::Web;

/// The entry points of a client protocol.
#[derive(Clone, Copy)]
pub(crate) struct Protocol {
    /// The listeners whose connections the front end serves, if it has its own.
    pub(crate) service: Option<Service>,
    /// Starts the front end on the node's runtime. This is called even if the protocol has no
    /// listener, because a front end may maintain cluster state.
    pub(crate) start: fn(&Context<'_>) -> Arc<dyn Frontend>,
}

/// Server resources available to a front end.
pub(crate) struct Context<'a> {
    pub(crate) config: &'a ServerConfig,
    pub(crate) node: &'a NodeHandle,
    pub(crate) clock: &'a Arc<dyn Clock>,
    pub(crate) random: &'a Arc<dyn Random>,
    /// Lock metrics, and the client memory limit that all front ends share.
    pub(crate) metrics: &'a Arc<LockMetrics>,
    /// The access control audit log.
    pub(crate) access_log: &'a Arc<AccessLog>,
    pub(crate) addresses: &'a Addresses,
    /// The certificates configured by the `tls` setting.
    pub(crate) tls: Option<&'a Arc<ClusterTls>>,
    pub(crate) tls_handshakes: &'a Arc<Handshakes>,
    /// The HTTP API and the console.
    pub(crate) web: &'a Arc<Web>,
}

/// The front end of one protocol.
pub(crate) trait Frontend: Send + Sync {
    /// Serves one client until its connection ends. Dropping the future closes the connection.
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()>;

    /// Whether this front end handles the HTTP/2 connections that arrive on listeners that serve
    /// HTTP.
    fn serves_http2(&self) -> bool {
        false
    }

    /// Passes the server's HTTP routes to the front end, so that it can also serve them over
    /// HTTP/2.
    fn set_pages(&self, pages: &Router) {
        let _ = pages;
    }

    /// Ends the calls whose state must be removed from the cluster, while the node still runs. The
    /// server waits for the result for a limited time.
    fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Closes all connections, so that clients reconnect to another server.
    fn stop(&self);

    /// Encodes the message that tells a client of this protocol why its connection is rejected.
    /// `input` contains the bytes read from the client so far. The default implementation returns
    /// no bytes, so the connection is closed without a response.
    fn rejection(&self, reason: &str, input: &[u8]) -> BytesMut {
        let _ = (reason, input);
        BytesMut::new()
    }

    /// Returns protocol-specific metrics, which are exported without the `lockkeeper` prefix.
    fn metrics(&self) -> Option<Box<dyn Collector>> {
        None
    }

    /// Returns the metrics that are exported even if the protocol has no dedicated listener. Their
    /// names have no `lockkeeper` prefix.
    fn own_metrics(self: Arc<Self>) -> Option<Box<dyn Collector>> {
        None
    }

    /// Returns the protocol's HTTP routes that perform their own authorization.
    fn http_api(self: Arc<Self>) -> Router {
        Router::new()
    }

    /// Returns additional fields for the `/version` response.
    fn versions(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }

    /// Returns the protocol's HTTP routes that rely on the server for authorization.
    fn http_pages(&self) -> Router {
        Router::new()
    }
}

/// One accepted connection.
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    /// The remote address; `None` for a Unix socket.
    pub(crate) address: Option<SocketAddr>,
    /// The bytes that were already read from the connection to detect whether it uses HTTP.
    pub(crate) input: BytesMut,
    /// The deadline for the client's protocol handshake.
    pub(crate) deadline: Instant,
    /// The client identities that were authenticated by the transport layer.
    pub(crate) identities: Vec<Identity>,
}
