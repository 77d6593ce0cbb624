//! Arguments of `lock`, `try`, `sem`, `rw` and `once`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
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

    /// When to release the lock: `command` waits for the child process to exit (like `flock -o`),
    /// and `all` also waits for its descendants, including daemons
    #[arg(long, value_name = "command|all", default_value = "command")]
    #[arg(hide_possible_values = true)]
    pub(crate) wait_for: WaitFor,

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
    /// Lock name, such as deploy/prod. Up to 64 names with --all or --any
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

    /// Total number of permits. If clients disagree, the most recent value applies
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

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(subcommand_help_heading = "Commands", subcommand_value_name = "COMMAND")]
pub(crate) struct Once {
    #[command(subcommand)]
    pub(crate) command: Option<OnceCommand>,

    /// Key that identifies the job, such as charge/order-42. It is also the name of the lock held
    /// while the job runs
    #[arg(required = true)]
    pub(crate) name: Option<String>,

    #[command(flatten)]
    pub(crate) timing: ScheduleOptions,

    /// Run the job for this missed time of --schedule, such as "2027-01-12 03:00" in the schedule's
    /// zone. If an attempt for that time failed, add --again
    #[arg(long, value_name = "TIME", requires = "schedule")]
    #[arg(conflicts_with_all = ["force", "change_schedule"])]
    pub(crate) at: Option<String>,

    /// Replace the key's schedule if it differs from --schedule and --tz. The job may run at once;
    /// `once set-schedule` never runs it
    #[arg(long, requires = "schedule", conflicts_with_all = ["every", "force"])]
    pub(crate) change_schedule: bool,

    /// Minimum interval between runs. The next run is due when 90% of the interval has passed since
    /// the previous run was requested. For a job at fixed times, use --schedule
    #[arg(long, value_name = "DUR", value_parser = duration)]
    #[arg(conflicts_with_all = ["schedule", "tz", "dialect", "start_delay", "at"])]
    pub(crate) every: Option<Duration>,

    /// Make an extra run under the key's lock. It does not count as a scheduled run, and does not
    /// change the key's state or stored output
    #[arg(long, conflicts_with = "again")]
    pub(crate) force: bool,

    /// Retry if the previous run was interrupted. The child process receives the fencing tokens of
    /// earlier attempts in LOCKKEEPER_INTERRUPTED. Without --schedule and --every, the call retries
    /// the latest run with its scheduled time, even if the next run is due
    #[arg(long)]
    pub(crate) again: bool,

    /// Input to record with the key; a later call with a different input is rejected
    #[arg(long, value_name = "TEXT")]
    pub(crate) input: Option<String>,

    /// How long to keep the job's record and output. After the record expires, the job can run
    /// again. A recurring job keeps both until at least two further runs were due [default: 15 days
    /// for the record, 24 hours for the output]
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) keep: Option<Duration>,

    /// Do not store the output. The child process writes directly to stdout and stderr
    #[arg(long)]
    pub(crate) no_store_output: bool,

    /// Exit code if the job has already run, so that its output is replayed
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) replayed_exit_code: u8,

    /// Exit code if the replayed output is truncated, missing, or mixed with stderr [default: the
    /// value of --replayed-exit-code]
    #[arg(long, value_name = "N")]
    pub(crate) truncated_exit_code: Option<u8>,

    #[command(flatten)]
    pub(crate) waiting: WaitOptions,
    #[command(flatten)]
    pub(crate) holding: HoldOptions,
}

/// The options that describe when a scheduler starts a job.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ScheduleOptions {
    /// Run once for each time of this schedule, in crontab syntax, such as '0 3 * * *' or @daily. A
    /// call belongs to the latest scheduled time, which the child process receives in
    /// LOCKKEEPER_SCHEDULED_AT
    #[arg(long, value_name = "CRON")]
    pub(crate) schedule: Option<String>,

    /// Time zone of the scheduler that starts the job, such as Europe/Berlin. Required if CRON_TZ
    /// gives the schedule other times than the system's zone [default: the system's zone]
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    pub(crate) tz: Option<String>,

    /// The scheduler whose rules apply: `cron` for Debian's cron and cronie, or `kubernetes`
    /// [default: cron, unless only Kubernetes accepts the schedule]
    #[arg(long, value_name = "NAME", requires = "schedule", ignore_case = true)]
    #[arg(hide_possible_values = true)]
    pub(crate) dialect: Option<Dialect>,

    /// Longest delay between a scheduled time and the call, such as a random sleep. Later calls
    /// print a warning, and the job becomes overdue this much later
    #[arg(long, value_name = "DUR", value_parser = duration, requires = "schedule")]
    pub(crate) start_delay: Option<Duration>,
}

/// The schedulers whose rules differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Dialect {
    /// Debian's cron and cronie
    #[value(alias = "debian", alias = "cronie")]
    Cron,
    /// A Kubernetes CronJob
    #[value(alias = "k8s")]
    Kubernetes,
}

#[derive(Args, Debug)]
pub(crate) struct SetSchedule {
    /// Key name
    #[arg(requires = "schedule")]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) timing: ScheduleOptions,
    /// Maximum time to wait for a running job
    #[arg(short, long, value_name = "DUR", value_parser = duration, default_value = "10s")]
    pub(crate) wait: Duration,
    /// Show the next times without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OnceCommand {
    /// List interrupted, running and recurring jobs
    Ls {
        /// Show only names with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        /// Include completed jobs
        #[arg(long)]
        all: bool,
        /// Show only interrupted jobs, which includes failed ones
        #[arg(long, conflicts_with = "all")]
        interrupted: bool,
        #[command(flatten)]
        age: Age,
        /// Maximum number of jobs to list
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        max: usize,
    },
    /// Show the state, the last 20 runs and the output of a job
    Show {
        /// Key name
        name: String,
    },
    /// Exit with code 65 if a job is missing, overdue, failed or interrupted
    Check {
        /// Key names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Register a job or change its schedule, without running it
    SetSchedule(SetSchedule),
    /// Record interrupted runs as completed, without running anything. Requires the `operate`
    /// permission
    ///
    /// Between a restore and `once trust`, a named key without a record is recorded as a completed
    /// one-time job.
    MarkCompleted {
        /// Key names
        #[arg(required_unless_present_any = ["prefix", "keys_from"])]
        #[arg(conflicts_with_all = ["prefix", "older_than", "before"])]
        names: Vec<String>,
        /// Read the key names from a file with one name per line; `-` reads stdin
        #[arg(long, value_name = "FILE")]
        #[arg(conflicts_with_all = ["names", "if_token", "prefix", "older_than", "before"])]
        keys_from: Option<std::path::PathBuf>,
        /// Change the key only if its latest attempt has this fencing token, as shown by `once
        /// show`. Requires a single key
        #[arg(long, value_name = "T", conflicts_with = "prefix")]
        if_token: Option<u64>,
        /// The result that later calls receive: a command's output, or JSON for a library
        /// [default: no result]
        #[arg(long, value_name = "TEXT")]
        result: Option<String>,
        #[command(flatten)]
        bulk: Bulk,
    },
    /// Delete a job's record, so that the job can run again. Requires the `operate` permission
    ///
    /// With --prefix or --interrupted, only interrupted one-time keys are deleted.
    Forget {
        /// Key name, or several with --interrupted
        #[arg(required_unless_present = "prefix")]
        #[arg(conflicts_with_all = ["prefix", "older_than", "before"])]
        names: Vec<String>,
        /// Delete the named keys only if they are interrupted
        #[arg(long)]
        interrupted: bool,
        #[command(flatten)]
        bulk: Bulk,
    },
    /// After a restore, confirm that no job has run since the backup
    Trust {
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

/// Options of the commands that resolve interrupted runs.
#[derive(Args, Debug)]
pub(crate) struct Bulk {
    /// Select all interrupted keys with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    #[command(flatten)]
    pub(crate) age: Age,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// List the selected keys without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
}

/// Selects run-once keys by the start of their latest attempt.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Age {
    /// Select only keys whose latest attempt started at least this long ago
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) older_than: Option<Duration>,
    /// Select only keys whose latest attempt started before this time, such as
    /// 2026-03-01T14:00:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "older_than")]
    pub(crate) before: Option<jiff::Timestamp>,
}
