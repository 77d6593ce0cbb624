//! The state machine and its command dispatch.
//!
//! [`StateMachine::apply`] authorizes each command and passes it to the module that implements it.
//! Three rules apply to all of those modules:
//!
//! - **Sessions end in one place.** `end_session` removes everything that a session holds or waits
//!   for.
//! - **No grant is missed.** A lock is granted either immediately, by `enter`, or to a queued
//!   request, by `grant_waiters`. Every log entry that removes a hold or a waiter then calls
//!   `grant_waiters`.
//! - **Fencing tokens are unique.** The revision advances once per command and once more for each
//!   additional grant. It also jumps forward to follow the wall clock ([`Revision::of_clock`]).

#[cfg(test)]
mod capacity_tests;
mod departed;
mod dispatch;
mod feature_level;
mod invariants;
mod restore_grace;
mod snapshot;
mod succession;
mod time;
mod upload;
mod view;

use std::collections::BTreeSet;
use std::sync::Arc;

use departed::Departed;
pub use feature_level::FeatureLevel;
pub use restore_grace::{OldCluster, Silence};
pub use upload::Part;
use upload::Uploads;
pub use view::Counts;

use crate::access::SessionCounts;
use crate::collections::Shards;
use crate::locks::Lock;
use crate::once::OnceTable;
use crate::sessions::{Session, SpentIds};
use crate::{
    Access, ClusterId, ConsulStore, KeyUsers, Keys, LockName, Revision, SessionId, Stamp, Tree,
};

/// The complete replicated state: sessions, locks, run-once records, znodes, etcd keys, Consul
/// keys and access rules.
///
/// Only [`StateMachine::apply`], [`StateMachine::set_members`], [`StateMachine::retire`] and
/// [`StateMachine::add_old_cluster`] modify the state. Query methods such as [`StateMachine::lock`]
/// and [`StateMachine::session`] read it. [`StateMachine::write_snapshot`],
/// [`StateMachine::read_snapshot`] and [`StateMachine::restored`] support snapshots and backups.
///
/// Cloning increments a few thousand reference counts, regardless of the size of the state. A clone
/// shares each shard with the original until either of them writes to that shard.
#[derive(Clone, Debug, Default)]
pub struct StateMachine {
    pub(crate) revision: Revision,
    /// The highest timestamp of any command since the last rewind.
    pub(crate) timestamp: Stamp,
    pub(crate) rewinds: time::Rewinds,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) feature_level: FeatureLevel,
    /// The state of the restore grace period, if one is in effect. No locks are granted during the
    /// period. Locks can still be held only if the period was restarted after they were granted.
    pub(crate) restore_grace: Option<Silence>,
    pub(crate) old_clusters: Arc<[OldCluster]>,
    /// The old clusters whose servers must stop permanently. A restore does not inherit the list.
    pub(crate) retired_clusters: Vec<ClusterId>,
    /// The locks that could be granted to more waiters, but whose grants were deferred because a
    /// command reached its grant limit.
    pub(crate) pending_grants: BTreeSet<LockName>,
    pub(crate) sessions: Sessions,
    pub(crate) session_counts: SessionCounts,
    pub(crate) spent_ids: SpentIds,
    pub(crate) locks: Locks,
    pub(crate) hold_count: usize,
    pub(crate) waiter_count: usize,
    pub(crate) tree: Tree,
    pub(crate) uploads: Uploads,
    pub(crate) once: OnceTable,
    pub(crate) access: Access,
    pub(crate) keys: Keys,
    pub(crate) key_users: KeyUsers,
    pub(crate) consul: ConsulStore,
    pub(crate) departed: Departed,
}

pub(crate) type Sessions = Shards<SessionId, Session, 1_024>;

/// The lock table. With a million locks, a shard has about 250 entries, and the first write after a
/// clone copies the shard in about 15 µs. Using more shards would make that copy cheaper, but would
/// make listing and cloning more expensive.
pub(crate) type Locks = Shards<LockName, Lock, 4_096>;
