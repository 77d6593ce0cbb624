//! Arguments of `once` and its subcommands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::lock::{HoldOptions, WaitOptions};
use super::values::{duration, retention};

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

    /// Declare that a completed run repairs all earlier failed and missed times, as for a job that
    /// refreshes a cache or skips times on purpose. Each run stores its own declaration
    #[arg(long, requires = "schedule")]
    pub(crate) self_repairing: bool,

    /// Interval between runs. A run may be early by 10% of it, and then counts for its due time.
    /// For a job at fixed times, use --schedule
    #[arg(long, value_name = "DUR", value_parser = duration)]
    #[arg(conflicts_with_all = ["schedule", "tz", "dialect", "start_delay", "self_repairing"])]
    pub(crate) every: Option<Duration>,

    /// Make an extra run under the key's lock. It does not count as a scheduled run, and does not
    /// change the key's state or stored output. You can add it to the job's usual command line
    #[arg(long)]
    pub(crate) force: bool,

    /// Take over if the run failed or was interrupted, for a job that is safe to repeat. The child
    /// process receives the fencing tokens of earlier attempts in LOCKKEEPER_INTERRUPTED. For a
    /// manual repair, use `once retry`
    #[arg(long)]
    pub(crate) again: bool,

    /// Text that identifies the job's work. A call with a different input fails instead of
    /// replaying the run [default: the command line, or none with --again]
    #[arg(long, value_name = "TEXT")]
    pub(crate) input: Option<String>,

    /// How long to keep a one-time key and its output, or `forever`. After that, the job can run
    /// again. Required without --schedule, --every or --force. For a recurring job, it limits only
    /// the output
    #[arg(long, value_name = "DUR", value_parser = retention)]
    pub(crate) keep: Option<Duration>,

    /// Do not store the output. The child process writes directly to stdout and stderr
    #[arg(long)]
    pub(crate) no_store_output: bool,

    /// Exit code if the command does not run, because the job has already run or is paused
    /// [default: 0, but a late call with --schedule fails]
    #[arg(long, value_name = "N")]
    pub(crate) replayed_exit_code: Option<u8>,

    /// Exit code if the replayed output is truncated, missing, or mixed with stderr [default: fail
    /// if stdout goes to a file or pipe, and otherwise as for any replay]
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

    /// Time zone of the scheduler that starts the job, such as Europe/Berlin. Set this if TZ or
    /// CRON_TZ gives the schedule other times than the system's zone [default: the system's zone]
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    pub(crate) tz: Option<String>,

    /// The scheduler whose rules apply: `cron` for Debian's cron and cronie, `kubernetes`, or
    /// `systemd`, for which --schedule is the timer's OnCalendar= value [default: cron, unless only
    /// Kubernetes accepts the schedule]
    #[arg(long, value_name = "NAME", requires = "schedule", ignore_case = true)]
    #[arg(hide_possible_values = true)]
    pub(crate) dialect: Option<Dialect>,

    /// Longest delay between a scheduled time and the call, such as a random sleep. A later call
    /// fails if it would only replay, and the job becomes overdue this much later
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
    /// A systemd timer
    Systemd,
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

#[derive(Args, Debug)]
pub(crate) struct Pause {
    /// Key name
    pub(crate) name: String,
    /// When the job may run again, such as "2027-01-12 03:00" in the schedule's zone, or in the
    /// local zone for an interval. A date means the start of that day
    #[arg(long, value_name = "TIME")]
    pub(crate) until: String,
    /// When the pause starts [default: now]
    #[arg(long, value_name = "TIME")]
    pub(crate) from: Option<String>,
    /// An explanation of at most 200 bytes, which is shown with the job
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
}

#[derive(Args, Debug)]
pub(crate) struct Check {
    /// Key names, or a prefix with --all
    #[arg(required_unless_present = "all")]
    pub(crate) names: Vec<String>,
    /// Check every job that you may read, and print only the jobs that have a problem
    #[arg(long)]
    pub(crate) all: bool,
    /// With --all, check only the keys with this prefix
    #[arg(long, requires = "all", conflicts_with = "names")]
    pub(crate) prefix: Option<String>,
    /// Ignore the failed and missed times that are older than this, such as 7d
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) since: Option<Duration>,
}

#[derive(Args, Debug)]
pub(crate) struct Retry {
    /// Key name
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) run: RunSelection,
    /// Do not store the output. This is the default if the latest run had this option, or if a
    /// recurring job has no stored output
    #[arg(long)]
    pub(crate) no_store_output: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitOptions,
    #[command(flatten)]
    pub(crate) holding: HoldOptions,
}

/// Selects one run of a job.
#[derive(Args, Clone, Debug)]
pub(crate) struct RunSelection {
    /// The scheduled time to run, such as "2027-01-12 03:00" in the schedule's zone [default: the
    /// run that has just failed or is overdue, or else the only unrepaired time]
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// Retry only the run whose latest attempt has this fencing token
    #[arg(long, value_name = "T", conflicts_with = "at")]
    pub(crate) if_token: Option<u64>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OnceCommand {
    /// Exit with code 65 if a job has a problem, such as a failed, overdue or hung run
    #[command(after_help = "Example: lockkeeper once check --all")]
    Check(Check),
    /// Run a failed or missed run, or fail if there is nothing to repair
    #[command(
        after_help = "Example: lockkeeper once retry nightly --at '2027-01-12 03:00' -- ./job.sh"
    )]
    Retry(Retry),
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
        /// Print the interrupted keys with their fencing tokens, as a list for --keys-from
        #[arg(long, conflicts_with = "all")]
        tokens: bool,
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
    /// Register a job or change its schedule, without running it
    SetSchedule(SetSchedule),
    /// Skip the runs of a recurring job for a period, without raising alerts
    ///
    /// Requires the `operate` permission. The job's other pauses stay in force, and a run that is
    /// in progress continues. `once retry` and --force still run the job.
    #[command(after_help = "Example: lockkeeper once pause nightly --until '2027-01-12 03:00'")]
    Pause(Pause),
    /// End the present pause of a job, and cancel its planned ones
    ///
    /// Requires the `operate` permission. The times that were skipped stay skipped.
    Resume {
        /// Key name
        name: String,
    },
    /// Record failed, interrupted or missed runs as completed, without running anything
    ///
    /// Requires the `write` permission. Between a restore and `once trust`, a named key without a
    /// record is recorded as completed.
    MarkCompleted {
        #[command(flatten)]
        bulk: Bulk,
        /// Mark the failed or missed run for this scheduled time, such as "2027-01-12 03:00" in the
        /// schedule's zone. Requires a single key
        #[arg(long, value_name = "TIME")]
        #[arg(conflicts_with_all = ["if_token", "keys_from", "prefix", "older_than", "before"])]
        at: Option<String>,
        /// Mark all failed and missed times of a job up to and including this past time. Requires a
        /// single key
        #[arg(long, value_name = "TIME")]
        #[arg(conflicts_with_all = ["if_token", "keys_from", "prefix", "older_than", "before"])]
        #[arg(conflicts_with = "at")]
        until: Option<String>,
        /// The result that later calls receive: a command's output, or JSON for a library. Replaces
        /// the result of a marked run, or with --if-token and the `operate` permission that of a
        /// real run [default: no result]
        #[arg(long, value_name = "TEXT")]
        result: Option<String>,
    },
    /// Delete a job's record, so that the job can run again
    ///
    /// Requires the `operate` permission. With any option that selects keys, only one-time keys
    /// are deleted: the interrupted ones, or with --completed the completed ones.
    Forget {
        /// Delete the named keys only if they are interrupted
        #[arg(long)]
        interrupted: bool,
        /// Delete completed keys instead, to free their space. Requires --prefix, and --older-than
        /// or --before
        // clap waives `requires` if an argument that conflicts with --prefix is present.
        #[arg(long, requires = "prefix", conflicts_with = "interrupted")]
        #[arg(conflicts_with_all = ["names", "keys_from", "if_token"])]
        completed: bool,
        /// With --completed, also delete the keys whose retention (--keep) has not ended
        #[arg(long, requires = "completed")]
        ignore_retention: bool,
        /// On ZooKeeper, delete the keys whose retention has elapsed instead. Requires --prefix,
        /// which may be empty
        #[arg(long, requires = "prefix", conflicts_with_all = ["interrupted", "completed"])]
        #[arg(conflicts_with_all = ["names", "keys_from", "if_token"])]
        expired: bool,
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
    /// Key names
    #[arg(required_unless_present_any = ["prefix", "keys_from"], conflicts_with = "prefix")]
    pub(crate) names: Vec<String>,
    /// Read one key per line, optionally with its token from `once ls --tokens` and a column
    /// result=TEXT; `-` reads stdin
    #[arg(long, value_name = "FILE", conflicts_with_all = ["names", "prefix"])]
    pub(crate) keys_from: Option<PathBuf>,
    /// Change the run only if its latest attempt has this fencing token, as shown by `once show`.
    /// Requires a single key
    #[arg(long, value_name = "T", conflicts_with_all = ["prefix", "keys_from"])]
    pub(crate) if_token: Option<u64>,
    /// Select the keys with this prefix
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

impl Age {
    pub(crate) const fn is_given(self) -> bool {
        self.older_than.is_some() || self.before.is_some()
    }
}
