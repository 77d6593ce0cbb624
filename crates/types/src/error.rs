//! The client library's error types. Each variant of [`Error`] calls for different handling.

use std::fmt;
use std::time::Duration;

use crate::views::{Hold, Mode};

/// An error from a client call. Use [`Error::is_retryable`] and [`Error::outcome_is_unknown`] to
/// decide how to handle it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The lock was not granted within `wait_at_most`, and the request has left the queue. A retry
    /// can succeed after the holder releases the lock.
    #[error("{}", timed_out(.lock, *.waited, *.place, .holder.as_deref()))]
    TimedOut {
        /// The name of the lock.
        lock: String,
        /// How long the request waited.
        waited: Duration,
        /// The request's last known queue position, or `None` if it was never queued. The first
        /// position is 1.
        place: Option<u32>,
        /// The oldest holder at the time of the timeout, if known.
        holder: Option<Box<Hold>>,
    },
    /// The lock is held, and the request was non-blocking. A retry can succeed after the holder
    /// releases the lock.
    #[error("{lock} is held{}", by(.holder.as_deref()))]
    Busy {
        /// The name of the lock.
        lock: String,
        /// The oldest holder of the lock, if known.
        holder: Option<Box<Hold>>,
    },
    /// The lock or its session was lost, so another client may now hold the lock. When a session is
    /// lost, its queued requests are cancelled too. The next request opens a new session if
    /// necessary, so a retry can succeed.
    #[error("lock or session lost: {0}")]
    Lost(LossReason),
    /// The lock was lost during `Guard::run`. The work may be partly or completely done, and
    /// another holder may have started. Check the work's effects before you retry.
    #[error("the lock was lost during the work, which {}: {reason}", end_of_work(*.is_done))]
    Interrupted {
        /// Why the lock was lost.
        reason: LossReason,
        /// Whether the work ran to completion. If so, `Guard::run_or_interrupt` provides its
        /// result.
        is_done: bool,
    },
    /// A server responded, but it cannot reach a majority of the cluster. No lock was acquired. A
    /// retry can succeed once the quorum is restored.
    #[error(
        "no majority: the server can reach only {reached} of {of} voters. Nothing was acquired"
    )]
    NoQuorum {
        /// The number of voters that the responding server can reach, including itself.
        reached: u32,
        /// The total number of voters.
        of: u32,
    },
    /// No server was reachable within `connect_timeout`. No lock was acquired. A retry can succeed
    /// once the network or a server recovers.
    #[error("no server can be reached ({}): {last}", .endpoints.join(", "))]
    Unreachable {
        /// The endpoints that were tried.
        endpoints: Vec<String>,
        /// The error from the last connection attempt.
        last: String,
    },
    /// A server responded, but could not process the request within `connect_timeout`, for example
    /// because of an election, a full disk or overload. The request had no effect. The message
    /// indicates whether a retry can succeed.
    #[error("the server is temporarily unavailable: {message}")]
    Unavailable {
        /// The server's error message.
        message: String,
    },
    /// The cluster rejected the request without changing any state. A retry fails in the same way
    /// until the cause is fixed.
    #[error("{0}")]
    Refused(#[from] Box<Refused>),
    /// The request was sent, but no response arrived, so it may or may not have taken effect. Check
    /// the current state before you retry.
    #[error("the outcome of the request is unknown: {message}")]
    Unknown {
        /// A description of the failure.
        message: String,
    },
    /// A run-once job (`Client::once`) completed, but its result cannot be stored or retrieved.
    /// This error is not retryable.
    #[error("job {name} completed, but its result is unavailable: {why}")]
    NoResult {
        /// The key of the run-once job.
        name: String,
        /// Why the result is unavailable.
        why: String,
    },
    /// The server violated the protocol. Either a different program is listening on the port, or
    /// the server version is incompatible. This error is not retryable.
    #[error("{endpoint} does not speak the Lockkeeper protocol: {message}")]
    Protocol {
        /// The address of the server.
        endpoint: String,
        /// A description of the protocol violation.
        message: String,
    },
    /// The client configuration is invalid. This error is not retryable.
    #[error("{0}")]
    Config(String),
    /// The client was closed.
    #[error("this client is closed")]
    Closed,
}

impl Error {
    /// Returns the stable `LK-…` code of the error. The `lockkeeper` command and the Python and
    /// Java clients use the same codes.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::TimedOut { .. } => "LK-TIMEOUT",
            Self::Busy { .. } => "LK-BUSY",
            Self::Lost(reason) | Self::Interrupted { reason, .. } => match reason {
                LossReason::Revoked => "LK-REVOKED",
                _ => "LK-LOST",
            },
            Self::NoQuorum { .. } => "LK-NO-QUORUM",
            Self::Unreachable { .. } => "LK-UNREACHABLE",
            Self::Unavailable { .. } => "LK-UNAVAILABLE",
            Self::Refused(refused) => refused.error_code(),
            Self::Unknown { .. } => "LK-UNKNOWN-OUTCOME",
            Self::NoResult { .. } => "LK-NO-RESULT",
            Self::Protocol { .. } => "LK-PROTOCOL",
            Self::Config(_) => "LK-CONFIG",
            Self::Closed => "LK-CLOSED",
        }
    }

    /// Returns whether the same call may succeed if it is retried later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::TimedOut { .. }
            | Self::Busy { .. }
            | Self::Lost(_)
            | Self::NoQuorum { .. }
            | Self::Unreachable { .. }
            | Self::Unavailable { .. } => true,
            Self::Refused(refused) => refused.code.is_retryable(),
            Self::Interrupted { .. }
            | Self::NoResult { .. }
            | Self::Unknown { .. }
            | Self::Protocol { .. }
            | Self::Config(_)
            | Self::Closed => false,
        }
    }

    /// Returns whether the failed call may have taken effect, or may still do so. A failed lock
    /// request has no lasting effect, because the client releases the lock if it is granted late.
    #[must_use]
    pub const fn outcome_is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. } | Self::Interrupted { .. })
    }
}

/// The reason why a lock is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossReason {
    /// No heartbeat was confirmed in time, because the network, the servers or this process stalled
    /// for too long.
    Expired {
        /// The time between sending the last confirmed heartbeat and detecting the expiry.
        since_last_renewal: Duration,
    },
    /// The cluster ended the session before the client noticed, usually because the TTL expired on
    /// the leader.
    SessionEnded {
        /// The time between sending the last confirmed heartbeat and receiving the notification.
        since_last_renewal: Duration,
    },
    /// An operator revoked the lock, and the holder did not release it within the TTL.
    Revoked,
    /// An operator force-released the lock without waiting for the holder.
    Forced,
    /// The machine that runs the embedded node was rebooted.
    Rebooted,
    /// The guard was released, or the client closed its session.
    Released,
    /// The runtime passed to `ClientBuilder::runtime` shut down, so the session can no longer be
    /// renewed.
    RuntimeEnded,
}

impl std::error::Error for LossReason {}

impl From<LossReason> for Error {
    fn from(reason: LossReason) -> Self {
        Self::Lost(reason)
    }
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired { since_last_renewal } => {
                let seconds = since_last_renewal.as_secs_f64();
                write!(f, "no renewal was confirmed for {seconds:.1} s")
            }
            Self::SessionEnded { since_last_renewal } => {
                let seconds = since_last_renewal.as_secs_f64();
                write!(f, "the cluster ended the session; the last renewal was {seconds:.1} s ago")
            }
            Self::Revoked => f.write_str("an operator revoked the lock"),
            Self::Forced => f.write_str("an operator force-released the lock"),
            Self::Rebooted => f.write_str("the machine was rebooted"),
            Self::Released => f.write_str("the lock was released"),
            Self::RuntimeEnded => f.write_str("the runtime that renewed the session has shut down"),
        }
    }
}

/// Details of a request that the cluster rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refused {
    /// The reason for the rejection.
    pub code: RefusedCode,
    /// The server's error message.
    pub message: String,
    /// For [`RefusedCode::StaleToken`], the fencing token of the lock's latest holder, or `None` if
    /// the lock is free.
    pub current_token: Option<u64>,
    /// For [`RefusedCode::LimitReached`], the name and value of the limit.
    pub limit: Option<(String, u64)>,
    /// For [`RefusedCode::ModeConflict`], the mode in which the lock is currently used.
    pub current_mode: Option<Mode>,
}

/// Returns an [`Error::Refused`] that has only a code and a message.
pub fn rejection(code: RefusedCode, message: String) -> Error {
    let refused = Refused { code, message, current_token: None, limit: None, current_mode: None };
    Error::Refused(Box::new(refused))
}

impl Refused {
    fn error_code(&self) -> &'static str {
        use RefusedCode as Code;
        match self.code {
            Code::InvalidName | Code::BadPermits | Code::BadRequest => "LK-BAD-REQUEST",
            Code::UnknownSession | Code::NotFound | Code::NotBegun => "LK-NOT-FOUND",
            Code::WrongSecret | Code::NotAllowed => "LK-DENIED",
            Code::LimitReached => match self.limit.as_ref().map(|(name, _)| &**name) {
                Some(
                    "waiters_per_lock" | "holds_per_lock" | "sessions" | "open_requests"
                    | "once_bytes" | "session_quota" | "byte_quota" | "backend_storage",
                ) => "LK-FULL",
                _ => "LK-LIMIT",
            },
            Code::ModeConflict => "LK-MODE-CONFLICT",
            Code::Unsupported => "LK-UNSUPPORTED",
            Code::NotHeld => "LK-LOST",
            Code::StaleToken | Code::Changed => "LK-STALE-TOKEN",
            Code::Revoked => "LK-REVOKED",
            Code::Membership => "LK-MEMBERSHIP",
            Code::Silent => "LK-SILENT",
            Code::OtherInput => "LK-OTHER-INPUT",
            Code::ClocksDiffer => "LK-CLOCKS-DIFFER",
            Code::OtherSchedule => "LK-OTHER-SCHEDULE",
            Code::Superseded => "LK-SUPERSEDED",
            Code::LateCall => "LK-LATE-CALL",
            Code::Paused => "LK-PAUSED",
            Code::NotMissed => "LK-NOT-MISSED",
            Code::Damaged => "LK-DAMAGED",
            Code::Other => "LK-INTERNAL",
        }
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.message.is_empty() {
            write!(f, "refused: {:?}", self.code)
        } else {
            write!(f, "refused: {}", self.message)
        }
    }
}

impl std::error::Error for Refused {}

/// The reason why the cluster rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RefusedCode {
    /// The session does not exist or has ended.
    UnknownSession,
    /// The session secret is wrong.
    WrongSecret,
    /// The lock name is empty, too long, or contains an invalid character.
    InvalidName,
    /// The request would exceed a limit.
    LimitReached,
    /// The request would use the same lock both as a semaphore and as an exclusive or shared lock.
    /// A retry can succeed once the lock is no longer in use.
    ModeConflict,
    /// The request is for zero permits, or for more permits than the semaphore has.
    BadPermits,
    /// The session does not hold the lock.
    NotHeld,
    /// The lock is no longer held with the given fencing token.
    StaleToken,
    /// The session has been revoked and cannot acquire locks.
    Revoked,
    /// The request was malformed.
    BadRequest,
    /// The requested item does not exist.
    NotFound,
    /// The membership change is not possible at present.
    Membership,
    /// The restore grace period is in effect, so no locks are granted. The error message says when
    /// the period ends.
    Silent,
    /// A run for this run-once key was already started with a different input.
    OtherInput,
    /// Clock skew is too large to determine whether a periodic job is due. The error message
    /// includes the readings of both clocks.
    ClocksDiffer,
    /// The run-once key has no record, or this session did not start a run for it.
    NotBegun,
    /// No access rule permits the request (see `Admin::access`), or the access token is invalid.
    NotAllowed,
    /// The access rules have changed since the caller read them.
    Changed,
    /// The backend does not support the request (see `Client::promises`), or some servers have not
    /// been upgraded.
    Unsupported,
    /// The code is unknown to this version, or indicates a bug in the client.
    Other,
    /// The run-once key has a schedule with different times. The error message shows both.
    OtherSchedule,
    /// The run-once key already has a run for a later scheduled time.
    Superseded,
    /// The scheduled time to catch up has completed, or it is unknown whether it has run.
    NotMissed,
    /// The key's record on an external backend is unreadable, so the job's state is unknown.
    Damaged,
    /// A scheduled call started late, and nearer to the next scheduled time than to its own.
    LateCall,
    /// An operator has paused the job, so the call started no run. No repair is needed.
    Paused,
}

impl RefusedCode {
    const fn is_retryable(self) -> bool {
        matches!(self, Self::ModeConflict | Self::Membership | Self::Silent | Self::Changed)
    }
}

const fn end_of_work(is_done: bool) -> &'static str {
    if is_done { "ran to completion" } else { "was cancelled" }
}

fn timed_out(lock: &str, waited: Duration, position: Option<u32>, holder: Option<&Hold>) -> String {
    let mut text = format!("timed out waiting for {lock} after {:.1} s", waited.as_secs_f64());
    if let Some(position) = position {
        text.push_str(&format!(" (queue position {position})"));
    }
    if let Some(holder) = holder {
        text.push_str(&format!("; it is held{}", by(Some(holder))));
    }
    text
}

fn by(holder: Option<&Hold>) -> String {
    holder.map_or_else(String::new, |hold| format!(" by {}", hold.owner))
}
