//! Formats names, durations and timestamps for display.

use std::env;
use std::fmt::{self, Write as _};
use std::fs;
use std::time::{Duration, SystemTime};

use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};
use lockkeeper::views::{Hold, Owner, Waiter};
use lockkeeper::{Mode, SessionId};
use nix::unistd::{Uid, User};
use rustix::process::Pid;

/// Displays untrusted text safely on a terminal, by escaping control characters and bidirectional
/// formatting characters.
pub(crate) struct Printable<'a>(pub(crate) &'a str);

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            if is_printable(c) {
                f.write_char(c)?;
            } else {
                write!(f, "{}", c.escape_default())?;
            }
        }
        Ok(())
    }
}

/// Like [`Printable`], for text that may consist of several lines. Line breaks and tabs are kept.
pub(crate) struct PrintableLines<'a>(pub(crate) &'a str);

impl fmt::Display for PrintableLines<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in self.0.split_inclusive(['\n', '\t']) {
            let text = part.strip_suffix("\r\n").or_else(|| part.strip_suffix(['\n', '\t']));
            let text = text.unwrap_or(part);
            write!(f, "{}{}", Printable(text), &part[text.len()..])?;
        }
        Ok(())
    }
}

/// Returns whether a character can be printed to a terminal without escaping.
pub(crate) fn is_printable(c: char) -> bool {
    let is_bidi_control =
        matches!(c, '\u{200e}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    !c.is_control() && !is_bidi_control
}

/// Formats a holder and its purpose, such as `alice@build-7 (pid 4121, "release 8.2")`.
pub(crate) fn describe_holder(hold: &Hold) -> String {
    owner_for(&hold.owner, &hold.purpose)
}

/// Returns the session of the `lockkeeper` command under which this process runs. The ID is read
/// from `LOCKKEEPER_SESSION`, so the session may already have ended.
pub(crate) fn enclosing_session() -> Option<SessionId> {
    env::var("LOCKKEEPER_SESSION").ok()?.parse().ok()
}

/// Returns whether `hold` belongs to the `lockkeeper` command under which this process runs.
pub(crate) fn is_held_by_enclosing_command(hold: &Hold) -> bool {
    enclosing_session() == Some(hold.session)
}

/// The description of a holder that is the `lockkeeper` command under which this process runs. Such
/// a holder normally keeps its lock until this process exits.
pub(crate) const ENCLOSING_COMMAND: &str = "the command that started this process";

/// Formats a waiter and its purpose.
pub(crate) fn describe_waiter(waiter: &Waiter) -> String {
    owner_for(&waiter.owner, &waiter.purpose)
}

/// Formats an owner. If `purpose` is not empty, it is shown instead of the session's purpose.
fn owner_for(owner: &Owner, purpose: &str) -> String {
    let mut owner = owner.clone();
    if !purpose.is_empty() {
        purpose.clone_into(&mut owner.purpose);
    }
    owner.to_string()
}

/// Returns a user's name as `id -un` prints it, or a string such as `uid 4711` if the user has no
/// name.
pub(crate) fn user_name(id: u32) -> String {
    let user = User::from_uid(Uid::from_raw(id)).ok().flatten();
    user.map_or_else(|| format!("uid {id}"), |user| user.name)
}

/// Returns the name of a process's effective user.
pub(crate) fn user_of(process: Pid) -> String {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:")).unwrap_or_default();
    let effective = ids.split_whitespace().nth(1).and_then(|id| id.parse().ok());
    effective.map_or_else(|| "another user".to_owned(), user_name)
}

/// Formats a lock mode as `exclusive`, `shared` or a permit count such as `2 of 5`.
pub(crate) fn mode(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "exclusive".to_owned(),
        Mode::Shared => "shared".to_owned(),
        // Only the clients of a ZooKeeper semaphore know its total number of permits.
        Mode::Permits { take, of: 0 } => count(take.into(), "permit"),
        Mode::Permits { take, of } => format!("{take} of {of}"),
    }
}

/// Formats a session ID. ZooKeeper sessions have a `0x` prefix, as in ZooKeeper's own tools.
pub(crate) fn session(id: SessionId, znode: Option<&str>) -> String {
    if znode.is_some() { format!("0x{:x}", id.0) } else { id.to_string() }
}

/// Formats an elapsed time: `0:41`, `3:10`, `1:02:03`, `2d 3:04:05`.
pub(crate) fn clock(duration: Duration) -> String {
    let all = duration.as_secs();
    let (seconds, minutes, hours) = (all % 60, all / 60 % 60, all / 3_600 % 24);
    match (all / 86_400, hours) {
        (0, 0) => format!("{minutes}:{seconds:02}"),
        (0, _) => format!("{hours}:{minutes:02}:{seconds:02}"),
        (days, _) => format!("{days}d {hours}:{minutes:02}:{seconds:02}"),
    }
}

/// Formats a short duration: `40 ms`, `0.4 s`, `3 s`, `14 s`.
pub(crate) fn seconds(duration: Duration) -> String {
    let ms = duration.as_millis();
    if ms < 100 && ms > 0 {
        format!("{ms} ms")
    } else if ms >= 10_000 || ms.is_multiple_of(1_000) {
        format!("{} s", duration.as_secs())
    } else {
        format!("{:.1} s", duration.as_secs_f64())
    }
}

/// Formats a wall-clock time in the same way as [`local_time`].
pub(crate) fn time(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    local_time(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Formats a duration in the syntax that command-line options accept: `400d`, `1h30m`, `200ms`.
pub(crate) fn duration(duration: Duration) -> String {
    let (seconds, ms) = (duration.as_secs(), u64::from(duration.subsec_millis()));
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3_600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
        (ms, "ms"),
    ];
    let nonzero = parts.iter().filter(|(number, _)| *number > 0);
    let text: String = nonzero.map(|(number, unit)| format!("{number}{unit}")).collect();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// Rounds a duration down to whole seconds, or to whole milliseconds if it is under 1 s.
pub(crate) fn rounded(duration: Duration) -> Duration {
    let whole = Duration::from_secs(duration.as_secs());
    if whole.is_zero() {
        Duration::from_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    } else {
        whole
    }
}

/// Formats a Unix timestamp in milliseconds as RFC 3339 in UTC.
pub(crate) fn rfc3339(unix_ms: u64) -> String {
    timestamp(unix_ms).to_string()
}

/// Returns the current system time as RFC 3339 in UTC.
pub(crate) fn now_rfc3339() -> String {
    format!("{:.3}", Timestamp::now())
}

/// Returns the current system time in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Formats a time as RFC 3339 in UTC, without fractions of a second.
pub(crate) fn utc_seconds(time: SystemTime) -> String {
    format!("{:.0}", Timestamp::try_from(time).unwrap_or(Timestamp::MAX))
}

/// Formats a Unix timestamp in milliseconds in the local time zone, such as `14:02:11`. The date is
/// included unless it is today.
pub(crate) fn local_time(unix_ms: u64) -> String {
    let zone = TimeZone::system();
    let time = timestamp(unix_ms).to_zoned(zone.clone());
    let today = Zoned::new(Timestamp::now(), zone).date();
    let form = if time.date() == today { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" };
    time.strftime(form).to_string()
}

fn timestamp(unix_ms: u64) -> Timestamp {
    let ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(ms).unwrap_or(Timestamp::MAX)
}

/// Formats a count with a singular or plural noun: `1 lock`, `2 locks`.
pub(crate) fn count(number: u64, one: &str) -> String {
    if number == 1 { format!("1 {one}") } else { format!("{number} {one}s") }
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
    fn durations_are_formatted_in_clock_notation_and_in_seconds() {
        let text = |s| clock(Duration::from_secs(s));
        assert_eq!([text(41), text(190), text(3_723)], ["0:41", "3:10", "1:02:03"]);
        assert_eq!(text(2 * 86_400 + 61), "2d 0:01:01");
        let text = |ms| seconds(Duration::from_millis(ms));
        assert_eq!([text(8_940), text(14_400), text(3_000)], ["8.9 s", "14 s", "3 s"]);
        assert_eq!([text(0), text(7), text(430)], ["0 s", "7 ms", "0.4 s"]);
    }

    #[test]
    fn formatted_durations_round_trip_through_option_parser() {
        for text in ["400d", "1d", "14d23h59m", "1h30m", "30s", "1s500ms", "200ms", "0s"] {
            assert_eq!(duration(crate::args::duration(text).unwrap()), text);
        }
        assert_eq!(duration(Duration::from_secs(90)), "1m30s");
    }

    #[test]
    fn timestamps_format_as_rfc_3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_500), "1970-01-01T00:00:01.5Z");
    }
}
