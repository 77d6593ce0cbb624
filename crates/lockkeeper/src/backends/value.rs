//! Converts between a queue entry's metadata and its stored value.

use lockkeeper_types::queue_entry::Description;

use super::{EntryMetadata, EntrySpec};
use crate::views::Mode;

pub(super) fn of(spec: &EntrySpec) -> Vec<u8> {
    let EntryMetadata { owner, since_ms, ttl_ms } = spec.metadata.clone();
    Description::new(spec.mode, owner, since_ms, ttl_ms).to_bytes()
}

/// Returns `None` for the entries of other lock libraries.
pub(super) fn read(bytes: &[u8]) -> Option<(Mode, EntryMetadata)> {
    let description = Description::parse(bytes)?;
    let Description { since_ms, ttl_ms, .. } = description;
    let mode = description.mode();
    Some((mode, EntryMetadata { owner: description.into_owner(), since_ms, ttl_ms }))
}
