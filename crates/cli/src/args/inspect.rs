//! Arguments of the commands that inspect and revoke locks and sessions.

use std::time::Duration;

use clap::{Args, Subcommand};
use lockkeeper::SessionId;

use super::values::{duration, past_time};

#[derive(Args, Debug)]
pub(crate) struct Ls {
    /// Show only names with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,

    /// Show only locks that have waiters
    #[arg(long)]
    pub(crate) waiting: bool,

    /// Maximum number of locks to list
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub(crate) max: usize,
}

#[derive(Args, Debug)]
pub(crate) struct Who {
    /// Lock name
    pub(crate) name: String,

    /// Maximum number of entries in each list (holders and waiters)
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) max: u32,
}

#[derive(Args, Debug)]
pub(crate) struct Explain {
    /// Lock name or run-once key. If omitted, all problems are listed
    pub(crate) name: Option<String>,

    /// Omit this many problems, to see the next ones
    #[arg(long, value_name = "N", conflicts_with = "name")]
    pub(crate) skip: Option<u32>,
}

#[derive(Args, Debug)]
pub(crate) struct History {
    /// Lock name. If omitted, the holds of all locks that have ended are listed
    pub(crate) name: Option<String>,

    /// Show the holds during this minute or second, such as 03:00, 03:00:15 or "2026-01-31 03:00".
    /// The time is local unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = past_time, conflicts_with = "since")]
    pub(crate) at: Option<(u64, u64)>,

    /// Show the holds of this period until now, such as 2h
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub(crate) since: Option<Duration>,

    /// Maximum number of past entries
    #[arg(long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(crate) max: u16,
}

#[derive(Args, Debug)]
pub(crate) struct Ui {
    /// Loopback port to listen on [default: any free port]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    pub(crate) port: u16,

    /// Only print the link, and do not open a browser
    #[arg(long)]
    pub(crate) no_open: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Watch {
    /// Show only names with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List live sessions
    Ls {
        /// Maximum number of sessions to list
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        max: usize,
    },
    /// Show a session's owner, locks and queued requests
    Show {
        /// Session ID, as shown by `session ls` and `who`
        id: SessionId,
    },
    /// End a session, or all sessions of an identity, and revoke their locks
    End {
        /// Session ID, as shown by `session ls` and `who`
        #[arg(required_unless_present = "identity")]
        id: Option<SessionId>,
        /// End all sessions and etcd leases of this identity, written as in `access allow`
        #[arg(long, conflicts_with = "id")]
        identity: Option<String>,
        /// Reason to record in the lock history
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        #[arg(conflicts_with = "identity")]
        reason: String,
        #[command(flatten)]
        consent: Confirmation,
    },
}

/// Confirmation options of the commands that revoke locks.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Confirmation {
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(crate) yes: bool,

    /// Show the effect without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,

    /// Release immediately, without waiting for the holder. The old and new holders may then both
    /// use the lock for up to one TTL
    #[arg(long)]
    pub(crate) now: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Unlock {
    /// Lock name
    pub(crate) name: String,

    /// Revoke the lock only from the holder with this fencing token, as shown by `who`. If omitted
    /// on a terminal, you are asked to confirm the current holder
    #[arg(long, value_name = "T")]
    pub(crate) if_token: Option<u64>,

    /// Reason to record in the lock history
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) reason: String,

    #[command(flatten)]
    pub(crate) consent: Confirmation,
}
