//! HTTP on the native port: health, readiness, metrics, the version, and the routes of other
//! modules.
//!
//! HTTP runs on a dedicated thread and runtime, so that slow or numerous scrapers do not delay the
//! node. The node's thread reads a connection's first bytes, then passes them and the socket to the
//! HTTP thread.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, Request, StatusCode, Uri, header};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::stream::{Stream as FutureStream, StreamExt, iter};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use lockkeeper_node::{NodeHandle, Unavailable};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::auth::identity::Identity;
use crate::inspect::Inspector;
use crate::net::call_memory::{CallMemory, ConnectionMemory, Exhausted, Urgency};
use crate::net::client_memory::ClientMemory;
use crate::net::connections::Admission;
use crate::net::limits::{HEALTH_CHECK_TIMEOUT, HTTP_HEADER_BYTES_MAX};
use crate::net::socket::{Stream, linger};
use crate::scans::ScanQueue;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::prometheus_text;
use crate::web::http::same_origin;

pub(crate) mod host_names;
pub(crate) mod http2;
pub(crate) mod messages;
mod rules;
pub(crate) mod streamed;

pub(crate) use rules::{Client, Rules};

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

/// How long an HTTP connection may be idle between two requests.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long a scrape waits for the number of problems.
const ANALYSIS_TIMEOUT: Duration = Duration::from_secs(1);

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
#[derive(Default)]
pub(crate) struct Pages {
    /// Routes that require read permission.
    pub(crate) checked: Router,
    /// Routes that perform their own authorization.
    pub(crate) api: Router,
    /// The routes of the HTTP API and the console, which also perform their own authorization.
    pub(crate) web: Router,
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
    let api = pages.api.clone().merge(pages.web.clone());
    let state =
        AppState { node: rules.node.clone(), metrics, scrapes, runtime: handle.runtime.clone() };
    let without_api = router(state, pages, rules);
    let router = without_api.clone().merge(api).layer(from_fn(same_origin));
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

/// The routes for client ports, and for ports that serve only health checks and metrics.
struct Routers {
    with_api: Router,
    without_api: Router,
}

/// Serves each connection in a task.
async fn serve(
    mut receiver: mpsc::Receiver<HandedOver>,
    memory: &Arc<ClientMemory>,
    request_timeout: Duration,
    routers: Routers,
) {
    while let Some(mut handed_over) = receiver.recv().await {
        let mut http = http1::Builder::new();
        // Simple health checkers half-close after sending a GET. For other methods, a half-close
        // means that the client has cancelled the request.
        let may_half_close = handed_over.read.starts_with(b"GET ");
        // The mode applies to the whole connection, so API calls must not follow such a request.
        http.half_close(may_half_close).keep_alive(!may_half_close || !handed_over.has_api);
        http.max_buf_size(HTTP_HEADER_BYTES_MAX);
        let client = Client(std::mem::take(&mut handed_over.identities).into());
        let router = if handed_over.has_api { &routers.with_api } else { &routers.without_api };
        let Ok(connection) = Connection::new(handed_over, request_timeout) else { continue };
        let memory = ConnectionMemory::new(memory);
        tokio::spawn(serve_connection(http, connection, router.clone(), memory, client));
    }
}

/// Serves an HTTP/1 connection. Each request has a [`CallMemory`] extension.
async fn serve_connection(
    http: http1::Builder,
    mut connection: Connection,
    router: Router,
    memory: ConnectionMemory,
    identity: Client,
) {
    let (client, exemptions) = (identity.address(), Arc::clone(&connection.exemptions));
    // Requests are served one at a time, so they can share an account. The first account of a
    // connection is always within its allowance.
    let Ok(call) = memory.open(0, Urgency::Normal) else { return };
    let router = TowerToHyperService::new(router);
    let may_leave_input = &AtomicBool::new(false);
    let service = service_fn(|mut request: Request<Incoming>| {
        // A layer would copy every route for each connection.
        request.extensions_mut().insert(identity.clone());
        request.extensions_mut().insert(Arc::clone(&exemptions));
        request.extensions_mut().insert(call.clone());
        let has_body = !request.body().is_end_stream();
        let (response, call) = (router.call(request), call.clone());
        async move {
            let response = counted(response.await?, call).await;
            may_leave_input.store(has_body && !response.status().is_success(), Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        }
    });
    let served = tokio::select! {
        served = http.serve_connection(TokioIo::new(&mut connection), service) => served,
        () = call.evicted() => {
            return memory.log().warn("HTTP connection evicted", &client, &EVICTION_REASON);
        }
    };
    if let Some(reason) = connection.timeout_reason {
        memory.log().warn("HTTP connection timed out", &client, &reason);
    } else if let Some(error) = served.err().filter(hyper::Error::is_parse) {
        memory.log().warn("HTTP connection closed", &client, &error);
    } else if may_leave_input.load(Ordering::Relaxed) {
        // The client may still be sending the body of a rejected request.
        linger(&mut connection.stream).await;
    }
}

/// Counts a large, complete response body, such as a dump of all sessions, toward the memory limit.
/// Streamed bodies are counted by their handlers.
async fn counted(response: Response, memory: CallMemory) -> Response {
    const UNCOUNTED_BYTES_MAX: u64 = 256 << 10;
    if response.body().size_hint().exact().is_none_or(|length| length <= UNCOUNTED_BYTES_MAX) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Some(charge) = memory.try_reserve(bytes.len()) else {
        return (StatusCode::SERVICE_UNAVAILABLE, Exhausted.to_string()).into_response();
    };
    head.headers.insert(header::CONTENT_LENGTH, bytes.len().into());
    Response::from_parts(head, metered_body(iter([charge.attach(bytes.into())]), memory))
}

/// Why the server ends a call to release its memory.
const EVICTION_REASON: &str =
    "the client stopped reading its responses, and `client_bytes_max` has been reached";

/// Estimates the memory used by the head of a request.
fn header_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
    const ENTRY_BYTES: usize = 128;
    let entries = headers.iter().map(|(name, it)| ENTRY_BYTES + name.as_str().len() + it.len());
    entries.sum::<usize>() + uri.path_and_query().map_or(0, |path| path.as_str().len())
}

/// Builds a response body that reports the client's progress to `memory`. The body is sent in small
/// parts, because `hyper` may copy each part into a buffer that is not counted.
pub(crate) fn metered_body(
    messages: impl FutureStream<Item = Bytes> + Send + 'static,
    memory: CallMemory,
) -> Body {
    const PART_BYTES: usize = 32 << 10;
    let parts = messages.flat_map(|mut rest| {
        iter(std::iter::from_fn(move || {
            (!rest.is_empty()).then(|| rest.split_to(rest.len().min(PART_BYTES)))
        }))
    });
    Body::from_stream(parts.map(move |part| {
        memory.note_progress();
        Ok::<_, Infallible>(part)
    }))
}

/// The state of the request handlers.
#[derive(Clone)]
struct AppState {
    node: NodeHandle,
    metrics: Arc<Metrics>,
    /// Serializes metric scrapes on a blocking thread, so that they do not delay health checks.
    scrapes: ScanQueue,
    /// The HTTP thread's runtime. The handlers of HTTP/2 requests run on the node's thread.
    runtime: tokio::runtime::Handle,
}

/// Builds the HTTP router. Routes require read permission unless they are listed as public.
fn router(state: AppState, pages: Pages, rules: Rules) -> Router {
    let version = version_json(&pages.versions);
    let open = Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/livez/serializable_read", get(livez))
        .route("/readyz/linearizable_read", get(readyz))
        .route("/health", get(health_json))
        .route("/version", get(async || json(StatusCode::OK, version)))
        .fallback(not_found);
    let checked = Router::new().route("/metrics", get(metrics)).with_state(state.clone());
    let checked = checked.merge(pages.checked).route_layer(from_fn_with_state(rules, rules::check));
    open.with_state(state).merge(checked)
}

async fn livez(RawQuery(query): RawQuery) -> String {
    ok(query.as_deref(), &["serializable_read"])
}

/// Formats a successful health response. As in etcd, `?verbose` adds one line per check.
fn ok(query: Option<&str>, checks: &[&str]) -> String {
    let is_verbose = query.is_some_and(|query| query.split('&').any(|it| it == "verbose"));
    let checks = checks.iter().filter(|_| is_verbose);
    checks.map(|check| format!("[+]{check} ok\n")).chain(["ok\n".to_owned()]).collect()
}

/// Handles `/readyz`: reports whether clients can be served, and the reason if not.
async fn readyz(State(state): State<AppState>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    readiness(state.metrics.problems.inspector(), query.as_deref())
}

/// Returns the status and body of a `/readyz` response.
pub(crate) fn readiness(inspector: &Inspector, query: Option<&str>) -> (StatusCode, String) {
    let (node, status) = (inspector.node(), inspector.node().status());
    if let Some(what) = inspector.expired_certificate() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{what}\n"));
    }
    if status.takes_locks() {
        return match node.defect().filter(|defect| defect.prevents_readiness()) {
            Some(defect) => {
                (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", defect.description()))
            }
            None => (StatusCode::OK, ok(query, &["linearizable_read"])),
        };
    }
    if let Some(reason) = status.refusal {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    }
    if let Some(what) = status.waits_for {
        let reason = Unavailable::Waiting { what };
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    }
    if *node.cut_off().borrow() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", Unavailable::CutOff));
    }
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    let of = u32::try_from(voters).unwrap_or(u32::MAX);
    let reason = Unavailable::NoQuorum { reached: status.voters_reached, of };
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

/// Handles `/health`: reports readiness in etcd's JSON format.
async fn health_json(State(state): State<AppState>, RawQuery(query): RawQuery) -> Response {
    let has = |option| query.as_ref().is_some_and(|query| query.split('&').any(|it| it == option));
    let has_alarm = state.node.query(|state, _| state.keys().alarms().next().is_some());
    if has_alarm && !has("exclude=NOSPACE") {
        let response = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
        return json(StatusCode::SERVICE_UNAVAILABLE, response.to_owned());
    }
    let is_fit = state.node.defect().is_none_or(|defect| !defect.prevents_readiness());
    // Liveness probes pass this parameter, because a restart would not restore the quorum.
    let is_ready = has("serializable=true") || (is_fit && state.node.status().takes_locks());
    let code = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(code, format!("{{\"health\":\"{is_ready}\"}}\n"))
}

fn version_json(others: &[(&str, &str)]) -> String {
    let versions = [("lockkeeper", env!("CARGO_PKG_VERSION"))];
    let versions = versions.iter().chain(others);
    let versions: Vec<_> = versions.map(|(of, it)| format!("\"{of}\":\"{it}\"")).collect();
    format!("{{{}}}\n", versions.join(","))
}

async fn metrics(State(state): State<AppState>, headers: HeaderMap) -> Response {
    const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let accepted = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let is_openmetrics =
        accepted.into_iter().any(|types| types.contains("application/openmetrics-text"));
    // A slow analysis must not fail the scrape, which then has the previous counts.
    let problems = state.metrics.problems.clone();
    let analysis = state.runtime.spawn(async move { problems.refresh().await });
    let _ = timeout(ANALYSIS_TIMEOUT, analysis).await;
    let scrape = state.scrapes.run(move || match is_openmetrics {
        true => state.metrics.encode(),
        false => prometheus_text::from_openmetrics(&state.metrics.encode()),
    });
    let kind = if is_openmetrics { OPENMETRICS } else { prometheus_text::CONTENT_TYPE };
    ([(header::CONTENT_TYPE, kind)], scrape.await).into_response()
}

async fn not_found() -> (StatusCode, &'static str) {
    const PATHS: &str = "not found; available paths: /livez, /readyz, /health, /metrics and \
                         /version. Client ports also serve the console at / and /api/v1\n";
    (StatusCode::NOT_FOUND, PATHS)
}

/// Builds a JSON response.
pub(crate) fn json(code: StatusCode, text: String) -> Response {
    (code, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// Counts the requests on a connection that are exempt from the request timeout.
#[derive(Debug, Default)]
pub(crate) struct TimeoutExemptions(AtomicUsize);

/// Suspends a connection's request timeout until dropped.
pub(crate) struct TimeoutExemption(Arc<TimeoutExemptions>);

impl TimeoutExemptions {
    pub(crate) fn wait(exemptions: &Arc<Self>) -> TimeoutExemption {
        exemptions.0.fetch_add(1, Ordering::Relaxed);
        TimeoutExemption(Arc::clone(exemptions))
    }
}

impl Drop for TimeoutExemption {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection that the node's thread has passed to the HTTP thread.
struct HandedOver {
    /// Whether the connection may also use the front ends' HTTP APIs.
    has_api: bool,
    stream: DetachedStream,
    read: BytesMut,
    /// The client identities that were authenticated by the transport layer.
    identities: Vec<Identity>,
    admission: Admission,
}

/// A stream that is being moved from the node's runtime to the HTTP runtime.
enum DetachedStream {
    Tcp(std::net::TcpStream),
    /// A stream that stays registered with the node's runtime, because a TLS stream cannot be
    /// detached from its socket. The node's runtime wakes the HTTP thread when the stream is ready.
    Other(Stream),
}

/// An HTTP connection. Reads first return the bytes that were consumed earlier, and then continue
/// from the socket.
///
/// The connection has a single deadline. The deadline is set when the first byte of a request
/// arrives, so a client cannot extend it by sending slowly. Writing a response resets the deadline
/// for the next request.
struct Connection {
    stream: Stream,
    read: BytesMut,
    request_timeout: Duration,
    deadline: Pin<Box<Sleep>>,
    /// Whether the client has started sending a request to which the server has not yet started
    /// responding.
    is_request_pending: bool,
    /// Set if the deadline passed during a request or a response.
    timeout_reason: Option<&'static str>,
    exemptions: Arc<TimeoutExemptions>,
    admission: Admission,
}

impl Connection {
    fn new(handed_over: HandedOver, request_timeout: Duration) -> io::Result<Self> {
        let HandedOver { stream, read, admission, .. } = handed_over;
        let stream = match stream {
            DetachedStream::Tcp(stream) => Stream::Tcp(TcpStream::from_std(stream)?),
            DetachedStream::Other(stream) => stream,
        };
        let request_timeout = match admission.is_health_check() {
            true => HEALTH_CHECK_TIMEOUT,
            false => request_timeout,
        };
        // A request has begun: its first bytes were read to detect HTTP.
        let deadline = Box::pin(sleep(request_timeout));
        let (is_request_pending, exemptions) = (true, Arc::default());
        Ok(Self {
            stream,
            read,
            request_timeout,
            deadline,
            is_request_pending,
            timeout_reason: None,
            exemptions,
            admission,
        })
    }

    fn set_deadline(&mut self, limit: Duration) {
        self.deadline.as_mut().reset(Instant::now() + limit);
    }

    fn poll_deadline<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if self.exemptions.0.load(Ordering::Relaxed) > 0 {
            return Poll::Pending;
        }
        self.deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read.has_remaining() {
            let count = self.read.len().min(buffer.remaining());
            buffer.put_slice(&self.read.split_to(count));
            if self.read.is_empty() {
                // Free the buffer, which the connection does not use again.
                self.read = BytesMut::new();
            }
            return Poll::Ready(Ok(()));
        }
        // Check before reading. Otherwise a client that always has another byte ready would never
        // time out.
        if self.is_request_pending
            && let Poll::Ready(late) = self.poll_deadline(context)
        {
            self.timeout_reason = Some("the request was not completed in time");
            return Poll::Ready(late);
        }
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(context, buffer) {
            if !self.is_request_pending {
                self.is_request_pending = true;
                let limit = self.request_timeout;
                self.set_deadline(limit);
            }
            return Poll::Ready(result);
        }
        self.poll_deadline(context)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_write(context, bytes) {
            self.is_request_pending = false;
            let is_health_check = self.admission.is_health_check();
            self.set_deadline(if is_health_check { HEALTH_CHECK_TIMEOUT } else { IDLE_MAX });
            return Poll::Ready(result);
        }
        let late = std::task::ready!(self.poll_deadline(context));
        self.timeout_reason = Some("the client stopped reading the response");
        Poll::Ready(late)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
