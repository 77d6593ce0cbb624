//! Server startup errors.

use std::io;

use crate::config::ConfigError;
use crate::net::tls::TlsError;

/// A server startup failure. Retrying does not help until the cause is fixed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A listener could not be bound, usually because the port is in use.
    #[error("cannot listen for clients on {address}: {reason}; {advice}")]
    Listen {
        /// The address that could not be bound.
        address: String,
        /// The underlying I/O error.
        reason: io::Error,
        /// The suggested fix.
        advice: String,
    },
    /// A certificate or key file can't be used.
    #[error("{settings}: {reason}")]
    Tls {
        /// The prefix shared by the names of the listener's TLS settings.
        settings: &'static str,
        /// The problem with the certificate or key file.
        reason: TlsError,
    },
    /// The thread for TLS could not be started.
    #[error("cannot start the TLS thread: {0}")]
    TlsThread(io::Error),
    /// The node didn't start.
    #[error(transparent)]
    Node(#[from] lockkeeper_node::StartError),
    /// The sessions of an earlier boot could not be ended.
    #[error("cannot end the sessions from a previous boot of this machine: {0}")]
    Boot(String),
    /// The thread for HTTP could not be started.
    #[error("cannot start the HTTP thread: {0}")]
    Http(io::Error),
}

impl StartError {
    /// Creates a TLS error for a listener. `listener` is the name of the setting that configures
    /// its address, such as `zookeeper_tls_listen`.
    pub(crate) fn tls(listener: &'static str, reason: TlsError) -> Self {
        Self::Tls { settings: listener.trim_end_matches("_listen"), reason }
    }

    pub(crate) fn listen(
        address: String,
        setting: &str,
        flag: Option<&str>,
        reason: io::Error,
    ) -> Self {
        let flag = flag.map(|flag| format!(" ({flag})")).unwrap_or_default();
        let elsewhere = format!("choose another address for `{setting}`{flag}");
        let advice = match reason.kind() {
            io::ErrorKind::AddrInUse => {
                format!("another process is using the address: stop that process, or {elsewhere}")
            }
            io::ErrorKind::AddrNotAvailable => {
                format!("this machine has no such address; {elsewhere}")
            }
            io::ErrorKind::PermissionDenied => {
                format!("this user is not permitted to bind it; {elsewhere}")
            }
            _ => elsewhere,
        };
        Self::Listen { address, reason, advice }
    }
}
