//! HTTP on the native port: health, readiness, metrics, the version, and the routes of other
//! modules.
//!
//! HTTP runs on a dedicated thread and runtime, so that slow or numerous scrapers do not delay the
//! node. The node's thread reads a connection's first bytes, then passes them and the socket to the
//! HTTP thread.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use axum::Router;
use bytes::BytesMut;
use tokio::sync::{mpsc, oneshot, watch};

use crate::auth::identity::Identity;
use crate::inspect::{JobMetrics, ProblemMetrics};
use crate::net::client_memory::ClientMemory;
use crate::net::connections::Admission;
use crate::net::socket::Stream;
use crate::scans::ScanQueue;
use crate::telemetry::metrics::Metrics;

mod connection;
mod health;
pub(crate) mod host_names;
pub(crate) mod http2;
mod memory;
pub(crate) mod messages;
mod routes;
mod rules;
mod serve;
pub(crate) mod streamed;

pub(crate) use connection::TimeoutExemptions;
use connection::{DetachedStream, HandedOver};
pub(crate) use health::readiness;
pub(crate) use memory::metered_body;
use memory::{EVICTION_REASON, header_bytes};
pub(crate) use routes::json;
use routes::{AppState, router};
pub(crate) use rules::{Client, Rules};
use serve::{Routers, serve};

/// The response sent when a client starts with HTTP/2, as gRPC clients do, but the etcd API is
/// disabled.
pub(crate) const HTTP2_REJECTION: &[u8] = b"HTTP/1.1 505 HTTP Version Not Supported\r\n\
    Content-Type: text/plain\r\nConnection: close\r\nContent-Length: 109\r\n\r\n\
    This server speaks HTTP/1.1 and Lockkeeper's native protocol here. For etcd's clients, start \
    it with --etcd.\n";

/// Encodes a 403 response for a rejected connection.
pub(crate) fn rejection(reason: &str) -> BytesMut {
    let length = reason.len() + 1;
    let response = format!(
        "HTTP/1.1 403 Forbidden\r\nContent-Type: text/plain; charset=utf-8\r\n\
         Connection: close\r\nContent-Length: {length}\r\n\r\n{reason}\n"
    );
    BytesMut::from(&*response)
}

/// Capacity of the queue that passes connections to the HTTP thread. When the queue is full, new
/// connections wait on the node's thread.
const QUEUED_MAX: usize = 128;

/// Hands connections to the HTTP thread.
#[derive(Clone, Debug)]
pub(crate) struct Handle {
    sender: mpsc::Sender<HandedOver>,
    pub(crate) runtime: tokio::runtime::Handle,
}

impl Handle {
    /// Passes a connection to the HTTP thread, together with the bytes already read from it.
    pub(crate) async fn hand_over(
        &self,
        stream: Stream,
        read: BytesMut,
        identities: Vec<Identity>,
        has_api: bool,
        admission: Admission,
    ) {
        let stream = match stream {
            Stream::Tcp(stream) => stream.into_std().map(DetachedStream::Tcp),
            stream => Ok(DetachedStream::Other(stream)),
        };
        if let Ok(stream) = stream {
            // Sending fails only after the HTTP thread has exited.
            let _ =
                self.sender.send(HandedOver { stream, read, identities, has_api, admission }).await;
        }
    }
}

/// The HTTP routes contributed by the front ends.
pub(crate) struct Pages {
    /// Routes that require read permission.
    pub(crate) checked: Router,
    /// Routes that perform their own authorization.
    pub(crate) api: Router,
    /// The routes of the HTTP API and the console, which also perform their own authorization.
    pub(crate) web: Router,
    /// Adds the middleware that all routes of a client port need.
    pub(crate) guard: fn(Router) -> Router,
    /// Additional fields of the `/version` response.
    pub(crate) versions: Vec<(&'static str, &'static str)>,
}

/// Starts the HTTP thread. Each request must be received and handled within `request_timeout`.
///
/// The thread closes its connections and exits when `stopping` becomes true or its sender is
/// dropped. The returned receiver completes once the thread has released the node. The returned
/// router is for HTTP/2 requests, which this thread does not serve.
///
/// # Errors
///
/// Fails if the thread cannot be spawned.
pub(crate) fn start(
    rules: Rules,
    metrics: Arc<Metrics>,
    problems: ProblemMetrics,
    memory: Arc<ClientMemory>,
    pages: Pages,
    request_timeout: Duration,
    mut stopping: watch::Receiver<bool>,
) -> io::Result<(Handle, oneshot::Receiver<()>, Router)> {
    let (ended, has_ended) = oneshot::channel();
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (scrapes, handle) =
        (ScanQueue::default(), Handle { sender, runtime: runtime.handle().clone() });
    let guard = pages.guard;
    let api = pages.api.clone().merge(pages.web.clone());
    let state = AppState {
        node: rules.node.clone(),
        jobs: Arc::new(JobMetrics::new(&metrics.job_runs)),
        metrics,
        problems,
        scrapes,
        runtime: handle.runtime.clone(),
    };
    let without_api = router(state, pages, rules);
    let router = guard(without_api.clone().merge(api));
    let routers = Routers { with_api: router.clone(), without_api };
    thread::Builder::new().name("http".to_owned()).spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                () = serve(receiver, &memory, request_timeout, routers) => {}
                _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
            }
        });
        drop(runtime);
        let _ = ended.send(());
    })?;
    Ok((handle, has_ended, router))
}
