//! The limits of the state machine, with their units and rationale.
//!
//! A request that exceeds a limit is rejected. The error contains the [`Limit`] and its value.

pub use lockkeeper_jobs::limits::{
    ATTEMPTS_MAX as ONCE_ATTEMPTS_MAX, FOREVER_MS as ONCE_FOREVER_MS,
    INPUT_BYTES_MAX as ONCE_INPUT_BYTES_MAX, INTERVAL_MS_MAX as ONCE_INTERVAL_MS_MAX,
    INTERVAL_MS_MIN as ONCE_INTERVAL_MS_MIN, KEEP_MS_MAX as ONCE_KEEP_MS_MAX,
    KEPT_MS as ONCE_KEPT_MS, OUTPUT_KEPT_MS as ONCE_OUTPUT_KEPT_MS,
    RESULT_BYTES_MAX as ONCE_RESULT_BYTES_MAX,
};
use serde::{Deserialize, Serialize};

/// Maximum length of a lock name in bytes. This is long enough for a path made of UUIDs, and short
/// enough that names account for little of the memory use.
pub const LOCK_NAME_BYTES_MAX: usize = 1_024;

/// Maximum number of waiters per lock. At about 200 bytes each, a full queue uses 20 MB.
pub const WAITERS_PER_LOCK_MAX: usize = 100_000;

/// Maximum number of times that one shared lock or semaphore can be held concurrently. The limit
/// bounds memory use.
pub const HOLDS_PER_LOCK_MAX: usize = 100_000;

/// Maximum number of lock handles and queued requests per session. Ending a session removes all of
/// them in a single log entry, and applying that entry must take less than an election timeout.
pub const ITEMS_PER_SESSION_MAX: usize = 10_000;

/// Maximum number of live sessions. Each uses about 500 bytes.
pub const SESSIONS_MAX: usize = 200_000;

/// The number of request numbers that a session may use, counting from its low watermark. This
/// limits how many replies are cached for retries.
pub const OPEN_REQUESTS_MAX: u64 = 8_192;

/// Maximum number of permits of a semaphore.
pub const PERMITS_MAX: u32 = 1_000_000;

/// Minimum session TTL in milliseconds. A shorter TTL leaves too little time for a heartbeat round
/// trip on a real network.
pub const TTL_MS_MIN: u32 = 200;

/// Maximum session TTL in milliseconds (one day). With this limit, a cluster that was restored from
/// a backup can determine when all locks granted by the old cluster have expired.
pub const TTL_MS_MAX: u32 = 86_400_000;

/// Maximum length in bytes of each field that describes a session's owner (host, user, program and
/// purpose).
pub const OWNER_FIELD_BYTES_MAX: usize = 256;

/// Maximum number of labels per session.
pub const LABELS_MAX: usize = 16;

/// Maximum length of a label key or value in bytes.
pub const LABEL_BYTES_MAX: usize = 128;

/// Maximum length in bytes of the `purpose` text in an acquire request.
pub const PURPOSE_BYTES_MAX: usize = 256;

/// Maximum number of ephemeral znodes per session. Like [`ITEMS_PER_SESSION_MAX`], this limit
/// bounds the cost of ending a session. It is the higher of the two limits because deleting a znode
/// is cheaper than granting a lock.
pub const EPHEMERALS_PER_SESSION_MAX: usize = 100_000;

/// Maximum length of a znode path in bytes.
pub const ZNODE_PATH_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a znode's data in bytes. A command with more than 1 MiB of data is split into
/// [parts](crate::Part).
pub const ZNODE_DATA_BYTES_MAX: usize = 64 << 20;

/// Maximum size in bytes of a multi-part command: the maximum znode data plus the other fields.
pub const LONG_COMMAND_BYTES_MAX: usize = ZNODE_DATA_BYTES_MAX + (4 << 20);

/// Maximum total size in bytes of incomplete multi-part commands, which every replica keeps in
/// memory.
pub const UPLOADED_BYTES_MAX: usize = 4 * LONG_COMMAND_BYTES_MAX;

/// Maximum size of a znode's ACL in bytes. Each entry counts as 16 bytes plus its scheme and ID.
pub const ZNODE_ACL_BYTES_MAX: usize = 1 << 20;

/// Maximum znode TTL in milliseconds (about 35 years). ZooKeeper stores the TTL in 40 bits.
pub const ZNODE_TTL_MS_MAX: u64 = 0xff_ffff_ffff;

/// The default limit in bytes of the run-once store, which every replica keeps in memory.
pub const ONCE_BYTES_MAX: usize = 1 << 30;

/// The lowest limit of the run-once store that an operator can set.
pub const ONCE_LIMIT_BYTES_MIN: u64 = 1 << 20;

/// The highest limit of the run-once store that an operator can set.
pub const ONCE_LIMIT_BYTES_MAX: u64 = 1 << 40;

/// Maximum number of access rules. Every replica keeps them in memory and copies them on each
/// change.
pub const ACCESS_RULES_MAX: usize = 10_000;

/// Maximum number of client names that have access tokens.
pub const ACCESS_TOKENS_MAX: usize = 10_000;

/// Maximum number of identities that have a session quota, and of those that have a byte quota.
pub const ACCESS_QUOTAS_MAX: usize = 10_000;

/// Maximum number of valid access tokens per client name. Allowing two lets a client rotate its
/// token.
pub const TOKENS_PER_NAME_MAX: usize = 2;

/// The number of entries kept in the audit history. Each entry records a change to the access rules
/// or access tokens.
pub const ACCESS_CHANGES_MAX: usize = 1_000;

/// Maximum length in bytes of an identity in an access rule, including its scheme. Allows for long
/// certificate subjects.
pub const ACCESS_ID_BYTES_MAX: usize = 1_024;

/// Maximum TTL of an etcd lease in seconds (about 285 years), as in etcd.
pub const LEASE_S_MAX: u64 = 9_000_000_000;

/// Maximum number of keys per etcd lease. Bounds the cost of ending a lease.
pub const KEYS_PER_LEASE_MAX: usize = 100_000;

/// Maximum [work](crate::KeyCost::work) of one etcd transaction. This allows a scan of two million
/// keys, or the deletion of just under 200,000.
pub const TXN_WORK_MAX: u64 = 2_000_000;

/// Maximum size in bytes of the response to one etcd transaction.
pub const TXN_REPLY_BYTES_MAX: u64 = 128 << 20;

/// Maximum total size in bytes of all etcd key versions, which every replica keeps in memory.
pub const KEYS_BYTES_MAX: u64 = 2 << 30;

/// Identifies the limit that a rejected request exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// The request violates [`LOCK_NAME_BYTES_MAX`].
    LockNameBytes,
    /// The request violates [`WAITERS_PER_LOCK_MAX`].
    WaitersPerLock,
    /// The request violates [`HOLDS_PER_LOCK_MAX`].
    HoldsPerLock,
    /// The request violates [`ITEMS_PER_SESSION_MAX`].
    ItemsPerSession,
    /// The request violates [`SESSIONS_MAX`].
    Sessions,
    /// The request violates [`OPEN_REQUESTS_MAX`].
    OpenRequests,
    /// The request violates [`PERMITS_MAX`].
    Permits,
    /// The request violates [`TTL_MS_MIN`].
    TtlMin,
    /// The request violates [`TTL_MS_MAX`].
    TtlMax,
    /// The request violates [`OWNER_FIELD_BYTES_MAX`].
    OwnerFieldBytes,
    /// The request violates [`LABELS_MAX`].
    Labels,
    /// The request violates [`LABEL_BYTES_MAX`].
    LabelBytes,
    /// The request violates [`PURPOSE_BYTES_MAX`].
    PurposeBytes,
    /// The request violates [`UPLOADED_BYTES_MAX`].
    UploadedBytes,
    /// The request violates [`ONCE_INPUT_BYTES_MAX`].
    OnceInputBytes,
    /// The request violates [`ONCE_RESULT_BYTES_MAX`].
    OnceResultBytes,
    /// The request violates [`ONCE_ATTEMPTS_MAX`].
    OnceAttempts,
    /// The run-once store is full. Its default limit is [`ONCE_BYTES_MAX`].
    OnceBytes,
    /// The request violates [`ONCE_INTERVAL_MS_MIN`].
    OnceIntervalMin,
    /// The request violates [`ONCE_INTERVAL_MS_MAX`].
    OnceIntervalMax,
    /// The request violates [`ONCE_KEEP_MS_MAX`].
    OnceKeep,
    /// The request violates [`ACCESS_RULES_MAX`].
    AccessRules,
    /// The request violates [`ACCESS_TOKENS_MAX`].
    AccessTokens,
    /// The request violates [`LEASE_S_MAX`].
    LeaseSeconds,
    /// The request violates [`ACCESS_QUOTAS_MAX`].
    AccessQuotas,
    /// The request violates the session quota of one of the client's identities.
    SessionQuota,
    /// The request violates the byte quota of one of the client's identities.
    ByteQuota,
    /// The new limit of the run-once store is below its usage or [`ONCE_LIMIT_BYTES_MIN`].
    OnceLimitMin,
    /// The request violates [`ONCE_LIMIT_BYTES_MAX`].
    OnceLimitMax,
}

impl Limit {
    /// Returns the value of the limit in its own unit. If the name ends in `Min`, the value is a
    /// minimum. For a limit that an operator can set, it is the default, and the rejection contains
    /// the actual limit.
    #[must_use]
    pub fn max(self) -> u64 {
        match self {
            Self::LockNameBytes => LOCK_NAME_BYTES_MAX as u64,
            Self::WaitersPerLock => WAITERS_PER_LOCK_MAX as u64,
            Self::HoldsPerLock => HOLDS_PER_LOCK_MAX as u64,
            Self::ItemsPerSession => ITEMS_PER_SESSION_MAX as u64,
            Self::Sessions | Self::SessionQuota => SESSIONS_MAX as u64,
            Self::OpenRequests => OPEN_REQUESTS_MAX,
            Self::Permits => u64::from(PERMITS_MAX),
            Self::TtlMin => u64::from(TTL_MS_MIN),
            Self::TtlMax => u64::from(TTL_MS_MAX),
            Self::OwnerFieldBytes => OWNER_FIELD_BYTES_MAX as u64,
            Self::Labels => LABELS_MAX as u64,
            Self::LabelBytes => LABEL_BYTES_MAX as u64,
            Self::PurposeBytes => PURPOSE_BYTES_MAX as u64,
            Self::UploadedBytes => UPLOADED_BYTES_MAX as u64,
            Self::OnceInputBytes => ONCE_INPUT_BYTES_MAX as u64,
            Self::OnceResultBytes => ONCE_RESULT_BYTES_MAX as u64,
            Self::OnceAttempts => ONCE_ATTEMPTS_MAX as u64,
            Self::OnceBytes => ONCE_BYTES_MAX as u64,
            Self::OnceIntervalMin => ONCE_INTERVAL_MS_MIN,
            Self::OnceIntervalMax => ONCE_INTERVAL_MS_MAX,
            Self::OnceKeep => ONCE_KEEP_MS_MAX,
            Self::AccessRules => ACCESS_RULES_MAX as u64,
            Self::AccessTokens => ACCESS_TOKENS_MAX as u64,
            Self::LeaseSeconds => LEASE_S_MAX,
            Self::AccessQuotas => ACCESS_QUOTAS_MAX as u64,
            Self::ByteQuota => u64::MAX,
            Self::OnceLimitMin => ONCE_LIMIT_BYTES_MIN,
            Self::OnceLimitMax => ONCE_LIMIT_BYTES_MAX,
        }
    }
}
