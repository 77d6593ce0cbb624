//! Lock name validation.
//!
//! A lock name is a path of one or more segments separated by `/`, such as `batch/nightly`. It is 1
//! to [`LOCK_NAME_BYTES_MAX`] bytes of UTF-8 and is compared byte for byte, without case folding,
//! normalization or trimming. The following are rejected:
//!
//! - the empty name;
//! - leading, trailing or repeated slashes, because users would mistake `/a` and `a` for the same
//!   lock;
//! - the segments `.` and `..`, which other programs would resolve;
//! - control characters (Unicode category Cc: U+0000–U+001F and U+007F–U+009F), so that a name
//!   always prints on one line.
//!
//! All other characters are allowed, including spaces, colons and non-Latin scripts.

use crate::{LOCK_NAME_BYTES_MAX, Limit, Refusal};

/// Checks that `name` is a valid lock name.
///
/// # Errors
///
/// Returns [`Refusal::LimitReached`] with [`Limit::LockNameBytes`] if the name is too long, and
/// [`Refusal::InvalidName`] if it is malformed.
pub fn check_lock_name(name: &str) -> Result<(), Refusal> {
    if name.len() > LOCK_NAME_BYTES_MAX {
        return Err(Refusal::limit(Limit::LockNameBytes));
    }
    // Most names are printable ASCII. Without an early exit, this check is vectorized.
    let is_printable = name.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    let has_control = !is_printable && name.chars().any(char::is_control);
    let is_segment = |segment: &[u8]| !matches!(segment, b"" | b"." | b"..");
    if has_control || !name.as_bytes().split(|byte| *byte == b'/').all(is_segment) {
        return Err(Refusal::InvalidName);
    }
    Ok(())
}
