//! An HTTP/1 connection and its deadline.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::auth::identity::Identity;
use crate::net::connections::Admission;
use crate::net::limits::HEALTH_CHECK_TIMEOUT;
use crate::net::socket::Stream;

/// How long an HTTP connection may be idle between two requests.
const IDLE_MAX: Duration = Duration::from_secs(60);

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
pub(super) struct HandedOver {
    /// Whether the connection may also use the front ends' HTTP APIs.
    pub(super) has_api: bool,
    pub(super) stream: DetachedStream,
    pub(super) read: BytesMut,
    /// The client identities that were authenticated by the transport layer.
    pub(super) identities: Vec<Identity>,
    pub(super) admission: Admission,
}

/// A stream that is being moved from the node's runtime to the HTTP runtime.
pub(super) enum DetachedStream {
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
pub(super) struct Connection {
    pub(super) stream: Stream,
    read: BytesMut,
    request_timeout: Duration,
    deadline: Pin<Box<Sleep>>,
    /// Whether the client has started sending a request to which the server has not yet started
    /// responding.
    is_request_pending: bool,
    /// Set if the deadline passed during a request or a response.
    pub(super) timeout_reason: Option<&'static str>,
    pub(super) exemptions: Arc<TimeoutExemptions>,
    admission: Admission,
}

impl Connection {
    pub(super) fn new(handed_over: HandedOver, request_timeout: Duration) -> io::Result<Self> {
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
