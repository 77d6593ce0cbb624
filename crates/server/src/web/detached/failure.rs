//! The error responses of detached locks.

use hyper::StatusCode;
use lockkeeper_api::Holder;
use lockkeeper_api::detached::{BatchResult, Rejection};
use lockkeeper_api::text::Printable;
use lockkeeper_core::{Refusal, Stamp, StateMachine};
use lockkeeper_node::Unavailable;
use lockkeeper_types::responses;

use super::{Request, Response, document, json};
use crate::inspect::Error;
use crate::refusals::{self, Subject};

/// A failed call.
pub(super) struct Failure(Box<(StatusCode, Rejection)>);

pub(super) type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    pub(super) fn lost() -> Self {
        let message = "the handle holds no lock: it has expired, was released, or never had one";
        let advice = "Stop any work that the lock protects. To try again, open a new handle.";
        Error::new(StatusCode::GONE, "LK-LOST", message).advise(advice).into()
    }

    pub(super) fn is_lost(&self) -> bool {
        self.0.1.error.code == "LK-LOST"
    }

    pub(super) fn revoked() -> Self {
        let error = Error::new(StatusCode::GONE, "LK-REVOKED", "an operator revoked the lock");
        error.advise("Stop the work that the lock protects, and then release it.").into()
    }

    pub(super) fn other_use() -> Self {
        let error = Error::bad_request("the handle is in use for another lock, mode or attempt");
        error.advise("Each acquisition needs its own handle.").into()
    }

    pub(super) fn busy(name: &str, position: Option<u32>, holder: Option<Holder>) -> Self {
        let by = holder.as_ref().map(|it| format!(" by {}", it.client())).unwrap_or_default();
        let message = format!("not acquired: {} is held{by}", Printable(name));
        let advice = match position {
            Some(_) => "Repeat acquire or once/begin to keep the queue position, or call release.",
            None => "To wait for the lock, open a new handle and set wait_ms.",
        };
        let mut busy =
            Self::from(Error::new(StatusCode::CONFLICT, "LK-BUSY", message).advise(advice));
        (busy.0.1.position, busy.0.1.holder) = (position, holder);
        busy
    }

    /// Tells a caller that has waited to show that it is still alive.
    pub(super) fn turn_has_come() -> Self {
        let error =
            Error::new(StatusCode::CONFLICT, "LK-BUSY", "the lock is ready for this handle");
        let mut failure = Self::from(error.advise("Repeat the call to receive the lock."));
        failure.0.1.position = Some(0);
        failure
    }

    pub(super) fn interrupted(name: &str, attempts: Vec<u64>) -> Self {
        let name = Printable(name);
        let message = format!("an earlier run of {name} failed, or its outcome is unknown");
        let error = Error::new(StatusCode::CONFLICT, "LK-ONCE-INTERRUPTED", message).advise(
            "Check whether the work was done. To run it again, open a new handle and set again.",
        );
        let mut failure = Self::from(error);
        failure.0.1.interrupted = Some(attempts);
        failure
    }

    /// Converts a rejection by the state machine, with the command line's code.
    pub(super) fn refused(
        refusal: &Refusal,
        name: Option<&str>,
        state: &StateMachine,
        now: Stamp,
    ) -> Self {
        match refusal {
            Refusal::UnknownSession | Refusal::NotHeld | Refusal::AlreadyCancelled => {
                return Self::lost();
            }
            Refusal::Revoked => return Self::revoked(),
            Refusal::NumberReused => return Self::other_use(),
            _ => {}
        }
        let subject = Subject { lock: name, ..Subject::default() };
        let refused = refusals::refused(refusal, subject, state, now);
        let message = refused.message.trim_start_matches("request 0: ").to_owned();
        let code = responses::refused(refused, String::new()).code();
        let status = match code {
            "LK-BAD-REQUEST" | "LK-LIMIT" => StatusCode::BAD_REQUEST,
            "LK-DENIED" => StatusCode::FORBIDDEN,
            "LK-FULL" => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::CONFLICT,
        };
        Error::new(status, code, message).into()
    }

    /// Omits the holder, whose labels would make the response to a batch large.
    pub(super) fn into_result(self) -> BatchResult {
        let (status, rejection) = *self.0;
        BatchResult {
            status: status.as_u16(),
            body: json(&Rejection { holder: None, ..rejection }),
        }
    }

    pub(super) fn into_response(self, request: &Request) -> Response {
        match *self.0 {
            (
                status,
                Rejection { error: details, position: None, holder: None, interrupted: None },
            ) => request.failure(Error { status, details }),
            (status, rejection) => document(status, &json(&rejection)),
        }
    }
}

impl From<Error> for Failure {
    fn from(Error { status, details: error }: Error) -> Self {
        Self(Box::new((
            status,
            Rejection { error, position: None, holder: None, interrupted: None },
        )))
    }
}

impl From<Unavailable> for Failure {
    fn from(why: Unavailable) -> Self {
        Error::from(why).advise("Repeat the request unchanged, on any server.").into()
    }
}
