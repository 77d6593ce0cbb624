//! Confirms that this node still leads, for linearizable reads and session heartbeats.
//!
//! A confirmation requires a quorum to accept appends or heartbeats that were sent after the
//! request arrived. openraft has a similar check, but must infer which message a response belongs
//! to. The transport knows that exactly, and records it here. Both checks must pass.
//!
//! A follower's request often needs no such round: see [`super::pair`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use openraft::LinearizerOption;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::NodeId;
use crate::raft::consensus::Consensus;
use crate::raft::{Types, VoteOf};

/// Identifies an append or a heartbeat that this node has sent. Later messages compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId {
    term: u64,
    sequence: u64,
}

/// For each peer, the latest message that the peer accepted while following this node.
#[derive(Default)]
pub(crate) struct Acknowledgements {
    next_sequence: AtomicU64,
    newest: watch::Sender<BTreeMap<NodeId, MessageId>>,
}

impl Acknowledgements {
    /// Assigns an ID to a message that carries `vote`. Call this before writing the message.
    pub(crate) fn next_id(&self, vote: &VoteOf) -> MessageId {
        let sequence = self.next_sequence.fetch_add(1, Ordering::SeqCst);
        MessageId { term: vote.leader_id.term, sequence }
    }

    /// Records that `peer` has responded to exactly this message and did not report a higher vote.
    pub(crate) fn record(&self, peer: NodeId, message: MessageId) {
        #[cfg(feature = "mutations")]
        let message = match mutated(Mutation::CountDelayedAcks) {
            true => {
                MessageId { sequence: self.next_sequence.fetch_add(1, Ordering::SeqCst), ..message }
            }
            false => message,
        };
        self.newest.send_modify(|newest| {
            let known = newest.entry(peer).or_insert(message);
            *known = message.max(*known);
        });
    }

    /// Waits until `peer` has acknowledged a message that was sent after `message`.
    pub(crate) async fn await_later(&self, peer: NodeId, message: MessageId) {
        let mut newest = self.newest.subscribe();
        // The sender lives in `self`.
        let _ = newest.wait_for(|newest| newest.get(&peer) > Some(&message)).await;
    }
}

/// Whether a leadership confirmation triggers heartbeats or waits for the next ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    /// Sends heartbeats now.
    Immediate,
    /// Waits for the next periodic heartbeat or append.
    Next,
}

impl Consensus {
    /// Assigns an ID to an append or a heartbeat. Call this before writing the message.
    pub(crate) fn register_append(&self, request: &AppendEntriesRequest<Types>) -> MessageId {
        self.revealed.record_commit(request.leader_commit.map_or(0, |id| id.index));
        self.acknowledgements.next_id(&request.vote)
    }

    /// Waits until a quorum has confirmed that this node was still the leader at the time of the
    /// call. Returns a log index that covers both the first entry of this term and every entry
    /// committed before the call. Returns `None` if this node is not the leader, or if no quorum
    /// responds within `limit`.
    pub(crate) async fn confirm_leadership(&self, round: Round, limit: Duration) -> Option<u64> {
        let sequence = self.acknowledgements.next_sequence.load(Ordering::SeqCst);
        let first = MessageId { term: self.leading()?, sequence };
        let confirmed = async {
            // openraft's own check would hide this mutation.
            #[cfg(feature = "mutations")]
            if mutated(Mutation::CountDelayedAcks) {
                let applied = self.replica.lock().applied;
                let applied = applied.filter(|id| crate::raft::term_of(id) == first.term)?;
                return self.await_acknowledged(first).await.then_some(applied.index);
            }
            let option = LinearizerOption::new(Some(Duration::ZERO), round == Round::Immediate);
            let linearizer = self.raft().get_read_linearizer(option.with_wait_timeout(limit));
            let index = linearizer.await.ok()?.read_log_id().index();
            self.await_acknowledged(first).await.then_some(index)
        };
        timeout(limit, confirmed).await.ok()?
    }

    /// Waits until a quorum has acknowledged the message `first` or a later message of the same
    /// term. Returns `false` if the term has ended.
    async fn await_acknowledged(&self, first: MessageId) -> bool {
        let mut newest = self.acknowledgements.newest.subscribe();
        let mut metrics = self.raft().server_metrics();
        loop {
            {
                let metrics = metrics.borrow_watched();
                if metrics.vote.leader_id.term != first.term {
                    return false;
                }
                let voters = metrics.membership_config.membership().get_joint_config();
                let own = self.context.config.id;
                if is_acknowledged(voters, own, &newest.borrow_and_update(), first) {
                    return true;
                }
            }
            tokio::select! {
                biased;
                // The sender lives in `self`.
                _ = newest.changed() => {}
                changed = metrics.changed() => if changed.is_err() {
                    return false;
                }
            }
        }
    }
}

/// Returns whether a quorum has acknowledged the message `first` or a later message of the same
/// term. The leader counts towards the majority of each set that contains it.
fn is_acknowledged(
    voter_sets: &[BTreeSet<NodeId>],
    leader: NodeId,
    newest: &BTreeMap<NodeId, MessageId>,
    first: MessageId,
) -> bool {
    is_quorum(voter_sets, |voter| {
        voter == leader
            || newest.get(&voter).is_some_and(|id| id.term == first.term && *id >= first)
    })
}

/// Returns whether a majority of each voter set counts. There are two sets during a membership
/// change.
pub(super) fn is_quorum(voter_sets: &[BTreeSet<NodeId>], counts: impl Fn(NodeId) -> bool) -> bool {
    let has_majority = |voters: &BTreeSet<NodeId>| {
        2 * voters.iter().filter(|voter| counts(**voter)).count() > voters.len()
    };
    !voter_sets.is_empty() && voter_sets.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the acknowledgements form a quorum for message 10, which leader 1 sent in
    /// term 3. Each acknowledgement is a `(peer, term, sequence)` tuple.
    fn confirms(voter_sets: &[&[NodeId]], acknowledged: &[(NodeId, u64, u64)]) -> bool {
        let acknowledgements = Acknowledgements::default();
        for &(peer, term, sequence) in acknowledged {
            acknowledgements.record(peer, MessageId { term, sequence });
        }
        let sets: Vec<_> = voter_sets.iter().map(|set| set.iter().copied().collect()).collect();
        let newest = acknowledgements.newest.borrow();
        is_acknowledged(&sets, 1, &newest, MessageId { term: 3, sequence: 10 })
    }

    #[test]
    fn leadership_is_confirmed_only_by_same_term_acks_of_messages_sent_after_the_check() {
        assert!(confirms(&[&[1, 2, 3]], &[(2, 3, 10)]));
        assert!(!confirms(&[&[1, 2, 3]], &[(2, 3, 9), (3, 3, 9)]));
        assert!(!confirms(&[&[1, 2, 3]], &[(2, 2, 11), (3, 4, 12)]));
    }

    #[test]
    fn late_acknowledgement_does_not_replace_a_newer_one() {
        assert!(confirms(&[&[1, 2, 3]], &[(2, 3, 11), (2, 3, 4)]));
    }

    #[test]
    fn confirming_leadership_requires_a_majority_of_every_voter_set() {
        assert!(confirms(&[&[1]], &[]));
        assert!(!confirms(&[], &[]));
        assert!(!confirms(&[&[1, 2, 3, 4]], &[(2, 3, 10)]));
        assert!(!confirms(&[&[1, 2, 3]], &[(4, 3, 10)]), "4 is a learner");
        let joint: [&[NodeId]; 2] = [&[1, 2, 3], &[3, 4, 5]];
        assert!(!confirms(&joint, &[(3, 3, 10)]), "the leader is not in the new set");
        assert!(!confirms(&joint, &[(4, 3, 10), (5, 3, 11)]));
        assert!(confirms(&joint, &[(3, 3, 10), (4, 3, 11)]));
    }
}
