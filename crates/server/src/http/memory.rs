//! Counts requests and responses toward the client memory limit.

use std::convert::Infallible;

use axum::body::{Body, HttpBody, to_bytes};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{Stream as FutureStream, StreamExt, iter};

use crate::net::call_memory::{CallMemory, Exhausted};

/// Counts a large, complete response body, such as a dump of all sessions, toward the memory limit.
/// Streamed bodies are counted by their handlers.
pub(super) async fn counted(response: Response, memory: CallMemory) -> Response {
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
pub(super) const EVICTION_REASON: &str =
    "the client stopped reading its responses, and `client_bytes_max` has been reached";

/// Estimates the memory used by the head of a request.
pub(super) fn header_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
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
