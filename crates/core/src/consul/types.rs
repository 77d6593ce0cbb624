//! The commands, entries and errors of the Consul store.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::octets;
use crate::{EndReason, SessionId, Stamp};

/// A change of the Consul store. Requires [`FeatureLevel::CONSUL`](crate::FeatureLevel::CONSUL).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsulCommand<'a> {
    /// Creates a session. Its `created` index is ignored.
    CreateSession(Box<ConsulSession>),
    /// Ends the session with this UUID, if it exists.
    DestroySession(u128),
    /// Applies all operations or none. The reply is [`Reply::Consul`](crate::Reply::Consul).
    Transaction(#[serde(borrow)] Vec<ConsulOp<'a>>),
    /// Ends the lock-delays that began at these indexes. Only the leader proposes this command.
    EndDelays(Vec<u64>),
}

/// The Consul attributes of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsulSession {
    /// The ID that Consul clients use. Its upper half is the [`SessionId`].
    pub uuid: u128,
    /// A description, of at most 4 KiB.
    pub name: String,
    /// The node that the client named, or the server that it used.
    pub node: String,
    /// The client's address, for display only.
    pub client: String,
    /// The TTL as the client wrote it.
    pub ttl_text: String,
    /// The TTL in milliseconds, or 0 if the session never expires.
    pub ttl_ms: u32,
    /// The lock-delay in nanoseconds, as requested. At most 60 s of it take effect.
    pub lock_delay_ns: i64,
    /// Whether the session's keys are deleted when it ends, instead of released.
    pub deletes_keys: bool,
    /// Whether the client requested the `serfHealth` check, which has no effect.
    pub has_serf_check: bool,
    /// The index at which the session was created.
    pub created: u64,
}

impl ConsulSession {
    /// Returns the session ID that belongs to a UUID.
    #[must_use]
    pub const fn id_of(uuid: u128) -> SessionId {
        SessionId((uuid >> 64) as u64)
    }
}

/// The value and metadata of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsulEntry {
    /// The value.
    pub value: Arc<[u8]>,
    /// A number that only clients interpret.
    pub flags: u64,
    /// The number of acquisitions. As in Consul, a write without a session resets it.
    pub lock_index: u64,
    /// The session that has locked the key.
    pub holder: Option<ConsulHolder>,
    /// The index at which the key was created.
    pub created: u64,
    /// The index of the latest change.
    pub modified: u64,
}

/// The hold of a session on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsulHolder {
    /// The session's UUID.
    pub uuid: u128,
    /// The index of the acquisition, which is its fencing token.
    pub token: u64,
    /// The time of the acquisition.
    pub since: Stamp,
}

impl ConsulHolder {
    /// Returns the ID of the holder's session.
    #[must_use]
    pub const fn session(&self) -> SessionId {
        ConsulSession::id_of(self.uuid)
    }
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsulChange {
    /// The key.
    pub key: Arc<str>,
    /// The key's holder before the change.
    pub before: Option<ConsulHolder>,
    /// The key's holder after the change.
    pub after: Option<ConsulHolder>,
    /// Why the holder's session ended, if that caused the change.
    pub ended: Option<EndReason>,
}

/// One operation of a transaction. Each verb uses only some of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsulOp<'a> {
    /// What to do.
    pub verb: ConsulVerb,
    /// The key, or the prefix of a tree operation.
    pub key: &'a str,
    /// The value to store.
    #[serde(serialize_with = "octets::all")]
    pub value: &'a [u8],
    /// The flags to store.
    pub flags: u64,
    /// The expected index of the key's latest change.
    pub index: u64,
    /// The UUID of a session.
    pub session: Option<u128>,
}

/// The kinds of operation, named as in Consul.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsulVerb {
    /// Reads a key, which must exist.
    #[default]
    Get,
    /// Reads a key, or returns an empty entry.
    GetOrEmpty,
    /// Reads all keys with a prefix.
    GetTree,
    /// Requires that the key's latest change has the given index.
    CheckIndex,
    /// Requires that the given session holds the key.
    CheckSession,
    /// Requires that the key does not exist.
    CheckNotExists,
    /// Writes a key.
    Set,
    /// Writes a key if its index matches. Index 0 matches a missing key.
    Cas,
    /// Writes and locks a key.
    Lock,
    /// Writes and unlocks a key that the session holds.
    Unlock,
    /// Deletes a key.
    Delete,
    /// Deletes a key if its index matches.
    DeleteCas,
    /// Deletes all keys with a prefix.
    DeleteTree,
}

impl ConsulVerb {
    /// Returns whether the verb changes nothing.
    #[must_use]
    pub const fn is_read(self) -> bool {
        use ConsulVerb::{CheckIndex, CheckNotExists, CheckSession, Get, GetOrEmpty, GetTree};
        matches!(self, Get | GetOrEmpty | GetTree | CheckIndex | CheckSession | CheckNotExists)
    }

    /// Returns whether the verb applies to a prefix.
    #[must_use]
    pub const fn is_tree(self) -> bool {
        matches!(self, Self::GetTree | Self::DeleteTree)
    }
}

/// Why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsulError {
    /// The key does not exist.
    Missing,
    /// The key exists.
    Exists,
    /// The key has this index instead of the expected one. It is 0 if the key does not exist.
    OtherIndex(u64),
    /// The key is held by this session, or by none, instead of the expected one.
    OtherSession(Option<u128>),
    /// The operation names no session.
    NoSession,
    /// The session does not exist, or an operator has revoked it.
    InvalidSession,
    /// The key is in a lock-delay, or the restore grace period is in effect.
    Delayed,
    /// The key is empty or too long, the value is too large, or there are too many operations.
    Invalid,
    /// The transaction covers too many keys, or the session holds too many.
    TooManyKeys,
    /// The store or the client's quota would exceed this many bytes.
    Full(u64),
}

/// The entries that a transaction returns, or the position and error of each failed operation.
pub type ConsulResult = Result<Vec<(Arc<str>, ConsulEntry)>, Vec<(usize, ConsulError)>>;
