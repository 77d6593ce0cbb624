//! Peer messages other than Raft's own, which are in [`crate::raft::codec`].
//!
//! All messages are encoded with postcard. Add variants and fields only at the end. A change that
//! older releases cannot decode needs a new handshake version.

use std::collections::BTreeMap;

use lockkeeper_core::SessionId;
use serde::{Deserialize, Serialize};

use crate::raft::codec::{AppendedOnce, StoredVote, Transfer, VoteCall, VoteReply};
use crate::raft::pair::Witness;
use crate::raft::peer::queries::RoundTrips;
use crate::storage::disk_space::Shortage;
use crate::storage::meta::Meta;
use crate::{Defect, Member, MembershipError, NodeId, Unavailable};

/// The content of a variant that no supported release sends. Such a variant fails to decode, and
/// only keeps the positions of the later variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Removed {}

/// A message from a follower to the leader on the forwarding connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToLeader<'a> {
    /// A batch that may be proposed only in `term`. Batches are sent in order.
    Batch {
        term: u64,
        #[serde(borrow, serialize_with = "crate::encoding::whole")]
        bytes: &'a [u8],
    },
    /// The sessions that were active since the last report.
    Heartbeats { term: u64, number: u64, sessions: Vec<SessionId> },
    /// A request that expects exactly one response.
    Ask { id: u64, request: LeaderRequest },
    /// The sender's free disk space in bytes if it is low, or `None` otherwise. Sent initially and
    /// after every change.
    Space { free_bytes: Option<u64> },
}

/// A message from the leader to a follower on the forwarding connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromLeader {
    /// The batch with this sequence number was not proposed, and will not be.
    Refused {
        number: u64,
    },
    /// A quorum has responded since the heartbeat report arrived. Confirms all sessions in the
    /// report except the listed ones.
    Confirmed {
        number: u64,
        except: Vec<SessionId>,
    },
    /// A heartbeat report was not confirmed, because the node that received it is not the leader or
    /// has no quorum.
    Unconfirmed {
        number: u64,
    },
    Answer {
        id: u64,
        answer: LeaderResponse,
    },
    /// The shortage of disk space because of which new work must be rejected, if there is one. Sent
    /// initially and after every change.
    Space(Option<Shortage>),
}

/// A request that only the leader can handle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderRequest {
    /// The index that a linearizable read must wait for.
    ReadIndex,
    /// Queries the remaining TTLs of these sessions, in milliseconds.
    Leases(Vec<SessionId>),
    AddMember {
        id: NodeId,
        peer_address: String,
    },
    /// Removes a member. `again` marks a retry, so the member may already have been removed.
    RemoveMember {
        id: NodeId,
        again: bool,
    },
    /// Transfers leadership away from the leader of `term`. A leader of a later term may treat the
    /// request as already fulfilled.
    TransferLeadership {
        to: Option<NodeId>,
        term: u64,
    },
    /// Replaces the membership if its version is still `base`. Each member is given as its ID,
    /// serialized record and voter flag.
    Reconfigure {
        base: u64,
        members: Vec<(NodeId, String, bool)>,
        again: bool,
    },
    /// Sets the addresses that ZooKeeper clients see for a member.
    List {
        id: NodeId,
        listing: String,
    },
    /// Adds a learner.
    AddLearner {
        id: NodeId,
        peer_address: String,
    },
    /// Adds a learner that may not be running yet, or changes its address. If `votes` is set, it is
    /// promoted once it has caught up.
    Expect {
        id: NodeId,
        peer_address: String,
        votes: bool,
    },
    Renew(Removed),
    /// Renews these sessions and confirms them immediately. The response has a log index for each.
    RenewIndexed(Vec<SessionId>),
    /// Like `ReadIndex`, but the response may be `AttestedIndex`. Requires feature level 5.
    WitnessedRead(Witness),
    /// Like `RenewIndexed`, but the response may be `AttestedRenewal`. Requires feature level 5.
    WitnessedRenewal(Witness, Vec<SessionId>),
}

/// The response to a [`LeaderRequest`]. `None` means that the node is not the leader or has no
/// quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderResponse {
    ReadIndex(Option<u64>),
    Leases(Vec<Option<u64>>),
    /// The outcome of a membership change or leadership transfer. On `None`, retry with the next
    /// leader.
    Change(Option<Result<NodeId, ChangeError>>),
    Renewed(Removed),
    RenewedIndexed(Option<RenewedIndexed>),
    /// A read index, which is valid if the follower is still in this term.
    AttestedIndex {
        term: u64,
        index: u64,
    },
    /// Renewals, which are confirmed if the follower is still in this term.
    AttestedRenewal {
        term: u64,
        renewed: RenewedIndexed,
    },
}

/// The outcome of [`LeaderRequest::RenewIndexed`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RenewedIndexed {
    /// The index that the leader had applied when it confirmed the sessions.
    pub(crate) index: u64,
    /// The confirmed sessions, each with a log index that covers its last change.
    pub(crate) confirmed: Vec<(SessionId, u64)>,
}

/// The wire format of [`MembershipError`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChangeError {
    Refused(String),
    NoQuorum {
        reached: u32,
        of: u32,
    },
    Unreachable {
        node: NodeId,
        address: String,
        reason: String,
    },
    /// The membership has changed since the caller read it.
    Moved,
    /// Another change is in progress.
    InProgress,
    /// Too few voters of the new configuration are reachable.
    Unsynced,
    /// The outcome is unknown: the change was not committed in time, or other changes were made
    /// before the request was retried.
    Unknown,
}

impl From<ChangeError> for MembershipError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Refused(why) => Self::Refused(why),
            ChangeError::NoQuorum { reached, of } => Unavailable::NoQuorum { reached, of }.into(),
            ChangeError::Unreachable { node, address, reason } => {
                Self::Unreachable { node, address, reason }
            }
            ChangeError::Unknown => Self::Unknown,
            ChangeError::InProgress => Self::Refused(
                "another membership change is in progress: check `lockkeeper cluster status` and \
                 retry when it has finished"
                    .to_owned(),
            ),
            ChangeError::Moved | ChangeError::Unsynced => {
                Self::Refused("the cluster membership was changed concurrently".to_owned())
            }
        }
    }
}

impl From<Member> for LeaderRequest {
    fn from(Member { id, peer_address }: Member) -> Self {
        Self::AddMember { id, peer_address }
    }
}

/// An RPC on the connection that carries heartbeats, votes and leadership transfers. Heartbeats
/// have a separate encoding, [`crate::raft::codec::encode_append`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    Vote(VoteCall),
    PreVote(VoteCall),
    TransferLeader(Transfer),
    /// Queries whether the peer has an active leader.
    HearsLeader,
    /// Queries the peer's leader priority.
    Priority,
    /// Queries the peer's round-trip times to all members.
    RoundTrips,
    /// Queries whether the peer could commit entries without the caller.
    CanTakeOver,
    /// Tests whether large packets reach the peer, and queries whether it is free of faults.
    Padding(Vec<u8>),
    /// Queries the peer's clock and fitness.
    Health,
    /// Announces the caller's peer address.
    Moved(String),
}

/// The response to a [`Call`] or heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CallResponse {
    Appended(AppendedOnce),
    Voted(VoteReply),
    /// The response to a leadership transfer. Contains the reason if this node cannot take over.
    Transfer(Option<String>),
    /// This node is currently withholding its vote.
    Silent,
    /// Whether this follower recently received a message from its leader.
    HearsLeader(bool),
    Priority(u32),
    RoundTrips(RoundTrips),
    /// The response to [`Call::CanTakeOver`] and [`Call::Padding`].
    Fit(bool),
    Health {
        wall_ms: u64,
        defect: Option<Defect>,
    },
    /// The response to [`Call::Moved`]: the address that this node uses for each member.
    Addresses(BTreeMap<NodeId, String>),
}

/// The snapshot header, sent before the snapshot data.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: StoredVote,
    pub(crate) meta: Meta,
    pub(crate) len: u64,
}

/// The response to a snapshot transfer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SnapshotResult {
    /// The snapshot was installed or is not needed. Contains the receiver's vote.
    Vote(StoredVote),
    /// The snapshot was rejected for the given reason.
    Refused(String),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::codec::decode;
    use crate::raft::peer::handshake::Purpose;

    #[test]
    fn removed_variants_fail_to_decode_and_keep_their_positions() {
        assert_eq!(decode::<LeaderRequest>(&[9, 0]), None);
        assert_eq!(decode(&[10, 0]), Some(LeaderRequest::RenewIndexed(Vec::new())));

        assert_eq!(decode::<LeaderResponse>(&[3, 0]), None);
        assert_eq!(decode(&[4, 0]), Some(LeaderResponse::RenewedIndexed(None)));

        assert_eq!(decode::<Purpose>(&[5, 0]), None);
        assert_eq!(decode(&[6, 0]), Some(Purpose::Return { last_index: 0 }));
    }
}
