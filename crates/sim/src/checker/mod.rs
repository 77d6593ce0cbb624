//! The checkers, which verify a recorded history and report violations.
//!
//! Each module checks one property in roughly linear time, using only the [`History`]. A checker
//! reports nothing if the history is inconclusive. Each checker is tested with synthetic histories
//! that violate its property.
//!
//! | Checker | Property |
//! |---|---|
//! | [`well_formed`] | The history is well-formed. |
//! | [`exclusion`] | Conflicting holds never overlap. |
//! | [`deadlines`] | No session expires before its client's deadline. |
//! | [`tokens`] | Fencing tokens increase, and stale writes are rejected. |
//! | [`fifo`] | Locks are granted in request order. |
//! | [`wakeups`] | The first waiter is granted the lock as soon as it is available. |
//! | [`durability`] | Grants are never lost. |
//! | [`linearizability`] | Reads of locks are linearizable. |
//! | [`liveness`] | Requests complete in time after faults heal. |
//! | [`progress`] | A healthy majority grants and renews locks while a fault continues. |
//! | [`replicas`] | Replicas are identical at the same log index. |
//! | [`watches`] | ZooKeeper watches fire exactly once and in order. |
//! | [`session_ends`] | Large sessions end one at a time. |
//! | [`ephemerals`] | Ephemeral znodes are deleted with their sessions. |
//! | [`once`] | Run-once jobs are never silently repeated, and results are never lost. |
//! | [`keys`] | etcd and Consul keys are linearizable, and watches have no gaps or duplicates. |
//! | [`leases`] | etcd leases and Consul sessions expire on time. |
//! | [`lock_delay`] | A Consul lock never passes to another session early. |
//! | [`raft`] | Each term has at most one leader, and committed entries never change. |

use std::fmt;

use crate::History;

pub mod deadlines;
pub mod durability;
pub mod ephemerals;
pub mod exclusion;
#[cfg(test)]
mod exhaustive_tests;
pub mod fifo;
pub mod keys;
pub mod leases;
pub mod linearizability;
pub mod liveness;
pub mod lock_delay;
mod lock_table;
pub mod once;
pub mod progress;
pub mod raft;
pub mod replicas;
pub mod session_ends;
#[cfg(test)]
mod testing;
mod timeline;
pub mod tokens;
mod violations;
pub mod wakeups;
pub mod watches;
pub mod well_formed;

/// A property violation that a checker detected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the checker.
    pub checker: &'static str,
    /// A description with the relevant times, fencing tokens and names.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.message)
    }
}

/// Runs all checkers and returns their violations.
///
/// Each checker reports its first few violations in full, followed by a count of the rest.
#[must_use]
pub fn check_all(history: &History) -> Vec<Violation> {
    CHECKERS.iter().flat_map(|check| check(history)).collect()
}

/// Runs only those lock checkers that work from the log alone, without client observations.
#[must_use]
pub fn check_log_only(history: &History) -> Vec<Violation> {
    let checkers =
        [exclusion::check, tokens::check, fifo::check, wakeups::check, durability::check];
    checkers.iter().flat_map(|check| check(history)).collect()
}

const CHECKERS: [fn(&History) -> Vec<Violation>; 19] = [
    well_formed::check,
    exclusion::check,
    deadlines::check,
    tokens::check,
    fifo::check,
    wakeups::check,
    durability::check,
    linearizability::check,
    liveness::check,
    progress::check,
    watches::check,
    session_ends::check,
    ephemerals::check,
    once::check,
    keys::check,
    leases::check,
    lock_delay::check,
    replicas::check,
    raft::check,
];
