//! The JSON output types of the `access` commands.

use serde::Serialize;

use super::rules::{command_of, right_name};
use crate::output::text::rfc3339;

/// The output of `access ls`.
#[derive(Debug, Serialize)]
pub(super) struct Access {
    rules: Vec<Rule>,
    tokens: Vec<Token>,
    /// Whether the responding server enforces the access rules.
    is_enforced: bool,
    session_quotas: Vec<SessionQuota>,
    byte_quotas: Vec<ByteQuota>,
}

#[derive(Debug, Serialize)]
struct ByteQuota {
    id: String,
    bytes: u64,
    bytes_max: u64,
}

#[derive(Debug, Serialize)]
struct SessionQuota {
    id: String,
    sessions: u32,
    sessions_max: u32,
}

#[derive(Debug, Serialize)]
struct Rule {
    id: String,
    /// The permission: `read`, `write`, `operate` or `admin`.
    right: &'static str,
    name: String,
}

#[derive(Debug, Serialize)]
struct Token {
    name: String,
    count: u32,
}

/// One entry in the output of `access log`.
#[derive(Debug, Serialize)]
pub(super) struct Change {
    at: String,
    /// The identity that made the change. Null if an administrator made the change locally on a
    /// server machine.
    by: Option<String>,
    /// The change, written as the `access` subcommand that performs it.
    change: String,
}

impl From<&lockkeeper::Access> for Access {
    fn from(access: &lockkeeper::Access) -> Self {
        let rule = |rule: &lockkeeper::AccessRule| Rule {
            id: rule.id.clone(),
            right: right_name(rule.right),
            name: rule.name.clone(),
        };
        let token = |(name, count): &(String, u32)| Token { name: name.clone(), count: *count };
        let quota = |quota: &lockkeeper::SessionQuota| SessionQuota {
            id: quota.id.clone(),
            sessions: quota.sessions,
            sessions_max: quota.sessions_max,
        };
        let byte_quota = |quota: &lockkeeper::ByteQuota| ByteQuota {
            id: quota.id.clone(),
            bytes: quota.bytes,
            bytes_max: quota.bytes_max,
        };
        Self {
            rules: access.rules.iter().map(rule).collect(),
            tokens: access.tokens.iter().map(token).collect(),
            is_enforced: access.is_enforced,
            session_quotas: access.session_quotas.iter().map(quota).collect(),
            byte_quotas: access.byte_quotas.iter().map(byte_quota).collect(),
        }
    }
}

impl From<&lockkeeper::AccessLogEntry> for Change {
    fn from(entry: &lockkeeper::AccessLogEntry) -> Self {
        Self {
            at: rfc3339(entry.stamp_ms),
            by: Some(entry.by.clone()).filter(|by| !by.is_empty()),
            change: command_of(&entry.change),
        }
    }
}
