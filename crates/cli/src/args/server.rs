//! Arguments of `server` and `dev`.

use std::path::PathBuf;

use clap::Args;

use super::values::member;

/// The default address on which the server accepts ZooKeeper clients.
const ZOOKEEPER: &str = "127.0.0.1:2181";

/// The default address on which the server accepts Consul clients.
const CONSUL: &str = "127.0.0.1:8500";

#[derive(Args, Debug, Default)]
pub(crate) struct Server {
    /// Configuration file (TOML); command-line options and LOCKKEEPER_* variables override it
    #[arg(long, value_name = "FILE", env = "LOCKKEEPER_CONFIG", hide_env_values = true)]
    pub(crate) config: Option<PathBuf>,

    /// Directory for the log and snapshots, which must exist unless --join is set; required, unless
    /// the configuration sets it
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// ID of this server in the cluster [default: that of this machine's entry in --cluster]
    #[arg(long, value_name = "N")]
    pub(crate) id: Option<u64>,

    /// Address to listen on for clients
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen: Option<String>,

    /// Address that clients use to reach this server, if different from --listen
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,

    /// Address to listen on for peers
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen_peer: Option<String>,

    /// Address that peers use to reach this server, if different from --listen-peer
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_peer: Option<String>,

    /// Initial members of a new cluster; use the same list on every server
    #[arg(long, value_name = "ID=HOST:PORT,…", value_delimiter = ',', value_parser = member)]
    pub(crate) cluster: Vec<(u64, String)>,

    /// Wait to be added to an existing cluster
    #[arg(long, conflicts_with = "cluster")]
    pub(crate) join: bool,

    /// Also serve the ZooKeeper protocol
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = ZOOKEEPER)]
    pub(crate) zookeeper: Option<String>,

    /// Also serve the etcd API on the client address
    #[arg(long)]
    pub(crate) etcd: bool,

    /// Also serve the Consul lock API
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = CONSUL)]
    pub(crate) consul: Option<String>,

    /// Enable TLS on all ports, with a file from `lockkeeper cert new` or a directory that contains
    /// tls.crt, tls.key and ca.crt
    #[arg(long, value_name = "FILE|DIR")]
    pub(crate) tls: Option<PathBuf>,

    /// Allow listening without TLS or authentication, even on loopback addresses. With --tls, also
    /// accept plaintext connections, and do not enforce access rules
    #[arg(long)]
    pub(crate) insecure: bool,

    /// Validate the configuration and exit
    #[arg(long)]
    pub(crate) check: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Dev {
    /// Address to listen on for clients
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:2379")]
    pub(crate) listen: String,

    /// Also serve the ZooKeeper protocol
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = ZOOKEEPER)]
    pub(crate) zookeeper: Option<String>,

    /// Also serve the etcd API on the client address
    #[arg(long)]
    pub(crate) etcd: bool,

    /// Also serve the Consul lock API
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = CONSUL)]
    pub(crate) consul: Option<String>,
}
