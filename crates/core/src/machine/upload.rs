//! Reassembly of commands that are too large for one log entry.
//!
//! A large command is split into parts, each in its own log entry, so that no entry is slow to
//! write, replicate or apply. Other commands can be applied between the parts. The command is
//! applied when its last part arrives.
//!
//! A session uploads one command at a time. An incomplete upload is discarded when the session
//! ends, moves to a new connection or starts another upload.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::{ApplyContext, Outcome, octets};
use crate::znodes::Caller;
use crate::{
    Command, LONG_COMMAND_BYTES_MAX, Limit, Refusal, Reply, SessionId, StateMachine, TreeError,
    UPLOADED_BYTES_MAX,
};

/// One chunk of a large [`Command::Tree`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part<'a> {
    /// The session that sent the command.
    pub session: SessionId,
    /// The connection that carried the command.
    pub connection: u64,
    /// A number that distinguishes the command from other multi-part commands on the same
    /// connection.
    pub number: u64,
    /// The length of the whole command in bytes.
    pub len: u64,
    /// The byte offset of this part within the command.
    pub at: u64,
    /// The contents of this part.
    #[serde(serialize_with = "octets::all")]
    pub bytes: &'a [u8],
}

/// The received parts of one incomplete command.
#[derive(Clone, Debug)]
pub(crate) struct Upload {
    pub(crate) connection: u64,
    pub(crate) number: u64,
    pub(crate) len: usize,
    /// The bytes received so far, shared with clones of the state.
    pub(crate) bytes: Arc<Vec<u8>>,
}

/// All incomplete multi-part commands.
#[derive(Clone, Debug, Default)]
pub(crate) struct Uploads {
    of_session: BTreeMap<SessionId, Upload>,
    /// The total size in bytes that these commands will have once all of their parts have arrived.
    bytes: usize,
    /// Whether a part of a multi-part command has ever been applied. If so, earlier releases cannot
    /// read snapshots of this state.
    pub(crate) were_used: bool,
}

impl Uploads {
    /// Creates an empty set of uploads. `were_used` states whether a part of a multi-part command
    /// has ever been applied.
    pub(crate) fn used(were_used: bool) -> Self {
        Self { were_used, ..Self::default() }
    }

    /// Appends a part to its upload. If this was the last part, returns the complete encoded
    /// command.
    fn add(&mut self, part: &Part<'_>) -> Result<Option<Arc<Vec<u8>>>, Refusal> {
        let Part { session, connection, number, len, at, bytes } = *part;
        if bytes.len() as u64 > len {
            return Err(Refusal::TooOld);
        }
        if at == 0 {
            self.remove(session);
            let len = usize::try_from(len).unwrap_or(usize::MAX);
            if len > LONG_COMMAND_BYTES_MAX || self.bytes + len > UPLOADED_BYTES_MAX {
                return Err(Refusal::limit(Limit::UploadedBytes));
            }
            let bytes = Arc::new(buffer_for(len, bytes.len()));
            self.insert(session, Upload { connection, number, len, bytes });
        }
        let upload = self.of_session.get_mut(&session).ok_or(Refusal::TooOld)?;
        let received = upload.bytes.len();
        if (upload.connection, upload.number, received as u64) != (connection, number, at)
            || bytes.len() > upload.len - received
        {
            return Err(Refusal::TooOld);
        }
        upload.append(bytes);
        if upload.bytes.len() < upload.len {
            return Ok(None);
        }
        Ok(self.remove(session).map(|upload| upload.bytes))
    }

    pub(crate) fn insert(&mut self, session: SessionId, upload: Upload) {
        self.bytes += upload.len;
        self.of_session.insert(session, upload);
    }

    /// Removes and returns a session's upload.
    pub(crate) fn remove(&mut self, session: SessionId) -> Option<Upload> {
        let upload = self.of_session.remove(&session)?;
        self.bytes -= upload.len;
        Some(upload)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &Upload)> {
        self.of_session.iter().map(|(session, upload)| (*session, upload))
    }

    /// Returns whether the byte count is accurate and all uploads are within their limits.
    pub(crate) fn is_consistent(&self) -> bool {
        let is_partial = |upload: &Upload| {
            upload.bytes.len() < upload.len && upload.len <= LONG_COMMAND_BYTES_MAX
        };
        let bytes = self.of_session.values().map(|upload| upload.len).sum::<usize>();
        self.of_session.values().all(is_partial)
            && bytes == self.bytes
            && bytes <= UPLOADED_BYTES_MAX
            && (self.were_used || bytes == 0)
    }
}

impl Upload {
    fn append(&mut self, more: &[u8]) {
        if let Some(bytes) = Arc::get_mut(&mut self.bytes) {
            return bytes.extend_from_slice(more);
        }
        // `Vec::clone` would not reserve capacity for the remaining parts.
        let mut bytes = buffer_for(self.len, self.bytes.len() + more.len());
        bytes.extend_from_slice(&self.bytes);
        bytes.extend_from_slice(more);
        self.bytes = Arc::new(bytes);
    }
}

/// Returns an empty buffer for a command of `len` bytes, of which `received` have arrived.
///
/// The capacity is proportional to the received bytes, so that a declared length alone allocates
/// nothing. Servers send parts of 256 KiB, so their first part reserves the whole command.
fn buffer_for(len: usize, received: usize) -> Vec<u8> {
    const CAPACITY_PER_BYTE: usize = LONG_COMMAND_BYTES_MAX.div_ceil(256 << 10);
    Vec::with_capacity(len.min(received.saturating_mul(CAPACITY_PER_BYTE)))
}

impl StateMachine {
    /// Returns whether a [`Part`] has ever been applied, which proves that every member supports
    /// multi-part commands.
    #[must_use]
    pub fn has_had_parts(&self) -> bool {
        self.uploads.were_used
    }

    /// Stores a part of a command, and applies the command once it is complete.
    pub(crate) fn apply_part(
        &mut self,
        part: &Part<'_>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        self.uploads.were_used = true;
        let client = self.sessions.get(&part.session).ok_or(Refusal::UnknownSession)?;
        if client.connection != part.connection {
            return Err(Refusal::Tree { index: 0, error: TreeError::SessionMoved });
        }
        let Some(bytes) = self.uploads.add(part)? else { return Ok(Reply::Done) };
        let command = Command::decode(&bytes).map(|decoded| decoded.command);
        let ids = match &command {
            Some(Command::Checked { ids, .. }) => Some(&ids[..]),
            _ => None,
        };
        match command.as_ref().and_then(Command::inner).as_ref().or(command.as_ref()) {
            Some(&Command::Tree { session, connection, ids: ref own, enforce_quota, ref ops })
                if session == part.session =>
            {
                let caller = Caller::new(session, own, enforce_quota);
                self.change_tree(caller, connection, ops, ids, context)
            }
            _ => Err(Refusal::Tree { index: 0, error: TreeError::Marshalling }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{A, B, busy_state};
    use crate::{AclRef, EndReason, IdRef, NodeKind, Stamp, TreeOp, TreeReply, perms};

    const DATA: [u8; 100] = [7; 100];

    fn create() -> Vec<u8> {
        let op = TreeOp::Create {
            path: "/long",
            data: Some(&DATA),
            acl: vec![AclRef { perms: perms::ALL, id: IdRef { scheme: "world", id: "anyone" } }],
            kind: NodeKind::Persistent,
            sequential: false,
        };
        let (session, ids, ops) = (A, Vec::new(), vec![op]);
        let command = Command::Tree { session, connection: 0, ids, enforce_quota: false, ops };
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes
    }

    fn part(number: u64, command: &[u8], at: usize, end: usize) -> Command<'_> {
        let (len, bytes) = (command.len() as u64, &command[at..end]);
        Command::Part(Part { session: A, connection: 0, number, len, at: at as u64, bytes })
    }

    fn apply(state: &mut StateMachine, command: &Command<'_>) -> Reply {
        let reply = state.apply(Stamp(0), command, &mut Vec::new());
        state.check().unwrap();
        reply
    }

    #[test]
    fn command_is_applied_when_its_last_part_arrives() {
        let (mut state, command) = (busy_state(), create());
        assert_eq!(apply(&mut state, &part(1, &command, 0, 50)), Reply::Done);
        // The upload can be completed in the original state, in a clone and after a snapshot.
        let frozen = state.clone();
        let mut snapshot = Vec::new();
        state.write_snapshot(&mut snapshot).unwrap();
        let read = StateMachine::read_snapshot(&mut &snapshot[..]).unwrap();
        for mut state in [state, frozen, read] {
            assert!(state.tree().node("/long").is_none());
            let reply = apply(&mut state, &part(1, &command, 50, command.len()));
            assert!(matches!(&reply, Reply::Tree(replies)
                if matches!(replies[..], [TreeReply::Created { .. }])));
            assert_eq!(state.tree().node("/long").unwrap().data, Some(&DATA[..]));
        }
    }

    #[test]
    fn mismatched_parts_of_a_multipart_command_are_rejected() {
        let (mut state, command) = (busy_state(), create());
        let (begin, end) = (part(1, &command, 0, 50), part(1, &command, 50, command.len()));
        let refused = Reply::Refused(Refusal::TooOld);
        assert_eq!(apply(&mut state, &end), refused, "the first part is missing");
        assert_eq!(apply(&mut state, &begin), Reply::Done);
        assert_eq!(
            apply(&mut state, &part(1, &command, 60, 70)),
            refused,
            "an earlier part is missing"
        );
        assert_eq!(
            apply(&mut state, &part(2, &command, 50, 60)),
            refused,
            "the upload number differs"
        );
        // A new upload replaces the incomplete one.
        assert_eq!(apply(&mut state, &part(2, &command, 0, 50)), Reply::Done);
        assert_eq!(apply(&mut state, &end), refused);
        let ending = Command::EndSession { session: A, reason: EndReason::Closed };
        assert_eq!(apply(&mut state, &ending), Reply::Done);
        assert_eq!(state.uploads.iter().count(), 0);
        assert_eq!(apply(&mut state, &end), Reply::Refused(Refusal::UnknownSession));
    }

    #[test]
    fn part_that_is_longer_than_its_command_changes_no_upload() {
        let (mut state, command) = (busy_state(), create());
        assert_eq!(apply(&mut state, &part(1, &command, 0, 50)), Reply::Done);
        for len in [0, 1] {
            let long = Part { session: A, connection: 0, number: 2, len, at: 0, bytes: b"xy" };
            assert_eq!(apply(&mut state, &Command::Part(long)), Reply::Refused(Refusal::TooOld));
        }
        let reply = apply(&mut state, &part(1, &command, 50, command.len()));
        assert!(matches!(reply, Reply::Tree(_)), "{reply:?}");
    }

    #[test]
    fn upload_size_is_limited() {
        let mut state = busy_state();
        let begin = |session, len: usize| {
            let connection = if session == B { 7 } else { 0 };
            let len = len as u64;
            Command::Part(Part { session, connection, number: 1, len, at: 0, bytes: b"x" })
        };
        let full = Reply::Refused(Refusal::limit(Limit::UploadedBytes));
        assert_eq!(apply(&mut state, &begin(A, LONG_COMMAND_BYTES_MAX + 1)), full);
        state.uploads.bytes = UPLOADED_BYTES_MAX - 10;
        let mut apply = |command| state.apply(Stamp(0), &command, &mut Vec::new());
        assert_eq!(apply(begin(A, 10)), Reply::Done);
        assert_eq!(apply(begin(B, 10)), full);
        assert_eq!(apply(begin(A, 10)), Reply::Done, "a session can replace its own upload");
    }
}
