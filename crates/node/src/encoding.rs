//! Postcard serialization helpers for the disk and peer formats.

pub(crate) use lockkeeper_core::encode_to;
use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};

/// Serializes a slice at once. By default, serde produces the same encoding byte by byte.
pub(crate) fn whole<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Serializes `value` into a new buffer.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    encode_to(value, &mut out);
    out
}

/// Deserializes a value. Returns `None` if `bytes` is malformed or has trailing data.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
}
