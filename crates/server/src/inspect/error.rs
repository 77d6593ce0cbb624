//! Why a request failed, with its HTTP status and the command line's error code.

use hyper::StatusCode;
use lockkeeper_api::ErrorDetails;
use lockkeeper_node::Unavailable;

use crate::auth::Caller;

/// A failed request.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) details: ErrorDetails,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        let (code, message) = (code.to_owned(), message.into());
        Self { status, details: ErrorDetails { code, message, advice: String::new() } }
    }

    pub(crate) fn advise(mut self, advice: &str) -> Self {
        advice.clone_into(&mut self.details.advice);
        self
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "LK-BAD-REQUEST", message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "LK-NOT-FOUND", message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "LK-UNAVAILABLE", message)
    }

    /// The status is 401 for an anonymous client, which could still authenticate.
    pub(crate) fn denied(caller: &Caller, denial: impl Into<String>) -> Self {
        let is_known = caller.principal().name().is_some();
        let status = if is_known { StatusCode::FORBIDDEN } else { StatusCode::UNAUTHORIZED };
        Self::new(status, "LK-DENIED", denial)
    }
}

impl From<Unavailable> for Error {
    fn from(why: Unavailable) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        match why {
            Unavailable::Unknown => {
                Self::new(status, "LK-UNKNOWN-OUTCOME", "the outcome of the request is unknown")
                    .advise("Check whether the request took effect before you retry.")
            }
            Unavailable::NoQuorum { .. } => Self::new(status, "LK-NO-QUORUM", why.to_string()),
            why => Self::unavailable(why.to_string()),
        }
    }
}
