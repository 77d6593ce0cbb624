//! Classifies etcd's gRPC errors.

use std::error::Error;

use tonic::{Code, Status};

use crate::backends::BackendError;

/// A fragment of the error for a response that exceeds the client's size limit.
pub(super) const TOO_LARGE: &str = "message length too large";

/// A fragment of the errors of a Lockkeeper server whose session limit or quota is reached.
pub(super) const NO_MORE_LEASES: &str = "leases and sessions";

/// Temporary failures that etcd or tonic reports with a code that is otherwise permanent.
const TRANSIENT: [&str; 11] = [
    "too many requests",
    "not leader",
    "not capable",
    "not supported for learner",
    "not a primary lessor",
    "context deadline exceeded",
    "context canceled",
    "raft",
    "grpc-status",
    "Missing response message",
    "Unexpected EOF",
];

/// Permanent errors, each with advice for the user.
const ADVICE: [(&str, &str); 6] = [
    ("authentication failed", "check user and password_file in the URL"),
    ("authentication is not enabled", "remove user and password_file from the URL"),
    ("user name is empty", "add a user to the URL: ?user=NAME&password_file=PATH"),
    ("request is too large", "shorten the lock's purpose or the job's result"),
    ("database space exceeded", "compact and defragment etcd, then disarm its alarm"),
    (
        "permission denied",
        "grant the user read and write access to the prefix LOCK_NAME/, and for `once` also to \
         lockkeeper-once/",
    ),
];

/// Whether the server or the connection failed, so that another server may succeed.
pub(super) fn is_transient(status: &Status) -> bool {
    let is_transport = status.source().is_some();
    let code =
        matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled);
    is_transport || code || TRANSIENT.iter().any(|part| status.message().contains(part))
}

/// Whether the request failed because the client must authenticate again.
pub(super) fn is_token_stale(status: &Status) -> bool {
    let parts =
        ["invalid auth token", "revision of auth store is old", "revision in header is old"];
    parts.iter().any(|part| status.message().contains(part))
}

/// Returns the innermost cause of an error, such as a certificate error or a refused connection.
pub(super) fn root_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(next) = error.source() {
        error = next;
    }
    #[cfg(feature = "tls")]
    if let Some(why) = error.downcast_ref().and_then(lockkeeper_tls::explain_algorithm) {
        return why;
    }
    let status = error.downcast_ref::<Status>();
    status.map_or_else(|| error.to_string(), |status| status.message().to_owned())
}

/// Converts the error of a server that processed the request.
pub(super) fn rejection(status: &Status) -> BackendError {
    let has = |part: &str| status.message().contains(part);
    let text =
        if status.message().is_empty() { status.code().description() } else { status.message() };
    let message = match ADVICE.iter().find(|(part, _)| has(part)) {
        Some((_, advice)) => format!("etcd: {text}; {advice}"),
        None => format!("etcd: {text}"),
    };
    if has("requested lease not found") {
        BackendError::SessionGone
    } else if has("permission denied") || has("authentication failed") {
        BackendError::Denied(message)
    } else if has("database space exceeded") {
        BackendError::Full(message)
    } else if is_token_stale(status) || has("mvcc: required revision") {
        BackendError::Unreachable(message)
    } else {
        BackendError::Refused(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_temporary_errors_are_transient() {
        for (status, expected) in [
            (Status::unavailable("etcdserver: no leader"), true),
            (Status::resource_exhausted("etcdserver: too many requests"), true),
            (Status::failed_precondition("etcdserver: rpc not supported for learner"), true),
            (Status::out_of_range("etcdserver: mvcc: required revision has been compacted"), true),
            (Status::from_error(Box::new(std::io::Error::other("reset"))), true),
            (Status::resource_exhausted("etcdserver: mvcc: database space exceeded"), false),
            (Status::out_of_range("Error, decoded message length too large"), false),
            (Status::data_loss("etcdserver: corrupt cluster"), false),
            (Status::unknown("a new error"), false),
        ] {
            let is_retried = is_transient(&status) || rejection(&status).is_transient();
            assert_eq!(is_retried, expected, "{status:?}");
        }
    }
}
