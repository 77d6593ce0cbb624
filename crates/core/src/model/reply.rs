//! Replies to commands, and the reasons for rejecting a command.

use serde::{Deserialize, Serialize};

use crate::{
    Begun, KeyError, KeyTxnReply, Limit, Mode, Right, Stamp, Token, TreeError, TreeReply, UserError,
};

/// The result of a command. Every replica computes the same reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command succeeded and returns no data.
    Done,
    /// An acquire or re-entry request was granted.
    Granted {
        /// The fencing token.
        token: Token,
    },
    /// The request was queued. An [`Event::Granted`](crate::Event::Granted) reports the grant.
    Queued {
        /// The queue position, starting at 1.
        place: u32,
    },
    /// A lock handle was released, either by a release request or by the cancellation of an acquire
    /// request that had already been granted.
    Released {
        /// The fencing token of the hold.
        token: Token,
        /// The number of handles that remain on the hold. It is nonzero only if the lock was
        /// re-entered.
        remaining: u32,
    },
    /// The command was rejected and had no effect.
    Refused(Refusal),
    /// The reply to a request to start a run-once job.
    Begun(Begun),
    /// A lock was granted, and the request to start its job was executed.
    GrantedAndBegun {
        /// The fencing token.
        token: Token,
        /// The state of the job.
        begun: Begun,
    },
    /// The results of znode operations, in request order. This reply is never cached for retries.
    #[serde(skip)]
    Tree(Vec<TreeReply>),
    /// The result of an etcd transaction. This reply is never cached for retries.
    #[serde(skip)]
    Keys(KeyTxnReply),
    /// The result of a Consul transaction. It is never stored.
    #[serde(skip)]
    Consul(crate::ConsulResult),
    /// A session is open, and its first request was executed. This reply is never stored.
    #[serde(skip)]
    Opened {
        /// Whether this copy of the command has opened the session, and so started its lease.
        is_new: bool,
        /// The reply to the request.
        first: Box<Self>,
    },
}

/// The reason why a command was rejected. A rejected command has no effect, and every replica
/// rejects it for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The session has ended or never existed. The client must open a new session.
    UnknownSession,
    /// The session exists with a different secret. Either the ID is already in use or the caller
    /// does not own the session.
    WrongSecret,
    /// The request number is below the session's low watermark, so the request was not executed.
    TooOld,
    /// The request number is invalid, which indicates a client bug. The number was already used for
    /// a different request, is 0, or is below the low watermark in the same command, or the request
    /// refers to its own number.
    NumberReused,
    /// The acquire request has been cancelled, possibly before it arrived.
    AlreadyCancelled,
    /// The name is invalid: it is empty, or contains an empty segment or a control character.
    InvalidName,
    /// The request would exceed a limit.
    LimitReached {
        /// The limit that would be exceeded.
        limit: Limit,
        /// The value of the limit, in its own unit.
        max: u64,
    },
    /// The lock is not available, and the request did not ask to wait.
    Busy,
    /// The lock is in use with an incompatible mode or a different permit total.
    ModeConflict {
        /// The mode in which the lock is currently used.
        current: Mode,
    },
    /// The request is for zero permits or for more than the total.
    BadPermits,
    /// The session does not hold the lock.
    NotHeld,
    /// No current hold has the given fencing token.
    StaleToken {
        /// The fencing token of the newest hold, if the lock is held.
        current: Option<Token>,
    },
    /// The session has been revoked and cannot acquire locks or create ephemeral znodes.
    Revoked,
    /// A znode operation failed, so none of the command's operations were applied.
    Tree {
        /// The zero-based index of the failed operation.
        index: u32,
        /// The reason for the failure.
        error: TreeError,
    },
    /// The run-once job was previously started with a different input.
    OtherInput,
    /// The client's wall clock differs too much from another clock to determine whether a periodic
    /// run is due.
    ClocksDiffer {
        /// The current time on the requesting client's clock.
        own: Stamp,
        /// The time that the client's clock was compared with.
        other: Stamp,
        /// If `true`, `other` is the leader's current time. If `false`, `other` is the time at
        /// which the latest run was requested.
        is_leaders: bool,
    },
    /// The client has not started a run-once attempt since it acquired the lock, or the key has no
    /// record.
    NotBegun,
    /// No access rule allows the request.
    NotAllowed {
        /// The required access right.
        right: Right,
    },
    /// The access rule or access token to be removed does not exist.
    NoSuchRule,
    /// The access rules have changed since the client read them.
    AccessChanged,
    /// An etcd key or lease operation failed.
    Keys(KeyError),
    /// The etcd user lacks permission, or a change to etcd users or roles is invalid.
    KeyUser(UserError),
    /// The schedule is malformed, or the cluster's feature level does not support schedules.
    BadSchedule,
    /// The run-once key has a different schedule.
    OtherSchedule,
    /// The run-once key already has a run for a later scheduled time.
    Superseded,
    /// The run-once key has completed, or has a later attempt than the one that was named.
    NotInterrupted,
    /// The command requires a higher feature level.
    FeatureLevelTooLow,
    /// The scheduled time to catch up already has a completed run.
    TimeCompleted,
    /// The key's history cannot show whether the scheduled time to catch up has run.
    TimeObscured,
    /// The call would run a paused job.
    Paused {
        /// The end of the pause.
        until: Stamp,
    },
    /// The job cannot have the requested pause.
    BadPause(lockkeeper_jobs::BadPause),
}

impl Refusal {
    /// Builds the error for an exceeded `limit`.
    pub(crate) fn limit(limit: Limit) -> Self {
        Self::LimitReached { limit, max: limit.max() }
    }
}
