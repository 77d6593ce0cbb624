//! Encodes values with postcard, at the end of an existing buffer.

use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// Appends the postcard encoding of `value`, which must have no variant that serde skips.
pub fn encode_to(value: &impl Serialize, out: &mut Vec<u8>) {
    postcard::serialize_with_flavor(value, Append(out)).expect("encoding to memory cannot fail");
}

/// Unlike `postcard::to_extend`, copies a slice at once.
struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
