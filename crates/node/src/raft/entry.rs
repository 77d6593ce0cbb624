//! The payload of a log entry: a batch of one node's commands in arrival order.
//!
//! ```text
//!  0      1          9          17             25         33
//!  ┌──────┬──────────┬──────────┬──────────────┬──────────┬─────────────────────────┐
//!  │ vers │ time ms  │ origin   │ incarnation  │ number   │ commands, end to end    │
//!  └──────┴──────────┴──────────┴──────────────┴──────────┴─────────────────────────┘
//!   u8      u64 LE     u64 LE     u64 LE         u64 LE
//! ```
//!
//! The originating node writes all fields except the timestamp, which the leader sets when it
//! proposes the batch. Origin 0 marks internal leader commands, whose replies are discarded.

use bytes::{Bytes, BytesMut};
use lockkeeper_core::Stamp;

/// The size of the batch header, in bytes.
pub(crate) const HEADER_BYTES: usize = 33;

/// The size at which a batch is full, in bytes. The last command may exceed it.
pub(crate) const BATCH_BYTES: usize = 64 << 10;

/// The maximum size of a command, in bytes. Lock commands are much smaller. A znode command holds
/// one ZooKeeper request (under 1 MiB) and the client's authentication IDs.
pub const COMMAND_BYTES_MAX: usize = 1_536 << 10;

/// The maximum size of a log entry, in bytes.
pub(crate) const ENTRY_BYTES_MAX: usize = HEADER_BYTES + BATCH_BYTES + COMMAND_BYTES_MAX;

const VERSION: u8 = 1;

/// Identifies a batch, so that the node that made it can find the waiting requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchId {
    /// The originating node, or 0 for internal leader commands.
    pub(crate) origin: u64,
    /// A random ID of the originating process. It distinguishes this process's batches from those
    /// created before a restart.
    pub(crate) incarnation: u64,
    /// The batch's sequence number within the originating process, starting at 1.
    pub(crate) number: u64,
}

impl BatchId {
    /// The batch ID of internal leader commands.
    pub(crate) const INTERNAL: Self = Self { origin: 0, incarnation: 0, number: 0 };
}

/// A decoded batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct View<'a> {
    pub(crate) timestamp: Stamp,
    pub(crate) id: BatchId,
    pub(crate) commands: &'a [u8],
}

/// A new batch with space for its header.
pub(crate) fn begin() -> Vec<u8> {
    vec![0; HEADER_BYTES]
}

/// Writes the header of a batch from [`begin`], except for the timestamp.
pub(crate) fn seal(mut batch: Vec<u8>, id: BatchId) -> Bytes {
    batch[0] = VERSION;
    let numbers = [id.origin, id.incarnation, id.number];
    for (field, number) in batch[9..HEADER_BYTES].as_chunks_mut().0.iter_mut().zip(numbers) {
        *field = number.to_le_bytes();
    }
    batch.into()
}

/// Writes the leader's timestamp into a valid batch. Copies the buffer only if it is shared.
pub(crate) fn set_timestamp(bytes: Bytes, timestamp: Stamp) -> Bytes {
    let mut bytes = bytes.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    bytes[1..9].copy_from_slice(&timestamp.0.to_le_bytes());
    bytes.freeze()
}

/// Decodes a batch. Returns `None` if the bytes are not a batch of a known version.
pub(crate) fn decode(bytes: &[u8]) -> Option<View<'_>> {
    let (header, commands) = bytes.split_at_checked(HEADER_BYTES)?;
    let (&version, numbers) = header.split_first()?;
    let mut numbers = numbers.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let mut next = || numbers.next().expect("the header has four numbers");
    let (timestamp, origin, incarnation, number) = (next(), next(), next(), next());
    let is_known = version == VERSION && bytes.len() <= ENTRY_BYTES_MAX;
    let id = BatchId { origin, incarnation, number };
    is_known.then_some(View { timestamp: Stamp(timestamp), id, commands })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_round_trips() {
        let id = BatchId { origin: 3, incarnation: 7, number: 11 };
        let mut batch = begin();
        batch.extend_from_slice(b"commands");
        let bytes = set_timestamp(seal(batch, id), Stamp(42));
        let view = decode(&bytes).expect("a batch");
        assert_eq!(view, View { timestamp: Stamp(42), id, commands: b"commands" });
        assert!((0..HEADER_BYTES).all(|end| decode(&bytes[..end]).is_none()));
        assert_eq!(decode(&[2; 40]), None, "an unknown version");
    }
}
