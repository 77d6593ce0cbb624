//! Arguments of `etcd import`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum EtcdCommand {
    /// Create the data directory of a new cluster from a running etcd cluster
    ///
    /// Copies the keys, leases, users and roles. Stop all etcd clients first: the import fails if
    /// etcd changes while it is being read. The new cluster starts at a higher revision, so fencing
    /// tokens keep growing and watchers resynchronise. etcd is not modified.
    Import(EtcdImport),
}

#[derive(Args, Debug)]
pub(crate) struct EtcdImport {
    /// Client addresses of the etcd members, as HOST:PORT or as URLs
    #[arg(value_name = "ENDPOINT,…", value_delimiter = ',', required = true)]
    pub(crate) endpoints: Vec<String>,

    /// New data directory, which must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,

    /// Connect with TLS, and verify etcd's certificate with the CAs in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,

    /// Client certificate
    #[arg(long, value_name = "FILE", requires_all = ["key", "cacert"])]
    pub(crate) cert: Option<PathBuf>,

    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,

    /// Log in as this user, which needs the root role. Its password is read from --passwords
    #[arg(long, value_name = "NAME", requires = "passwords")]
    pub(crate) user: Option<String>,

    /// File with one NAME:PASSWORD line per user. etcd does not export passwords, so a user that is
    /// not listed cannot log in with a password until you set one
    #[arg(long, value_name = "FILE")]
    pub(crate) passwords: Option<PathBuf>,

    /// Confirm that the owners of all remaining leases are stopped. The leases are copied with
    /// their keys, and expire unless they are renewed
    #[arg(long)]
    pub(crate) clients_are_stopped: bool,

    /// Leave out the keys that cannot be copied, instead of failing
    #[arg(long)]
    pub(crate) skip_uncopyable_keys: bool,
}
