//! An HTTP/2 server whose calls count toward the client memory limit.
//!
//! Flow control works as in grpc-go: only the window of a stream slows a client down. The window of
//! the connection is larger than the memory that the connection may use, so a call that does not
//! read its request cannot block another call. `docs/reference/limits.md` lists all settings.
//!
//! This module uses `h2` directly, because `hyper` does not report how much request data it has
//! buffered, and cannot reset a stream whose client has stopped reading.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream};
use hyper::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use super::{EVICTION_REASON, header_bytes};
use crate::net::call_memory::{CallMemory, ConnectionMemory, Urgency};
use crate::net::limits::FRAME_TIMEOUT;
use crate::time_slices;

pub(crate) mod authority;
mod socket;
mod stream;

use socket::{Activity, Socket};

/// Maximum concurrent streams per connection. The memory limit usually applies first.
const STREAMS_MAX: u32 = 100_000;

/// The flow control window of a stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The largest window that HTTP/2 allows.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Maximum size of a call's decoded headers, in bytes.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// A client is pinged after it has sent nothing for this long.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(STREAMS_MAX)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        // Ordinary bursts of renewals and cancellations exceed the following three limits of `h2`.
        // `Socket` bounds the same memory by limiting how much is read at a time.
        .data_frame_budget(usize::MAX)
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None);
    builder
}

/// Serves a connection until it ends. Each request has a [`CallMemory`] extension. Once `stopping`
/// completes, open calls may finish but no new call is accepted. `client` is used in log lines.
/// `urgency` classifies a call by its path.
pub(crate) async fn serve<F>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    client: Arc<str>,
    memory: ConnectionMemory,
    stopping: impl Future<Output = ()>,
    urgency: fn(&str) -> Urgency,
    respond: impl Fn(Request<Body>, CallMemory) -> F,
) where
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let activity = Arc::<Activity>::default();
    let served = async {
        let handshake = builder().handshake(Socket::new(stream, Arc::clone(&activity)));
        let Ok(connection) = timeout(FRAME_TIMEOUT, handshake).await else {
            return Ok(Some("the client did not complete the handshake"));
        };
        let mut connection = connection?;
        let mut unresponsive = pin!(unresponsive(connection.ping_pong(), &activity));
        let (mut stopping, mut is_stopping) = (pin!(stopping), false);
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut stopping, if !is_stopping => {
                    is_stopping = true;
                    connection.graceful_shutdown();
                    continue;
                }
                accepted = connection.accept() => accepted.transpose()?,
                () = &mut unresponsive => return Ok(Some("the client did not respond to a ping")),
            };
            let Some((request, reply)) = accepted else { return Ok::<_, h2::Error>(None) };
            let urgency = urgency(request.uri().path());
            start(request, reply, urgency, &client, &memory, &respond);
        }
    };
    let mut served = pin!(served);
    let ended = poll_fn(|context| -> Poll<_> {
        activity.start_turn();
        served.as_mut().poll(context)
    });
    match ended.await {
        Ok(Some(reason)) => memory.log().warn("HTTP/2 connection timed out", &client, &reason),
        Err(error) if error.is_library() => {
            memory.log().warn("HTTP/2 connection closed", &client, &error);
        }
        // The client closed the connection, or the network failed.
        Ok(None) | Err(_) => {}
    }
}

/// Starts the task of a call, or rejects the call if its connection may use no more memory.
fn start<F>(
    request: Request<RecvStream>,
    mut reply: SendResponse<Bytes>,
    urgency: Urgency,
    client: &Arc<str>,
    connection: &ConnectionMemory,
    respond: &impl Fn(Request<Body>, CallMemory) -> F,
) where
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let memory = match connection.open(header_bytes(request.uri(), request.headers()), urgency) {
        Ok(memory) => memory,
        Err(error) => {
            connection.log().warn("HTTP/2 call rejected", client, &error);
            // This code tells the client that the call was not executed.
            return reply.send_reset(Reason::REFUSED_STREAM);
        }
    };
    let (mut head, incoming) = request.into_parts();
    head.extensions.insert(memory.clone());
    let is_head = head.method == hyper::Method::HEAD;
    let (body, receiving) = stream::receive(incoming, &memory);
    let response = Box::pin(respond(Request::from_parts(head, body), memory.clone()));
    let (client, connection) = (Arc::clone(client), connection.clone());
    time_slices::spawn(async move {
        let is_evicted = tokio::select! {
            biased;
            never = receiving => match never {},
            _ = stream::send(response, &mut reply, is_head, &memory) => false,
            () = memory.evicted() => true,
        };
        if is_evicted {
            connection.log().warn("HTTP/2 call reset", &client, &EVICTION_REASON);
            // etcd clients resume a watch after this code, but not after `CANCEL`.
            reply.send_reset(Reason::INTERNAL_ERROR);
        }
    });
}

/// Completes when an idle client fails to respond to a ping.
async fn unresponsive(pings: Option<PingPong>, activity: &Activity) {
    let Some(mut pings) = pings else { return std::future::pending().await };
    loop {
        sleep(PING_INTERVAL).await;
        if !activity.take_has_read()
            && timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await.is_err()
        {
            return;
        }
    }
}
