//! Error messages for denied requests. Each message states the denied action and the command that
//! would allow it. Names come from clients, so they are escaped and shortened.

use std::borrow::Cow;

use lockkeeper_api::text::command;
use lockkeeper_core::{EVERY_NAME, LOCK_NAME_BYTES_MAX, Right};

use super::Need;

/// The denial for an access token that is unknown or has been invalidated.
pub(crate) const INVALID_TOKEN: &str =
    "the client's access token is not valid: it is mistyped, or has been revoked";

/// Replaces a denial on a server whose access tokens and rules may be outdated.
pub(crate) const UNVERIFIED: &str =
    "this server cannot verify the credentials without a leader: retry, or use another server";

/// Formats the error for a client that lacks a required permission. `who` is `None` if the client
/// presented neither an access token nor a certificate.
pub(crate) fn denial_message(who: Option<&str>, need: Need<'_>) -> String {
    match need {
        Need::Nothing | Need::AnyRight | Need::Identity => {
            compose(who, "access this cluster", Right::Write, "LOCK")
        }
        Need::On(right, name) => {
            let name = &*shorten(name);
            compose(who, &action_on_name(right, name), right, name)
        }
        Need::Everywhere(right) => compose(who, action_on_all_names(right), right, EVERY_NAME),
    }
}

/// Formats the error for a client that may not perform the action `may_not`. A rule with the
/// permission `right` on `name` would allow the action.
pub(crate) fn compose(who: Option<&str>, may_not: &str, right: Right, name: &str) -> String {
    let grant = |subcommand: &str, id: &str| {
        let dashes = (id.starts_with('-') || name.starts_with('-')).then_some("--");
        let words = ["access", subcommand].into_iter().chain(dashes);
        command(&Vec::from_iter(words.chain([id, right_name(right), name]).map(str::to_owned)), &[])
    };
    match who {
        Some(who) => format!(
            "{} may not {may_not}: no rule allows it; an administrator can grant access with: {}",
            escape(who),
            grant("allow", who)
        ),
        None => format!(
            "anonymous clients may not {may_not}; ask an administrator for a URL with an access \
             token: {}",
            grant("token", "NAME")
        ),
    }
}

fn action_on_name(right: Right, name: &str) -> String {
    let kind = if name.starts_with('/') { "znode" } else { "lock" };
    match right {
        Right::Read => format!("read {kind} {name:?}"),
        Right::Write if kind == "znode" => format!("change {kind} {name:?}"),
        Right::Write => format!("acquire {kind} {name:?}"),
        Right::Operate | Right::Admin if kind == "znode" => format!("revoke {kind} {name:?}"),
        Right::Operate | Right::Admin => {
            format!("revoke {kind} {name:?} or resolve its `once` job")
        }
    }
}

fn action_on_all_names(right: Right) -> &'static str {
    match right {
        Right::Read => "read cluster-wide state",
        Right::Write => "acquire all locks",
        Right::Operate => "end other clients' sessions",
        Right::Admin => "administer the cluster",
    }
}

/// Returns the permission's name as written on the command line.
pub(crate) fn right_name(right: Right) -> &'static str {
    match right {
        Right::Read => "read",
        Right::Write => "write",
        Right::Operate => "operate",
        Right::Admin => "admin",
    }
}

/// Truncates a name that is longer than the name of any access rule.
pub(crate) fn shorten(name: &str) -> Cow<'_, str> {
    if name.len() <= LOCK_NAME_BYTES_MAX {
        return name.into();
    }
    let end = (0..=LOCK_NAME_BYTES_MAX).rfind(|end| name.is_char_boundary(*end)).unwrap_or(0);
    format!("{}…", &name[..end]).into()
}

/// Whether a character can neither start a new log line nor control a terminal.
fn is_printable(letter: char) -> bool {
    !letter.is_control()
        && !matches!(letter, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}')
        && !matches!(letter, '\u{2066}'..='\u{2069}')
}

/// Escapes the characters that are not printable.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match is_printable(letter) {
            true => escaped.push(letter),
            false => escaped.extend(letter.escape_default()),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_message_escapes_and_shortens_names() {
        let hostile = "x\n INFO forged\u{1b}[2J\u{9b}\u{202e}'";
        let message = denial_message(Some(hostile), Need::On(Right::Read, hostile));
        assert!(message.chars().all(is_printable), "{message:?}");
        assert!(message.ends_with(&format!("read {}", lockkeeper_api::text::ShellWord(hostile))));
        let hyphen = denial_message(Some("ci"), Need::On(Right::Read, "-x"));
        assert!(hyphen.ends_with("access allow -- ci read -x"), "{hyphen}");
        let long = denial_message(None, Need::On(Right::Read, &"€".repeat(100_000)));
        assert!(long.len() < 3 * LOCK_NAME_BYTES_MAX, "{} bytes", long.len());
    }

    #[test]
    fn denial_message_includes_the_command_that_grants_access() {
        for (who, need, expected) in [
            (
                Some("ci"),
                Need::On(Right::Write, "deploy/prod"),
                "ci may not acquire lock \"deploy/prod\": no rule allows it; an administrator can \
                 grant access with: lockkeeper access allow ci write deploy/prod",
            ),
            (
                Some("x509:CN=a b"),
                Need::Everywhere(Right::Read),
                "x509:CN=a b may not read cluster-wide state: no rule allows it; an administrator \
                 can grant access with: lockkeeper access allow 'x509:CN=a b' read '*'",
            ),
            (
                None,
                Need::On(Right::Operate, "it's"),
                "anonymous clients may not revoke lock \"it's\" or resolve its `once` job; ask \
                 an administrator for a URL with an access token: lockkeeper access token NAME \
                 operate 'it'\\''s'",
            ),
        ] {
            assert_eq!(denial_message(who, need), expected);
        }
    }
}
