//! Arguments of `ls`, `who`, `watch`, `session` and `unlock`.

use clap::{Args, Subcommand};
use lockkeeper::SessionId;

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

    #[command(flatten)]
    pub(crate) consent: Confirmation,
}
