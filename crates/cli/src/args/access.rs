//! Arguments of the `access` commands.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use lockkeeper_server::parse_size;

#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// List access rules, access tokens and quotas
    Ls,
    /// Create an access token and print a client URL that contains it
    ///
    /// The token is shown only once. For example, `lockkeeper access token ci write deploy` lets
    /// the client `ci` acquire the lock `deploy` and all locks under `deploy/`. To rotate a token,
    /// omit the permission. The previous token stays valid, so you can update the client's machines
    /// gradually.
    Token(Token),
    /// Grant a permission to an identity
    Allow {
        /// Identity: an access token name, `anyone`, or SCHEME:ID, such as uri:spiffe://acme/batch,
        /// x509:CN=batch, dns:batch.acme or uid:1000
        id: String,
        #[command(flatten)]
        what: Permission,
    },
    /// Remove one of an identity's rules, or all of its rules and access tokens
    Withdraw {
        /// Identity
        id: String,
        /// Lock name of the rule to remove [default: all rules and access tokens]
        name: Option<String>,
        /// Also immediately end the sessions that hold the affected locks. The old and new holders
        /// may then both use a lock for up to one TTL
        #[arg(long)]
        end: bool,
    },
    /// Limit the sessions or the stored bytes of an identity
    ///
    /// Native and Consul sessions, etcd leases and ZooKeeper sessions with ephemeral znodes share
    /// the session quota. Keys, znodes and run-once records share the byte quota, which counts
    /// only data written while it is set. Lowering a quota ends no sessions and deletes no data.
    /// `access ls` shows the quotas and their usage.
    Quota(Quotas),
    /// Check a permission and show the rule that grants it
    Test {
        /// Identity
        id: String,
        #[command(flatten)]
        what: Permission,
    },
    /// Show the audit log of recent rule, token and quota changes
    Log,
    /// Replace all rules atomically with those in a file; access tokens and quotas are unchanged
    ///
    /// Each line contains an identity, a permission and a name, as printed by `access ls`. Use
    /// shell quoting for special characters. Lines that start with # are comments.
    Apply {
        /// Rules file; `-` reads stdin
        file: PathBuf,
        /// Show the changes without applying them
        #[arg(long)]
        dry_run: bool,
        /// Apply the rules even if they leave no administrator. The servers' admin sockets still
        /// have admin access
        #[arg(long)]
        without_admin: bool,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Token {
    /// Client name: letters, digits, `.`, `_` and `-`
    pub(crate) name: String,
    /// Permission to grant
    pub(crate) right: Option<Right>,
    /// Lock name that the permission applies to, including all names below it [default: '*' for the
    /// admin permission]
    #[arg(requires = "right")]
    pub(crate) on: Option<String>,
    /// Revoke all earlier access tokens of this client, for example after a leak
    #[arg(long)]
    pub(crate) only: bool,
    /// Revoke the oldest access token if the client already has the maximum of two
    #[arg(long, conflicts_with = "only")]
    pub(crate) end_older: bool,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("quota").required(true).multiple(true))]
pub(crate) struct Quotas {
    /// Identity
    pub(crate) id: String,
    /// Maximum number of sessions; `none` removes the quota
    #[arg(long, group = "quota", value_name = "N", value_parser = session_quota)]
    pub(crate) sessions: Option<Quota<u32>>,
    /// Maximum stored bytes, such as 100MiB; `none` removes the quota
    #[arg(long, group = "quota", value_name = "SIZE", value_parser = byte_quota)]
    pub(crate) bytes: Option<Quota<u64>>,
}

/// The value of a quota. `None` means unlimited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quota<N>(pub(crate) Option<N>);

fn session_quota(text: &str) -> Result<Quota<u32>, &'static str> {
    match text {
        "none" => Ok(Quota(None)),
        _ => text.parse().map(|max| Quota(Some(max))).map_err(|_| "expected a number or `none`"),
    }
}

fn byte_quota(text: &str) -> Result<Quota<u64>, String> {
    match text {
        "none" => Ok(Quota(None)),
        _ => {
            parse_size(text).map(|max| Quota(Some(max))).map_err(|why| format!("{why}, or `none`"))
        }
    }
}

/// A permission and the name that it covers.
#[derive(Args, Debug)]
pub(crate) struct Permission {
    /// Permission level; each level includes the lower ones (read < write < operate < admin)
    pub(crate) right: Right,
    /// Lock name or znode path, including the names below it; '*' matches all names [default: '*'
    /// for the admin permission]
    pub(crate) name: Option<String>,
}

/// The permissions that a rule can grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Right {
    /// Inspect locks
    Read,
    /// Acquire locks
    Write,
    /// Revoke other clients' locks
    Operate,
    /// Manage members, backups and access rules
    Admin,
}

impl From<Right> for lockkeeper::Right {
    fn from(right: Right) -> Self {
        match right {
            Right::Read => Self::Read,
            Right::Write => Self::Write,
            Right::Operate => Self::Operate,
            Right::Admin => Self::Admin,
        }
    }
}
