//! The replicated state machine of Lockkeeper.
//!
//! A [`StateMachine`] holds all replicated state:
//!
//! - sessions, and the locks that they hold or wait for;
//! - the records of run-once jobs ([`OnceView`]);
//! - the ZooKeeper znode tree ([`Tree`]);
//! - the etcd key-value store, with its leases and users ([`Keys`], [`KeyUsers`]);
//! - access rules and access tokens ([`Access`]).
//!
//! [`StateMachine::apply`] applies [`Command`]s in log order. It returns a [`Reply`] for each
//! command and emits [`Event`]s for the node to deliver. Replicas that apply the same commands in
//! the same order reach the same state and write identical snapshots.
//!
//! **Invariant.** This crate reads no clock, performs no I/O and never exposes hash map iteration
//! order. A command can fail only by being rejected.

mod access;
mod collections;
mod consul;
mod kv;
mod locks;
mod machine;
mod model;
#[cfg(feature = "mutations")]
pub mod mutation;
mod once;
mod sessions;
#[cfg(test)]
mod test_support;
mod znodes;

pub use access::{
    Access, AccessChange, AccessOp, AccessRecord, ByteQuotaView, EVERY_NAME, METRICS_NAME,
    QuotaView, Right, RuleView, SUPER_SCHEME, TOKEN_SCHEME, TokenSum, TokenView, check_rule_name,
    client_identity,
};
pub use consul::{
    CONSUL_BYTES_MAX, CONSUL_KEY_BYTES_MAX, CONSUL_OPS_MAX, CONSUL_TREE_KEYS_MAX,
    CONSUL_VALUE_BYTES_MAX, ConsulChange, ConsulCommand, ConsulEntry, ConsulError, ConsulHolder,
    ConsulOp, ConsulResult, ConsulSession, ConsulStore, ConsulVerb,
};
pub use kv::{ImportedKey, KeyImport};
pub use kv::{
    KeyAttribute, KeyCondition, KeyCost, KeyError, KeyField, KeyOp, KeyOrder, KeyPlace, KeyPut,
    KeyRange, KeyReply, KeySelect, KeyServer, KeyTxn, KeyTxnReply, KeyUsers, KeyVersion, Keys,
    Permission, Relation, Selected, UserError, UserOp,
};
pub use locks::{HoldView, LockEntry, LockView, WaiterView, check_lock_name};
pub use machine::{Counts, FeatureLevel, OldCluster, Part, Silence, StateMachine};
pub use model::*;
pub use once::{
    Again, Begin, Begun, Calendar, End, Mark, OnceCounts, OnceSpace, OnceStatus, OnceView, Origin,
    Output, PastRun, PauseChange, Resolution, Rules, RunKind, RunOutcome, Schedule, ScheduleCheck,
    ScheduledTimes,
};
pub use sessions::{Lease, Opening, Owner, Seen, SessionView, ZOOKEEPER_PROGRAM};
pub use znodes::{
    AclRef, ENSEMBLE_PATH, IdRef, Listed, Listing, NodeAcl, NodeChange, NodeKind, NodeView, Stat,
    Tree, TreeError, TreeOp, TreeReply, check_znode_path, list_members, perms, sequence_number,
};
