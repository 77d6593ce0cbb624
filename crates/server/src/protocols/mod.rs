//! The front ends, one per client protocol.

pub(crate) mod consul;
pub(crate) mod etcd;
pub(crate) mod native;
pub(crate) mod zookeeper;

use crate::frontend::Protocol;

/// All client protocols. ARCHITECTURE.md describes how to add one.
pub(crate) const PROTOCOLS: [Protocol; 4] =
    [native::PROTOCOL, zookeeper::PROTOCOL, etcd::PROTOCOL, consul::PROTOCOL];
