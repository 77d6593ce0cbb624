//! TLS for connections between servers.
//!
//! This module wraps another [`Transport`], so the node is unaware of TLS. Both sides must present
//! a server certificate. Client certificates from the same CA are rejected, as are plaintext
//! connections. The exception is the `insecure` setting, used while a cluster migrates to TLS: it
//! allows both TLS and plaintext, and tries TLS first.
//!
//! As in the node's own handshake, the number of unauthenticated connections is limited, and each
//! is closed after a few seconds.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use lockkeeper_node::{BoxFuture, PeerStream, Transport, TransportListener, refusal_without_tls};
use lockkeeper_tls::{explain, is_plain_answer};
use lockkeeper_wire::HostPort;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::socket::linger;
use super::tls::{self, PeerSource, TlsThread};

/// Maximum number of concurrent inbound TLS handshakes. At the limit, a new connection causes the
/// oldest handshake to be aborted.
const HANDSHAKES_MAX: usize = 128;

/// Timeout for an inbound peer's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of distinct handshake failures to remember. A remembered failure is not logged
/// again.
const LOGGED_MAX: usize = 64;

const NO_PEER_NAME: &str = "server certificates cannot be distinguished from client certificates: \
    set `tls_peer_name` to a name that only server certificates contain";

/// A peer transport that uses TLS.
#[derive(Clone)]
pub(crate) struct TlsPeerTransport {
    inner: Arc<dyn Transport>,
    shared: Arc<Shared>,
}

struct Shared {
    tls: PeerSource,
    thread: Arc<TlsThread>,
    /// Whether peers may also connect without TLS.
    is_plain_allowed: bool,
    logged: Mutex<VecDeque<(String, String)>>,
}

impl TlsPeerTransport {
    pub(crate) fn new(
        inner: Arc<dyn Transport>,
        tls: PeerSource,
        thread: Arc<TlsThread>,
        is_plain_allowed: bool,
    ) -> Self {
        let logged = Mutex::default();
        Self { inner, shared: Arc::new(Shared { tls, thread, is_plain_allowed, logged }) }
    }
}

impl Transport for TlsPeerTransport {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let stream = self.inner.connect(address).await?;
            let shared = &self.shared;
            let Some(peers) = shared.tls.now(Some(address)) else {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, NO_PEER_NAME));
            };
            let connector = TlsConnector::from(peers.connects);
            let handshaking = async move { connector.connect(peers.name, stream).await };
            match shared.thread.run_handshake(handshaking).await? {
                Ok(stream) => Ok(Box::new(Explained { first: None, stream }) as _),
                Err(error) if shared.is_plain_allowed && is_plain_answer(&error) => {
                    self.inner.connect(address).await
                }
                Err(error) => Err(explained(error)),
            }
        })
    }

    fn listen<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn TransportListener>>> {
        Box::pin(async move {
            let inner = self.inner.listen(address).await?;
            let (handshakes, order) = (JoinSet::new(), VecDeque::new());
            let shared = Arc::clone(&self.shared);
            Ok(Box::new(Listener { inner, shared, handshakes, order }) as _)
        })
    }
}

type Accepted = Option<(Box<dyn PeerStream>, String)>;

struct Listener {
    inner: Box<dyn TransportListener>,
    shared: Arc<Shared>,
    handshakes: JoinSet<Accepted>,
    /// Handles for aborting the handshakes in progress, oldest first.
    order: VecDeque<AbortHandle>,
}

impl TransportListener for Listener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn PeerStream>, String)>> {
        Box::pin(async move {
            loop {
                tokio::select! {
                    Some(ended) = self.handshakes.join_next() => {
                        if let Ok(Some(accepted)) = ended {
                            return Ok(accepted);
                        }
                    }
                    connected = self.inner.accept() => {
                        let (stream, from) = connected?;
                        self.begin(stream, from);
                    }
                }
            }
        })
    }

    fn local_address(&self) -> String {
        self.inner.local_address()
    }
}

impl Listener {
    fn begin(&mut self, stream: Box<dyn PeerStream>, from: String) {
        self.order.retain(|handshake| !handshake.is_finished());
        if self.order.len() >= HANDSHAKES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            oldest.abort();
        }
        let shared = Arc::clone(&self.shared);
        self.order.push_back(self.handshakes.spawn(async move {
            let outcome = timeout(HANDSHAKE_TIMEOUT, shared.run_handshake(stream)).await;
            match outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => Some((stream, from)),
                Err(error) => {
                    shared.log(&from, &error);
                    None
                }
            }
        }));
    }
}

impl Shared {
    async fn run_handshake(
        &self,
        mut stream: Box<dyn PeerStream>,
    ) -> io::Result<Box<dyn PeerStream>> {
        let first = stream.read_u8().await?;
        let mut stream = Explained { first: Some(first), stream };
        if first != tls::FIRST_BYTE {
            if self.is_plain_allowed {
                return Ok(Box::new(stream));
            }
            stream.write_all(&refusal_without_tls()).await?;
            stream.shutdown().await?;
            linger(&mut stream).await;
            return Err(denied(
                "the peer connected without TLS: start it with the same --tls".to_owned(),
            ));
        }
        let peers = self.tls.now(None).ok_or_else(|| denied(NO_PEER_NAME.to_owned()))?;
        let acceptor = TlsAcceptor::from(peers.accepts);
        let handshaking = async move { acceptor.accept(stream).await };
        let stream = self.thread.run_handshake(handshaking).await?.map_err(explained)?;
        Ok(Box::new(Explained { first: None, stream }))
    }

    /// Logs why a peer connection was rejected. Repeated failures are logged only once.
    fn log(&self, from: &str, error: &io::Error) {
        if error.kind() != io::ErrorKind::PermissionDenied {
            return tracing::debug!(from, %error, "peer connection closed during the TLS handshake");
        }
        let host = HostPort::parse(from).map_or(from, |it| it.host);
        let failure = (host.to_owned(), error.to_string());
        let mut logged = self.logged.lock();
        if !logged.contains(&failure) {
            tracing::warn!(from, reason = failure.1, "peer connection refused");
            if logged.len() >= LOGGED_MAX {
                logged.pop_front();
            }
            logged.push_back(failure);
        }
    }
}

fn denied(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

/// Converts a TLS error to a descriptive permission error, which the node reports as a rejection.
/// Other errors are returned unchanged.
fn explained(error: io::Error) -> io::Error {
    match error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) {
        true => denied(explain(&error)),
        false => error,
    }
}

/// A stream that first returns the byte that was already read from it, and that adds descriptions
/// to TLS errors. Read errors need this because a connecting peer learns that its certificate was
/// rejected only when it reads the response.
struct Explained<S> {
    first: Option<u8>,
    stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for Explained<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0
            && let Some(first) = self.first.take()
        {
            buffer.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        Poll::Ready(read.map_err(explained))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Explained<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
