//! Encoders and decoders for the client protocols. This crate performs no I/O.
//!
//! **Invariant.** Decoding never panics and never allocates more than the frame size limit.

// This crate parses untrusted input, so operations that can panic are linted.
#![warn(clippy::unwrap_used, clippy::indexing_slicing, clippy::arithmetic_side_effects)]

pub mod etcd;
mod host_port;
pub mod jute;
pub mod native;

pub use host_port::{AddressError, HostPort};
