//! Serde helpers that serialize a whole byte slice in one call.

use serde::Serializer;

/// Serializes a borrowed byte slice.
pub fn all<S: Serializer>(octets: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(octets)
}

/// The helpers for a byte slice that owns its contents.
pub mod owned {
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serializes the bytes.
    pub fn serialize<S: Serializer>(octets: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(octets)
    }

    /// Deserializes the bytes into an owner.
    pub fn deserialize<'de, D: Deserializer<'de>, T: From<&'de [u8]>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        <&[u8]>::deserialize(deserializer).map(T::from)
    }
}
