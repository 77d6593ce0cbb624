//! Command-line definitions, from which clap generates the parser, help and completions.
//!
//! Checks that involve several options, such as `--grace` against `--ttl`, belong to the commands.

mod access;
mod bench;
mod cluster;
#[cfg(test)]
mod command_reference;
mod detached;
mod etcd;
mod gateway;
mod help;
mod inspect;
mod lock;
mod once;
mod server;
mod values;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

pub(crate) use self::access::{AccessCommand, Permission, Quota, Quotas, Right, Token};
pub(crate) use self::bench::{Bench, Workload};
pub(crate) use self::cluster::{
    CertCommand, ClusterCommand, Import, NewCert, Restore, ZooKeeperCommand,
};
pub(crate) use self::detached::{Acquire, HandleSource};
pub(crate) use self::etcd::EtcdCommand;
pub(crate) use self::gateway::Gateway;
pub(crate) use self::inspect::{
    Confirmation, Explain, History, Ls, SessionCommand, Ui, Unlock, Watch, Who,
};
pub(crate) use self::lock::{HoldOptions, Lock, Names, ProgressFormat, Rw, Sem, Try, WaitFor};
pub(crate) use self::once::{
    Age, Bulk, Check, Once, OnceCommand, Pause, Retry, RunSelection, ScheduleOptions, SetSchedule,
};
pub(crate) use self::server::{Dev, Server};
pub(crate) use self::values::{OnLost, Ttl, duration};

/// The exit codes section of `--help`.
const EXIT_CODES: &str = "\
Exit codes:
  Lockkeeper returns the child process's exit code (128+N if killed by signal N), or one of these:
   64  invalid arguments
   65  `once` only: a run was interrupted, a check failed, or the call conflicts with the record
   69  the cluster is unavailable, or the outcome of the request is unknown
   70  internal error
   74  I/O error
   75  the lock is busy (change this code with --conflict-exit-code)
   76  the lock was lost and the child process was stopped
   77  permission denied
   78  invalid or missing configuration
  126  the program to run cannot be executed
  127  the program to run was not found
Each error message ends with a stable code such as [LK-BUSY].
All codes are listed in docs/reference/exit-codes.md.";

/// A distributed lock service: run a job on one machine at a time, or run it only once.
#[derive(Debug, Parser)]
#[command(name = "lockkeeper", max_term_width = 100, subcommand_required = true)]
#[command(version = env!("VERSION_WITH_COMMIT"))]
#[command(after_long_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Returns the definition of the command line, with its help text.
    pub(crate) fn with_help() -> clap::Command {
        help::arrange(Self::command())
    }

    /// Parses a command line.
    pub(crate) fn parse_words(words: &[OsString]) -> Result<Self, clap::Error> {
        Self::from_arg_matches(&Self::with_help().try_get_matches_from(words)?)
    }
}

/// Options that every command accepts.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Server URL, such as `lockkeeper://host:port[,…]` or `unix:/path`. The URL `embedded:`
    /// selects the current user's embedded server [env: LOCKKEEPER_URL] [default: `url` in
    /// ~/.config/lockkeeper/client.toml or /etc/lockkeeper/client.toml]
    #[arg(long, global = true, value_name = "URL", conflicts_with = "local")]
    pub(crate) url: Option<String>,

    /// Use the embedded server, which starts on demand, and ignore any configured URL. Its locks
    /// are shared only by processes on this machine with the same user and home directory
    #[arg(long, global = true)]
    pub(crate) local: bool,

    /// Output format: table or json
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "table")]
    #[arg(hide_possible_values = true)]
    pub(crate) output: Output,

    /// Print only results and errors. A busy lock is not an error
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    /// Print more detail
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,

    /// Log level: error, warn, info, debug, or a per-module filter
    #[arg(long, global = true, value_name = "FILTER", env = "LOCKKEEPER_LOG")]
    #[arg(hide_env_values = true)]
    pub(crate) log: Option<String>,

    /// Log format: text or json
    #[arg(long, global = true, value_name = "FORMAT", env = "LOCKKEEPER_LOG_FORMAT")]
    #[arg(hide_env_values = true, hide_possible_values = true)]
    pub(crate) log_format: Option<LogFormat>,
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable tables
    Table,
    /// JSON
    Json,
}

/// The log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines
    Text,
    /// One JSON object per line
    Json,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Hold a lock while a program runs, or until interrupted if no program is given
    #[command(after_long_help = EXIT_CODES)]
    Lock(Lock),
    /// Like `lock`, but fail immediately if the lock is busy
    #[command(after_long_help = EXIT_CODES)]
    Try(Try),
    /// Hold semaphore permits while a program runs
    #[command(after_long_help = EXIT_CODES)]
    Sem(Sem),
    /// Hold a read or write lock while a program runs
    #[command(after_long_help = EXIT_CODES)]
    Rw(Rw),
    /// Run a job only once, or once per scheduled time
    #[command(after_long_help = EXIT_CODES)]
    Once(Box<Once>),
    /// Acquire a lock that stays held after this command exits, and print its fencing token
    ///
    /// Lockkeeper cannot stop your work when the lock expires. If the work is one command, use
    /// `lock` instead.
    Acquire(Acquire),
    /// Hold a lock from `acquire` for another TTL. Exits with code 76 if it was lost
    Renew(HandleSource),
    /// Release a lock from `acquire`. Exits with code 76 if it was lost
    Release(HandleSource),
    /// List the locks that are in use
    Ls(Ls),
    /// Show the holders and waiters of a lock
    Who(Who),
    /// Find out why a job waits, or list all problems
    ///
    /// Without a name, exits with code 65 if something needs action, and otherwise with 77 if this
    /// client may not inspect the servers. With -q, prints nothing if no action is needed.
    Explain(Explain),
    /// Show who held a lock, and how each hold ended
    History(History),
    /// Open the web console
    Ui(Ui),
    /// Stream lock events
    Watch(Watch),
    /// List, inspect and end client sessions
    #[command(subcommand)]
    Session(SessionCommand),
    /// Revoke a lock from its holder
    Unlock(Unlock),
    /// Manage access rules and access tokens
    #[command(subcommand)]
    Access(AccessCommand),
    /// Manage cluster members, leadership and backups
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show cluster health
    Status,
    /// Check that a server is ready to grant locks, like /readyz
    Health,
    /// Print SQL that makes a database reject stale fencing tokens
    ///
    /// Example: lockkeeper fence postgres | psql "$DATABASE_URL"
    Fence {
        /// Database type
        database: Database,
    },
    /// Serve Java clients from etcd, ZooKeeper or Consul, on a Unix socket
    ///
    /// The Java client starts its own gateway. Run this command as a sidecar if it cannot. After a
    /// signal, the gateway exits when its last client has disconnected.
    Gateway(Gateway),
    /// Migrate data from etcd
    #[command(subcommand)]
    Etcd(EtcdCommand),
    /// Migrate data from Apache ZooKeeper
    #[command(subcommand, name = "zookeeper")]
    ZooKeeper(ZooKeeperCommand),
    /// Manage the cluster's TLS certificates
    #[command(subcommand)]
    Cert(CertCommand),
    /// Run a server
    Server(Server),
    /// Run a single development server in a temporary directory
    Dev(Dev),
    /// Demonstrate failure handling on a temporary local cluster
    Demo,
    /// Run a benchmark against a cluster
    Bench(Bench),
    /// Print a shell completion script
    Completion {
        /// Shell type
        shell: clap_complete::Shell,
    },
    /// Write the manual pages to a directory
    Man {
        /// Output directory, which is created if missing
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Run the current user's embedded server
    #[command(name = "embedded-node", hide = true)]
    EmbeddedNode,
    /// Start the current user's embedded server for a client library, unless it is running
    #[command(hide = true)]
    StartEmbedded,
}

impl Command {
    /// The options of a command that holds a lock.
    pub(crate) fn holding(&self) -> Option<&HoldOptions> {
        match self {
            Self::Lock(Lock { holding, .. })
            | Self::Try(Try { holding, .. })
            | Self::Sem(Sem { holding, .. })
            | Self::Rw(Rw { holding, .. }) => Some(holding),
            Self::Once(once) => match &once.command {
                None => Some(&once.holding),
                Some(OnceCommand::Retry(retry)) => Some(&retry.holding),
                Some(_) => None,
            },
            _ => None,
        }
    }
}

/// The databases that `fence` supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Database {
    /// Creates a table and the function `lockkeeper_fence(resource, token)`
    Postgres,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clap_definitions_are_valid() {
        Cli::with_help().debug_assert();
    }

    #[test]
    fn arguments_after_double_dash_belong_to_the_command() {
        let cli = Cli::parse_from(["lockkeeper", "lock", "x", "-n", "--", "ls", "-n", "--ttl"]);
        let Command::Lock(lock) = cli.command else { panic!("lock") };
        assert_eq!(lock.holding.command, ["ls", "-n", "--ttl"]);
        assert_eq!(lock.waiting.limit(), Some(Duration::ZERO));
    }
}
