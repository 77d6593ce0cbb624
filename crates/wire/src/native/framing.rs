//! The handshake and framing of the native protocol.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use prost::encoding::uint64;

use super::{Request, Response};

/// The first bytes that each side sends. They cannot be confused with text, a TLS record or the
/// HTTP/2 preface.
pub const MAGIC: [u8; 8] = *b"\x89LOCKKPR";

/// The protocol version, sent after the magic as a big-endian `u32`.
pub const VERSION: u32 = 1;

/// The text of the `BAD_REQUEST` response to an unknown request type. Clients compare this text to
/// detect an older server, so it must not change.
pub const UNKNOWN_REQUEST: &str = "the request says nothing that this version of the server knows";

/// Text that every release includes in its `Goodbye` to a client that lacks TLS. Clients look for
/// it to detect that a retry cannot help, so it must not change.
pub const TLS_REQUIRED_HINT: &str = "(lockkeeper://host?tls=ca.pem)";

/// The maximum size of a [`Request`] in bytes, excluding the length prefix. The largest fields are
/// a lock name (1,024 bytes) and a session's owner metadata (about 5,000 bytes). The remaining
/// space is reserved for future fields.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a [`Response`], excluding the length prefix. It is large enough for a long
/// list or a backup chunk.
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The header of an HTTP response that comes from a server without a quorum.
pub const STALE_HEADER: &str = "lockkeeper-stale";

const LENGTH_BYTES: usize = size_of::<u32>();
const HANDSHAKE_BYTES: usize = MAGIC.len() + size_of::<u32>();

/// Appends the handshake (magic and protocol version) to `out`.
pub fn greet(out: &mut BytesMut) {
    out.put_slice(&MAGIC);
    out.put_u32(VERSION);
}

/// Consumes the handshake at the start of `input` and returns its protocol version. Returns `None`
/// if the handshake is incomplete.
///
/// # Errors
///
/// Returns [`NotNative`] as soon as a byte differs from [`MAGIC`].
pub fn take_greeting(input: &mut BytesMut) -> Result<Option<u32>, NotNative> {
    if input.iter().zip(&MAGIC).any(|(got, expected)| got != expected) {
        return Err(NotNative);
    }
    if input.len() < HANDSHAKE_BYTES {
        return Ok(None);
    }
    input.advance(MAGIC.len());
    Ok(Some(input.get_u32()))
}

/// Appends `message` to `out` as one frame, without using a temporary buffer.
///
/// # Errors
///
/// Returns [`FrameError::TooLong`] and leaves `out` unchanged if the message exceeds `bytes_max`.
pub fn encode<M: Message>(
    message: &M,
    bytes_max: usize,
    out: &mut BytesMut,
) -> Result<(), FrameError> {
    let bytes = message.encoded_len();
    let length = u32::try_from(bytes).ok().filter(|_| bytes <= bytes_max);
    let length = length.ok_or(FrameError::TooLong { bytes, bytes_max })?;
    out.reserve(bytes.saturating_add(LENGTH_BYTES));
    out.put_u32(length);
    // Encoding fails only if the buffer is full, and a `BytesMut` grows on demand.
    message.encode(out).map_err(|_| FrameError::TooLong { bytes, bytes_max })
}

/// Appends a response frame for the request with ID `id`. `body` is an encoded `Response` without
/// an ID. This allows an event that is sent to many clients to be encoded only once.
pub fn encode_again(id: u64, body: &[u8], out: &mut BytesMut) {
    /// The protobuf field number of `Response.id`.
    const ID: u32 = 1;
    let bytes = uint64::encoded_len(ID, &id).saturating_add(body.len());
    out.reserve(bytes.saturating_add(LENGTH_BYTES));
    out.put_u32(u32::try_from(bytes).unwrap_or(u32::MAX));
    uint64::encode(ID, &id, out);
    out.put_slice(body);
}

/// Incrementally decodes a byte stream into messages.
///
/// Append received bytes to [`Frames::input`], then call [`Frames::next_message`] until it returns
/// `None`. At most one incomplete frame then remains, so the buffer never exceeds the frame size
/// limit plus one read.
#[derive(Debug)]
pub struct Frames<M> {
    input: BytesMut,
    bytes_max: usize,
    message: PhantomData<fn() -> M>,
}

impl Frames<Request> {
    /// Creates a request decoder. `input` contains any bytes received after the handshake.
    #[must_use]
    pub fn of_requests(input: BytesMut) -> Self {
        Self { input, bytes_max: REQUEST_BYTES_MAX, message: PhantomData }
    }
}

impl Frames<Response> {
    /// Creates a response decoder. `input` contains any bytes received after the handshake.
    #[must_use]
    pub fn of_responses(input: BytesMut) -> Self {
        Self { input, bytes_max: RESPONSE_BYTES_MAX, message: PhantomData }
    }
}

impl<M: Message + Default> Frames<M> {
    /// Returns the buffer to which the caller appends received bytes.
    pub fn input(&mut self) -> &mut BytesMut {
        &mut self.input
    }

    /// Decodes the next message. Returns `None` if its frame is incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`FrameError`] for an oversized or malformed frame. The connection must be closed.
    pub fn next_message(&mut self) -> Result<Option<M>, FrameError> {
        let Some(length) = self.input.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let bytes = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if bytes > self.bytes_max {
            return Err(FrameError::TooLong { bytes, bytes_max: self.bytes_max });
        }
        let frame = bytes.saturating_add(LENGTH_BYTES);
        let Some(message) = self.input.get(LENGTH_BYTES..frame) else { return Ok(None) };
        let message = M::decode(message)?;
        self.input.advance(frame);
        Ok(Some(message))
    }
}

/// An error that occurs when the remote side does not use the native protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the remote side does not use Lockkeeper's native protocol (invalid handshake)")]
pub struct NotNative;

/// An error for an oversized or malformed frame. If such a frame is received, the connection must
/// be closed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum FrameError {
    /// The frame exceeds the size limit.
    #[error("a frame of {bytes} bytes exceeds the {bytes_max}-byte limit")]
    TooLong {
        /// The length of the frame, in bytes.
        bytes: usize,
        /// The size limit, in bytes.
        bytes_max: usize,
    },
    /// The frame contains invalid protobuf or a string that is not UTF-8.
    #[error("malformed protobuf message in frame: {0}")]
    Malformed(#[from] prost::DecodeError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::native::{WatchEvent, response::Body};

    #[test]
    fn pre_encoded_body_produces_identical_frame() {
        let event = WatchEvent { lock: "a/b".to_owned(), token: 7, ..WatchEvent::default() };
        let body = Some(Body::WatchEvent(event));
        let encoded = Response { id: 0, body: body.clone() }.encode_to_vec();
        for id in [1, 127, 128, u64::MAX] {
            let (mut expected, mut actual) = (BytesMut::new(), BytesMut::new());
            encode(&Response { id, body: body.clone() }, RESPONSE_BYTES_MAX, &mut expected)
                .expect("the event fits in a frame");
            encode_again(id, &encoded, &mut actual);
            assert_eq!(expected, actual, "{id}");
        }
    }
}
