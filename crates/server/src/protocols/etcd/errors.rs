//! etcd's error statuses. Clients match on both the message and the code, so neither may change.

use lockkeeper_core::{KeyError, Limit, Refusal, UserError};
use lockkeeper_node::Unavailable;
use tonic::{Code, Status};

pub(super) fn status(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub(super) fn invalid(text: &str) -> Status {
    status(Code::InvalidArgument, text)
}

pub(super) fn permission_denied() -> Status {
    status(Code::PermissionDenied, "permission denied")
}

pub(super) fn no_leader() -> Status {
    status(Code::Unavailable, "no leader")
}

pub(super) fn stopped() -> Status {
    status(Code::Unavailable, "server stopped")
}

/// The timeout error. The request may or may not have been applied.
pub(super) fn timed_out() -> Status {
    status(Code::Unavailable, "request timed out")
}

pub(super) fn of_keys(error: KeyError) -> Status {
    match error {
        KeyError::NoSuchKey => invalid("key not found"),
        KeyError::NoSuchLease => status(Code::NotFound, "requested lease not found"),
        KeyError::LeaseExists => status(Code::FailedPrecondition, "lease already exists"),
        KeyError::Compacted => {
            status(Code::OutOfRange, "mvcc: required revision has been compacted")
        }
        KeyError::Future => {
            status(Code::OutOfRange, "mvcc: required revision is a future revision")
        }
        KeyError::Full => status(Code::ResourceExhausted, "mvcc: database space exceeded"),
        KeyError::LeaseFull => status(
            Code::ResourceExhausted,
            "too many keys are attached to this lease; use another lease",
        ),
        KeyError::OverBudget => status(
            Code::ResourceExhausted,
            "the request visits too many keys or returns too much data; use smaller ranges",
        ),
        KeyError::OverQuota { max } => status(
            Code::ResourceExhausted,
            &format!(
                "this identity has reached its quota of {max} stored bytes; earlier versions of \
                 its keys count until they are compacted"
            ),
        ),
    }
}

pub(super) fn of_user(error: UserError) -> Status {
    let failed = |text| status(Code::FailedPrecondition, text);
    match error {
        UserError::NoUser => invalid("user name is empty"),
        UserError::NotAllowed => permission_denied(),
        // This error makes the client authenticate again.
        UserError::OldUser => status(Code::Unauthenticated, "invalid auth token"),
        UserError::NoRoot => failed("root user does not exist"),
        UserError::NoRootRole => failed("root user does not have root role"),
        UserError::UserExists => failed("user name already exists"),
        UserError::NoSuchUser => failed("user name not found"),
        UserError::RoleExists => failed("role name already exists"),
        UserError::NoSuchRole => failed("role name not found"),
        UserError::RoleNotGranted => failed("role is not granted to the user"),
        UserError::NotPermitted => failed("permission is not granted to the role"),
        UserError::LastRoot => invalid("invalid auth management"),
        UserError::TooMany => status(Code::ResourceExhausted, "too many users and roles"),
    }
}

pub(super) fn refused(refusal: &Refusal) -> Status {
    match refusal {
        Refusal::KeyUser(error) => of_user(*error),
        Refusal::Keys(error) => of_keys(*error),
        Refusal::NotAllowed { .. } => permission_denied(),
        Refusal::LimitReached { limit: Limit::SessionQuota, max } => status(
            Code::ResourceExhausted,
            &format!("this identity has reached its quota of {max} leases and sessions"),
        ),
        Refusal::LimitReached { limit: Limit::Sessions, .. } => {
            status(Code::ResourceExhausted, "too many leases and sessions")
        }
        other => Status::unknown(format!("etcdserver: {other:?}")),
    }
}

pub(super) fn unavailable(why: &Unavailable) -> Status {
    match why {
        Unavailable::NoQuorum { .. } | Unavailable::CutOff => no_leader(),
        Unavailable::Stopping => stopped(),
        Unavailable::Unknown => timed_out(),
        Unavailable::DiskFull { .. } => {
            status(Code::ResourceExhausted, "mvcc: database space exceeded")
        }
        Unavailable::Overloaded { .. } => {
            status(Code::Unavailable, &format!("too many requests: {why}"))
        }
        other => status(Code::Unavailable, &other.to_string()),
    }
}
