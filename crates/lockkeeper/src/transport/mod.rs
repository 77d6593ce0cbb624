//! Connections to servers: URLs, server selection, TLS and framing.

pub(crate) mod cluster_check;
pub(crate) mod control;
pub(crate) mod discovery;
pub mod embedded;
pub mod network;
pub(crate) mod path;
pub(crate) mod servers;
pub(crate) mod socket;
mod tls;
pub(crate) mod url;
