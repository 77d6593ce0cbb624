//! Serde helpers for byte slices. They serialize a whole slice in one call, and deserialize an
//! optional slice without copying it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

struct Octets<'a>(&'a [u8]);

impl Serialize for Octets<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

pub(crate) fn serialize<S: Serializer>(
    octets: &Option<&[u8]>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    octets.map(Octets).serialize(serializer)
}

/// Serializes a byte slice that is not optional.
pub(crate) fn all<S: Serializer>(octets: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(octets)
}

pub(crate) fn deserialize<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'a [u8]>, D::Error> {
    Option::deserialize(deserializer)
}

/// The same helpers for a byte slice that owns its contents.
pub(crate) mod owned {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        octets: &[u8],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(octets)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<&'de [u8]>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        <&[u8]>::deserialize(deserializer).map(T::from)
    }
}
