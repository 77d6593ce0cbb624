//! Snapshot metadata: the log position and membership, independent of openraft's types.
//!
//! [`crate::raft::codec`] converts it from and to openraft's types.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A log ID: term and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Id(pub(crate) u64, pub(crate) u64);

/// The members, as stored in the log and in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// The voter sets: one normally, and two in a joint configuration.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// Each member's serialized address record.
    pub(crate) addresses: BTreeMap<u64, String>,
}

impl Members {
    /// Returns whether every voter set is non-empty and every voter has an address.
    fn are_consistent(&self) -> bool {
        let has_address = |voter| self.addresses.contains_key(voter);
        self.voters.iter().all(|voters| !voters.is_empty() && voters.iter().all(has_address))
    }
}

/// The metadata of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meta {
    pub(crate) last: Option<Id>,
    pub(crate) members_at: Option<Id>,
    pub(crate) members: Members,
}

impl Meta {
    /// Returns the index of the snapshot's last entry, or 0 if there is none.
    pub(crate) fn index(&self) -> u64 {
        self.last.map_or(0, |id| id.1)
    }

    /// Returns whether a restore or an import wrote the snapshot. No leader has term 0.
    pub(crate) fn is_restored(&self) -> bool {
        self.last.is_some_and(|id| id.0 == 0)
    }

    /// Validates the membership, which may come from untrusted input.
    pub(crate) fn is_consistent(&self) -> bool {
        self.members.are_consistent()
    }
}
