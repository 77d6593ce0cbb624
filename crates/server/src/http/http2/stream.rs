//! Moves the request and response bodies of one HTTP/2 stream.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use axum::BoxError;
use axum::body::{Body, HttpBody, to_bytes};
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::Response;
use hyper::header::CONTENT_LENGTH;
use parking_lot::Mutex;

use crate::net::call_memory::{CallMemory, Charge};

/// Request data that has arrived but that the handler has not taken.
struct Received {
    bytes: Vec<u8>,
    charge: Charge,
    error: Option<BoxError>,
    has_ended: bool,
    handler: Option<Waker>,
}

impl Received {
    fn push(&mut self, data: Result<Bytes, h2::Error>) -> Result<(), BoxError> {
        let data = data?;
        self.charge.resize_request(self.bytes.len() + data.len())?;
        self.bytes.extend_from_slice(&data);
        Ok(())
    }
}

/// Returns the request body, and a future that fills it. The future takes each frame from `h2` at
/// once, so that all buffered data is counted. The stream's window reopens only when the handler
/// takes the data.
pub(super) fn receive(
    mut incoming: RecvStream,
    memory: &CallMemory,
) -> (Body, impl Future<Output = Infallible> + use<>) {
    let (bytes, charge) = (Vec::new(), memory.charge());
    let received = Received { bytes, charge, error: None, has_ended: false, handler: None };
    let received = Arc::new(Mutex::new(received));
    let (shared, mut window) = (Arc::clone(&received), incoming.flow_control().clone());
    let body = futures_util::stream::poll_fn(move |context| {
        let mut received = shared.lock();
        let bytes = std::mem::take(&mut received.bytes);
        if !bytes.is_empty() {
            // Shrinking cannot fail, and the window of a closed stream does not matter.
            let _ = (received.charge.resize(0), window.release_capacity(bytes.len()));
            return Poll::Ready(Some(Ok(Bytes::from(bytes))));
        }
        if received.has_ended {
            return Poll::Ready(received.error.take().map(Err));
        }
        received.handler = Some(context.waker().clone());
        Poll::Pending
    });
    let receiving = async move {
        loop {
            let data = incoming.data().await;
            let mut received = received.lock();
            let pushed = data.map(|data| received.push(data));
            received.has_ended = !matches!(pushed, Some(Ok(()))) || incoming.is_end_stream();
            received.error = pushed.and_then(Result::err);
            if let Some(handler) = received.handler.take() {
                handler.wake();
            }
            if received.has_ended {
                break;
            }
        }
        // `h2` discards any further data.
        drop(incoming);
        pending().await
    };
    (Body::from_stream(body), receiving)
}

/// Sends a response, and waits until it has been written. Fails if the client resets the stream,
/// or if no memory is available for the response.
pub(super) async fn send(
    response: impl Future<Output = Response<Body>>,
    reply: &mut SendResponse<Bytes>,
    is_head: bool,
    memory: &CallMemory,
) -> Result<(), h2::Error> {
    let response = tokio::select! {
        biased;
        reason = poll_fn(|context| reply.poll_reset(context)) => return Err(reason?.into()),
        response = response => response,
    };
    let (mut head, mut body) = response.into_parts();
    if is_head || body.is_end_stream() {
        return reply.send_response(Response::from_parts(head, ()), true).map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        // A complete body, such as the metrics page, has not been counted by its handler.
        let bytes = to_bytes(body, usize::MAX).await.map_err(|_| Reason::INTERNAL_ERROR)?;
        let charge = memory.try_reserve(bytes.len()).ok_or(Reason::CANCEL)?;
        body = charge.attach(bytes.into()).into();
    }
    let mut outgoing = reply.send_response(Response::from_parts(head, ()), false)?;
    send_body(body, &mut outgoing, memory).await?;
    // The call can be evicted only while its task runs.
    memory.flushed().await;
    Ok(())
}

async fn send_body(
    body: Body,
    outgoing: &mut SendStream<Bytes>,
    memory: &CallMemory,
) -> Result<(), h2::Error> {
    let mut body = pin!(body);
    loop {
        let frame = tokio::select! {
            biased;
            reason = poll_fn(|context| outgoing.poll_reset(context)) => return Err(reason?.into()),
            frame = poll_fn(|context| body.as_mut().poll_frame(context)) => frame,
        };
        let Some(frame) = frame else { return outgoing.send_data(Bytes::new(), true) };
        let Ok(frame) = frame else {
            outgoing.send_reset(Reason::INTERNAL_ERROR);
            return Err(Reason::INTERNAL_ERROR.into());
        };
        match frame.into_data() {
            Ok(data) => send_data(data, outgoing, memory).await?,
            Err(frame) => return outgoing.send_trailers(frame.into_trailers().unwrap_or_default()),
        }
    }
}

/// Passes data to `h2` as fast as the client's window and the socket accept it.
async fn send_data(
    mut data: Bytes,
    outgoing: &mut SendStream<Bytes>,
    memory: &CallMemory,
) -> Result<(), h2::Error> {
    /// Streams share the connection's window in parts of this size.
    const PART_BYTES: usize = 64 << 10;
    /// A client that accepts less than this between two checks counts as not reading.
    const PROGRESS_BYTES: usize = 16 << 10;
    let mut accepted = 0;
    while !data.is_empty() {
        outgoing.reserve_capacity(data.len().min(PART_BYTES));
        while outgoing.capacity() == 0 {
            poll_fn(|context| outgoing.poll_capacity(context)).await.ok_or(Reason::CANCEL)??;
        }
        let part = data.split_to(data.len().min(outgoing.capacity()));
        accepted += part.len();
        outgoing.send_data(part, false)?;
        if !data.is_empty() && accepted >= PROGRESS_BYTES {
            accepted = 0;
            memory.note_progress();
        }
    }
    Ok(())
}
