//! Serde helpers for byte slices. They serialize a whole slice in one call, and deserialize an
//! optional slice without copying it.

pub(crate) use lockkeeper_jobs::octets::all;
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

pub(crate) fn deserialize<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'a [u8]>, D::Error> {
    Option::deserialize(deserializer)
}
