//! Escaping, links and formats for the console's templates.

use std::fmt;

use askama::filters::{Escaper, Html};
use lockkeeper_api::text::{Printable, seconds, span_ms, timestamp};
use lockkeeper_api::{Gap, Holder, Kind, LockMode, RecentTime, Time};

/// The escaper for every value in a template (see `askama.toml`). It also spells out control and
/// bidirectional characters, which could disguise a name.
#[derive(Clone, Copy)]
pub(crate) struct Text;

impl Escaper for Text {
    fn write_escaped_str<W: fmt::Write>(&self, dest: W, text: &str) -> fmt::Result {
        Html.write_escaped_str(dest, &Printable(text).to_string())
    }
}

/// Builds a relative link. Empty values are omitted.
pub(super) fn link(page: &str, fields: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(fields.iter().filter(|(_, value)| !value.is_empty())).finish();
    if query.is_empty() { format!("./{page}") } else { format!("./{page}?{query}") }
}

pub(super) fn lock_link(name: &str) -> String {
    link("lock", &[("name", name)])
}

pub(super) fn jobs_link(search: &str) -> String {
    link("jobs", &[("q", search)])
}

pub(super) fn session_link(id: &str) -> String {
    link("session", &[("id", id)])
}

/// Returns the link to the preview of taking a lock from its holder.
pub(super) fn revoke_link(kind: &Kind, holder: &Holder, is_immediate: bool) -> String {
    let now = ("now", if is_immediate { "true" } else { "" });
    let (name, token) = (("name", &*holder.lock), holder.token.to_string());
    match kind {
        Kind::Native => link("revoke", &[name, ("token", &token), now]),
        _ => link("revoke", &[("id", holder.session.as_deref().unwrap_or_default()), name, now]),
    }
}

/// Formats a time in UTC, such as `Jan 31 03:00:05`.
pub(super) fn time_ms(ms: u64) -> String {
    timestamp(ms).strftime("%b %-d %H:%M:%S").to_string()
}

pub(super) fn time(time: &Option<Time>) -> String {
    time.map_or_else(|| "unknown".to_owned(), |time| time_ms(time.0))
}

/// Like [`time`], for a time in RFC 3339.
pub(super) fn time_text(text: &str) -> String {
    time(&text.parse().ok())
}

/// Describes a scheduled time, such as `Jan 31 03:00: missed`.
pub(super) fn recent_time(time: &RecentTime) -> String {
    format!("{}: {}", timestamp(time.at.0).strftime("%b %-d %H:%M"), time.state)
}

/// Returns a symbol for the state of a scheduled time, so that colour is not the only sign.
pub(super) fn symbol(time: &RecentTime) -> &'static str {
    match time.state {
        "completed" | "repaired" => "✓",
        "failed" => "✕",
        "interrupted" => "!",
        "missed" => "–",
        "running" | "due" => "…",
        _ => "?",
    }
}

/// Splits stored output into lines, because the escaper spells out line breaks and tabs.
pub(super) fn lines(output: &str) -> Vec<String> {
    output.lines().map(|line| line.replace('\t', "    ")).collect()
}

pub(super) fn gap(gap: &Gap) -> String {
    gap.describe(time_ms)
}

pub(super) fn span(ms: &Option<u64>) -> String {
    ms.map_or_else(|| "–".to_owned(), span_ms)
}

/// Formats the duration of a hold or a wait, unless its start is unknown.
pub(super) fn elapsed(since: &Option<String>, ms: &u64) -> String {
    since.as_ref().map_or_else(|| "unknown".to_owned(), |_| lockkeeper_api::text::clock_ms(*ms))
}

pub(super) fn lease(ttl_ms: &u64, left_ms: &Option<u64>) -> String {
    let text = |ms| seconds(std::time::Duration::from_millis(ms));
    match (*ttl_ms, *left_ms) {
        (0, _) => "never expires".to_owned(),
        (ttl, None) => text(ttl),
        (ttl, Some(left)) => format!("{} of {} left", text(left), text(ttl)),
    }
}

pub(super) fn mode(mode: &LockMode) -> String {
    match *mode {
        LockMode::Exclusive => "exclusive".to_owned(),
        LockMode::Shared => "shared".to_owned(),
        LockMode::Permits { take, of: 0 } => format!("{take} of an unknown number of permits"),
        LockMode::Permits { take, of } => format!("{take} of {of} permits"),
    }
}

/// Formats a count with thousands separators.
pub(super) fn number(number: impl fmt::Display) -> String {
    let digits = number.to_string();
    let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join(",")
}
