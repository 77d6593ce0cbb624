//! Error messages for denied requests. Each message states the denied action and the command that
//! would allow it. Names come from clients, so they are escaped and shortened.

use std::borrow::Cow;
use std::fmt::Write as _;

use lockkeeper_core::{LOCK_NAME_BYTES_MAX, Right};

use super::Need;

/// The denial for an access token that is unknown or has been invalidated.
pub(crate) const INVALID_TOKEN: &str = "the client's access token is not valid any more";

/// Formats the error for a client that lacks a required permission. `who` is `None` if the client
/// presented neither an access token nor a certificate.
pub(crate) fn denial_message(who: Option<&str>, need: Need<'_>) -> String {
    let (may_not, rule) = match need {
        Need::Nothing | Need::AnyRight | Need::Identity => {
            ("access this cluster".to_owned(), "write LOCK".to_owned())
        }
        Need::On(right, name) => {
            let name = &*shorten(name);
            (action_on_name(right, name), format!("{} {}", right_name(right), shell_quote(name)))
        }
        Need::Everywhere(right) => {
            (action_on_all_names(right).to_owned(), format!("{} '*'", right_name(right)))
        }
    };
    compose(who, &may_not, &rule)
}

/// Formats the error for a client that may not perform the action `may_not`. `rule` contains the
/// permission and the name of a rule that would allow the action.
pub(crate) fn compose(who: Option<&str>, may_not: &str, rule: &str) -> String {
    match who {
        Some(who) => format!(
            "{} may not {may_not}: no rule allows it; an administrator can grant access with: \
             lockkeeper access allow {} {rule}",
            escape(who),
            shell_quote(who)
        ),
        None => format!(
            "anonymous clients may not {may_not}; ask an administrator for a URL with \
                         an access token: lockkeeper access token NAME {rule}"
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
            format!("revoke {kind} {name:?} or delete its `once` record")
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

/// Quotes `text` as a single shell word that contains only printable characters.
pub(crate) fn shell_quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:=,@%+".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    if text.chars().all(is_printable) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut word = "$'".to_owned();
    for letter in text.chars() {
        match letter {
            '\'' | '\\' => word.extend(['\\', letter]),
            _ if is_printable(letter) => word.push(letter),
            _ => _ = write!(word, "\\U{:08x}", u32::from(letter)),
        }
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_message_escapes_and_shortens_names() {
        let hostile = "x\n INFO forged\u{1b}[2J\u{9b}\u{202e}'";
        let message = denial_message(Some(hostile), Need::On(Right::Read, hostile));
        assert!(message.chars().all(is_printable), "{message:?}");
        assert!(
            message
                .ends_with(r"read $'x\U0000000a INFO forged\U0000001b[2J\U0000009b\U0000202e\''")
        );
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
                "anonymous clients may not revoke lock \"it's\" or delete its `once` record; ask \
                 an administrator for a URL with an access token: lockkeeper access token NAME \
                 operate 'it'\\''s'",
            ),
        ] {
            assert_eq!(denial_message(who, need), expected);
        }
    }
}
