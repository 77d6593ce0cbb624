//! Splits a request body into messages, in linear time and within the client memory limit.

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use tokio::time::timeout;

use crate::net::call_memory::{CallMemory, Charge, Exhausted};
use crate::net::limits::FRAME_TIMEOUT;

/// Why a request body could not be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("the request message is larger than the limit of {0} bytes")]
    TooLarge(usize),
    #[error("{0}")]
    Malformed(&'static str),
    #[error("the client stopped sending in the middle of a request")]
    TimedOut,
    #[error("the request was interrupted")]
    Interrupted,
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

const CUT_OFF: ReadError = ReadError::Malformed("unexpected EOF");

/// Finds the boundaries of messages in a body.
pub(crate) trait Framing {
    /// Consumes `input` up to the end of the next message and appends that part to `message`.
    /// Returns whether the message is complete.
    fn read(&mut self, input: &mut Bytes, message: &mut Vec<u8>) -> Result<bool, ReadError>;

    /// Whether the end of the body completes a message.
    fn ends_with_body(&self) -> bool {
        false
    }
}

/// The whole body is one message of at most this many bytes.
pub(crate) struct Whole(pub(crate) usize);

impl Framing for Whole {
    fn read(&mut self, input: &mut Bytes, message: &mut Vec<u8>) -> Result<bool, ReadError> {
        if message.len() + input.len() > self.0 {
            return Err(ReadError::TooLarge(self.0));
        }
        message.extend_from_slice(&std::mem::take(input));
        Ok(false)
    }

    fn ends_with_body(&self) -> bool {
        true
    }
}

/// gRPC messages of at most this many bytes. Each message includes its prefix.
pub(crate) struct GrpcFrames(pub(crate) usize);

/// A gRPC message starts with a compression flag and a 32-bit length.
pub(crate) const GRPC_PREFIX_BYTES: usize = 5;

impl Framing for GrpcFrames {
    fn read(&mut self, input: &mut Bytes, message: &mut Vec<u8>) -> Result<bool, ReadError> {
        let mut fill = |message: &mut Vec<u8>, length: usize| {
            let count = length.saturating_sub(message.len()).min(input.len());
            message.extend_from_slice(&input[..count]);
            input.advance(count);
        };
        fill(message, GRPC_PREFIX_BYTES);
        let Some(&[flag, length @ ..]) = message.first_chunk::<GRPC_PREFIX_BYTES>() else {
            return Ok(false);
        };
        if flag > 1 {
            return Err(ReadError::Malformed("the compression flag of a message is invalid"));
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > self.0 {
            return Err(ReadError::TooLarge(self.0));
        }
        fill(message, GRPC_PREFIX_BYTES + length);
        Ok(message.len() == GRPC_PREFIX_BYTES + length)
    }
}

/// Concatenated JSON objects. Only strings and braces are recognized, so the caller must still
/// parse each object.
#[derive(Default)]
pub(crate) struct JsonObjects {
    /// Maximum size of an object together with the white space before it.
    bytes_max: usize,
    bytes: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonObjects {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }
}

impl Framing for JsonObjects {
    fn read(&mut self, input: &mut Bytes, message: &mut Vec<u8>) -> Result<bool, ReadError> {
        for (at, &byte) in input.iter().enumerate() {
            self.bytes += 1;
            if self.bytes > self.bytes_max {
                return Err(ReadError::TooLarge(self.bytes_max));
            }
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.is_in_string => self.is_escaped = true,
                b'"' if self.depth > 0 => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => {}
                b'{' => self.depth += 1,
                b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => continue,
                _ if self.depth == 0 => return Err(ReadError::Malformed("expected a JSON object")),
                b'}' => self.depth -= 1,
                _ => {}
            }
            message.push(byte);
            if self.depth == 0 {
                self.bytes = 0;
                input.advance(at + 1);
                return Ok(true);
            }
        }
        input.clear();
        Ok(false)
    }
}

/// The messages of a request body.
pub(crate) struct Messages<F> {
    body: BodyDataStream,
    framing: F,
    input: Bytes,
    /// The size of the buffer of which `input` is the rest.
    input_bytes: usize,
    /// Covers the input, and the message that is being read or was returned last.
    charge: Charge,
}

impl<F: Framing> Messages<F> {
    pub(crate) fn new(body: Body, framing: F, memory: &CallMemory) -> Self {
        let (body, charge) = (body.into_data_stream(), memory.charge());
        Self { body, framing, input: Bytes::new(), input_bytes: 0, charge }
    }

    /// Returns the next message, or `None` at the end of the body. The message stays counted until
    /// the next call. This method is not cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ReadError> {
        let mut message = Vec::new();
        loop {
            let is_complete = self.framing.read(&mut self.input, &mut message)?;
            if self.input.is_empty() {
                (self.input, self.input_bytes) = (Bytes::new(), 0);
            }
            self.charge.resize_request(message.len() + self.input_bytes)?;
            if is_complete {
                // A burst of buffered messages must not occupy the thread.
                tokio::task::consume_budget().await;
                return Ok(Some(message.into()));
            }
            let more = match message.is_empty() {
                true => self.body.next().await,
                false => {
                    let more = timeout(FRAME_TIMEOUT, self.body.next()).await;
                    more.map_err(|_| ReadError::TimedOut)?
                }
            };
            self.input = match more {
                Some(more) => more.map_err(read_error)?,
                None if message.is_empty() => return Ok(None),
                None if self.framing.ends_with_body() => return Ok(Some(message.into())),
                None => return Err(CUT_OFF),
            };
            self.input_bytes = self.input.len();
        }
    }

    /// Stops reading, and returns the charge for the last message.
    pub(crate) fn finish(self) -> Charge {
        self.charge
    }
}

fn read_error(error: axum::Error) -> ReadError {
    let error = error.into_inner();
    let mut causes =
        std::iter::successors(Some(&*error as &dyn std::error::Error), |it| it.source());
    match causes.any(|cause| cause.is::<Exhausted>()) {
        true => Exhausted.into(),
        false => ReadError::Interrupted,
    }
}
