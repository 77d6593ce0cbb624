//! Encodes values with postcard, at the end of an existing buffer.

use serde::Serialize;

/// Appends the postcard encoding of `value`, which must have no variant that serde skips.
pub fn encode_to(value: &impl Serialize, out: &mut Vec<u8>) {
    // Unlike `postcard::to_extend`, this copies a slice at once.
    *out = postcard::serialize_with_flavor(value, std::mem::take(out))
        .expect("encoding to memory cannot fail");
}
