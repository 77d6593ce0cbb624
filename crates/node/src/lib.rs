//! One replica of the cluster: log, snapshots, elections, session expiry and linearizable reads
//! around a [`lockkeeper_core::StateMachine`].
//!
//! [`NodeHandle`] is the public API: cheap to clone and usable from any thread. openraft's types
//! stay inside this package; they define neither its disk format nor its wire format.
//!
//! The files stand in rooms. Each room has a state of its own, and uses only the rooms above it:
//!
//! | room | state | does |
//! |---|---|---|
//! | `storage/` | `Storage` | the data directory: log, snapshots, identity, lock, free space |
//! | `raft/` | `Consensus` | openraft's traits, with all workarounds, and the peers' protocol |
//! | `commands/` | `Proposer` | batches, fairness, group commit, the way to the leader, reads |
//! | `sessions/` | `SessionTracker` | heartbeats, expiry, readiness |
//! | `members/` | `ClusterAdmin` | founding, joining, changes, addresses, earlier clusters |
//! | `node/` | `Node` | start, terms, the leader's duties; `node.rs` is the public API |
//!
//! `restore/` makes a new cluster's data directory from a backup, without a running node.
//!
//! **Invariant.** No request is answered before its command is committed; openraft's types don't
//! leave this package.

mod blocking;
mod commands;
mod config;
mod context;
mod encoding;
mod env;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod members;
#[cfg(feature = "mutations")]
pub mod mutation;
mod node;
mod raft;
mod restore;
mod sessions;
mod sink;
mod storage;
mod system;
mod watch;

pub use config::{LEADER_PRIORITY_DEFAULT, Member, NodeConfig, NodeId, Start, Timers};
pub use env::{
    Applied, BoxFuture, Clock, DirectoryGuard, Disk, DiskFile, DiskStep, Environment, Monotonic,
    Observer, PeerStream, Random, Threads, Transport, TransportListener,
};
pub use error::{Fault, MembershipError, ReconfigureError, StartError, Unavailable};
pub use members::ensemble::Ensemble;
pub use node::{
    Attached, ClientConnection, Events, KeyNews, LeaseMargins, MemberStatus, NodeHandle,
    ObservedEvent, Status,
};
pub use raft::entry::COMMAND_BYTES_MAX;
pub use raft::member::{ClientAddresses, ClusterMember, Role};
pub use raft::peer::handshake::refusal_without_tls;
pub use restore::{Backup, OldClients, Restored};
pub use sessions::readiness::Readiness;
pub use sink::{Sink, WatchId};
pub use storage::identity::member_in;
