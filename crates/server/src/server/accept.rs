//! Accepts connections, applies the limits, and passes them to their front ends.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_core::SUPER_SCHEME;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::auth::AccessLog;
use crate::auth::identity::Identity;
use crate::frontend::{Connection, Frontend};
use crate::http;
use crate::net::connections::{AddressLimit, Admission, Connections};
use crate::net::limits::{CLOSE_TIMEOUT, HEALTH_CHECK_TIMEOUT, TLS_HANDSHAKE_TIMEOUT};
use crate::net::socket::{FirstBytes, Listener, Stream, detect, linger, read_some};
use crate::net::tls;
use crate::time_slices::TimeSlices;

/// State shared by all listeners of a server.
pub(crate) struct Acceptor {
    pub(crate) connections: Arc<Connections>,
    pub(crate) http: http::Handle,
    /// Timeout for a client's protocol handshake.
    pub(crate) handshake_timeout: Duration,
    /// Whether the server accepts connections. It becomes false when the server stops.
    pub(crate) is_accepting: watch::Sender<bool>,
    slices: TimeSlices,
}

impl Acceptor {
    pub(crate) fn new(
        connections: Arc<Connections>,
        http: http::Handle,
        handshake_timeout: Duration,
    ) -> Self {
        let (is_accepting, slices) = (watch::Sender::new(true), TimeSlices::default());
        Self { connections, http, handshake_timeout, is_accepting, slices }
    }
}

/// Determines how the connections of one listener are handled.
pub(crate) struct Route {
    pub(crate) frontend: Arc<dyn Frontend>,
    pub(crate) has_http: bool,
    /// Whether the listener serves the client API. If false, it serves only health checks and
    /// metrics.
    pub(crate) has_api: bool,
    /// The front end for HTTP/2 connections, if the listener serves HTTP.
    pub(crate) http2: Option<Arc<dyn Frontend>>,
    /// Whether this is the admin socket.
    pub(crate) is_admin: bool,
    /// Performs TLS handshakes, if the listener uses TLS.
    pub(crate) tls: Option<tls::Acceptor>,
    pub(crate) plain: Plain,
    /// Records clients that still connect without TLS.
    pub(crate) log: Arc<AccessLog>,
    pub(crate) address_limit: Option<AddressLimit>,
}

/// Which clients may connect without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plain {
    Allowed,
    /// Clients on this machine.
    Loopback,
    Denied,
}

impl Plain {
    fn admits(self, address: Option<SocketAddr>) -> bool {
        match self {
            Self::Allowed => true,
            Self::Loopback => address.is_none_or(|it| it.ip().to_canonical().is_loopback()),
            Self::Denied => false,
        }
    }
}

/// The error sent to a plaintext client when TLS is required. Clients recognize it by
/// [`TLS_REQUIRED_HINT`](lockkeeper_wire::native::TLS_REQUIRED_HINT).
const NEEDS_TLS: &str = "this server requires TLS for remote clients: use a URL with an access \
                         token (lockkeeper://lk1_…@host) or a CA certificate \
                         (lockkeeper://host?tls=ca.pem), or use https";

/// Accepts connections until the server stops.
pub(crate) async fn run(listener: Listener, route: Arc<Route>, acceptor: Arc<Acceptor>) {
    /// Delay after a failed `accept` call. Retrying immediately would cause a busy loop while file
    /// descriptors or memory are exhausted.
    const PAUSE: Duration = Duration::from_millis(100);

    let mut is_accepting = acceptor.is_accepting.subscribe();
    loop {
        let accepted = tokio::select! {
            _ = is_accepting.wait_for(|is_accepting| !is_accepting) => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, address)) => admit(stream, address, &route, &acceptor),
            Err(error) => {
                tracing::warn!(%listener, %error, "failed to accept a connection");
                sleep(PAUSE).await;
            }
        }
    }
}

fn admit(
    stream: Stream,
    address: Option<SocketAddr>,
    route: &Arc<Route>,
    acceptor: &Arc<Acceptor>,
) {
    let Some(mut admission) = acceptor.connections.admit() else {
        return handle_full(stream, address, route, acceptor);
    };
    if let (Some(limit), Some(address)) = (&route.address_limit, address) {
        let Some(slot) = limit.admit(address.ip()) else { return };
        admission = admission.with(slot);
    }
    let served = serve(stream, address, admission, Arc::clone(route), Arc::clone(acceptor));
    acceptor.slices.clone().spawn(served);
}

/// Handles a connection that exceeds the connection limit. On an HTTP listener, the connection may
/// be a health check. Health checks must succeed, because a server at its connection limit is still
/// healthy.
fn handle_full(
    stream: Stream,
    address: Option<SocketAddr>,
    route: &Arc<Route>,
    acceptor: &Arc<Acceptor>,
) {
    if route.has_http
        && let Some(admission) = acceptor.connections.admit_health_check()
    {
        let (route, acceptor) = (Arc::clone(route), Arc::clone(acceptor));
        tokio::spawn(serve_health_check(stream, address, admission, route, acceptor));
        return;
    }
    acceptor.connections.rejected();
    let message = rejection(route, acceptor);
    // Sending the error over TLS would require a handshake.
    if route.tls.is_none() && !message.is_empty() {
        // This write never blocks, so a connection flood is cheap to reject.
        stream.write_last(&message);
    }
}

/// Encodes the error that tells a client that the server has reached its connection limit.
fn rejection(route: &Route, acceptor: &Acceptor) -> BytesMut {
    let connections_max = acceptor.connections.max();
    let reason = format!(
        "this server has reached its limit of {connections_max} connections; try another \
                 server, or retry later"
    );
    route.frontend.rejection(&reason, &[])
}

/// Passes a connection to the front end, or to the HTTP thread if it begins with HTTP.
async fn serve(
    stream: Stream,
    address: Option<SocketAddr>,
    admission: Admission,
    route: Arc<Route>,
    acceptor: Arc<Acceptor>,
) {
    let deadline = Instant::now() + acceptor.handshake_timeout;
    if let Err(error) = stream.set_options() {
        return tracing::debug!(?address, %error, "connection closed before it was served");
    }
    let Some((mut stream, identities)) = secure(stream, address, &route, deadline).await else {
        return;
    };
    let mut input = BytesMut::new();
    let first_bytes = match route.has_http {
        true => read_first_bytes(&mut stream, &mut input, deadline).await,
        false => Some(FirstBytes::Other),
    };
    let Some(first_bytes) = first_bytes else {
        return tracing::debug!(
            ?address,
            "connection closed: timed out waiting for the first request"
        );
    };
    let identities = match identities {
        Ok(identities) => identities,
        Err(reason) => {
            if input.is_empty() {
                // A timeout or read error affects only this client.
                let _ = timeout_at(deadline, read_some(&mut stream, &mut input)).await;
            }
            let response = match first_bytes {
                FirstBytes::Other => route.frontend.rejection(&reason, &input),
                FirstBytes::Http | FirstBytes::Http2 => http::rejection(&reason),
            };
            return dismiss(stream, &response).await;
        }
    };
    let frontend = match first_bytes {
        FirstBytes::Http => {
            return acceptor
                .http
                .hand_over(stream, input, identities, route.has_api, admission)
                .await;
        }
        _ if !route.has_api => {
            return dismiss(
                stream,
                &http::rejection("this port serves only health checks and metrics"),
            )
            .await;
        }
        FirstBytes::Http2 => match &route.http2 {
            Some(frontend) => frontend,
            None => {
                tracing::info!(
                    ?address,
                    "gRPC connection rejected: start the server with --etcd to serve etcd clients"
                );
                return dismiss(stream, http::HTTP2_REJECTION).await;
            }
        },
        FirstBytes::Other => &route.frontend,
    };
    let connection = Connection { stream, address, input, deadline, identities };
    Arc::clone(frontend).serve(connection).await;
    drop(admission);
}

/// Performs the TLS handshake if the connection starts with one. Returns the client's identities,
/// or the reason for rejecting the client.
async fn secure(
    stream: Stream,
    address: Option<SocketAddr>,
    route: &Route,
    deadline: Instant,
) -> Option<(Stream, Result<Vec<Identity>, String>)> {
    if let Stream::Unix(socket) = &stream {
        let identities = local_identities(socket, route.is_admin);
        return Some((stream, Ok(identities)));
    }
    let (Some(tls), Some(address), Stream::Tcp(socket)) = (&route.tls, address, &stream) else {
        return Some((stream, Ok(Vec::new())));
    };
    if route.plain != Plain::Denied {
        // Peeking leaves the byte for the TLS handshake or the front end to read.
        let first = timeout_at(deadline, peek(socket)).await.ok()?.ok()?;
        if first != tls::FIRST_BYTE {
            let identities = match route.plain.admits(Some(address)) {
                true if Plain::Loopback.admits(Some(address)) => Ok(Vec::new()),
                true => {
                    route.log.accepted_without_tls(address.ip());
                    Ok(Vec::new())
                }
                false => {
                    tracing::info!(%address, "client without TLS rejected");
                    Err(NEEDS_TLS.to_owned())
                }
            };
            return Some((stream, identities));
        }
    }
    let Stream::Tcp(socket) = stream else { return None };
    // On HTTP listeners, one deadline covers everything before the first request.
    let deadline = if route.has_http { deadline } else { Instant::now() + TLS_HANDSHAKE_TIMEOUT };
    let (stream, identities) = tls.accept(socket, address, deadline).await?;
    Some((Stream::Tls(stream), identities))
}

/// Identifies a Unix socket client from its peer credentials. On the admin socket, root and the
/// server's own user have full access.
fn local_identities(socket: &UnixStream, is_admin: bool) -> Vec<Identity> {
    let Ok(peer) = socket.peer_cred() else { return Vec::new() };
    let is_own = peer.uid() == 0 || peer.uid() == rustix::process::geteuid().as_raw();
    let administrator = (is_admin && is_own).then(|| Identity::new(SUPER_SCHEME, "local"));
    [Identity::new("uid", &peer.uid().to_string())].into_iter().chain(administrator).collect()
}

async fn peek(socket: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Reads enough bytes to detect whether the connection uses HTTP. Returns `None` on end of stream
/// or timeout.
async fn read_first_bytes(
    stream: &mut Stream,
    input: &mut BytesMut,
    deadline: Instant,
) -> Option<FirstBytes> {
    loop {
        if let Some(detected) = detect(input) {
            return Some(detected);
        }
        let read = timeout_at(deadline, read_some(stream, input)).await;
        read.ok()?.ok().filter(|read| *read > 0)?;
    }
}

async fn serve_health_check(
    stream: Stream,
    address: Option<SocketAddr>,
    admission: Admission,
    route: Arc<Route>,
    acceptor: Arc<Acceptor>,
) {
    let mut input = BytesMut::new();
    let deadline = Instant::now() + HEALTH_CHECK_TIMEOUT;
    let Some((mut stream, identities)) = secure(stream, address, &route, deadline).await else {
        return;
    };
    match read_first_bytes(&mut stream, &mut input, deadline).await {
        Some(FirstBytes::Http) if identities.is_ok() => {
            let identities = identities.unwrap_or_default();
            acceptor.http.hand_over(stream, input, identities, route.has_api, admission).await;
        }
        _ => {
            acceptor.connections.rejected();
            dismiss(stream, &rejection(&route, &acceptor)).await;
        }
    }
}

/// Sends a final message, and waits briefly for the client to read it.
async fn dismiss(mut stream: Stream, message: &[u8]) {
    let sent = async {
        stream.write_all(message).await?;
        stream.shutdown().await
    };
    if timeout(CLOSE_TIMEOUT, sent).await.is_ok_and(|sent| sent.is_ok()) {
        linger(&mut stream).await;
    }
}
