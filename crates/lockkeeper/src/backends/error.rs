//! The errors of backend calls, classified by whether a retry can succeed.

/// How the error for an unusable certificate or key file starts.
pub(super) const UNUSABLE_FILES: &str = "cannot use ca.crt, tls.crt or tls.key";

/// The error from a backend call. Each message includes the service's own reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BackendError {
    /// The session has ended on the backend.
    #[error("the session has ended")]
    SessionGone,
    /// A failure that is known to be temporary. The call may or may not have taken effect.
    #[error("{0}")]
    Unreachable(String),
    /// The TLS handshake failed because of a certificate or a plaintext port. This error is final
    /// when the client connects. In a session, it is temporary, because certificates may be in
    /// rotation.
    #[error("{0}")]
    Untrusted(String),
    /// A permanent failure, such as an invalid request or an unrecognized error.
    #[error("{0}")]
    Refused(String),
    /// The backend rejected the credentials, or the client lacks the required permission.
    #[error("{0}")]
    Denied(String),
    /// The backend's storage quota is exhausted.
    #[error("{0}")]
    Full(String),
    /// The request would exceed a limit that protects the backend or its other clients.
    #[error("{message}")]
    Limit { name: &'static str, max: usize, message: String },
    /// The requested TTL exceeds the backend's maximum.
    #[error("{message}")]
    #[cfg_attr(
        not(any(feature = "zookeeper", feature = "consul")),
        expect(dead_code, reason = "etcd accepts every TTL")
    )]
    TtlTooLong { message: String, max_ms: u64 },
    /// The backend does not support the call.
    #[error("{0}")]
    Unsupported(String),
}

impl BackendError {
    /// Whether the same call may succeed later or on another server. No other error is retried on
    /// behalf of a waiting caller.
    pub(crate) const fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Untrusted(_))
    }

    /// Classifies the failure of a connection. `message` includes the root cause.
    pub(crate) fn from_connection(message: String) -> Self {
        // The HTTP libraries convert rustls errors to text.
        let tls = [
            "invalid peer certificate",
            "received fatal alert",
            "peer sent no certificates",
            "received corrupt message of type InvalidContentType",
            UNUSABLE_FILES,
        ];
        let is_tls =
            tls.iter().any(|it| message.contains(it)) && !message.contains("InternalError");
        if is_tls { Self::Untrusted(message) } else { Self::Unreachable(message) }
    }
}
