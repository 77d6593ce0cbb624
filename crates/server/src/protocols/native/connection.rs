//! The lifecycle of a native connection: handshake, read loop, write loop and shutdown.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::stream::{FuturesUnordered, StreamExt};
use lockkeeper_node::Unavailable;
use lockkeeper_wire::native::{Frames, VERSION, take_greeting};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Native;
use super::outbox::{Outbox, WriteStep};
use super::requests::Requests;
use crate::auth::identity::Identity;
use crate::auth::{Caller, INVALID_TOKEN};
use crate::net::limits::{CLOSE_TIMEOUT, REQUESTS_PER_YIELD_MAX, WRITE_TIMEOUT};
use crate::net::socket::{linger, read_some};

impl Native {
    /// Serves one client, starting with its handshake, which must complete by `deadline`. `input`
    /// contains the bytes already read from the connection.
    pub(crate) async fn serve_from_handshake<S>(
        &self,
        socket: S,
        mut input: BytesMut,
        deadline: Instant,
        ids: Vec<Identity>,
    ) where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let (mut reader, mut writer) = tokio::io::split(socket);
        let handshake = timeout_at(deadline, read_handshake(&mut reader, &mut input)).await;
        let Ok(Ok(handshake)) = handshake else {
            // The handshake did not arrive in time, so close the connection without a response.
            return;
        };
        let caller = Arc::new(Caller::new(self.enforcement, &self.access_log, ids));
        let outbox = Arc::new(Outbox::with_handshake(&self.metrics, &caller));
        let requests = Requests::new(self, &outbox);
        let reading = async {
            let goodbye = match refuse(handshake) {
                None => read(&mut reader, input, &requests, self).await,
                refused => refused,
            };
            outbox.finish(goodbye.as_deref());
            std::future::pending::<Infallible>().await
        };
        let cut_off = async {
            outbox.is_closing().await;
            sleep(CLOSE_TIMEOUT).await;
        };
        let is_sent = tokio::select! {
            never = reading => match never {},
            () = cut_off => false,
            // A write error means that the client has disconnected.
            written = write(&mut writer, &requests) => written.is_ok(),
        };
        requests.disconnect();
        if is_sent {
            linger(&mut reader).await;
        }
    }
}

/// Reads the client's handshake and returns its protocol version, or `None` if it is invalid.
async fn read_handshake(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
) -> io::Result<Option<u32>> {
    loop {
        match take_greeting(input) {
            Ok(None) => {
                if read_some(reader, input).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            Ok(Some(version)) => return Ok(Some(version)),
            Err(_) => return Ok(None),
        }
    }
}

fn refuse(handshake: Option<u32>) -> Option<String> {
    match handshake {
        Some(VERSION) => None,
        Some(version) => Some(format!(
            "this server supports version {VERSION} of the native protocol, not version {version}; \
             use a client from the same release"
        )),
        None => Some(
            "the client sent neither Lockkeeper's native protocol nor HTTP; check that it uses the \
             correct port".to_owned(),
        ),
    }
}

/// The read loop: handles requests until the client disconnects. If the server closes the
/// connection first, returns the goodbye message to send.
async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    input: BytesMut,
    requests: &Requests,
    native: &Native,
) -> Option<String> {
    let mut frames = Frames::of_requests(input);
    // In a set, the future is polled only when it is woken, and not for every request.
    let mut leaving = FuturesUnordered::from_iter([wait_for_eviction(requests, native)]);
    let mut idle = pin!(sleep(native.idle_timeout));
    let mut was_idle = true;
    let mut late = pin!(sleep(native.frame_timeout));
    let mut is_inside = false;
    loop {
        let mut taken = 0;
        while taken < REQUESTS_PER_YIELD_MAX {
            match frames.next_message() {
                Ok(Some(request)) => {
                    requests.take(request);
                    requests.end_login().await;
                    taken += 1;
                }
                Ok(None) => break,
                Err(error) => return Some(error.to_string()),
            }
        }
        if taken > 0 {
            requests.record_activity();
            was_idle = false;
        }
        if taken == REQUESTS_PER_YIELD_MAX {
            // More frames may be buffered, but yield to other connections first.
            is_inside = false;
            yield_now().await;
            continue;
        }
        let taken = taken > 0;
        // The deadline counts from the frame's first byte, and later bytes don't extend it.
        let has_begun = !frames.input().is_empty() && (taken || !is_inside);
        if has_begun {
            late.as_mut().reset(Instant::now() + native.frame_timeout);
        }
        is_inside = !frames.input().is_empty();
        if !requests.outbox.set_unfinished_bytes(frames.input().len()) {
            return Some(
                "this server has reached its client memory limit; try again later".to_owned(),
            );
        }
        tokio::select! {
            read = read_some(reader, frames.input()) => {
                if read.unwrap_or(0) == 0 {
                    return None;
                }
            }
            goodbye = leaving.next() => return goodbye,
            () = &mut late, if is_inside => {
                let limit = native.frame_timeout;
                return Some(format!("the request was not received completely within {limit:?}"));
            }
            () = &mut idle => {
                if was_idle && requests.outbox.is_idle() {
                    return Some("idle timeout: no session and no requests".to_owned());
                }
                was_idle = true;
                idle.as_mut().reset(Instant::now() + native.idle_timeout);
            }
        }
    }
}

/// Waits until this server may no longer serve the client, and returns the reason.
async fn wait_for_eviction(requests: &Requests, native: &Native) -> String {
    let (mut stopping, mut cut_off) = (native.stopping.subscribe(), native.node.cut_off());
    let mut stopped = pin!(stopping.wait_for(|is_stopping| *is_stopping));
    let caller = requests.outbox.caller();
    let mut invalidated = pin!(caller.token_invalidated(&native.node));
    loop {
        tokio::select! {
            () = &mut invalidated => {
                caller.record_denial(INVALID_TOKEN);
                return INVALID_TOKEN.to_owned();
            }
            _ = &mut stopped => return "this server is stopping; use another server".to_owned(),
            Ok(()) = cut_off.changed() => {
                // Connections without a session stay open, so that status queries still work.
                if *cut_off.borrow_and_update() && requests.outbox.has_or_opens_session() {
                    return Unavailable::CutOff.to_string();
                }
            }
        }
    }
}

/// The write loop: sends all pending output in a single write per iteration.
async fn write(writer: &mut (impl AsyncWrite + Unpin), requests: &Requests) -> io::Result<()> {
    /// Maximum size of the buffer that an idle connection keeps allocated.
    const KEPT_BYTES_MAX: usize = 64 << 10;

    let mut buffer = BytesMut::new();
    let mut lagging = Vec::new();
    loop {
        let step = requests.outbox.take(&mut buffer, &mut lagging).await;
        lagging.drain(..).for_each(|watch| requests.forget_watch(watch));
        let sent = async {
            writer.write_all(&buffer).await?;
            // TLS may buffer the last bytes while the client reads slowly.
            writer.flush().await
        };
        timeout(WRITE_TIMEOUT, sent).await??;
        match step {
            WriteStep::Send if buffer.capacity() <= KEPT_BYTES_MAX => buffer.clear(),
            WriteStep::Send => buffer = BytesMut::new(),
            WriteStep::SendAndClose => return writer.shutdown().await,
        }
    }
}
