//! Error responses, with Consul's status codes and messages.

use axum::response::{IntoResponse, Response};
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use lockkeeper_node::Unavailable;

use crate::net::call_memory::Exhausted;

/// A failed request.
#[derive(Debug)]
pub(super) struct Error(pub(super) StatusCode, pub(super) String);

pub(super) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(super) fn bad_request(text: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, text.into())
    }

    /// Consul uses status 500 for many invalid requests too. Its clients retry only this status, so
    /// an unavailable cluster must not be reported as 503.
    pub(super) fn internal(text: impl Into<String>) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, text.into())
    }

    pub(super) fn too_large(text: impl Into<String>) -> Self {
        Self(StatusCode::PAYLOAD_TOO_LARGE, text.into())
    }

    pub(super) fn denied(denial: &str) -> Self {
        Self(StatusCode::FORBIDDEN, format!("Permission denied: {denial}"))
    }
}

impl From<Unavailable> for Error {
    /// Temporary failures start with Consul's messages, by which clients tell them from rejections.
    fn from(why: Unavailable) -> Self {
        match why {
            Unavailable::NoQuorum { .. } | Unavailable::CutOff | Unavailable::Waiting { .. } => {
                Self::internal("No cluster leader")
            }
            Unavailable::Unknown => Self::internal(
                "leadership lost while committing log: the request may have taken effect",
            ),
            Unavailable::Stopping => Self::internal(format!("raft is already shutdown: {why}")),
            why => Self::internal(why.to_string()),
        }
    }
}

impl From<Exhausted> for Error {
    fn from(error: Exhausted) -> Self {
        Self(StatusCode::TOO_MANY_REQUESTS, error.to_string())
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let plain = (CONTENT_TYPE.as_str(), "text/plain; charset=utf-8");
        (self.0, [plain, ("x-content-type-options", "nosniff")], self.1).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_failures_have_the_messages_of_consul() {
        for (why, message) in [
            (Unavailable::CutOff, "No cluster leader"),
            (Unavailable::Unknown, "leadership lost while committing log"),
            (Unavailable::Stopping, "raft is already shutdown"),
        ] {
            let Error(status, text) = why.into();
            assert!(status == 500 && text.starts_with(message), "{status} {text}");
        }
    }
}
