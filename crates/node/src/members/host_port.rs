//! Classifies peer addresses. Those of the demo's simulated network are not `host:port`.

use lockkeeper_wire::HostPort;

/// Returns whether the address is empty, loopback or a wildcard, and thus unusable for peers.
pub(super) fn is_unusable(address: &str) -> bool {
    address.is_empty() || is_loopback(address) || is_unspecified(address)
}

pub(super) fn is_unspecified(address: &str) -> bool {
    HostPort::parse(address).is_some_and(HostPort::is_wildcard)
}

pub(super) fn is_loopback(address: &str) -> bool {
    HostPort::parse(address).is_some_and(HostPort::is_loopback)
}
