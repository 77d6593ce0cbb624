//! Formats names, clients, commands and durations for people.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
pub use lockkeeper_types::printable::{Printable, is_printable};
use lockkeeper_types::views::OnceState;

use crate::{HistoryEntry, Holder, LockMode, Owner, RunState, Session, Waiter, ms};

/// Displays a string as one word of a POSIX shell, using only printable characters.
///
/// `printf` produces the other characters from their bytes. `$'…'` is not an option, because dash
/// does not support it, and its Unicode escapes depend on the locale in bash.
#[derive(Debug)]
pub struct ShellWord<'a>(pub &'a str);

impl fmt::Display for ShellWord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |c: char| c.is_alphanumeric() || "_@%+=:,./-".contains(c);
        if self.0.chars().all(is_plain) {
            return f.write_str(if self.0.is_empty() { "''" } else { self.0 });
        }
        // No argument can contain NUL. A shell would drop it, which could select another name.
        let word = self.0.replace('\0', "\u{fffd}");
        let mut rest = word.trim_end_matches('\n');
        let final_newlines = word.len() - rest.len();
        // Copying text from a browser can turn other white space into ordinary spaces.
        let is_literal = |c: char| c == ' ' || is_printable(c) && !c.is_whitespace();
        while !rest.is_empty() {
            let (literal, tail) =
                rest.split_at(rest.find(|c| !is_literal(c)).unwrap_or(rest.len()));
            if !literal.is_empty() {
                write!(f, "'{}'", literal.replace('\'', r"'\''"))?;
            }
            // A command substitution drops its final newlines, so it must not end with one.
            let end = tail.match_indices(is_literal).find(|(at, _)| !tail[..*at].ends_with('\n'));
            let escaped;
            (escaped, rest) = tail.split_at(end.map_or(tail.len(), |(at, _)| at));
            if !escaped.is_empty() {
                f.write_str("\"$(printf '")?;
                escaped.bytes().try_for_each(|byte| write!(f, "\\{byte:03o}"))?;
                f.write_str("')\"")?;
            }
        }
        // The default IFS consists of a space, a tab and a newline.
        f.write_str(&"\"${IFS#??}\"".repeat(final_newlines))
    }
}

/// Orders the arguments of a subcommand so that a name with a leading hyphen is not an option.
pub fn with_name<'a>(subcommand: &[&'a str], name: &'a str, options: &[&'a str]) -> Vec<&'a str> {
    match name.starts_with('-') {
        true => [subcommand, options, &["--", name]].concat(),
        false => [subcommand, &[name], options].concat(),
    }
}

/// Formats a duration in the syntax that command-line options accept: `400d`, `37m2s`, `200ms`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3_600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
        (duration.subsec_millis().into(), "ms"),
    ];
    let nonzero = parts.iter().filter(|(number, _)| *number > 0);
    let text: String = nonzero.map(|(number, unit)| format!("{number}{unit}")).collect();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// Like [`duration`], for a measured time. From 1 s, it is rounded down to whole seconds.
pub fn span(measured: Duration) -> String {
    span_ms(ms(measured))
}

/// Like [`span`], for a time in milliseconds.
pub fn span_ms(ms: u64) -> String {
    duration(Duration::from_millis(if ms < 1_000 { ms } else { ms - ms % 1_000 }))
}

/// Describes a lease, such as `8s of 10s left`. A TTL of 0 means that it never expires.
pub fn lease(ttl_ms: u64, left_ms: Option<u64>, is_revoked: bool) -> String {
    let ttl = duration(Duration::from_millis(ttl_ms));
    match (ttl_ms, left_ms, is_revoked) {
        (0, ..) => "never expires".to_owned(),
        (_, left, true) => format!("revoked, ends within {}", left.map_or(ttl, span_ms)),
        (_, None, _) => format!("{ttl} (remaining time unknown)"),
        (_, Some(left), _) => format!("{} of {ttl} left", span_ms(left)),
    }
}

/// Formats a Unix timestamp in milliseconds as RFC 3339 in UTC.
pub fn rfc3339(unix_ms: u64) -> String {
    timestamp(unix_ms).to_string()
}

/// Converts a Unix timestamp in milliseconds.
pub fn timestamp(unix_ms: u64) -> Timestamp {
    let ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(ms).unwrap_or(Timestamp::MAX)
}

/// Formats a count with a singular or plural noun: `1 lock`, `2 locks`.
pub fn count(number: u64, one: &str) -> String {
    if number == 1 { format!("1 {one}") } else { format!("{number} {one}s") }
}

/// Puts the word for `state` in capitals if the run needs attention.
pub fn emphasized(text: String, state: RunState) -> String {
    match state.needs_repair() {
        true => text.replacen(state.name(), &state.name().to_uppercase(), 1),
        false => text,
    }
}

/// Formats the state of a run, such as `completed` or `failed (exit code 3)`.
pub fn run_state(state: OnceState, exit_code: Option<i32>) -> String {
    let word = RunState::of(state, exit_code);
    match exit_code {
        Some(..0) => format!("{word} (stopped or failed)"),
        Some(code) => format!("{word} (exit code {code})"),
        None => word.to_string(),
    }
}

/// Formats the usage of a store, such as `850 MiB of 1024 MiB (83%)`.
pub fn usage(bytes: u64, bytes_max: u64) -> String {
    let size = |bytes: u64| match bytes < 10 << 20 {
        true => format!("{} KiB", bytes >> 10),
        false => format!("{} MiB", bytes >> 20),
    };
    let percent = bytes.saturating_mul(100) / bytes_max.max(1);
    format!("{} of {} ({percent}%)", size(bytes), size(bytes_max))
}

/// Formats a `lockkeeper` command line that can be pasted into a shell. `servers` has the options
/// that select the cluster.
pub fn command(arguments: &[impl AsRef<str>], servers: &[String]) -> String {
    let words: Vec<_> = arguments.iter().map(AsRef::as_ref).collect();
    let (before, after) = words.split_at(words.iter().take_while(|it| **it != "--").count());
    let all = before.iter().copied().chain(servers.iter().map(String::as_str));
    let all = all.chain(after.iter().copied());
    all.fold("lockkeeper".to_owned(), |line, word| format!("{line} {}", ShellWord(word)))
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Exclusive => f.write_str("exclusive"),
            Self::Shared => f.write_str("shared"),
            // Only the clients of a ZooKeeper semaphore know its total number of permits.
            Self::Permits { take, of: 0 } => f.write_str(&count(take.into(), "permit")),
            Self::Permits { take, of } => write!(f, "{take} of {of} permits"),
        }
    }
}

impl Owner {
    /// Describes a client, such as `alice@build-7 (pid 4121, deploy.sh, "release 8.2")`. `purpose`
    /// replaces the session's purpose, and `session` names a client that has no description.
    pub fn describe(&self, purpose: &str, proven: Option<&str>, session: Option<&str>) -> String {
        let mut text = proven.map(|id| format!("{id}: ")).unwrap_or_default();
        text += &match (&*self.user, &*self.host) {
            ("", "") => format!("session {}", session.unwrap_or("?")),
            ("", one) | (one, "") => one.to_owned(),
            (user, host) => format!("{user}@{host}"),
        };
        let purpose = if purpose.is_empty() { &self.purpose } else { purpose };
        let details = [
            (self.pid > 0).then(|| format!("pid {}", self.pid)),
            (!self.program.is_empty()).then(|| self.program.clone()),
            (!purpose.is_empty()).then(|| format!("\"{purpose}\"")),
        ];
        let details: Vec<_> = details.into_iter().flatten().collect();
        if !details.is_empty() {
            text += &format!(" ({})", details.join(", "));
        }
        Printable(&text).to_string()
    }
}

impl Holder {
    /// Describes the client.
    pub fn client(&self) -> String {
        self.owner.describe(&self.purpose, self.proven.as_deref(), self.session.as_deref())
    }

    /// Describes the lease.
    pub fn lease(&self) -> String {
        lease(self.ttl_ms, self.lease_left_ms, self.is_revoked)
    }
}

impl Waiter {
    /// Describes the client.
    pub fn client(&self) -> String {
        self.owner.describe(&self.purpose, self.proven.as_deref(), self.session.as_deref())
    }
}

impl Session {
    /// Describes the client.
    pub fn client(&self) -> String {
        self.owner.describe("", self.proven.as_deref(), Some(&self.session))
    }

    /// Describes the lease.
    pub fn lease(&self) -> String {
        lease(self.ttl_ms, self.lease_left_ms, self.is_revoked)
    }
}

impl HistoryEntry {
    /// Describes the client.
    pub fn client(&self) -> String {
        self.owner.describe(&self.purpose, self.proven.as_deref(), Some(&self.session))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_bidi_characters_are_escaped_for_display() {
        assert_eq!(Printable("a/b\u{1b}[2J\n\u{202e}c").to_string(), "a/b\\u{1b}[2J\\n\\u{202e}c");
        assert_eq!(Printable("täglich/批").to_string(), "täglich/批");
    }

    #[test]
    fn measured_times_are_rounded_to_seconds() {
        let shown = [0, 430, 8_940, 2_222_000, 172_861_000].map(span_ms);
        assert_eq!(shown, ["0s", "430ms", "8s", "37m2s", "2d1m1s"]);
    }

    #[test]
    fn timestamps_format_as_rfc_3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_500), "1970-01-01T00:00:01.5Z");
    }

    #[test]
    fn words_are_quoted_only_where_necessary() {
        for (word, shown) in [
            ("deploy/prod", "deploy/prod"),
            ("", "''"),
            ("a b;c", "'a b;c'"),
            ("it's", r"'it'\''s'"),
            ("a\u{1b}b", r#"'a'"$(printf '\033')"'b'"#),
            ("a\0b", "'a\u{fffd}b'"),
        ] {
            assert_eq!(ShellWord(word).to_string(), shown);
        }
    }

    #[test]
    fn quoted_words_round_trip_through_dash_and_bash() {
        let letters = "'\"\\$`%-~*#! 7ä\n\t\u{1}\u{7f}\u{81}\u{a0}\u{200e}";
        let pairs = letters.chars().flat_map(|a| letters.chars().map(move |b| format!("{a}{b}")));
        let longer = ["", "a\n\nb c\n", "\u{200e}';echo injected;#"].map(str::to_owned);
        let words: Vec<_> = pairs.chain(longer).collect();
        let script = format!(r#"lockkeeper() {{ printf '%s\0' "$@"; }}; {}"#, command(&words, &[]));
        assert!(script.chars().all(is_printable));
        for (shell, locale) in [("dash", "C"), ("bash", "C"), ("bash", "C.UTF-8")] {
            let mut command = std::process::Command::new(shell);
            let output = command.args(["-c", &script]).env("LC_ALL", locale).output().expect(shell);
            let printed = String::from_utf8_lossy(&output.stdout);
            assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words, "{shell} {locale}");
        }
    }
}
