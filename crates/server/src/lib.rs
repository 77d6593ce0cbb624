//! The Lockkeeper server: front ends for the native protocol, the etcd API, HTTP, the ZooKeeper
//! protocol and the Consul API. The first three share one port.
//!
//! [`Server`] starts a node and its listeners on the current runtime, as configured by
//! [`ServerConfig`]. Each folder in `protocols/` implements the `Frontend` trait. A front end
//! decodes requests, proposes commands to the node, and encodes replies and events directly into
//! the connection's output buffer.
//!
//! **Invariant.** A front end holds no state that must survive a restart.

mod auth;
mod backups;
mod boot_id;
mod config;
mod frontend;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod history;
mod http;
mod inspect;
mod lock_stream;
mod lock_view;
mod net;
mod protocols;
mod refusals;
mod scans;
mod server;
mod status;
mod telemetry;
#[cfg(test)]
mod test_node;
mod time_slices;
mod web;

pub use auth::Enforcement;
pub use auth::identity::Identity;
pub use config::consul::{ConsulKeys, ConsulSettings};
pub use config::etcd::as_etcd::{AsEtcd, EtcdCommand};
pub use config::etcd::{EtcdKeys, EtcdSettings};
pub use config::zookeeper::four_letter::Whitelist;
pub use config::zookeeper::jaas::Users;
pub use config::zookeeper::{ZooKeeperKeys, ZooKeeperSettings};
pub use config::{
    ConfigError, LogFormat, Network, ServerConfig, Settings, log_filter, misspelt_variable,
    parse_size,
};
pub use lockkeeper_core::check_rule_name;
pub use net::socket::bind_unix;
pub use net::tls::{ClientAuth, TlsError, TlsSettings};
pub use protocols::consul::Consul;
pub use protocols::etcd::import::{
    EtcdImport, EtcdImportError, EtcdImported, EtcdSource, KeyProblem,
};
pub use protocols::etcd::{ETCD_METHODS, Etcd};
pub use protocols::native::Native;
pub use protocols::zookeeper::{
    Client as ZooKeeperClient, ImportError, Imported, ZooKeeper, import as import_from_zookeeper,
};
pub use server::Server;
pub use server::start_error::StartError;
