//! The native protocol front end (`docs/reference/native-protocol.md`).
//!
//! Each connection is one task with a read loop and a write loop. The read loop decodes all
//! complete frames and proposes each request immediately, so the node batches requests that arrive
//! together into one log entry. The write loop sleeps until the [`outbox::Outbox`] has output, and
//! sends all of it in one write. The node's thread encodes replies and events directly into the
//! outbox, so a request needs no task or channel.
//!
//! Only queries run as tasks, because they wait for a linearizable read. Their number per
//! connection is limited. Long queries run one at a time on a separate thread, against a copy of
//! the state, and only after the client has read most earlier responses.
//!
//! # Guarantees
//!
//! - A connection can use a session only after the session secret has been verified.
//! - A client receives its session's replies and events in log order.
//! - A client that floods the server or stops reading consumes only its fair share of resources.
//!
//! If a connection breaks, the outcome of its pending requests is unknown. The client resumes its
//! session and retries each request with the same request number.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_node::{BoxFuture, Clock, NodeHandle};
use lockkeeper_wire::native::{self as wire, RESPONSE_BYTES_MAX, response::Body};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::auth::identity::Identity;
use crate::auth::{ADDRESS_SCHEME, AccessLog, Enforcement};
use crate::config::etcd::EtcdSettings;
use crate::config::listeners::Service;
use crate::frontend::{Connection, Context, Frontend, Protocol};
use crate::net::limits::{FRAME_TIMEOUT, HANDSHAKE_TIMEOUT, IDLE_TIMEOUT};
use crate::scans::ScanQueue;
use crate::telemetry::lock_metrics::LockMetrics;
use crate::web::Web;

mod access;
mod connection;
mod error;
mod identity_sessions;
mod messages;
mod once;
mod opening;
mod operators;
mod outbox;
mod queries;
mod replays;
mod requests;
mod server_list;

/// The native protocol's entry in [`PROTOCOLS`](crate::protocols::PROTOCOLS).
pub(crate) const PROTOCOL: Protocol = Protocol { service: Some(Service::Native), start };

fn start(context: &Context<'_>) -> Arc<dyn Frontend> {
    let Context { config, node, clock, metrics, access_log, addresses, tls, .. } = context;
    let port = addresses.tcp("listen").map(|address| address.port());
    let servers = server_list::ServerList::new(config, port);
    Arc::new(Native {
        enforcement: config.enforcement(),
        defers_to_etcd_auth: config.as_etcd.is_some(),
        key_bytes_max: config.etcd.as_ref().map(EtcdSettings::quota),
        invitation: Arc::new(Invitation { host: config.host(), port, servers, tls: tls.cloned() }),
        access_log: Arc::clone(access_log),
        idle_timeout: config.idle_timeout,
        frame_timeout: config.frame_timeout,
        metrics: Arc::clone(metrics),
        web: Some(Arc::clone(context.web)),
        ..Native::new((*node).clone(), config.node.ttl_max).with_clock(clock)
    })
}

/// The native protocol front end. It serves connections that a listener has accepted.
pub struct Native {
    pub(crate) node: NodeHandle,
    pub(crate) ttl_ms_max: u32,
    pub(crate) idle_timeout: Duration,
    pub(crate) frame_timeout: Duration,
    pub(crate) stopping: watch::Sender<bool>,
    pub(crate) metrics: Arc<LockMetrics>,
    pub(crate) enforcement: Enforcement,
    /// Whether to reject remote native clients while etcd authentication is enabled. This is set if
    /// the server was started as `etcd`, because etcd authentication is then the only access
    /// control.
    pub(crate) defers_to_etcd_auth: bool,
    /// The capacity of the etcd key space, or `None` if the etcd API is disabled.
    pub(crate) key_bytes_max: Option<u64>,
    pub(crate) access_log: Arc<AccessLog>,
    pub(crate) invitation: Arc<Invitation>,
    /// Limits the results of long queries that are not yet counted as a client's output.
    pub(crate) pages: Arc<tokio::sync::Semaphore>,
    /// Runs long queries one at a time.
    pub(crate) scans: ScanQueue,
    lookups: queries::Lookups,
    /// Serves the HTTP API and the console over this protocol.
    pub(crate) web: Option<Arc<Web>>,
    /// The clock used to compute how long locks have been held or awaited. Without a clock,
    /// durations are measured up to the timestamp of the latest log entry, which can be hours old
    /// in an idle cluster.
    pub(crate) clock: Option<Arc<dyn Clock>>,
}

impl Native {
    /// Creates a native front end with the default timeouts. `ttl_max` is the maximum session TTL.
    #[must_use]
    pub fn new(node: NodeHandle, ttl_max: Duration) -> Self {
        Self {
            node,
            ttl_ms_max: u32::try_from(ttl_max.as_millis()).unwrap_or(u32::MAX),
            idle_timeout: IDLE_TIMEOUT,
            frame_timeout: FRAME_TIMEOUT,
            stopping: watch::Sender::new(false),
            metrics: Arc::default(),
            defers_to_etcd_auth: false,
            key_bytes_max: None,
            pages: Arc::new(tokio::sync::Semaphore::new(crate::net::limits::PAGES_IN_FLIGHT_MAX)),
            enforcement: Enforcement::Off,
            access_log: Arc::default(),
            invitation: Arc::default(),
            scans: ScanQueue::default(),
            lookups: queries::Lookups::default(),
            web: None,
            clock: None,
        }
    }

    /// Sets the clock used to compute how long locks have been held or awaited.
    pub(crate) fn with_clock(self, clock: &Arc<dyn Clock>) -> Self {
        Self { clock: Some(Arc::clone(clock)), ..self }
    }

    /// Sets how the access rules are enforced.
    #[must_use]
    pub fn with_enforcement(self, enforcement: Enforcement) -> Self {
        Self { enforcement, ..self }
    }

    /// Serves a client connection. Dropping the future closes the connection.
    pub async fn serve<S>(&self, stream: S)
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        self.serve_as(stream, Vec::new()).await;
    }

    /// Serves a client like [`Native::serve`]. `ids` are the client identities that were
    /// authenticated by the transport layer.
    pub async fn serve_as<S>(&self, stream: S, ids: Vec<Identity>)
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        self.serve_from_handshake(stream, BytesMut::new(), deadline, ids).await;
    }

    /// Sends a goodbye message on every connection and closes it, so that clients reconnect
    /// elsewhere.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }
}

impl Frontend for Native {
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()> {
        let Connection { stream, input, deadline, mut identities, address } = connection;
        identities.extend(address.map(|at| Identity::new(ADDRESS_SCHEME, &at.to_string())));
        Box::pin(
            async move { self.serve_from_handshake(stream, input, deadline, identities).await },
        )
    }

    fn stop(&self) {
        Self::stop(self);
    }

    fn rejection(&self, reason: &str, _input: &[u8]) -> BytesMut {
        let body = Some(Body::Goodbye(wire::Goodbye { message: reason.to_owned() }));
        let mut bytes = BytesMut::new();
        wire::greet(&mut bytes);
        wire::encode(&wire::Response { id: 0, body }, RESPONSE_BYTES_MAX, &mut bytes)
            .expect("a goodbye message fits in a frame");
        bytes
    }
}

impl std::fmt::Debug for Native {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Native")
    }
}

pub(crate) use access::Invitation;
