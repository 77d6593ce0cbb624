//! Request and response types of the etcd key-value store.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::SessionId;
use crate::model::octets;

/// A range of keys in bytewise order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange<'a> {
    /// The first key of the range.
    #[serde(serialize_with = "octets::all")]
    pub start: &'a [u8],
    /// The exclusive end of the range. An empty end selects only `start`, and [`KeyRange::OPEN`]
    /// selects all keys from `start` onwards.
    #[serde(serialize_with = "octets::all")]
    pub end: &'a [u8],
}

impl<'a> KeyRange<'a> {
    /// The `end` value of a range without an upper bound.
    pub const OPEN: &'static [u8] = b"\0";

    /// Returns the range that selects only `key`.
    #[must_use]
    pub const fn one(key: &'a [u8]) -> Self {
        Self { start: key, end: b"" }
    }

    /// Returns whether the range selects a single key, which is the case if `end` is empty.
    #[must_use]
    pub const fn is_one(&self) -> bool {
        self.end.is_empty()
    }

    /// Returns whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start && !self.ends_before(key)
    }

    /// Returns whether `key` is past the end of the range. `key` must not be less than `start`.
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
    /// The value, or empty for a tombstone.
    pub value: Arc<[u8]>,
    /// The position of this version in the history.
    pub place: KeyPlace,
    /// The revision that created the key, or 0 for a tombstone.
    pub created: i64,
    /// The number of writes to the key since its creation, or 0 for a tombstone.
    pub version: i64,
    /// The lease that the key is attached to, or 0 for none.
    pub lease: SessionId,
    /// The history position of the key's previous version, if any.
    pub(super) previous: Option<KeyPlace>,
    pub(super) skip: Skip,
}

/// A link to an older version of the same key, which may have been compacted. Links only speed up
/// reads. They are not stored in snapshots, and may differ between replicas.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Skip {
    pub(super) revision: i64,
    pub(super) part: u32,
    /// How many versions older the target is, or 0 if there is no target.
    pub(super) steps: u32,
}

impl Skip {
    pub(super) const fn target(self) -> KeyPlace {
        KeyPlace { revision: self.revision, part: self.part }
    }
}

impl KeyVersion {
    /// Returns whether this version is a tombstone, which records the deletion of the key.
    #[must_use]
    pub const fn is_deleted(&self) -> bool {
        self.version == 0
    }

    /// Returns whether the store still contained an earlier version of the key, or a tombstone for
    /// it, when this version was written.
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

/// The position of a change in the key history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyPlace {
    /// The revision of the change. All changes made by one command have the same revision.
    pub revision: i64,
    /// The zero-based index of the change within its revision.
    pub part: u32,
}

impl KeyPlace {
    /// Returns the position of the first change in `revision`.
    #[must_use]
    pub const fn first_of(revision: i64) -> Self {
        Self { revision, part: 0 }
    }

    pub(super) const fn next(self) -> Self {
        Self { revision: self.revision, part: self.part + 1 }
    }
}

/// A range query on etcd keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySelect<'a> {
    /// The keys to read.
    #[serde(borrow)]
    pub range: KeyRange<'a>,
    /// The revision to read at, or 0 for the latest.
    pub revision: i64,
    /// The maximum number of keys to return, or 0 for no limit.
    pub limit: usize,
    /// The sort direction.
    pub order: KeyOrder,
    /// The field to sort by.
    pub by: KeyField,
    /// The minimum and maximum modification revision. A bound of 0 is ignored.
    pub modified: (i64, i64),
    /// The minimum and maximum creation revision. A bound of 0 is ignored.
    pub created: (i64, i64),
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
}

impl<'a> KeySelect<'a> {
    /// Returns a query for all keys in `range` at the latest revision.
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

    /// Returns whether the results are in another order than ascending by key.
    pub(super) fn is_sorted(&self) -> bool {
        self.order == KeyOrder::Descending || self.by != KeyField::Key
    }

    /// Returns whether `version` passes the revision filters.
    pub(super) fn wants(&self, version: &KeyVersion) -> bool {
        let is_within = |revision: i64, (min, max): (i64, i64)| {
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        is_within(version.place.revision, self.modified) && is_within(version.created, self.created)
    }
}

/// The sort direction of a range query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOrder {
    /// The default order, which is ascending.
    Natural,
    /// Ascending order.
    Ascending,
    /// Descending order.
    Descending,
}

/// The field by which the results of a range query are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyField {
    /// Sort by key.
    Key,
    /// Sort by version, which is the number of writes to the key.
    Version,
    /// Sort by creation revision.
    Created,
    /// Sort by modification revision.
    Modified,
    /// Sort by value.
    Value,
}

/// A transaction condition on one key or on every key in a range. If a key does not exist, its
/// numeric attributes are treated as 0, and any comparison with its value is false.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCondition<'a> {
    /// The keys to compare.
    #[serde(borrow)]
    pub range: KeyRange<'a>,
    /// The comparison operator, with the key's attribute as the left operand.
    pub relation: Relation,
    /// The attribute, and the value that it is compared with.
    #[serde(borrow)]
    pub attribute: KeyAttribute<'a>,
}

/// The comparison operator of a transaction condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// The key's attribute equals the given value.
    Equal,
    /// The key's attribute is greater than the given value.
    Greater,
    /// The key's attribute is less than the given value.
    Less,
    /// The key's attribute differs from the given value.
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

/// The attribute of a key that a transaction condition tests, together with the value to compare
/// the attribute with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyAttribute<'a> {
    /// The number of writes to the key since its creation.
    Version(i64),
    /// The revision that created the key.
    Created(i64),
    /// The revision that last modified the key.
    Modified(i64),
    /// The key's value.
    Value(#[serde(serialize_with = "octets::all")] &'a [u8]),
    /// The ID of the key's lease.
    Lease(i64),
}

/// An etcd transaction: a list of conditions, a success branch and a failure branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTxn<'a> {
    /// The conditions. All conditions, including those of nested transactions, are evaluated
    /// against the state before the command.
    #[serde(borrow)]
    pub conditions: Vec<KeyCondition<'a>>,
    /// The operations to execute if all conditions hold.
    #[serde(borrow)]
    pub then: Vec<KeyOp<'a>>,
    /// The operations to execute if any condition fails.
    #[serde(borrow)]
    pub otherwise: Vec<KeyOp<'a>>,
}

/// An operation in a transaction. It sees the effects of the preceding operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOp<'a> {
    /// Reads a range of keys.
    Select(#[serde(borrow)] KeySelect<'a>),
    /// Writes a key.
    Put(#[serde(borrow)] KeyPut<'a>),
    /// Deletes keys.
    Delete {
        /// The keys to delete.
        #[serde(borrow)]
        range: KeyRange<'a>,
        /// Whether the reply includes the deleted key-value pairs.
        wants_previous: bool,
    },
    /// Runs a nested transaction.
    Txn(#[serde(borrow)] KeyTxn<'a>),
}

/// A request to write a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPut<'a> {
    /// The key to write.
    #[serde(serialize_with = "octets::all")]
    pub key: &'a [u8],
    /// The new value, or `None` to keep the current value.
    #[serde(serialize_with = "octets::serialize", deserialize_with = "octets::deserialize")]
    pub value: Option<&'a [u8]>,
    /// The lease to attach the key to. An ID of 0 means no lease, and `None` keeps the current
    /// lease.
    pub lease: Option<SessionId>,
    /// Whether the reply includes the previous version of the key.
    pub wants_previous: bool,
}

/// The reply to a [`KeyTxn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTxnReply {
    /// Whether all conditions of the transaction were true.
    pub has_held: bool,
    /// The store revision after the transaction.
    pub revision: i64,
    /// The replies to the executed operations, in order.
    pub replies: Vec<KeyReply>,
}

/// The reply to a [`KeyOp`]. The revision in the reply is the store's revision after this operation
/// and the earlier operations of the same transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyReply {
    /// The reply to a range query.
    Selected(Selected),
    /// The reply to a put.
    Put {
        /// The store revision after the put.
        revision: i64,
        /// The previous version of the key, if requested.
        previous: Option<Arc<KeyVersion>>,
    },
    /// The reply to a delete.
    Deleted {
        /// The store revision after the delete.
        revision: i64,
        /// The number of deleted keys.
        count: usize,
        /// The last versions of the deleted keys, if requested.
        previous: Vec<Arc<KeyVersion>>,
    },
    /// The reply to a nested transaction.
    Txn(KeyTxnReply),
}

/// The reply to a [`KeySelect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selected {
    /// The current store revision, even if the query read an earlier revision.
    pub revision: i64,
    /// The matching key versions.
    pub keys: Vec<Arc<KeyVersion>>,
    /// Whether the query asked to omit the values.
    pub keys_only: bool,
    /// Whether the limit excluded some matching keys.
    pub has_more: bool,
    /// The number of keys in the range, ignoring the limit and filters.
    pub count: usize,
}

/// The reason why an etcd key or lease operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyError {
    /// A put operation requested that the key's current value or lease be kept, but the key does
    /// not exist.
    NoSuchKey,
    /// The lease does not exist.
    NoSuchLease,
    /// A lease or session with this ID already exists.
    LeaseExists,
    /// The requested revision has been compacted.
    Compacted,
    /// The requested revision does not exist yet.
    Future,
    /// The store has reached its size limit, or a `NOSPACE` alarm is raised.
    Full,
    /// The lease already has the maximum number of keys.
    LeaseFull,
    /// The transaction would visit too many keys or return too many bytes.
    OverBudget,
    /// The puts would exceed the byte quota of one of the client's identities.
    OverQuota {
        /// The quota in bytes.
        max: u64,
    },
}

/// The information that etcd clients see about a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyServer {
    /// The server's name.
    pub name: String,
    /// The URLs at which clients can reach the server.
    pub client_urls: Vec<String>,
}
