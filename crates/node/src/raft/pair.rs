//! Confirms a follower's read or renewal in one round trip, if it forms a quorum with the leader.
//!
//! The leader responds at once with its term, and the follower accepts the response if its own term
//! is the same when the response arrives. A later leader needs a vote from one of the two. Neither
//! had voted in a later term when the leader responded, so there was no later leader yet. No clock
//! is involved.
//!
//! openraft publishes its metrics after it has sent a vote or an entry. This module therefore uses
//! what the log store and the transport record before that.

use std::sync::atomic::{AtomicU64, Ordering};

use lockkeeper_core::FeatureLevel;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::raft::consensus::Consensus;
use crate::raft::quorum::is_quorum;
use crate::raft::replica::Replica;
use crate::raft::term_of;
use crate::storage::meta::Id;

/// The highest values that this node may have revealed to a peer.
#[derive(Default)]
pub(crate) struct Revealed {
    /// The term of a vote.
    term: AtomicU64,
    /// The index of a membership entry.
    membership_index: AtomicU64,
    commit_index: AtomicU64,
}

impl Revealed {
    /// Call this before the vote is stored.
    pub(crate) fn record_vote(&self, term: u64) {
        self.term.fetch_max(term, Ordering::SeqCst);
    }

    /// Call this before the entry can be replicated.
    pub(crate) fn record_membership(&self, index: u64) {
        self.membership_index.fetch_max(index, Ordering::SeqCst);
    }

    /// Call this before the message with this commit index is written.
    pub(crate) fn record_commit(&self, index: u64) {
        self.commit_index.fetch_max(index, Ordering::SeqCst);
    }
}

/// A follower that will check its own term when the leader's response arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Witness {
    node: NodeId,
    /// The membership entry that it has applied. A removed server whose ID was reused lacks the
    /// entry that added its successor.
    membership: Id,
}

/// The leader's half of a confirmation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attestation {
    pub(crate) term: u64,
    /// A log index that covers the term's first entry, and every entry that any node has applied.
    pub(crate) index: u64,
}

fn membership_id(replica: &Replica) -> Option<Id> {
    replica.membership.log_id().map(Id::from)
}

impl Consensus {
    /// Describes this follower to the leader, unless the leader may be of an earlier release.
    pub(crate) fn witness(&self) -> Option<Witness> {
        let replica = self.replica.lock();
        let is_supported = replica.state.feature_level() >= FeatureLevel::PAIR_CONFIRMATION;
        let membership = membership_id(&replica).filter(|_| is_supported)?;
        Some(Witness { node: self.context.config.id, membership })
    }

    /// Returns `None` unless this node leads, and forms a quorum with `witness`.
    pub(crate) fn attest(&self, witness: Witness) -> Option<Attestation> {
        let term = self.leading()?;
        let replica = self.replica.lock();
        let applied = replica.applied?;
        let voters = replica.membership.membership().get_joint_config();
        let is_in_pair = |voter| voter == self.context.config.id || voter == witness.node;

        let conditions = [
            self.revealed.term.load(Ordering::SeqCst) == term,
            term_of(&applied) == term,
            self.revealed.membership_index.load(Ordering::SeqCst) <= applied.index,
            membership_id(&replica) == Some(witness.membership),
            is_quorum(voters, is_in_pair),
        ];
        #[cfg(feature = "mutations")]
        let conditions = std::array::from_fn::<_, 5, _>(|index| {
            use Mutation::*;
            let omissions = [
                IgnoreLeaderVote,
                ConfirmBeforeFirstEntry,
                IgnorePendingMembership,
                CountStaleMember,
                CountAnyPair,
            ];
            conditions[index] || mutated(omissions[index])
        });

        let index = applied.index.max(self.revealed.commit_index.load(Ordering::SeqCst));
        conditions.iter().all(|holds| *holds).then_some(Attestation { term, index })
    }

    /// Completes the confirmation of a response that the leader of `term` has attested.
    pub(crate) fn accepts_attested(&self, term: u64) -> bool {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::IgnoreFollowerVote) {
            return true;
        }
        self.revealed.term.load(Ordering::SeqCst) == term
    }
}
