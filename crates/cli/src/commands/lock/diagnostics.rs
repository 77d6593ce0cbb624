//! Converts errors from acquiring a lock to user-facing messages and hints.

use lockkeeper::{Client, Error, LossReason, RefusedCode};

use super::request::LockRequest;
use super::set::LockSet;
use crate::output::exit::{Failure, Reason};
use crate::output::{restore_grace, text};

/// Converts an error from acquiring a lock to a `Failure`. If a free lock was not granted because
/// the cluster is in its restore grace period, the message says so.
pub(super) async fn explain_failure(
    client: &Client,
    error: Error,
    request: &LockRequest,
) -> Failure {
    let has_no_holder = matches!(error, Error::TimedOut { holder: None, .. });
    if has_no_holder && let Some(grace_notice) = restore_grace::query(client).await {
        let failure = Failure::new(Reason::RestoreGrace, format!("not acquired: {grace_notice}"));
        let advice = format!(
            "If all clients of the old cluster are stopped, end the restore grace period with {}.",
            restore_grace::END_GRACE_COMMAND
        );
        return failure.about(&request.name).advise(advice);
    }
    not_acquired(error, request)
}

/// Converts an error from acquiring a lock to a `Failure` that names the lock. If another client
/// holds the lock, the exit code is the one set with `-E`.
fn not_acquired(error: Error, request: &LockRequest) -> Failure {
    if let Error::Lost(reason) = error {
        let lock = text::Printable(&request.name);
        let what = match request.set {
            Some(_) => format!("not acquired: {lock}: one of the locks was lost: {reason}"),
            None if reason == LossReason::Revoked => {
                format!("not acquired: an operator ended the session while it waited for {lock}")
            }
            None => format!("not acquired: the queue position for {lock} was lost: {reason}"),
        };
        return Failure::new(Reason::QueueEntryLost, what);
    }
    if matches!(&error, Error::Refused(refused) if refused.code == RefusedCode::OtherSchedule)
        && let Some(plan) = &request.once
    {
        return plan.other_schedule(&request.name, error);
    }
    // The cluster's error message already names the lock.
    let is_named = matches!(error, Error::Refused(_));
    let failure = Failure::from(error);
    let is_pool = request.set.as_ref().is_some_and(LockSet::has_alternatives);
    if failure.is_conflict() && is_pool {
        failure.about(&request.name).with_exit_code(request.holding.conflict_exit_code)
    } else if failure.is_conflict() {
        failure.with_exit_code(request.holding.conflict_exit_code)
    } else if is_named {
        failure
    } else {
        failure.about(&request.name)
    }
}
