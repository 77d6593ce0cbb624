//! The error responses of the native protocol. Each has a code, a subject, a reason and a remedy.
//!
//! Client-supplied names are quoted, with control characters escaped.

use lockkeeper_core::{Limit, Refusal, SessionId};
use lockkeeper_node::{MembershipError, Unavailable};
use lockkeeper_wire::native::{self as wire, refused::Code, response::Body, unavailable::Outcome};

use crate::net::limits::SLOW_READER_BYTES;
pub(crate) use crate::refusals::{Subject, refused};
use crate::refusals::{beyond, code_and_text, limit_name, rejection_with};

/// The body of an error response.
pub(crate) type ErrorBody = Box<Body>;

/// Builds the error for a limit that the front end checks before proposing. The message matches the
/// state machine's error for that limit.
pub(crate) fn beyond_limit(subject: Subject<'_>, limit: Limit, max: u64) -> ErrorBody {
    let message = format!("{subject}: {}", beyond(limit, max));
    let mut refused = rejection_with(Code::LimitReached, message);
    refused.limit = limit_name(limit).to_owned();
    refused.limit_max = max;
    Box::new(Body::Refused(refused))
}

/// Builds the error for a request that is invalid or not allowed on this connection.
pub(crate) fn bad_request(message: impl Into<String>) -> ErrorBody {
    Box::new(Body::Refused(rejection_with(Code::BadRequest, message)))
}

/// Builds the error for a denied request or an invalid access token.
pub(crate) fn not_allowed(message: impl Into<String>) -> ErrorBody {
    Box::new(Body::Refused(rejection_with(Code::NotAllowed, message)))
}

/// Builds the error for a rejected access rule change.
pub(crate) fn access_refused(refusal: &Refusal) -> ErrorBody {
    let (code, text) = code_and_text(refusal);
    Box::new(Body::Refused(rejection_with(code, text)))
}

/// Builds the error for a command that cannot be used yet, because it would stop any member that
/// still runs an older release.
pub(crate) fn not_supported_by_all(what: &str) -> ErrorBody {
    let message = format!(
        "not every member has confirmed support for {what}: upgrade older members, and \
                 start any that are down"
    );
    Box::new(Body::Refused(rejection_with(Code::Unsupported, message)))
}

/// Builds the error for a query whose subject does not exist.
pub(crate) fn not_found(message: impl Into<String>) -> ErrorBody {
    Box::new(Body::Refused(rejection_with(Code::NotFound, message)))
}

/// Builds the error for a connection with too many requests in progress.
pub(crate) fn overloaded(message: impl Into<String>) -> ErrorBody {
    Box::new(Body::Refused(rejection_with(Code::Overloaded, message)))
}

/// Builds the error for a lock that the session does not hold.
pub(crate) fn not_held(subject: Subject<'_>) -> ErrorBody {
    let (code, text) = code_and_text(&Refusal::NotHeld);
    Box::new(Body::Refused(rejection_with(code, format!("{subject}: {text}"))))
}

/// Builds a session error without accessing the state machine.
pub(crate) fn session_refused(refusal: &Refusal, session: SessionId) -> ErrorBody {
    let (code, text) = code_and_text(refusal);
    let subject = Subject { session: Some(session), ..Subject::default() };
    Box::new(Body::Refused(rejection_with(code, format!("{subject}: {text}"))))
}

/// Builds the error for a request rejected during the restore grace period.
pub(crate) fn in_grace_period(subject: Subject<'_>, why: &Unavailable) -> ErrorBody {
    Box::new(Body::Refused(rejection_with(Code::Silent, format!("{subject}: {why}"))))
}

/// Builds the error for a failed membership change or leadership transfer.
pub(crate) fn membership(error: &MembershipError) -> ErrorBody {
    match error {
        MembershipError::Unavailable(error) => unavailable(error),
        MembershipError::Unknown => Box::new(Body::Unavailable(wire::Unavailable {
            outcome: Outcome::Unknown.into(),
            message: error.to_string(),
            ..wire::Unavailable::default()
        })),
        MembershipError::Refused(_) | MembershipError::Unreachable { .. } => {
            Box::new(Body::Refused(rejection_with(Code::Membership, error.to_string())))
        }
    }
}

/// Builds the error for a request that this node cannot serve now.
pub(crate) fn unavailable(error: &Unavailable) -> ErrorBody {
    let (outcome, reached, of) = match *error {
        Unavailable::NoQuorum { reached, of } => (Outcome::NotDone, reached, of),
        Unavailable::Unknown => (Outcome::Unknown, 0, 0),
        Unavailable::Overloaded { .. } => {
            return overloaded(error.to_string());
        }
        Unavailable::DiskFull { .. }
        | Unavailable::Restored { .. }
        | Unavailable::OldCluster { .. }
        | Unavailable::Stopping
        | Unavailable::CutOff
        | Unavailable::Waiting { .. } => (Outcome::NotDone, 0, 0),
    };
    Box::new(Body::Unavailable(wire::Unavailable {
        outcome: outcome.into(),
        message: error.to_string(),
        reached,
        of,
    }))
}

/// Returns the metric label for an error, in the style of the protocol's error codes.
pub(crate) fn unavailable_name(error: &Unavailable) -> &'static str {
    match error {
        Unavailable::NoQuorum { .. } | Unavailable::CutOff | Unavailable::Waiting { .. } => {
            "NO_QUORUM"
        }
        Unavailable::Unknown => "OUTCOME_UNKNOWN",
        Unavailable::Overloaded { .. } => "OVERLOADED",
        Unavailable::DiskFull { .. } => "DISK_FULL",
        Unavailable::Restored { .. } | Unavailable::OldCluster { .. } => "SILENT",
        Unavailable::Stopping => "STOPPING",
    }
}

/// Builds the error that cancels a watch whose client reads too slowly.
pub(crate) fn watch_lags() -> ErrorBody {
    Box::new(Body::Unavailable(wire::Unavailable {
        outcome: Outcome::NotDone.into(),
        message: format!(
            "this watch fell behind by more than {SLOW_READER_BYTES} bytes and was cancelled; \
             start a new watch, then list the locks to catch up"
        ),
        ..wire::Unavailable::default()
    }))
}

/// Builds the error for a response that exceeds the frame limit. This indicates a bug, because
/// every list is truncated to fit.
pub(crate) fn too_long() -> ErrorBody {
    Box::new(Body::Unavailable(wire::Unavailable {
        outcome: Outcome::Unknown.into(),
        message: "the response is too large for one frame; request fewer items, and report this \
                  server bug"
            .to_owned(),
        ..wire::Unavailable::default()
    }))
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Stamp, StateMachine};

    use std::fmt::Write as _;
    use std::path::Path;

    use lockkeeper_core::{Mode, Token};

    use super::*;

    /// Compares the error messages with `testdata/refusals.txt`. Set `UPDATE=1` to rewrite the
    /// file.
    #[test]
    fn error_messages_match_the_golden_file() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/refusals.txt");
        let printed = render_error_table();
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, &printed).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), printed, "{}", path.display());
    }

    #[test]
    fn control_characters_in_names_are_escaped() {
        let subject = Subject { lock: Some("a\nb\u{202e}\"c"), ..Subject::default() };
        assert_eq!(subject.to_string(), r#"lock "a\nb\u{202e}\"c""#);
    }

    fn render_error_table() -> String {
        let session = Some(SessionId(0x0123_4567_89ab_cdef));
        let subject = Subject { session, lock: Some("deploy/prod"), number: 7 };
        let mut table =
            "# The error code and message that a client receives for each rejection.\n".to_owned();
        for refusal in refusals() {
            let refused = refused(&refusal, subject, &StateMachine::default(), Stamp(0));
            print(&mut table, &Body::Refused(refused));
        }
        let unreachable = MembershipError::Unreachable {
            node: 4,
            address: "10.0.0.4:2380".to_owned(),
            reason: "connection refused".to_owned(),
        };
        let bodies = [
            unavailable(&Unavailable::NoQuorum { reached: 1, of: 3 }),
            unavailable(&Unavailable::NoQuorum { reached: 3, of: 4 }),
            unavailable(&Unavailable::Unknown),
            unavailable(&Unavailable::Overloaded { queued_bytes: 1 << 26 }),
            unavailable(&Unavailable::DiskFull { node: 1, free_bytes: 1 << 20 }),
            unavailable(&Unavailable::Stopping),
            in_grace_period(subject, &Unavailable::Restored { until_ms: Some(1_800_000_000_000) }),
            in_grace_period(subject, &Unavailable::Restored { until_ms: None }),
            membership(&unreachable),
            watch_lags(),
            too_long(),
        ];
        bodies.iter().for_each(|body| print(&mut table, body));
        table
    }

    fn print(table: &mut String, body: &Body) {
        let (code, message) = match body {
            Body::Refused(refused) => (refused.code().as_str_name(), &refused.message),
            Body::Unavailable(rejection) => (rejection.outcome().as_str_name(), &rejection.message),
            other => panic!("{other:?} is not an error response"),
        };
        writeln!(table, "\n{code}\n  {message}").unwrap();
    }

    fn refusals() -> Vec<Refusal> {
        let limits = [
            Limit::LockNameBytes,
            Limit::WaitersPerLock,
            Limit::HoldsPerLock,
            Limit::ItemsPerSession,
            Limit::Sessions,
            Limit::OpenRequests,
            Limit::Permits,
            Limit::TtlMin,
            Limit::TtlMax,
            Limit::OwnerFieldBytes,
            Limit::Labels,
            Limit::LabelBytes,
            Limit::PurposeBytes,
        ];
        let limits = limits.map(|limit| Refusal::LimitReached { limit, max: limit.max() });
        let others = [
            Refusal::UnknownSession,
            Refusal::WrongSecret,
            Refusal::TooOld,
            Refusal::NumberReused,
            Refusal::AlreadyCancelled,
            Refusal::InvalidName,
            Refusal::Busy,
            Refusal::ModeConflict { current: Mode::Shared },
            Refusal::BadPermits,
            Refusal::NotHeld,
            Refusal::StaleToken { current: Some(Token(42)) },
            Refusal::Revoked,
        ];
        others.into_iter().chain(limits).collect()
    }
}
