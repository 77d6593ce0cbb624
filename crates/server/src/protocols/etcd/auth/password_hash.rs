//! Stored password hashes of etcd users. `docs/internals/log-format.md` has the formats.
//!
//! Hashing and verifying take tens of milliseconds or more: never call them on the node's thread.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use ring::pbkdf2::{self, PBKDF2_HMAC_SHA256};

/// A stored hash value that matches no password in any Lockkeeper release.
pub(crate) const LOCKED: &[u8] = b"";

/// The accepted range of bcrypt cost factors. Each increment doubles the time that a login takes.
/// etcd's default is 10.
pub(crate) const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

/// PBKDF2 iteration count. The count is fixed by the stored hash formats, so changing it requires a
/// new format version.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(50_000).expect("the count is non-zero");

const SALT_BYTES: usize = 16;
const DIGEST_BYTES: usize = 32;

/// The length of a hash in the unversioned format. That format is recognized by its length, so
/// versioned hashes must have a different length.
const UNVERSIONED_BYTES: usize = SALT_BYTES + DIGEST_BYTES;

const VERSION_PBKDF2: u8 = 1;
const VERSION_BCRYPT: u8 = 2;

/// Hashes a password.
pub(crate) fn create(password: &str, salt: [u8; SALT_BYTES]) -> Vec<u8> {
    let mut digest = [0; DIGEST_BYTES];
    pbkdf2::derive(PBKDF2_HMAC_SHA256, ITERATIONS, &salt, password.as_bytes(), &mut digest);
    [&[VERSION_PBKDF2][..], &salt, &digest].concat()
}

/// Converts a bcrypt hash to its stored form.
/// Returns `None` if the hash is malformed or its cost is out of range.
pub(crate) fn import_bcrypt(hash: &[u8]) -> Option<Vec<u8>> {
    valid_bcrypt(hash).map(|_| [&[VERSION_BCRYPT], hash].concat())
}

/// Whether the password matches the stored hash. A hash in an unknown format matches no password.
pub(crate) fn verify(password: &str, stored: &[u8]) -> bool {
    match stored {
        _ if stored.len() == UNVERSIONED_BYTES => verify_pbkdf2(password, stored),
        [VERSION_PBKDF2, hash @ ..] if hash.len() == UNVERSIONED_BYTES => {
            verify_pbkdf2(password, hash)
        }
        [VERSION_BCRYPT, hash @ ..] => {
            valid_bcrypt(hash).is_some_and(|hash| bcrypt::verify(password, hash).unwrap_or(false))
        }
        _ => {
            // Take as long as a wrong password would, to avoid a timing side channel.
            std::hint::black_box(verify_pbkdf2(password, &[0; UNVERSIONED_BYTES]));
            false
        }
    }
}

fn verify_pbkdf2(password: &str, hash: &[u8]) -> bool {
    let (salt, digest) = hash.split_at(SALT_BYTES);
    pbkdf2::verify(PBKDF2_HMAC_SHA256, ITERATIONS, salt, password.as_bytes(), digest).is_ok()
}

fn valid_bcrypt(hash: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(hash).ok()?;
    let parts: bcrypt::HashParts = text.parse().ok()?;
    BCRYPT_COSTS.contains(&parts.get_cost()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versioned_and_unversioned_hashes_are_verified() {
        // An unversioned hash may begin with any byte.
        let hash = create("ann", [VERSION_BCRYPT; SALT_BYTES]);
        assert_eq!((hash.len(), hash[0]), (49, 1));
        for stored in [&hash[1..], &hash] {
            assert!(verify("ann", stored) && !verify("Ann", stored));
        }
    }

    #[test]
    fn no_password_matches_a_locked_truncated_or_unknown_hash() {
        let hash = create("", [7; SALT_BYTES]);
        for stored in [LOCKED, &hash[..20], &[VERSION_BCRYPT], &[&[9], &hash[1..]].concat()] {
            assert!(!verify("", stored));
        }
    }
}
