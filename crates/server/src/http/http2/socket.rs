//! The socket of an HTTP/2 connection, which limits how much input `h2` buffers.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::AuthorityFilter;
use crate::net::limits::READ_BYTES;

/// Maximum bytes read while the socket accepts no output. Each frame that is read may queue a
/// response frame, which no call accounts for.
const READ_WHILE_BLOCKED_BYTES_MAX: usize = 1 << 20;

/// The state that a socket shares with its connection's task.
#[derive(Default)]
pub(super) struct Activity {
    /// Bytes read since the task was last polled.
    turn_bytes: AtomicUsize,
    has_read: AtomicBool,
}

impl Activity {
    pub(super) fn start_turn(&self) {
        self.turn_bytes.store(0, Relaxed);
    }

    /// Whether the client has sent anything since the previous call.
    pub(super) fn take_has_read(&self) -> bool {
        self.has_read.swap(false, Relaxed)
    }
}

/// Yields after [`READ_BYTES`], so that calls take over their frames before more are read, and so
/// that other connections are served.
pub(super) struct Socket<S> {
    stream: S,
    activity: Arc<Activity>,
    filter: AuthorityFilter,
    /// Bytes read since a write blocked, or `None` if the last write succeeded.
    read_while_blocked: Option<usize>,
}

impl<S> Socket<S> {
    pub(super) fn new(stream: S, activity: Arc<Activity>) -> Self {
        Self { stream, activity, filter: AuthorityFilter::default(), read_while_blocked: None }
    }

    fn is_paused(&self) -> bool {
        self.read_while_blocked.is_some_and(|bytes| bytes > READ_WHILE_BLOCKED_BYTES_MAX)
    }

    fn note_write<T>(&mut self, context: &Context<'_>, written: Poll<T>) -> Poll<T> {
        if written.is_pending() {
            self.read_while_blocked.get_or_insert(0);
            return written;
        }
        if self.is_paused() {
            context.waker().wake_by_ref();
        }
        self.read_while_blocked = None;
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_paused() {
            // The same task is waiting to write.
            return Poll::Pending;
        }
        if self.activity.turn_bytes.load(Relaxed) >= READ_BYTES {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = &mut buffer.filled_mut()[before..];
        self.filter.rewrite(read);
        self.activity.turn_bytes.fetch_add(read.len(), Relaxed);
        self.activity.has_read.store(true, Relaxed);
        self.read_while_blocked = self.read_while_blocked.map(|bytes| bytes + read.len());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.note_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
