//! Parsers for option values.

use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime, civil};
use lockkeeper_api::Time;
use lockkeeper_wire::HostPort;
use rustix::process::Signal;

/// Parses a duration. Every value except zero needs a unit.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    if text.parse::<f64>().is_ok_and(|number| number != 0.0) {
        return Err(format!("a duration needs a unit: did you mean {text}s?"));
    }
    humantime::parse_duration(text)
        .map_err(|error| format!("{error}; durations look like 200ms, 30s, 5m, 1h30m"))
}

/// Parses a duration, or `forever`.
pub(super) fn retention(text: &str) -> Result<Duration, String> {
    if text.eq_ignore_ascii_case("forever") { Ok(Duration::MAX) } else { duration(text) }
}

/// Parses a minute or a second in the past. Returns its first and last millisecond.
pub(super) fn past_time(text: &str) -> Result<(u64, u64), String> {
    past_time_before(text.trim(), &ZonedDateTime::now())
}

fn past_time_before(text: &str, now: &ZonedDateTime) -> Result<(u64, u64), String> {
    let local = |time: civil::DateTime| {
        time.to_zoned_datetime(now.time_zone().clone()).map(|it| it.timestamp())
    };
    // People omit the leading zero of an hour.
    let padded = if text.find(':') == Some(1) { format!("0{text}") } else { text.to_owned() };
    let start = text.parse::<Timestamp>().or_else(|_| local(text.parse()?)).ok();
    // The parser of a time without a date would discard an offset.
    let time = padded.parse().ok().filter(|_| !padded.contains(['+', '-', '[']));
    let start = start.or_else(|| latest_occurrence(time?, now)).filter(|_| text.contains(':'));
    let start = start.ok_or("expected a time such as 03:00, 03:00:15 or \"2026-01-31 03:00\"")?;
    if start > now.timestamp() {
        return Err("the time is in the future".to_owned());
    }
    let has_seconds = text.split(['+', '-']).any(|part| part.matches(':').count() == 2);
    let Time(start) = start.into();
    Ok((start, start + if has_seconds { 999 } else { 59_999 }))
}

/// Returns the latest moment up to `now` at which local clocks showed `time`.
fn latest_occurrence(time: civil::Time, now: &ZonedDateTime) -> Option<Timestamp> {
    let on = |date: civil::Date| {
        let moments = now.time_zone().to_ambiguous_timestamp(date.to_datetime(time));
        [moments.later(), moments.compatible()]
    };
    let all = [now.date(), now.date().yesterday().ok()?].into_iter().flat_map(on);
    all.flatten().find(|moment| *moment <= now.timestamp())
}

/// The value of `--ttl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ttl {
    Fixed(Duration),
    /// Derived from the servers' response time.
    Auto,
}

pub(super) fn ttl(text: &str) -> Result<Ttl, String> {
    if text == "auto" { Ok(Ttl::Auto) } else { duration(text).map(Ttl::Fixed) }
}

/// Parses a signal number, or a name with or without `SIG`.
pub(super) fn signal(text: &str) -> Result<Signal, String> {
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let by_name = match name {
        "HUP" => Some(Signal::HUP),
        "INT" => Some(Signal::INT),
        "QUIT" => Some(Signal::QUIT),
        "TERM" => Some(Signal::TERM),
        "KILL" => Some(Signal::KILL),
        "USR1" => Some(Signal::USR1),
        "USR2" => Some(Signal::USR2),
        "ABRT" => Some(Signal::ABORT),
        _ => name.parse().ok().and_then(Signal::from_named_raw),
    };
    by_name.ok_or_else(|| "expected one of HUP, INT, QUIT, TERM, KILL, USR1, USR2, ABRT".to_owned())
}

/// The action to take when the lock is lost while the command is running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OnLost {
    /// Stop the command before the session expires.
    Kill,
    /// Print a warning and let the command continue.
    Warn,
    /// Run this shell command instead of sending the stop signal. Remaining processes are still
    /// killed before the session expires.
    Exec(String),
}

pub(super) fn on_lost(text: &str) -> Result<OnLost, String> {
    match text.split_once(':') {
        None if text == "kill" => Ok(OnLost::Kill),
        None if text == "warn" => Ok(OnLost::Warn),
        Some(("exec", command)) if !command.trim().is_empty() => {
            Ok(OnLost::Exec(command.to_owned()))
        }
        _ => Err("expected kill, warn or exec:CMD".to_owned()),
    }
}

/// Parses a cluster member in the form `ID=HOST:PORT`.
pub(super) fn member(text: &str) -> Result<(u64, String), String> {
    let form = || format!("{text:?} is not of the form ID=HOST:PORT, as in 2=10.0.0.2:2380");
    let (id, address) = text.split_once('=').ok_or_else(form)?;
    let id = id.parse().map_err(|_| form())?;
    if id == 0 {
        return Err(format!("{text:?} has the ID 0, but server IDs start at 1"));
    }
    HostPort::parse(address).ok_or_else(form)?;
    Ok((id, address.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_without_unit_suggests_seconds() {
        assert_eq!(duration("30"), Err("a duration needs a unit: did you mean 30s?".to_owned()));
        assert_eq!(duration("1.5"), Err("a duration needs a unit: did you mean 1.5s?".to_owned()));
        assert!(duration("soon").unwrap_err().contains("durations look like"));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5_400)));
        assert_eq!(duration("200ms"), Ok(Duration::from_millis(200)));
    }

    #[test]
    fn repeated_hour_selects_its_latest_occurrence_and_an_offset_needs_a_date() {
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let parsed = |text, now: &str| {
            let now = now.parse::<Timestamp>().unwrap().to_zoned_datetime(zone.clone());
            past_time_before(text, &now).map(|(from, _)| Time(from).to_string())
        };
        assert_eq!(parsed("02:30", "2027-10-31T01:00:00Z").unwrap(), "2027-10-31T00:30:00Z");
        assert_eq!(parsed("02:30", "2027-10-31T02:00:00Z").unwrap(), "2027-10-31T01:30:00Z");
        assert!(parsed("00:17+01:00", "2027-10-31T02:00:00Z").is_err());
    }

    #[test]
    fn time_without_a_date_is_its_latest_local_occurrence() {
        let now = "2026-01-31T04:00:00+01:00[+01:00]".parse().unwrap();
        let parsed = |text| {
            past_time_before(text, &now).map(|(from, to)| (Time(from).to_string(), to - from))
        };
        for (text, start, ms) in [
            ("03:00", "2026-01-31T02:00:00Z", 59_999),
            ("3:00:15", "2026-01-31T02:00:15Z", 999),
            ("23:30", "2026-01-30T22:30:00Z", 59_999),
            ("2026-01-02 03:00", "2026-01-02T02:00:00Z", 59_999),
            ("2026-01-02T03:00-05:00", "2026-01-02T08:00:00Z", 59_999),
            ("2026-01-02T03:00:07Z", "2026-01-02T03:00:07Z", 999),
        ] {
            assert_eq!(parsed(text), Ok((start.to_owned(), ms)), "{text}");
        }
        for wrong in ["", "3", "2026-01-02", "25:00", "night", "2027-01-01 00:00"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn signal_parses_names_and_numbers() {
        for text in ["TERM", "sigterm", "15"] {
            assert_eq!(signal(text), Ok(Signal::TERM), "{text}");
        }
        assert!(signal("LOUD").is_err());
        assert!(signal("0").is_err());
    }

    #[test]
    fn member_requires_id_host_and_port() {
        assert_eq!(member("2=10.0.0.2:2380"), Ok((2, "10.0.0.2:2380".to_owned())));
        assert_eq!(member("3=[::1]:2380"), Ok((3, "[::1]:2380".to_owned())));
        for wrong in ["2", "0=a:1", "x=a:1", "2=a", "2=:1", "2=a:b", "2=a:70000"] {
            assert!(member(wrong).is_err(), "{wrong}");
        }
    }
}
