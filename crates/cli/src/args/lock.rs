//! Arguments of `lock`, `try`, `sem` and `rw`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, ValueEnum};
use rustix::process::Signal;

use super::values::{OnLost, Ttl, duration, on_lost, signal, ttl};

/// Options of the commands that hold a lock.
#[derive(Args, Clone, Debug)]
pub(crate) struct HoldOptions {
    /// Session TTL: the cluster releases the lock after this long without a heartbeat. `auto`
    /// selects 10s, or more if the servers respond slowly [default: 20s, or the servers' ttl_max if
    /// lower]
    #[arg(long, value_name = "DUR|auto", value_parser = ttl)]
    pub(crate) ttl: Option<Ttl>,

    /// Time to wait after the stop signal before sending SIGKILL. The maximum is 25% of the TTL
    /// [default: 5s, or the maximum if lower]
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) grace: Option<Duration>,

    /// Signal sent to stop the child process
    #[arg(long, value_name = "SIG", default_value = "TERM", value_parser = signal)]
    pub(crate) signal: Signal,

    /// Action if the lock is lost: `kill` stops the child process before the session expires,
    /// `warn` lets it continue, and `exec:CMD` runs a shell command instead of sending the stop
    /// signal
    #[arg(long, value_name = "kill|warn|exec:CMD", default_value = "kill", value_parser = on_lost)]
    pub(crate) on_lost: OnLost,

    /// Stop the child process and release the lock after this long
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) max_hold: Option<Duration>,

    /// When to release the lock: `command` as soon as the child process exits (like `flock -o`), or
    /// `all` after all its descendants. By default, the lock waits for the descendants that are not
    /// daemons, or stops them if the child process failed
    #[arg(long, value_name = "command|all", hide_possible_values = true)]
    pub(crate) wait_for: Option<WaitFor>,

    /// Instead of running a command, hold the lock until a signal arrives, even if the parent
    /// process exits or stdout is closed
    #[arg(long, conflicts_with = "command")]
    pub(crate) until_signal: bool,

    /// Exit code if the lock is busy
    #[arg(short = 'E', long, value_name = "N", default_value_t = 75)]
    pub(crate) conflict_exit_code: u8,

    /// Description of the work, shown to waiters and in the output of `who`
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) purpose: String,

    /// Format of the progress messages on stderr while waiting
    #[arg(long, value_name = "FORMAT", default_value = "auto")]
    #[arg(env = "LOCKKEEPER_PROGRESS", hide_env_values = true)]
    pub(crate) progress: ProgressFormat,

    /// Command and arguments to run, without a shell
    #[arg(last = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

/// The processes whose exit releases a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitFor {
    /// The command
    Command,
    /// All processes that the command started
    All,
}

/// The format of progress messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProgressFormat {
    /// A status line on a terminal; otherwise the same as `plain`
    Auto,
    /// One line when the wait starts, on each change, and after 10 s, 1 min and 5 min
    Plain,
    /// One JSON object per line
    Json,
    /// No progress messages
    None,
}

/// Options that limit the wait for a lock.
#[derive(Args, Clone, Debug)]
pub(crate) struct WaitOptions {
    /// Maximum time to wait for the lock; 0 means do not wait [default: no limit]
    #[arg(short, long, value_name = "DUR", value_parser = duration)]
    pub(crate) wait: Option<Duration>,

    /// Do not queue for the lock; same as --wait 0. Waits up to 5s for the servers
    #[arg(short, conflicts_with = "wait")]
    pub(crate) no_wait: bool,
}

impl WaitOptions {
    /// The maximum wait, or `None` for no limit.
    pub(crate) fn limit(&self) -> Option<Duration> {
        if self.no_wait { Some(Duration::ZERO) } else { self.wait }
    }
}

/// The locks of `lock` and `try`.
#[derive(Args, Debug)]
pub(crate) struct Names {
    /// Lock name, such as deploy/prod. Up to 1,000 names with --all or --any
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,

    /// Acquire a shared (read) lock instead of an exclusive one
    #[arg(short, long)]
    pub(crate) shared: bool,

    /// Acquire all the locks, in an order that cannot deadlock. The child process receives their
    /// fencing tokens in LOCKKEEPER_TOKENS
    #[arg(long, conflicts_with_all = ["shared", "any"])]
    pub(crate) all: bool,

    /// Acquire any one of the locks. The child process receives its name in LOCKKEEPER_LOCK
    #[arg(long, conflicts_with = "shared")]
    pub(crate) any: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Lock {
    #[command(flatten)]
    pub(crate) names: Names,
    #[command(flatten)]
    pub(crate) waiting: WaitOptions,
    #[command(flatten)]
    pub(crate) holding: HoldOptions,
}

#[derive(Args, Debug)]
pub(crate) struct Try {
    #[command(flatten)]
    pub(crate) names: Names,
    #[command(flatten)]
    pub(crate) holding: HoldOptions,
}

#[derive(Args, Debug)]
pub(crate) struct Sem {
    /// Semaphore name, such as gpu/pool
    pub(crate) name: String,

    /// Total number of permits. If clients disagree, the smallest value among this call and
    /// the holders applies
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) permits: u32,

    /// Number of permits to acquire
    #[arg(long, value_name = "K", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) take: u32,

    #[command(flatten)]
    pub(crate) waiting: WaitOptions,
    #[command(flatten)]
    pub(crate) holding: HoldOptions,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("side").required(true))]
pub(crate) struct Rw {
    /// Lock name, such as catalogue
    pub(crate) name: String,

    /// Acquire a read lock, shared with other readers
    #[arg(long, group = "side")]
    pub(crate) read: bool,

    /// Acquire an exclusive write lock
    #[arg(long, group = "side")]
    pub(crate) write: bool,

    #[command(flatten)]
    pub(crate) waiting: WaitOptions,
    #[command(flatten)]
    pub(crate) holding: HoldOptions,
}
