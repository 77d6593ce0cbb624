//! Escaping, links and formats for the console's templates.

use std::fmt;

use anstream::adapter::strip_str;
use askama::filters::{Escaper, Html, Safe};
use lockkeeper_api::text::{Printable, rfc3339, span_ms, timestamp};
use lockkeeper_api::{Gap, Holder, Kind, RunState, Time};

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

pub(super) fn search_link(text: &str) -> String {
    link("locks", &[("q", text)])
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

/// Returns a `time` element in UTC. `console.js` knows the same formats, to show local time.
fn element(time: Time, format: &str, pattern: &str) -> Safe<String> {
    let text = timestamp(time.0).strftime(pattern);
    Safe(format!("<time datetime=\"{time}\" data-format=\"{format}\">{text}</time>"))
}

/// Shows a time such as `Jan 31 03:00:05`.
pub(super) fn time(time: &Time) -> Safe<String> {
    element(*time, "full", "%b %-d %H:%M:%S")
}

pub(super) fn day(time: &Time) -> Safe<String> {
    element(*time, "day", "%b %-d")
}

pub(super) fn minute(time: &Time) -> Safe<String> {
    element(*time, "minute", "%H:%M")
}

/// Like [`time`], for a time in RFC 3339.
pub(super) fn time_text(text: &str) -> Safe<String> {
    text.parse().map_or_else(|_| Safe("unknown".to_owned()), |it| time(&it))
}

/// Returns a symbol for the state of a scheduled time, so that colour is not the only sign.
pub(super) const fn symbol(state: &RunState) -> &'static str {
    match state {
        RunState::Completed => "✓",
        RunState::Marked => "M",
        RunState::Superseded => "»",
        RunState::Skipped => "‖",
        RunState::Failed => "✕",
        RunState::Interrupted => "!",
        RunState::Missed => "–",
        RunState::Running => "▶",
        RunState::Due | RunState::Registered => "…",
        RunState::Unknown => "?",
    }
}

/// Splits stored output into lines without colour codes. The escaper would spell both out.
pub(super) fn lines(output: &str) -> Vec<String> {
    output.lines().map(|line| strip_str(line).to_string().replace('\t', "    ")).collect()
}

pub(super) fn gap(gap: &Gap) -> String {
    gap.describe(|ms| rfc3339(ms - ms % 1_000))
}

pub(super) fn span(ms: &Option<u64>) -> String {
    ms.map_or_else(|| "–".to_owned(), span_ms)
}

/// Formats the duration of a hold or a wait, unless its start is unknown.
pub(super) fn elapsed(since: &Option<String>, ms: &u64) -> String {
    since.as_ref().map_or_else(|| "unknown".to_owned(), |_| span_ms(*ms))
}

/// Formats a count with thousands separators.
pub(super) fn number(number: impl fmt::Display) -> String {
    let digits = number.to_string();
    let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join(",")
}
