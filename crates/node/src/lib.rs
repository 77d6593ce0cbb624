//! A Raft replica of a [`lockkeeper_core::StateMachine`], with log storage, snapshots, elections,
//! session expiry and linearizable reads.
//!
//! [`NodeHandle`] is the public API. openraft's types are private to this crate and define neither
//! the disk format nor the peer protocol.
//!
//! The modules form layers. Each layer owns its state and uses only the layers listed before it:
//!
//! | Layer | State | Responsibility |
//! |---|---|---|
//! | `admission/` | `Admission` | decides, without I/O, whether this server may vote and grant |
//! | `storage/` | `Storage` | the data directory: log, snapshots, identity, lock, free space |
//! | `leadership/` | `Policy` | when to campaign, step down and transfer; performs no I/O |
//! | `raft/` | `Consensus` | openraft's traits, workarounds, and the peer protocol |
//! | `commands/` | `Proposer` | batching, fair queueing, group commit, forwarding, reads |
//! | `sessions/` | `SessionTracker` | heartbeats, expiry, readiness |
//! | `members/` | `ClusterAdmin` | bootstrap, membership changes, addresses, restore safety |
//! | `node/` | `Node` | startup, term changes, leader tasks; `node.rs` is the public API |
//!
//! `restore/` creates a new cluster's data directory from a backup, without a running node.
//!
//! **Invariant.** No command is acknowledged before it is committed, and openraft's types do not
//! leave this crate.

mod admission;
mod blocking;
mod cluster_clock;
mod commands;
mod config;
mod context;
mod encoding;
mod env;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod leadership;
mod listener;
mod members;
mod node;
mod platform;
mod raft;
mod resolver;
mod restore;
mod sessions;
mod sink;
mod storage;
mod system;
mod watch;

pub use commands::rounds::ROUNDS_MAX;
pub use config::{LEADER_PRIORITY_DEFAULT, Member, NodeConfig, NodeId, Start, Timers};
pub use env::{
    Applied, BoxFuture, Clock, DirectoryGuard, Disk, DiskFile, DiskStep, Environment, Monotonic,
    Observer, PeerStream, Random, Threads, Transport, TransportListener,
};
pub use error::{Fault, MembershipError, ReconfigureError, StartError, Unavailable};
pub use leadership::Defect;
pub use listener::{LockWatches, StateChange, StateListener};
pub use lockkeeper_core::ClusterId;
pub use members::ensemble::Ensemble;
pub use node::{
    Attached, BackupStream, ClientConnection, Events, KeyNews, LeaseMargins, MemberStatus,
    NodeHandle, ObservedEvent, ServerHealth, Status,
};
pub use raft::entry::COMMAND_BYTES_MAX;
pub use raft::member::{ClientAddresses, ClusterMember, Role};
pub use raft::peer::handshake::refusal_without_tls;
pub use restore::{Backup, OldClients, Restored, import_keys};
pub use sessions::readiness::Readiness;
pub use sink::{Sink, WatchId};
pub use storage::identity::member_in;
pub use storage::retirement::unretire;
