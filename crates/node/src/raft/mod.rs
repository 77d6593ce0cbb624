//! The openraft integration. openraft's types are private to this crate and are never serialized
//! directly: [`crate::raft::codec`] defines the disk and peer formats.

pub(crate) mod applier;
pub(crate) mod codec;
pub(crate) mod consensus;
pub(crate) mod elections;
pub(crate) mod entry;
pub(crate) mod leader_lease;
pub(crate) mod log_store;
pub(crate) mod member;
pub(crate) mod pair;
pub(crate) mod peer;
pub(crate) mod quorum;
pub(crate) mod replica;
pub(crate) mod roles;
pub(crate) mod runtime;
pub(crate) mod timer_advice;

use std::fmt;

use bytes::Bytes;
use openraft::base::OptionalSend;
use openraft::impls::{BoxedErrorSource, ChangeMembers, Entry, InlineBatch, Vote};
use openraft::raft::responder::Responder;
use openraft::vote::{RaftLeaderId, leader_id_std};
use openraft::{EntryPayload, RaftTypeConfig};

use crate::raft::applier::Applier;
use crate::raft::member::MemberRecord;
use crate::raft::runtime::Runtime;

/// The openraft type configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

type LeaderId = leader_id_std::LeaderId<u64, u64>;

impl RaftTypeConfig for Types {
    type D = Batch;
    type R = ();
    type NodeId = u64;
    type Node = MemberRecord;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote<LeaderId>;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<u64, MemberRecord>;
    type Payload = EntryPayload<Batch, Membership>;
    type Entry = Entry<<LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = Callback<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

pub(crate) type Raft = openraft::Raft<Types, Applier>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type VoteOf = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type EntryOf = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type Payload = <Types as RaftTypeConfig>::Payload;
pub(crate) type Membership = openraft::Membership<u64, MemberRecord>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

pub(crate) type SnapshotOf =
    openraft::type_config::alias::SnapshotOf<Types, crate::storage::snapshot::SnapshotFile>;

/// Returns the leader ID that restricts a proposal to `term`.
pub(crate) fn committed_leader(term: u64) -> leader_id_std::CommittedLeaderId<u64> {
    leader_id_std::CommittedLeaderId::new(term)
}

/// Creates a log ID from a term and an index.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(leader_id_std::CommittedLeaderId::new(term), index)
}

/// The term of a log ID.
pub(crate) fn term_of(id: &LogId) -> u64 {
    id.committed_leader_id().term
}

/// The payload of a log entry, which is a batch (see `entry.rs`). The same buffer is used to store,
/// replicate and apply the entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Batch(pub(crate) Bytes);

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Receives a proposal's outcome without allocating a channel or a task.
pub(crate) struct Callback<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Callback<T> {
    pub(crate) fn new(call: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(call))
    }
}

impl<T: OptionalSend + 'static> Responder<Types, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
