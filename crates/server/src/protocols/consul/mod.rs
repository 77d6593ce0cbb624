//! The front end for Consul's HTTP API for locks (`docs/reference/consul-api.md`).
//!
//! Each connection is one task on the node's thread. A write goes through the log as one command. A
//! read uses a cheap copy of the store, taken after a linearizable read.
//!
//! # Guarantees
//!
//! - A response is sent only after its command has committed, and a renewal only after a quorum has
//!   confirmed it. Errors use Consul's status codes and messages.
//! - A blocking query is woken by every change of its result, and by no write to other keys.
//! - Connections, request bodies and unread responses count toward `client_bytes_max`.

mod access;
mod blocking;
mod call;
mod cluster;
mod duration;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod json;
mod kv;
mod prefix;
mod response;
mod routes;
mod session;
#[cfg(test)]
mod tests;
mod txn;

use std::convert::Infallible;
use std::fmt;
use std::io::Cursor;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use lockkeeper_node::{BoxFuture, ClientConnection, NodeConfig, NodeHandle, Random};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use self::blocking::Wakeups;
use self::call::Peer;
use crate::auth::identity::Identity;
use crate::auth::{ADDRESS_SCHEME, AccessLog, Caller, Enforcement};
use crate::config::consul::ConsulSettings;
use crate::config::listeners::Service;
use crate::frontend::{Connection, Context, Frontend, Protocol};
use crate::http::host_names::HostNames;
use crate::net::call_memory::{ConnectionMemory, Urgency};
use crate::net::client_memory::ClientMemory;
use crate::net::limits::{CLOSE_TIMEOUT, HTTP_HEADER_BYTES_MAX};
use crate::net::socket::linger;
use crate::scans::SizedQueues;

/// The Consul API's entry in [`PROTOCOLS`](crate::protocols::PROTOCOLS).
pub(crate) const PROTOCOL: Protocol = Protocol { service: Some(Service::Consul), start };

/// How long a client may take to start and finish the head of its next request. Go clients close
/// idle connections after 90 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The memory that `hyper` uses for the buffers of a connection.
const BUFFER_BYTES: usize = 16 << 10;

fn start(context: &Context<'_>) -> Arc<dyn Frontend> {
    let Context { config, node, random, access_log, metrics, .. } = context;
    Arc::new(Consul {
        enforcement: config.enforcement(),
        host_names: HostNames::of(config),
        access_log: Arc::clone(access_log),
        memory: Arc::clone(&metrics.memory),
        ..Consul::new((*node).clone(), &config.node, config.consul.clone(), Arc::clone(random))
    })
}

/// The Consul front end.
pub struct Consul {
    /// The node's ID.
    id: u64,
    settings: ConsulSettings,
    ttl_max: Duration,
    node: NodeHandle,
    random: Arc<dyn Random>,
    enforcement: Enforcement,
    host_names: HostNames,
    access_log: Arc<AccessLog>,
    memory: Arc<ClientMemory>,
    wakeups: Arc<Wakeups>,
    /// Paces the queries that one change wakes together.
    fan_out: Semaphore,
    converting: SizedQueues,
    stopping: watch::Sender<bool>,
}

impl fmt::Debug for Consul {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consul").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Consul {
    /// Creates a Consul front end for a node, with access control disabled.
    #[must_use]
    pub fn new(
        node: NodeHandle,
        config: &NodeConfig,
        settings: ConsulSettings,
        random: Arc<dyn Random>,
    ) -> Self {
        Self {
            id: config.id,
            settings,
            ttl_max: config.ttl_max,
            node,
            random,
            enforcement: Enforcement::Off,
            host_names: HostNames::default(),
            access_log: Arc::default(),
            memory: Arc::default(),
            wakeups: Arc::default(),
            fan_out: Semaphore::new(blocking::FAN_OUT_MAX),
            converting: SizedQueues::default(),
            stopping: watch::Sender::new(false),
        }
    }

    /// Completes when the server is stopping.
    async fn stopped(&self) {
        // The sender lives as long as `self`.
        let _ = self.stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Serves a connection. `identities` are the client identities that were authenticated by the
    /// transport layer.
    pub async fn serve_stream(
        self: Arc<Self>,
        mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        address: Option<SocketAddr>,
        mut identities: Vec<Identity>,
    ) {
        identities.extend(address.map(|at| Identity::new(ADDRESS_SCHEME, &at.to_string())));
        let account = ConnectionMemory::new(&self.memory);
        // Requests are served one at a time, so they share an account, which is always granted.
        let Ok(memory) = account.open(BUFFER_BYTES, Urgency::Normal) else { return };
        let peer = Peer {
            caller: Caller::new(self.enforcement, &self.access_log, identities),
            connection: ClientConnection::new(self.node.clone()),
            address: address.map(|at| at.ip().to_string()).unwrap_or_default(),
            consul: self,
            memory,
        };
        let service = service_fn(|request| {
            let response = Box::pin(routes::respond(&peer, request));
            async move { Ok::<_, Infallible>(response.await) }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        http.max_buf_size(HTTP_HEADER_BYTES_MAX).title_case_headers(true);
        let served = {
            let mut served =
                std::pin::pin!(http.serve_connection(TokioIo::new(&mut stream), service));
            tokio::select! {
                biased;
                served = &mut served => served.is_ok(),
                () = peer.memory.evicted() => {
                    let reason = "the client stopped reading, and `client_bytes_max` is reached";
                    account.log().warn("Consul connection evicted", &peer.address, &reason);
                    false
                }
                () = peer.consul.stopped() => {
                    served.as_mut().graceful_shutdown();
                    let _ = timeout(CLOSE_TIMEOUT, served).await;
                    false
                }
            }
        };
        if served {
            // The client may still be sending the body of a rejected request.
            linger(&mut stream).await;
        }
    }
}

impl Frontend for Consul {
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()> {
        let Connection { stream, input, identities, address, .. } = connection;
        let (reader, writer) = tokio::io::split(stream);
        let stream = tokio::io::join(Cursor::new(input).chain(reader), writer);
        Box::pin(self.serve_stream(stream, address, identities))
    }

    fn stop(&self) {
        self.stopping.send_replace(true);
    }

    fn rejection(&self, reason: &str, _input: &[u8]) -> BytesMut {
        crate::http::rejection(reason)
    }
}
