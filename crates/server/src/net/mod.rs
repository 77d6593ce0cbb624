//! Networking: listeners, connection limits, TLS and peer connections.

pub(crate) mod call_memory;
pub(crate) mod client_memory;
pub(crate) mod connections;
pub(crate) mod disconnects;
pub(crate) mod file_limit;
pub(crate) mod limits;
pub(crate) mod listeners;
pub(crate) mod peers;
pub(crate) mod socket;
pub(crate) mod tls;
pub(crate) mod watch_pacer;
