//! Serialization of Raft messages and log entries. Lockkeeper defines these types itself, so that
//! upgrading openraft changes neither the disk format nor the peer protocol.
//!
//! The encoding is postcard. Extend it only by appending enum variants. The handshake and the log
//! segments carry the format version.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use openraft::entry::{EntryPayload, RaftEntry};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

pub(crate) use crate::encoding::{decode, encode, encode_to};
use crate::raft::member::MemberRecord;
use crate::raft::{
    Batch, EntryOf, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Types, VoteOf,
    log_id, term_of,
};
use crate::storage::meta::{Id, Members, Meta};

impl From<LogId> for Id {
    fn from(id: LogId) -> Self {
        Self(term_of(&id), id.index)
    }
}

impl From<Id> for LogId {
    fn from(Id(term, index): Id) -> Self {
        log_id(term, index)
    }
}

/// A vote: the term, the candidate, and whether a quorum has granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredVote {
    term: u64,
    node: u64,
    is_committed: bool,
}

impl From<VoteOf> for StoredVote {
    fn from(vote: VoteOf) -> Self {
        let leader = vote.leader_id;
        Self { term: leader.term, node: leader.voted_for, is_committed: vote.committed }
    }
}

impl From<StoredVote> for VoteOf {
    fn from(StoredVote { term, node, is_committed }: StoredVote) -> Self {
        if is_committed { Self::new_committed(term, node) } else { Self::new(term, node) }
    }
}

impl From<&Membership> for Members {
    fn from(membership: &Membership) -> Self {
        let address = |(id, node): (&u64, &MemberRecord)| (*id, node.to_string());
        Self {
            voters: membership.get_joint_config().clone(),
            addresses: membership.nodes().map(address).collect(),
        }
    }
}

impl Members {
    fn to_membership(&self) -> Option<Membership> {
        let nodes: BTreeMap<u64, MemberRecord> =
            self.addresses.iter().map(|(id, addr)| (*id, MemberRecord::parse(addr))).collect();
        if self.voters.is_empty() && nodes.is_empty() {
            return Some(Membership::default());
        }
        Membership::new(self.voters.clone(), nodes).ok()
    }
}

/// The header of a log entry. For a batch, the payload follows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum EntryHeader {
    Blank(Id),
    Batch(Id),
    Members(Id, Members),
}

/// Encodes an entry for the log and for peers as a short header followed by the unmodified batch.
pub(crate) fn encode_entry(entry: &EntryOf) -> Bytes {
    let mut out = Vec::with_capacity(batch_of(entry).len() + HEAD_BYTES);
    encode_entry_to(entry, &mut out);
    out.into()
}

/// An upper bound on the header size, except for membership entries.
const HEAD_BYTES: usize = 24;

fn batch_of(entry: &EntryOf) -> &[u8] {
    match &entry.payload {
        EntryPayload::Normal(Batch(bytes)) => bytes,
        EntryPayload::Blank | EntryPayload::Membership(_) => &[],
    }
}

fn encode_entry_to(entry: &EntryOf, out: &mut Vec<u8>) {
    let id = Id::from(entry.log_id());
    let head = match &entry.payload {
        EntryPayload::Blank => EntryHeader::Blank(id),
        EntryPayload::Normal(_) => EntryHeader::Batch(id),
        EntryPayload::Membership(members) => EntryHeader::Members(id, members.into()),
    };
    encode_to(&head, out);
    out.extend_from_slice(batch_of(entry));
}

/// Decodes an entry without copying its batch.
pub(crate) fn decode_entry(bytes: &Bytes) -> Option<EntryOf> {
    let (head, rest) = postcard::take_from_bytes::<EntryHeader>(bytes).ok()?;
    let (id, payload) = match head {
        EntryHeader::Batch(id) => (id, Payload::Normal(Batch(bytes.slice_ref(rest)))),
        EntryHeader::Blank(id) if rest.is_empty() => (id, Payload::Blank),
        EntryHeader::Members(id, members) if rest.is_empty() => {
            (id, Payload::Membership(members.to_membership()?))
        }
        EntryHeader::Blank(_) | EntryHeader::Members(..) => return None,
    };
    Some(EntryOf::new(id.into(), payload))
}

impl Meta {
    pub(crate) fn new(last: Option<LogId>, members: &StoredMembership) -> Self {
        Self {
            last: last.map(Id::from),
            members_at: members.log_id().map(Id::from),
            members: members.membership().into(),
        }
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.last.map(LogId::from)
    }

    /// Returns the membership, or `None` if it is inconsistent. The data may come from untrusted
    /// input.
    pub(crate) fn stored_membership(&self) -> Option<StoredMembership> {
        let members = self.members.to_membership()?;
        Some(StoredMembership::new(self.members_at.map(LogId::from), members))
    }

    pub(crate) fn to_snapshot_meta(&self) -> Option<SnapshotMeta> {
        let last_membership = self.stored_membership()?;
        Some(SnapshotMeta { last_log_id: self.last_log_id(), last_membership })
    }
}

impl From<&SnapshotMeta> for Meta {
    fn from(meta: &SnapshotMeta) -> Self {
        Self::new(meta.last_log_id, &meta.last_membership)
    }
}

// ------------------------------------------------------------------ messages between peers

/// The header of an append request. It is followed by the entries, each with a length prefix, so
/// that their batches are copied only once and can be decoded in place.
#[derive(Debug, Serialize, Deserialize)]
struct AppendHeader {
    vote: StoredVote,
    previous: Option<Id>,
    commit: Option<Id>,
}

const LENGTH_BYTES: usize = size_of::<u32>();

/// Serializes an `AppendEntries` request to `out`.
pub(crate) fn encode_append(request: &AppendEntriesRequest<Types>, out: &mut Vec<u8>) {
    let head = AppendHeader {
        vote: request.vote.into(),
        previous: request.prev_log_id.map(Id::from),
        commit: request.leader_commit.map(Id::from),
    };
    encode_to(&head, out);
    for entry in &request.entries {
        let start = out.len() + LENGTH_BYTES;
        out.extend_from_slice(&[0; LENGTH_BYTES]);
        encode_entry_to(entry, out);
        let length = u32::try_from(out.len() - start).expect("an entry is smaller than 4 GiB");
        out[start - LENGTH_BYTES..start].copy_from_slice(&length.to_le_bytes());
    }
}

/// Decodes an append request. The decoded batches reference `bytes` instead of copying it. The
/// request is rejected if its entries do not directly follow the previous log ID, because openraft
/// would apply them and leave a gap.
pub(crate) fn decode_append(bytes: &Bytes) -> Option<AppendEntriesRequest<Types>> {
    let (head, rest) = postcard::take_from_bytes::<AppendHeader>(bytes).ok()?;
    let mut rest = bytes.slice_ref(rest);
    let mut entries = Vec::new();
    let mut previous = head.previous.map(|Id(_, index)| index);
    while !rest.is_empty() {
        let length = u32::from_le_bytes(*rest.first_chunk::<LENGTH_BYTES>()?) as usize;
        rest.advance(LENGTH_BYTES);
        if rest.len() < length {
            return None;
        }
        let entry = decode_entry(&rest.split_to(length))?;
        if entry.index().checked_sub(1) != previous {
            return None;
        }
        previous = Some(entry.index());
        entries.push(entry);
    }
    Some(AppendEntriesRequest {
        vote: head.vote.into(),
        prev_log_id: head.previous.map(LogId::from),
        entries,
        leader_commit: head.commit.map(LogId::from),
    })
}

/// The response to a pipelined append request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Appended {
    Matching(Option<Id>),
    Conflict(Id),
    HigherVote(StoredVote),
}

impl From<AppendResult<Types>> for Appended {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(id) => Self::Matching(id.map(Id::from)),
            Err(AppendError::Conflict { log_id, hint: _ }) => Self::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl Appended {
    pub(crate) fn into_result(self, hint: Option<Hint>) -> AppendResult<Types> {
        match self {
            Self::Matching(id) => Ok(id.map(LogId::from)),
            Self::Conflict(id) => {
                let ids = hint.map(|Hint(ids)| ids.into_iter().map(LogId::from).collect());
                Err(AppendError::Conflict { log_id: id.into(), hint: ids.map(ConflictHint::new) })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

/// Positions in a follower's log, which save the leader a binary search. A hint is an optional
/// frame after [`Appended::Conflict`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hint(Vec<Id>);

impl Hint {
    pub(crate) fn of(result: &AppendResult<Types>) -> Option<Self> {
        let Err(AppendError::Conflict { hint: Some(hint), .. }) = result else { return None };
        Some(Self(hint.log_ids.iter().copied().map(Id::from).collect()))
    }
}

/// The response to a heartbeat.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendedOnce {
    Success,
    /// Success, from a follower that is waiting for its disk.
    Partial(Option<Id>),
    Conflict,
    HigherVote(StoredVote),
}

impl From<AppendResult<Types>> for AppendedOnce {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendedOnce {
    /// Returns the result of a heartbeat whose previous log ID was `previous`, or `None` if the
    /// response is impossible. The follower has already acknowledged that ID.
    pub(crate) fn into_result(self, previous: Option<LogId>) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success | Self::Partial(_) => Ok(previous),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    vote: StoredVote,
    last: Option<Id>,
    pub(crate) is_transfer: bool,
}

impl From<VoteRequest<Types>> for VoteCall {
    fn from(request: VoteRequest<Types>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(Id::from),
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteCall {
    /// Returns the term in which the candidate wants to lead.
    pub(crate) fn term(&self) -> u64 {
        self.vote.term
    }

    /// Converts the call for a voter whose vote is `own`. A transfer overrides only the lease of
    /// the leader that authorized it, which is the leader of the preceding term.
    pub(crate) fn into_request(self, own: VoteOf) -> VoteRequest<Types> {
        let is_next = own.committed && self.vote.term.checked_sub(1) == Some(own.leader_id.term);
        let mut request = VoteRequest::new(self.vote.into(), self.last.map(LogId::from));
        request.leadership_transfer_from = (self.is_transfer && is_next).then_some(own);
        request
    }
}

/// The response to a vote or pre-vote request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    vote: StoredVote,
    is_granted: bool,
    last: Option<Id>,
}

impl From<VoteResponse<Types>> for VoteReply {
    fn from(response: VoteResponse<Types>) -> Self {
        Self {
            vote: response.vote.into(),
            is_granted: response.vote_granted,
            last: response.last_log_id.map(Id::from),
        }
    }
}

impl From<VoteReply> for VoteResponse<Types> {
    fn from(voted: VoteReply) -> Self {
        Self::new(VoteOf::from(voted.vote), voted.last.map(LogId::from), voted.is_granted)
    }
}

/// A leadership transfer request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    from: StoredVote,
    to: u64,
    last: Option<Id>,
}

impl From<TransferLeaderRequest<Types>> for Transfer {
    fn from(request: TransferLeaderRequest<Types>) -> Self {
        Self {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(Id::from),
        }
    }
}

impl From<Transfer> for TransferLeaderRequest<Types> {
    fn from(transfer: Transfer) -> Self {
        Self::new(transfer.from.into(), transfer.to, transfer.last.map(LogId::from))
    }
}

/// Returns a sample of each message type as fuzzer seeds. `batch` is used as the entry payload.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn samples(batch: &Bytes) -> Vec<Vec<u8>> {
    use std::collections::BTreeSet;

    use crate::raft::peer::message::{
        Call, CallResponse, FromLeader, LeaderResponse, SnapshotHeader,
    };

    let (id, vote) = (Id(3, 17), StoredVote { term: 3, node: 2, is_committed: true });
    let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
    let addresses = (1..=3).map(|node| (node, format!("10.0.0.{node}:2380"))).collect();
    let members = Members { voters, addresses };
    let meta = Meta { last: Some(id), members_at: Some(id), members: members.clone() };
    let mut entry = encode(&EntryHeader::Batch(id));
    entry.extend_from_slice(batch);
    let mut append = encode(&AppendHeader { vote, previous: Some(Id(3, 16)), commit: None });
    append.extend_from_slice(&(entry.len() as u32).to_le_bytes());
    append.extend_from_slice(&entry);
    vec![
        entry,
        append,
        encode(&EntryHeader::Members(id, members)),
        encode(&SnapshotHeader { vote, meta: meta.clone(), len: 1_000 }),
        encode(&meta),
        encode(&Call::Vote(VoteCall { vote, last: Some(id), is_transfer: true })),
        encode(&Call::TransferLeader(Transfer { from: vote, to: 3, last: Some(id) })),
        encode(&CallResponse::Voted(VoteReply { vote, is_granted: true, last: None })),
        encode(&FromLeader::Answer { id: 1, answer: LeaderResponse::Leases(vec![Some(7), None]) }),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_request_with_a_gap_in_log_indexes_is_rejected() {
        let decodes = |previous: Option<u64>, indexes: &[u64]| {
            let blank = |&index| EntryOf::new(log_id(1, index), Payload::Blank);
            let request = AppendEntriesRequest {
                vote: VoteOf::new_committed(1, 1),
                prev_log_id: previous.map(|index| log_id(1, index)),
                entries: indexes.iter().map(blank).collect(),
                leader_commit: None,
            };
            let mut bytes = Vec::new();
            encode_append(&request, &mut bytes);
            decode_append(&bytes.into()).is_some()
        };
        assert!(decodes(None, &[0, 1]) && decodes(Some(4), &[5, 6]) && decodes(Some(4), &[]));
        assert!(!decodes(None, &[1]));
        assert!(!decodes(Some(4), &[7, 8]));
        assert!(!decodes(Some(4), &[5, 7]));
    }
}
