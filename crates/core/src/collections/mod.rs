//! Copy-on-write ordered maps, which make the state cheap to clone for snapshots and queries.

mod packed;
mod pages;
mod shards;

pub(crate) use packed::{Appender, Deadline, PackedMap, SPARE};
pub(crate) use pages::Pages;
pub(crate) use shards::Shards;
