//! Arguments of `cluster`, `zookeeper import` and `cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use lockkeeper_node::ClusterId;

use super::values::{duration, member};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the members and the leader
    Status,
    /// Add servers, or update the address of a member
    ///
    /// Start each new server with --join and an empty data directory. It becomes a voter once it
    /// has caught up. Servers added in one command become voters at the same time. For example,
    /// `cluster add 2=HOST:PORT 3=HOST:PORT` grows a cluster directly from one voter to three. This
    /// avoids a two-voter cluster, which cannot tolerate a failure.
    Add {
        /// ID and peer address (--listen-peer) of each server
        #[arg(value_name = "ID=HOST:PORT", value_parser = member, value_delimiter = ',')]
        #[arg(required = true)]
        members: Vec<(u64, String)>,
        /// Add the servers as learners, which serve clients but do not vote
        #[arg(long)]
        learner: bool,
    },
    /// Remove a server
    ///
    /// The ID can be reused by a server that starts with --join and an empty data directory. When
    /// removing several servers, start with any that are down.
    Remove {
        /// Server ID
        id: u64,
    },
    /// Transfer leadership to another server
    Transfer {
        /// ID of the new leader [default: chosen automatically]
        id: Option<u64>,
    },
    /// Set the size from which the run-once store rejects new keys
    ///
    /// Every server keeps the whole store in memory. `cluster status` shows its usage and limit.
    OnceLimit {
        /// New limit, such as 4GiB
        #[arg(value_parser = lockkeeper_server::parse_size)]
        size: u64,
    },
    /// Save a point-in-time backup
    #[command(visible_alias = "backup")]
    Snapshot {
        /// Output file, which must not exist; `-` writes to stdout
        file: PathBuf,
    },
    /// Create the data directory of a new cluster from a backup
    Restore(Restore),
    /// Let a server start again after a restored cluster has retired it
    ///
    /// First stop the restored cluster and its clients permanently, because both clusters would
    /// grant the same locks. Then run this command on each retired server. The server ignores that
    /// restored cluster from then on, and has no record of the jobs that ran there.
    Unretire {
        /// Data directory of the retired server
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// End the restore grace period and start granting locks
    EndSilence {
        /// Confirm that all clients of the old cluster are stopped
        #[arg(long, required = true)]
        clients_are_stopped: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// Backup file written by `cluster snapshot`
    #[arg(required_unless_present = "from_data")]
    pub(crate) file: Option<PathBuf>,

    /// Restore from the data directory of a stopped server after quorum loss. Repeat this option to
    /// use the most recent of several directories. The directories are not deleted, and their
    /// cluster is retired
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    pub(crate) from_data: Vec<PathBuf>,

    /// New data directory, which must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,

    /// ID of the restored server [default: the source server's ID with --from-data, otherwise 1]
    #[arg(long, value_name = "N")]
    pub(crate) id: Option<u64>,

    /// Confirm that all clients of the old cluster are stopped. This skips the restore grace
    /// period, during which no lock is granted
    #[arg(long)]
    pub(crate) clients_are_stopped: bool,

    /// Longest TTL used on the old cluster, which sets the length of the restore grace period;
    /// for a Consul session, count twice its TTL plus its lock-delay
    /// [default: the server's ttl_max setting, normally 1 day]
    #[arg(long, value_name = "DUR", value_parser = duration)]
    #[arg(conflicts_with = "clients_are_stopped")]
    pub(crate) longest_lease: Option<Duration>,

    /// Confirm that the old cluster's other members are permanently stopped by listing their IDs.
    /// Omit the servers given with --from-data
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    pub(crate) gone: Vec<u64>,

    /// Permanently stop the servers of the old cluster, which has this ID, whenever they come into
    /// contact with the new cluster. A backup file needs this option or --drill. Repeat it to also
    /// retire clusters from which the old cluster was restored
    #[arg(long, value_name = "CLUSTER_ID", value_parser = cluster_id)]
    pub(crate) retire: Vec<ClusterId>,

    /// Only test the backup. The old cluster is not retired, and can grant the same locks
    #[arg(long, conflicts_with_all = ["retire", "from_data"])]
    pub(crate) drill: bool,
}

fn cluster_id(text: &str) -> Result<ClusterId, &'static str> {
    let id = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
    id.map(ClusterId).ok_or("a cluster ID has 32 hexadecimal digits, as in `cluster status`")
}

#[derive(Subcommand, Debug)]
pub(crate) enum ZooKeeperCommand {
    /// Copy persistent znodes and their ACLs from a running ensemble
    Import(Import),
}

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Connection string of the source ensemble, with an optional chroot
    #[arg(value_name = "HOST:PORT,…[/CHROOT]")]
    pub(crate) from: String,

    /// ZooKeeper connection string of the target Lockkeeper cluster
    #[arg(long, value_name = "HOST:PORT,…[/CHROOT]", default_value = "127.0.0.1:2181")]
    pub(crate) to: String,

    /// Credentials for the source, such as digest:super:PASSWORD. Use @FILE to keep them out of the
    /// process list
    #[arg(long, value_name = "SCHEME:TEXT|@FILE")]
    pub(crate) from_auth: Vec<String>,

    /// Credentials for the target, in the same format as --from-auth
    #[arg(long, value_name = "SCHEME:TEXT|@FILE")]
    pub(crate) to_auth: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a certificate file to pass to every server with --tls
    New(NewCert),
    /// Remove the old CA after a rotation, when all clients use URLs issued for the new CA
    Retire {
        /// Certificate file
        file: PathBuf,
    },
    /// Print the CA certificate, for clients such as curl
    Authority {
        /// Certificate file
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
pub(crate) struct NewCert {
    /// Certificate file, such as cluster.pem
    pub(crate) file: PathBuf,

    /// Start a CA rotation by adding a new CA to an existing file
    #[arg(long)]
    pub(crate) add: bool,
}
