//! The native protocol: a handshake followed by length-prefixed protobuf frames in each direction.
//!
//! ```text
//!   client → server   MAGIC (8 bytes)  VERSION (u32)   frame frame frame …   of Request
//!   server → client   MAGIC (8 bytes)  VERSION (u32)   frame frame frame …   of Response
//!
//!   a frame           length (u32, excluding itself)   message (protobuf)
//! ```
//!
//! Framing integers are big-endian. Each side sends its handshake without waiting for the other
//! side's. `proto/native.proto` defines the messages, and `docs/reference/native-protocol.md`
//! specifies their order.
//!
//! # Guarantees
//!
//! - An oversized frame is rejected before any memory is allocated for it.
//! - Invalid magic is detected at the first mismatching byte, even if the bytes arrive separately.
//! - A [`Frames`] must be discarded after an error, because the frame boundaries are lost.
//!
//! Decoding does not validate field values. Callers check name lengths, request numbers and TTLs.

mod framing;
#[rustfmt::skip]
#[expect(missing_docs, reason = "generated from proto/native.proto, which has the comments")]
#[expect(clippy::use_self, reason = "generated code")]
mod generated;

pub use framing::{
    FrameError, Frames, MAGIC, NotNative, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, STALE_HEADER,
    TLS_REQUIRED_HINT, UNKNOWN_REQUEST, VERSION, encode, encode_again, greet, take_greeting,
};
pub use generated::*;
