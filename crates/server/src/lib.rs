//! The front ends of a node: the native protocol with etcd's API and HTTP on one port, and
//! ZooKeeper's protocol.
//!
//! [`Server`] starts a node and its listeners on the current runtime, as [`ServerConfig`] says.
//! Each protocol is a folder with a `Frontend` (`frontend.rs` lists them): it decodes requests,
//! proposes commands to the node, and encodes replies and events straight into the connection's
//! output.
//!
//! **Invariant.** A front end holds no state that a restart would miss.

mod accept;
mod access;
mod boot_id;
mod client_memory;
mod config;
mod connections;
mod error;
mod etcd;
mod file_limit;
mod frontend;
mod histogram;
mod http;
mod identity;
mod limits;
mod listeners;
mod lock_events;
mod lock_metrics;
mod metrics;
#[cfg(feature = "mutations")]
pub mod mutation;
mod native;
mod peers;
mod prometheus_text;
mod scans;
mod server;
mod socket;
mod start_error;
mod tls;
mod zookeeper;

pub use access::Enforcement;
pub use config::{
    ConfigError, LogFormat, Network, ServerConfig, Settings, log_filter, misspelt_variable,
};
pub use etcd::as_etcd::{AsEtcd, EtcdCommand};
pub use etcd::{ETCD_METHODS, Etcd, EtcdKeys, EtcdSettings};
pub use identity::Identity;
pub use native::Native;
pub use server::Server;
pub use start_error::StartError;
pub use tls::{ClientAuth, TlsError, TlsSettings};
pub use zookeeper::{
    Client as ZooKeeperClient, ImportError, Imported, Users, Whitelist, ZooKeeper, ZooKeeperKeys,
    ZooKeeperSettings, import as import_from_zookeeper,
};
