//! Describes the library's errors as plain data, from which Python builds its typed exceptions.

use lockkeeper::views::Hold;
use lockkeeper::{Error, LossReason};
use pyo3::exceptions::PyException;
use pyo3::prelude::*;

pyo3::create_exception!(lockkeeper._native, Failure, PyException, "A failed call.");

/// The argument of a [`Failure`].
#[derive(Clone, IntoPyObject)]
pub(crate) struct Details {
    code: &'static str,
    message: String,
    retryable: bool,
    outcome_unknown: bool,
    pub(crate) reason: Option<&'static str>,
    position: Option<u32>,
    holder: Option<Box<Holder>>,
}

/// The fields of `lockkeeper.Holder`.
#[derive(Clone, Default, IntoPyObject)]
pub(crate) struct Holder {
    token: u64,
    session_id: String,
    host: String,
    pid: u32,
    user: String,
    purpose: String,
}

impl<'py> IntoPyObject<'py> for Box<Holder> {
    type Target = pyo3::types::PyDict;
    type Output = Bound<'py, Self::Target>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        (*self).into_pyobject(py)
    }
}

impl From<&Hold> for Holder {
    fn from(hold: &Hold) -> Self {
        let owner = &hold.owner;
        Self {
            token: hold.token,
            session_id: hold.session.to_string(),
            host: owner.host.clone(),
            pid: owner.pid,
            user: owner.user.clone(),
            purpose: if hold.purpose.is_empty() { &owner.purpose } else { &hold.purpose }.clone(),
        }
    }
}

impl Details {
    pub(crate) fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            retryable: false,
            outcome_unknown: false,
            reason: None,
            position: None,
            holder: None,
        }
    }

    /// Describes the loss of a held lock. The work under it may be partly or completely done.
    pub(crate) fn lost(lock: &str, reason: &'static str, why: impl std::fmt::Display) -> Self {
        let code = if reason == "revoked" { "LK-REVOKED" } else { "LK-LOST" };
        let message = format!("{lock} is no longer held: {why}");
        Self { reason: Some(reason), outcome_unknown: true, ..Self::new(code, message) }
    }

    /// Describes a hold that has passed its limit. Its work may be partly or completely done.
    pub(crate) fn over_limit(message: String) -> Self {
        let reason = Some("max-hold");
        Self { reason, outcome_unknown: true, ..Self::new("LK-MAX-HOLD", message) }
    }

    /// Describes an error of an operation on a held lock.
    pub(crate) fn while_holding(lock: &str, error: Error) -> Self {
        match error {
            // The caller knows whether it released the lock itself.
            Error::Lost(LossReason::Released) => {
                Self::lost(lock, "closed", "the client was closed")
            }
            Error::Lost(reason) => Self::lost(lock, reason_name(reason), reason),
            error => error.into(),
        }
    }

    pub(crate) fn forked() -> Self {
        Self::new("LK-INTERRUPTED", "the call started before a fork and continues in the parent")
    }
}

impl From<Error> for Details {
    fn from(error: Error) -> Self {
        let mut details = Self::new(error.code(), error.to_string());
        details.retryable = error.is_retryable();
        details.outcome_unknown = error.outcome_is_unknown();
        let describe = |hold: Box<Hold>| Box::new(Holder::from(&*hold));
        match error {
            Error::TimedOut { place, holder, .. } => {
                (details.position, details.holder) = (place, holder.map(describe));
            }
            Error::Busy { holder, .. } => details.holder = holder.map(describe),
            Error::Lost(reason) | Error::Interrupted { reason, .. } => {
                details.reason = Some(reason_name(reason));
            }
            _ => {}
        }
        details
    }
}

impl From<Details> for PyErr {
    fn from(details: Details) -> Self {
        Failure::new_err((details,))
    }
}

const fn reason_name(reason: LossReason) -> &'static str {
    match reason {
        LossReason::Expired { .. } => "expired",
        LossReason::Revoked => "revoked",
        LossReason::Forced => "forced",
        LossReason::Rebooted => "rebooted",
        LossReason::Released => "closed",
        _ => "session-ended",
    }
}
