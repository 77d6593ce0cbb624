//! Validates and formats access rules.

use lockkeeper::{AccessChange, AccessRule};

use crate::args::Right;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::ShellWord;
use crate::output::text::Printable;

/// The name to use in a rule that applies to all locks.
pub(super) const EVERY_NAME: &str = "*";

/// Returns the command-line name of a permission.
pub(super) fn right_name(right: lockkeeper::Right) -> &'static str {
    match right {
        lockkeeper::Right::Read => "read",
        lockkeeper::Right::Write => "write",
        lockkeeper::Right::Operate => "operate",
        lockkeeper::Right::Admin => "admin",
        _ => "?",
    }
}

/// Rejects a name that looks like a wildcard pattern, because such a rule would match nothing.
pub(super) fn check_name(name: Option<&str>) -> Result<(), Failure> {
    let Some((name, above)) = name.zip(name.and_then(covering_name)) else { return Ok(()) };
    let advice =
        format!("A rule already covers all names below its name, so use {}.", ShellWord(above));
    let what = format!("rules do not support wildcards: {}", Printable(name));
    Err(Failure::new(Reason::Usage, what).advise(advice))
}

/// If `name` looks like a wildcard pattern, returns the name that covers what it would match.
pub(super) fn covering_name(name: &str) -> Option<&str> {
    let (above, _) = name.split_once('*').filter(|_| name != EVERY_NAME)?;
    Some(Some(above.trim_end_matches('/')).filter(|above| !above.is_empty()).unwrap_or(EVERY_NAME))
}

/// Returns the lock name that a rule applies to. For the `admin` permission, the name defaults to
/// `*`.
///
/// # Errors
///
/// Fails if the name is missing for any other permission.
pub(super) fn name_or_default(right: Right, name: Option<String>) -> Result<String, Failure> {
    match (name, right) {
        (Some(name), _) => Ok(name),
        (None, Right::Admin) => Ok(EVERY_NAME.to_owned()),
        (None, _) => Err(Failure::new(Reason::Usage, "the lock name is missing")
            .advise("Specify a name, which also covers the names below it, or '*' for all locks.")),
    }
}

/// Describes what a rule allows, such as `write deploy and all names below it`.
pub(super) fn describe_rule(rule: &AccessRule) -> String {
    let right = right_name(rule.right);
    match &*rule.name {
        EVERY_NAME if rule.right == lockkeeper::Right::Admin => "administer the cluster".to_owned(),
        EVERY_NAME => format!("{right} everything"),
        name if name.starts_with('/') => {
            format!("{right} the znode {} and its descendants", Printable(name))
        }
        name => format!("{right} {} and all names below it", Printable(name)),
    }
}

/// Formats a change as the `access` subcommand that performs it.
pub(super) fn command_of(change: &AccessChange) -> String {
    match change {
        AccessChange::Allow(AccessRule { id, right, name }) => {
            format!("allow {} {} {}", ShellWord(id), right_name(*right), ShellWord(name))
        }
        AccessChange::Withdraw { id, name } => {
            format!("withdraw {} {}", ShellWord(id), ShellWord(name))
        }
        AccessChange::AddToken { name, only: false } => format!("token {name}"),
        AccessChange::AddToken { name, only: true } => format!("token {name} --only"),
        AccessChange::RemoveTokens(name) => format!("withdraw {name} (its tokens)"),
        AccessChange::SetSessionQuota { id, sessions_max } => {
            let max = sessions_max.map_or_else(|| "none".to_owned(), |max| max.to_string());
            format!("quota {} --sessions {max}", ShellWord(id))
        }
        AccessChange::SetByteQuota { id, bytes_max } => {
            let max = bytes_max.map_or_else(|| "none".to_owned(), |max| max.to_string());
            format!("quota {} --bytes {max}", ShellWord(id))
        }
        _ => "unknown change (requires a newer client)".to_owned(),
    }
}
