//! The requests about keys, and their answers.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::SessionId;
use crate::tree::octets;

/// Keys next to each other, in the order of their bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange<'a> {
    /// The first key.
    #[serde(serialize_with = "octets::all")]
    pub start: &'a [u8],
    /// What lies behind the last one. Empty: `start` alone; [`KeyRange::OPEN`]: all that follow.
    #[serde(serialize_with = "octets::all")]
    pub end: &'a [u8],
}

impl<'a> KeyRange<'a> {
    /// The end of a range that has none.
    pub const OPEN: &'static [u8] = b"\0";

    /// One key.
    #[must_use]
    pub const fn one(key: &'a [u8]) -> Self {
        Self { start: key, end: b"" }
    }

    /// Whether it is one key, and not a range that may have one.
    #[must_use]
    pub const fn is_one(&self) -> bool {
        self.end.is_empty()
    }

    /// Whether it has this key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start && !self.ends_before(key)
    }

    /// Whether this key, which isn't before `start`, lies behind the range.
    pub(crate) fn ends_before(&self, key: &[u8]) -> bool {
        match self.end {
            b"" => key != self.start,
            Self::OPEN => false,
            end => key >= end,
        }
    }
}

/// One version of a key.
#[derive(PartialEq, Eq)]
pub struct KeyVersion {
    /// The key.
    pub key: Arc<[u8]>,
    /// Its value; empty if it was deleted.
    pub value: Arc<[u8]>,
    /// The change that made it.
    pub place: KeyPlace,
    /// The revision that made the key; 0 if it was deleted.
    pub created: i64,
    /// How often it was written since then; 0 if it was deleted.
    pub version: i64,
    /// The lease that it hangs on; 0: none.
    pub lease: SessionId,
    /// Where the version before is, if it is still known.
    pub(super) previous: Option<KeyPlace>,
}

impl KeyVersion {
    /// Whether the key was deleted by this change.
    #[must_use]
    pub const fn is_deleted(&self) -> bool {
        self.version == 0
    }

    /// Whether the key had an earlier version, or an earlier life, that wasn't forgotten then.
    #[must_use]
    pub const fn has_previous(&self) -> bool {
        self.previous.is_some()
    }
}

impl fmt::Debug for KeyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, value) = (self.key.escape_ascii(), self.value.escape_ascii());
        let KeyPlace { revision, part } = self.place;
        write!(f, "{key}={value} ({revision}.{part}, version {})", self.version)
    }
}

/// Where a change stands among all others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyPlace {
    /// The revision, which all changes of one command share.
    pub revision: i64,
    /// Its place among them, from 0.
    pub part: u32,
}

impl KeyPlace {
    /// The first change of a revision.
    #[must_use]
    pub const fn first_of(revision: i64) -> Self {
        Self { revision, part: 0 }
    }

    pub(super) const fn next(self) -> Self {
        Self { revision: self.revision, part: self.part + 1 }
    }
}

/// A question for keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySelect<'a> {
    /// Which.
    #[serde(borrow)]
    pub range: KeyRange<'a>,
    /// As of which revision; 0: now.
    pub revision: i64,
    /// How many at most; 0: all.
    pub limit: usize,
    /// In which order.
    pub order: KeyOrder,
    /// By what.
    pub by: KeyField,
    /// The lowest and the highest revision of their newest change; 0: any.
    pub modified: (i64, i64),
    /// The lowest and the highest revision that made them; 0: any.
    pub created: (i64, i64),
    /// Without their values.
    pub keys_only: bool,
    /// Only how many there are.
    pub count_only: bool,
}

impl<'a> KeySelect<'a> {
    /// All of a range, as it is now.
    #[must_use]
    pub const fn all(range: KeyRange<'a>) -> Self {
        Self {
            range,
            revision: 0,
            limit: 0,
            order: KeyOrder::Natural,
            by: KeyField::Key,
            modified: (0, 0),
            created: (0, 0),
            keys_only: false,
            count_only: false,
        }
    }
}

/// The order of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOrder {
    /// That of the keys; by another field, ascending.
    Natural,
    /// The least first.
    Ascending,
    /// The greatest first.
    Descending,
}

/// By what an answer is sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyField {
    /// The key.
    Key,
    /// How often it was written.
    Version,
    /// When it was made.
    Created,
    /// When it was written last.
    Modified,
    /// The value.
    Value,
}

/// A condition on a key, or on every key of a range. A missing key has zeros, and no value: a
/// condition on that never holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCondition<'a> {
    /// Which.
    #[serde(borrow)]
    pub range: KeyRange<'a>,
    /// How the key's attribute is to lie to the one given.
    pub relation: Relation,
    /// The attribute, and the value that it is compared with.
    #[serde(borrow)]
    pub attribute: KeyAttribute<'a>,
}

/// How one value lies to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// The same.
    Equal,
    /// More.
    Greater,
    /// Less.
    Less,
    /// Another one.
    NotEqual,
}

impl Relation {
    pub(super) fn holds(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order.is_eq(),
            Self::Greater => order.is_gt(),
            Self::Less => order.is_lt(),
            Self::NotEqual => order.is_ne(),
        }
    }
}

/// An attribute of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyAttribute<'a> {
    /// How often it was written.
    Version(i64),
    /// The revision that made it.
    Created(i64),
    /// The revision that wrote it last.
    Modified(i64),
    /// Its value.
    Value(#[serde(serialize_with = "octets::all")] &'a [u8]),
    /// Its lease.
    Lease(i64),
}

/// Conditions, what is done if all of them hold, and what else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTxn<'a> {
    /// The conditions. They look at the keys before the command, also those of inner ones.
    #[serde(borrow)]
    pub conditions: Vec<KeyCondition<'a>>,
    /// What is done if they hold.
    #[serde(borrow)]
    pub then: Vec<KeyOp<'a>>,
    /// What is done otherwise.
    #[serde(borrow)]
    pub otherwise: Vec<KeyOp<'a>>,
}

/// One operation. Each sees what those before it have done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOp<'a> {
    /// Looks.
    Select(#[serde(borrow)] KeySelect<'a>),
    /// Writes a key.
    Put(#[serde(borrow)] KeyPut<'a>),
    /// Deletes keys.
    Delete {
        /// Which.
        #[serde(borrow)]
        range: KeyRange<'a>,
        /// The answer has what they were.
        wants_previous: bool,
    },
    /// Conditions and operations of their own.
    Txn(#[serde(borrow)] KeyTxn<'a>),
}

/// A key to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPut<'a> {
    /// Which.
    #[serde(serialize_with = "octets::all")]
    pub key: &'a [u8],
    /// Its value; `None`: the one that it has.
    #[serde(serialize_with = "octets::serialize", deserialize_with = "octets::deserialize")]
    pub value: Option<&'a [u8]>,
    /// Its lease, or 0 for none; `None`: the one that it has.
    pub lease: Option<SessionId>,
    /// The answer has the earlier version.
    pub wants_previous: bool,
}

/// The answer to a [`KeyTxn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTxnReply {
    /// Whether the conditions held.
    pub has_held: bool,
    /// The revision after it.
    pub revision: i64,
    /// The answers to its operations, in order.
    pub replies: Vec<KeyReply>,
}

/// The answer to a [`KeyOp`], with the revision as it would be if this were the last one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyReply {
    /// To a look.
    Selected(Selected),
    /// To a put.
    Put {
        /// The revision.
        revision: i64,
        /// What the key was, if that was asked for.
        previous: Option<Arc<KeyVersion>>,
    },
    /// To a delete.
    Deleted {
        /// The revision.
        revision: i64,
        /// How many there were.
        count: usize,
        /// What they were, if that was asked for.
        previous: Vec<Arc<KeyVersion>>,
    },
    /// To a transaction.
    Txn(KeyTxnReply),
}

/// The answer to a [`KeySelect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selected {
    /// The revision now, also if an earlier one was asked for.
    pub revision: i64,
    /// The keys.
    pub keys: Vec<Arc<KeyVersion>>,
    /// Their values weren't asked for.
    pub keys_only: bool,
    /// The limit has left some out.
    pub has_more: bool,
    /// How many there are in the range, whatever else was asked.
    pub count: usize,
}

/// Why keys can't be read or changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyError {
    /// A put is to keep the value or the lease of a key that isn't there.
    NoSuchKey,
    /// There is no such lease.
    NoSuchLease,
    /// There is a lease, or another session, with this id.
    LeaseExists,
    /// This revision was forgotten.
    Compacted,
    /// There is no such revision yet.
    Future,
    /// There is no room for more.
    Full,
    /// So many keys hang on the lease that ending it would hold others up.
    LeaseFull,
}

/// What clients of the keys are shown of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyServer {
    /// Its name.
    pub name: String,
    /// Where they reach it.
    pub client_urls: Vec<String>,
}
