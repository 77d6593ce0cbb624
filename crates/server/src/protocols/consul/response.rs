//! Builds responses within the limit on client memory.
//!
//! A request that waits for memory must not keep stored data, because an old version of the store
//! would stay in memory without being counted. It drops what it has read, and reads again.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures_util::stream::iter;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use super::call::{Call, SHORT_BYTES};
use super::error::{Error, Result};
use super::json::{Encoder, Output};
use crate::http::{metered_body, streamed};
use crate::net::call_memory::{Charge, Exhausted};
use crate::scans::Size;

/// How long a read waits for memory for its response.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory for a request's response.
#[derive(Default)]
pub(super) enum Reservation {
    #[default]
    None,
    /// The latest attempt failed because this many bytes were not available.
    Lacking(usize),
    /// The request has waited for this memory, and is being repeated.
    Granted(Charge),
}

impl Call<'_> {
    /// Runs a read that ends with [`Self::try_respond`]. If there is no memory for the response,
    /// waits for it and runs the read again.
    pub(super) async fn repeat_for_memory<F>(&self, read: impl Fn() -> F) -> Result<Response>
    where
        F: Future<Output = Result<Response>>,
    {
        let mut until = None;
        loop {
            let result = read().await;
            let Reservation::Lacking(bytes) = self.take_reservation() else { return result };
            let until = *until.get_or_insert_with(|| Instant::now() + MEMORY_TIMEOUT);
            let charge = timeout_at(until, self.peer.memory.reserve(bytes)).await;
            *self.reservation.lock() = Reservation::Granted(charge.map_err(|_| Exhausted)?);
        }
    }

    /// Returns whether the request is being repeated after a wait for memory.
    pub(super) fn is_repeated(&self) -> bool {
        matches!(*self.reservation.lock(), Reservation::Granted(_))
    }

    fn take_reservation(&self) -> Reservation {
        std::mem::take(&mut self.reservation.lock())
    }

    /// Builds a response of at most `bytes` bytes from stored data, or fails if there is no memory
    /// for it now. `scan` is the work that `encode` needs to find the data.
    pub(super) async fn try_respond(
        &self,
        bytes: usize,
        scan: Size,
        encode: impl Encoder,
    ) -> Result<Response> {
        let reserved = match self.take_reservation() {
            // The data may have grown a little since the memory was reserved.
            Reservation::Granted(charge) if bytes / 2 <= charge.bytes() => Some(charge),
            _ => None,
        };
        let Some(charge) = reserved.or_else(|| self.peer.memory.try_reserve(bytes)) else {
            *self.reservation.lock() = Reservation::Lacking(bytes);
            return Err(Error::from(Exhausted));
        };
        self.encode(charge, scan, encode).await
    }

    /// Like [`Self::try_respond`], but waits for memory. `encode` must not keep stored values.
    pub(super) async fn respond_with(
        &self,
        bytes: usize,
        encode: impl Encoder,
    ) -> Result<Response> {
        self.encode(self.peer.memory.reserve(bytes).await, Size::Short, encode).await
    }

    async fn encode(&self, charge: Charge, scan: Size, encode: impl Encoder) -> Result<Response> {
        let is_pretty = self.has("pretty");
        if charge.is_oversized() {
            let parts = streamed::encode(&self.peer.memory, charge, move |writer| {
                encode(Output { writer, is_pretty })
            });
            return Ok(with_json_type(Response::new(Body::from_stream(parts))));
        }
        let size = Size::of(charge.bytes(), SHORT_BYTES).max(scan);
        let body = self.convert(size, move || charge.attach(to_vec(is_pretty, encode))).await?;
        let length = body.len();
        let mut response = Response::new(match length <= SHORT_BYTES {
            true => Body::from(body),
            false => metered_body(iter([body]), self.peer.memory.clone()),
        });
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        Ok(with_json_type(response))
    }

    /// Builds a JSON response that is too small to count toward the memory limit.
    pub(super) fn respond(&self, value: &impl Serialize) -> Response {
        with_json_type(Response::new(to_vec(self.has("pretty"), |out| out.encode(value)).into()))
    }
}

fn to_vec(is_pretty: bool, encode: impl FnOnce(Output<'_>) -> io::Result<()>) -> Vec<u8> {
    let mut body = Vec::new();
    // Writing these types to memory cannot fail.
    let _ = encode(Output { writer: &mut body, is_pretty });
    body.shrink_to_fit();
    body
}

fn with_json_type(mut response: Response) -> Response {
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
