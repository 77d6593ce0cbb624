//! Formats names, durations and timestamps for display.

use std::borrow::Cow;
use std::env;
use std::fmt;
use std::time::{Duration, SystemTime};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use lockkeeper::views::{Hold, Owner, Waiter};
use lockkeeper::{Mode, SessionId};
use lockkeeper_api::text::timestamp;
pub(crate) use lockkeeper_api::text::{Printable, count, duration, is_printable, rfc3339, span};
use nix::unistd::{Uid, User};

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
#[cfg(linux)]
pub(crate) fn user_of(process: rustix::process::Pid) -> String {
    let user = crate::platform::proc::effective_user(process);
    user.map_or_else(|_| "another user".to_owned(), user_name)
}

/// Formats a lock mode as `exclusive`, `shared` or a permit count such as `2 of 5 permits`.
pub(crate) fn mode(mode: Mode) -> String {
    lockkeeper_api::LockMode::from(mode).to_string()
}

/// Formats a session ID. ZooKeeper sessions have a `0x` prefix, as in ZooKeeper's own tools.
pub(crate) fn session(id: SessionId, znode: Option<&str>) -> String {
    if znode.is_some() { format!("0x{:x}", id.0) } else { id.to_string() }
}

/// Formats a wall-clock time in the same way as [`local_time`].
pub(crate) fn time(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    local_time(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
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
    let time = timestamp(unix_ms).to_zoned_datetime(zone.clone());
    let today = ZonedDateTime::new(Timestamp::now(), zone).date();
    let form = if time.date() == today { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" };
    time.strftime(form).to_string()
}

/// Decodes a text file: UTF-8, or UTF-16 with a byte order mark. Returns `None` for anything else.
pub(crate) fn decode(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (!is_malformed).then_some(text)
}

/// Converts a Unix timestamp in milliseconds.
pub(crate) fn system_time(unix_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms)
}

/// Formats a scheduled time in its schedule's zone, such as `2027-01-12 03:00 CET`. The local time
/// zone is used if this host does not know `zone`.
pub(crate) fn scheduled_time(time: SystemTime, zone: &str) -> String {
    let time = Timestamp::try_from(time).unwrap_or(Timestamp::MAX);
    let time = time.to_zoned_datetime(self::zone(zone));
    let format = if time.second() == 0 { "%Y-%m-%d %H:%M %Z" } else { "%Y-%m-%d %H:%M:%S %Z" };
    time.strftime(format).to_string()
}

/// Looks up a schedule's zone, or returns the local time zone if this host does not know it.
pub(crate) fn zone(name: &str) -> TimeZone {
    TimeZone::get(name).or_else(|_| TimeZone::posix(name)).unwrap_or_else(|_| TimeZone::system())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_durations_round_trip_through_option_parser() {
        for text in ["400d", "1d", "14d23h59m", "1h30m", "30s", "1s500ms", "200ms", "0s"] {
            assert_eq!(duration(crate::args::duration(text).unwrap()), text);
        }
        assert_eq!(duration(Duration::from_secs(90)), "1m30s");
    }
}
