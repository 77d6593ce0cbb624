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

/// Splits `host:port`. An IPv6 host keeps its brackets.
pub(crate) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?)).filter(|(host, _)| !host.is_empty() && !host.contains('/'))
}
