//! Read-only queries on the state as a whole.

use crate::{ClusterId, Revision, Stamp, StateMachine, Tree};

impl StateMachine {
    /// Returns the current revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the highest timestamp of any command in the current [era](Self::era).
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        self.timestamp
    }

    /// Returns the cluster ID, or `None` before [`Command::FoundCluster`](crate::Command) is
    /// applied.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns the znode tree.
    #[must_use]
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Returns the numbers of sessions, locks, holds and waiters, in constant time.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            sessions: self.sessions.len(),
            locks: self.locks.len(),
            holds: self.hold_count,
            waiters: self.waiter_count,
        }
    }
}

/// The numbers of sessions, locks, holds and waiters in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of live sessions.
    pub sessions: usize,
    /// The number of locks that have holders or waiters.
    pub locks: usize,
    /// The total number of current holds on all locks.
    pub holds: usize,
    /// The number of waiters across all locks.
    pub waiters: usize,
}
