//! The library's error types, and how the client classifies them internally.

pub use lockkeeper_types::error::{Error, LossReason, Refused, RefusedCode};

/// Returns the error for a lock that was lost before its guard reached the caller. Only closing
/// the client can have released such a lock.
pub(crate) const fn lost_before_grant(reason: LossReason) -> Error {
    match reason {
        LossReason::Released => Error::Closed,
        reason => Error::Lost(reason),
    }
}

/// Whether the error indicates a temporary lack of available servers.
pub(crate) const fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unreachable { .. } | Error::NoQuorum { .. } | Error::Unavailable { .. })
}

/// Whether the session was lost through missed heartbeats rather than an operator's action.
pub(crate) const fn is_session_timeout(reason: LossReason) -> bool {
    matches!(reason, LossReason::Expired { .. } | LossReason::SessionEnded { .. })
}
