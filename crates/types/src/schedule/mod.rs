//! Calendar schedules in crontab or systemd syntax, and the scheduled times that they describe.
//!
//! Servers search for times on behalf of their clients, so every search is bounded for any input.
//! It expands at most a week at a time, and stops when it has found the times that it needs.

mod call;
mod cron_tz;
mod fields;
mod on_calendar;
mod spring;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::civil::Date;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{Span, Timestamp};
use lockkeeper_wire::native;

pub use self::call::{Call, Warning, utc};
pub use self::cron_tz::{cron_tz_conflict, require_certain_zone, with_tz_conflict};
pub use self::fields::Dialect;
use self::fields::{Fields, split_prefixes};
pub use self::spring::SpringSchedule;
use crate::error::Error;
use crate::once::{earliest_ms, millis};

/// The maximum length of an expression, in bytes.
const EXPRESSION_BYTES_MAX: usize = 400;

/// The maximum length of a zone's name, in bytes.
const ZONE_BYTES_MAX: usize = 112;

/// The zone name that is stored if the system's zone has no name.
const UNNAMED_ZONE: &str = "local";

/// How far from a given day scheduled times are searched. A leap day falls on a given weekday only
/// every 28 to 40 years, and three later times are needed.
const SEARCH_MS_MAX: u64 = DAY_MS << 16;

/// Two schedules are equivalent if they agree for this many weeks, or on [`COMPARED_MAX`] times.
const COMPARED_WEEKS: u64 = 58;
const COMPARED_MAX: usize = 20_000;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;

/// A calendar schedule with a time zone, for `OnceRequest::schedule`.
///
/// The syntax is that of crontab(5): five fields, or a name such as `@daily`. If both day fields
/// are restricted, a day matches if either field does. `L` is the last day of the month, `5L` its
/// last Friday and `fri#1` its first. A single second may precede the five fields.
///
/// At a daylight saving change, a fixed time that does not exist becomes the first instant after
/// the gap, and a fixed time that is repeated means its first occurrence. If the minute or the hour
/// starts with `*`, the schedule follows the clock, so it also matches in the repeated hour.
///
/// An expression that starts with `kubernetes:` follows the [rules of a CronJob](Dialect) instead.
/// After `systemd:`, it is the `OnCalendar=` expression of a [timer](Dialect::Systemd).
///
/// ```
/// # use lockkeeper_types::schedule::Schedule;
/// # use std::time::{Duration, SystemTime};
/// let nightly = Schedule::in_zone("0 3 * * *", "UTC")?;
/// let noon = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000 * 86_400 + 12 * 3_600);
/// assert_eq!(nightly.time_of(noon)?, noon - Duration::from_secs(9 * 3_600));
/// # Ok::<(), lockkeeper_types::error::Error>(())
/// ```
#[derive(Clone)]
pub struct Schedule {
    expression: String,
    zone_name: String,
    zone: TimeZone,
    fields: Arc<Fields>,
    start_delay: Duration,
    is_self_repairing: bool,
    /// Describes how `CRON_TZ` contradicts the default zone, if it does.
    zone_conflict: Option<Arc<str>>,
}

impl Schedule {
    /// Parses a schedule in the system's time zone, which comes from `TZ` or `/etc/localtime`.
    ///
    /// Only some schedulers obey `CRON_TZ`. If that variable names a zone that is unknown or gives
    /// the schedule different times, a call that starts at a scheduled time logs a warning. Any
    /// other request fails with [`Error::Config`]. Use [`Schedule::in_zone`] in that case.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the expression is invalid or never matches, or if `TZ` is invalid.
    pub fn new(expression: &str) -> Result<Self, Error> {
        if let (_, Some(zone), _) = split_prefixes(expression) {
            return Self::in_zone(expression, zone);
        }
        let variable = std::env::var("TZ").ok().filter(|name| !name.is_empty());
        let zone = match (TimeZone::try_system(), &variable) {
            (Ok(zone), _) => zone,
            (Err(_), Some(name)) => zone_named(name.trim_start_matches(':'))?,
            // The C library, and therefore cron, uses UTC if no zone is configured.
            (Err(_), None) => TimeZone::UTC,
        };
        let variable = variable.filter(|name| zone_named(name).is_ok());
        let name = zone.iana_name().or(variable.as_deref()).unwrap_or(UNNAMED_ZONE).to_owned();
        let schedule = Self::with_zone(expression, name, zone)?;
        let Some(value) = std::env::var_os("CRON_TZ") else { return Ok(schedule) };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Ok(schedule.with_cron_tz(&value.to_string_lossy(), millis(now)))
    }

    /// Parses a schedule in the given time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the expression is invalid or never matches, if the zone is unknown, or
    /// if the expression names another zone.
    pub fn in_zone(expression: &str, zone: &str) -> Result<Self, Error> {
        let name = zone.trim();
        let zone = zone_named(name)?;
        if let (_, Some(own), _) = split_prefixes(expression)
            && !own.eq_ignore_ascii_case(name)
        {
            let what = format!("the schedule names the zone {own:?}, but {name:?} was specified");
            return Err(Error::Config(what));
        }
        Self::with_zone(expression, zone.iana_name().unwrap_or(name).to_owned(), zone)
    }

    fn with_zone(expression: &str, zone_name: String, zone: TimeZone) -> Result<Self, Error> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            let what = format!("a schedule can be at most {EXPRESSION_BYTES_MAX} bytes");
            return Err(Error::Config(what));
        }
        let (named, _, text) = split_prefixes(expression);
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let fields = Fields::parse(&text, named)
            .map_err(|why| Error::Config(format!("invalid schedule {text:?}: {why}")))?;
        let expression = match named {
            Some(Dialect::Cron) | None => text,
            Some(dialect) => format!("{dialect}: {text}"),
        };
        let (fields, start_delay) = (Arc::new(fields), Duration::ZERO);
        Ok(Self {
            expression,
            zone_name,
            zone,
            fields,
            start_delay,
            is_self_repairing: false,
            zone_conflict: None,
        })
    }

    /// Declares that the scheduler starts each call up to `delay` after its scheduled time, for
    /// example after a random sleep. The job then becomes overdue that much later. The delay must
    /// end before the next scheduled time.
    #[must_use]
    pub const fn with_start_delay(mut self, delay: Duration) -> Self {
        self.start_delay = delay;
        self
    }

    /// Declares whether a completed run repairs all earlier times, as for a job that refreshes a
    /// cache or skips times on purpose. Otherwise, a failed or missed time is reported until it is
    /// repaired.
    #[must_use]
    pub const fn with_self_repair(mut self, is_self_repairing: bool) -> Self {
        self.is_self_repairing = is_self_repairing;
        self
    }

    /// Returns the declared start delay.
    #[must_use]
    pub const fn start_delay(&self) -> Duration {
        self.start_delay
    }

    /// Returns the expression, with the prefix `kubernetes:` or `systemd:` if it was given.
    #[must_use]
    pub fn expression(&self) -> &str {
        &self.expression
    }

    /// Returns the rules by which the times are computed.
    #[must_use]
    pub fn dialect(&self) -> Dialect {
        self.fields.dialect
    }

    /// Returns the same expression under the rules of another scheduler, if it is valid there.
    #[must_use]
    pub fn in_dialect(&self, dialect: Dialect) -> Option<Self> {
        let expression = format!("{dialect}: {}", split_prefixes(&self.expression).2);
        let other = Self::with_zone(&expression, self.zone_name.clone(), self.zone.clone());
        let Self { expression, fields, .. } = other.ok()?;
        Some(Self { expression, fields, ..self.clone() })
    }

    /// Returns the first scheduled time after `time`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the schedule has no times around `time`.
    pub fn time_after(&self, time: SystemTime) -> Result<SystemTime, Error> {
        let time_ms = millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let times = times_around(self, time_ms)?;
        let is_early = times.at_stamp_ms > time_ms;
        let next_ms = if is_early { times.at_stamp_ms } else { times.next_stamp_ms };
        Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(next_ms))
    }

    /// Returns the name of the time zone, or `local` if the system's zone has no name.
    #[must_use]
    pub fn zone(&self) -> &str {
        &self.zone_name
    }

    /// Returns the scheduled time that a call belongs to if it starts at `started`. This is the
    /// latest scheduled time at or before that moment. A call may start up to 30 s early, or 10% of
    /// the distance to the preceding scheduled time if that is less.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the schedule has no times around `started`.
    pub fn time_of(&self, started: SystemTime) -> Result<SystemTime, Error> {
        let since_epoch = started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let at_ms = times_around(self, millis(since_epoch))?.at_stamp_ms;
        Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(at_ms))
    }

    fn has_times_of(&self, other: &Self, from_ms: u64) -> bool {
        let next_ms = |it: &Self| times_around(it, from_ms).ok().map(|times| times.next_stamp_ms);
        let mut compared = 0;
        for start in (0..COMPARED_WEEKS).map(|week| from_ms.saturating_add(week * WEEK_MS)) {
            let end = start.saturating_add(WEEK_MS);
            let times = self.between(start, end);
            if times != other.between(start, end) {
                return false;
            }
            compared += times.len();
            if compared >= COMPARED_MAX {
                break;
            }
        }
        next_ms(self) == next_ms(other)
    }

    /// Returns the scheduled times from `start_ms` on, oldest first.
    fn times_from(&self, start_ms: u64) -> impl Iterator<Item = u64> {
        windows(u64::MAX - start_ms)
            .flat_map(move |(near, far)| self.between(start_ms + near, start_ms + far))
    }

    /// Returns the scheduled times from `start_ms` up to and including `end_ms`, newest first.
    fn times_until(&self, start_ms: u64, end_ms: u64) -> impl Iterator<Item = u64> {
        let windows = end_ms.checked_sub(start_ms).into_iter().flat_map(windows);
        windows.flat_map(move |(near, far)| {
            self.between(end_ms - far, end_ms - near).into_iter().rev()
        })
    }

    /// Returns the scheduled times from `start_ms` up to and including `end_ms`, in order. The
    /// cost grows with the period, so the period must not depend on a request.
    fn between(&self, start_ms: u64, end_ms: u64) -> Vec<u64> {
        // A change of the offset can move a time to a neighbouring day.
        let date_of = |ms: u64, days: i32| {
            let time = Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()?;
            self.zone.to_datetime(time).date().checked_add(Span::new().days(days)).ok()
        };
        let (Some(first), Some(last)) = (date_of(start_ms, -1), date_of(end_ms, 1)) else {
            return Vec::new();
        };
        let dates = std::iter::successors(Some(first), |date| date.tomorrow().ok());
        let dates =
            dates.take_while(|date| *date <= last).filter(|date| self.fields.matches(*date));
        // Servers examine every job often, so skip the hours that are clearly out of range.
        let may_overlap = |date: Date, hour: i8| {
            let ms = |minute| {
                let time =
                    self.zone.to_ambiguous_timestamp(date.at(hour, minute, self.fields.second, 0));
                u64::try_from(time.unambiguous().ok()?.as_millisecond()).ok()
            };
            ms(0).zip(ms(59)).is_none_or(|(first, last)| first <= end_ms && start_ms <= last)
        };
        let mut times = BTreeSet::new();
        for date in dates {
            for &hour in self.fields.hours.iter().filter(|hour| may_overlap(date, **hour)) {
                for &minute in &self.fields.minutes {
                    let instants = self.instants(date, hour, minute).into_iter().flatten();
                    times.extend(instants.filter_map(|it| u64::try_from(it.as_millisecond()).ok()));
                }
            }
        }
        times.range(start_ms..=end_ms).copied().collect()
    }

    /// Returns the instants at which the scheduler starts a job for a time on the wall clock.
    fn instants(&self, date: Date, hour: i8, minute: i8) -> [Option<Timestamp>; 2] {
        let time = date.at(hour, minute, self.fields.second, 0);
        match self.zone.to_ambiguous_timestamp(time).offset() {
            AmbiguousOffset::Unambiguous { offset } => [offset.to_timestamp(time).ok(), None],
            AmbiguousOffset::Fold { before, after } => [
                before.to_timestamp(time).ok(),
                after.to_timestamp(time).ok().filter(|_| self.fields.follows_clock),
            ],
            AmbiguousOffset::Gap { .. } if !self.fields.runs_after_gap() => [None, None],
            AmbiguousOffset::Gap { after, .. } => {
                let before_gap = after.to_timestamp(time).ok();
                let change = before_gap.and_then(|instant| self.zone.following(instant).next());
                [change.map(|change| change.timestamp()), None]
            }
        }
    }
}

/// Divides the distances from 0 to `distance_ms`, or to [`SEARCH_MS_MAX`] if that is less, into
/// inclusive ranges of at most a week. The first ones are short, for frequent schedules.
fn windows(distance_ms: u64) -> impl Iterator<Item = (u64, u64)> {
    let last_ms = distance_ms.min(SEARCH_MS_MAX);
    let next = |&(_, far): &(u64, u64)| Some((far + 1, far + WEEK_MS.min(8 * far)));
    std::iter::successors(Some((0, HOUR_MS)), next)
        .take_while(move |(near, _)| *near <= last_ms)
        .map(move |(near, far)| (near, far.min(last_ms)))
}

/// Returns the scheduled time of a call that started at `started_ms`, and its neighbours.
pub fn times_around(schedule: &Schedule, started_ms: u64) -> Result<native::Schedule, Error> {
    let mut times = last_times(schedule, (0, started_ms), 2);
    times.extend(schedule.times_from(started_ms.saturating_add(1)).take(3));
    if times.len() < 5 {
        let what = format!("the schedule {schedule} has no times around {}", utc(started_ms));
        return Err(Error::Config(what));
    }
    let times = &times[usize::from(started_ms >= earliest_ms(times[1], times[2]))..];
    Ok(native::Schedule {
        expression: schedule.expression.clone(),
        zone: schedule.zone_name.clone(),
        previous_stamp_ms: times[0],
        at_stamp_ms: times[1],
        next_stamp_ms: times[2],
        after_next_stamp_ms: times[3],
        start_delay_ms: millis(schedule.start_delay),
        self_repairing: schedule.is_self_repairing,
    })
}

/// Returns the first `count` scheduled times from `start_ms` to `end_ms`.
pub fn first_times(schedule: &Schedule, (start_ms, end_ms): (u64, u64), count: usize) -> Vec<u64> {
    let windows = end_ms.checked_sub(start_ms).into_iter().flat_map(windows);
    let times = windows.flat_map(|(near, far)| schedule.between(start_ms + near, start_ms + far));
    times.take(count).collect()
}

/// Returns the last `count` scheduled times from `start_ms` to `end_ms`, oldest first.
pub fn last_times(schedule: &Schedule, (start_ms, end_ms): (u64, u64), count: usize) -> Vec<u64> {
    let mut times: Vec<_> = schedule.times_until(start_ms, end_ms).take(count).collect();
    times.reverse();
    times
}

/// Returns whether a stored schedule has the same times as `schedule` from `from_ms` on. A zone
/// that this host does not know is assumed to be that schedule's zone. The servers detect a
/// wrong assumption from the scheduled times.
pub fn is_equivalent(schedule: &Schedule, expression: &str, zone: &str, from_ms: u64) -> bool {
    let zone = zone_named(zone).unwrap_or_else(|_| schedule.zone.clone());
    let other = Schedule::with_zone(expression, String::new(), zone);
    other.is_ok_and(|other| schedule.has_times_of(&other, from_ms))
}

/// Returns whether an expression names its own zone.
#[must_use]
pub fn names_zone(expression: &str) -> bool {
    split_prefixes(expression).1.is_some()
}

/// Looks up a zone by its IANA name, or parses a POSIX rule such as `CET-1CEST,M3.5.0,M10.5.0/3`.
fn zone_named(name: &str) -> Result<TimeZone, Error> {
    if name.len() > ZONE_BYTES_MAX {
        return Err(Error::Config(format!("a time zone can be at most {ZONE_BYTES_MAX} bytes")));
    }
    // In a POSIX rule, `UTC+2` means two hours behind UTC, which is rarely what users intend.
    let posix = || TimeZone::posix(name).ok().filter(|_| name.contains(','));
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    // Container images often have no time zone database.
    let utc = || ["UTC", "Etc/UTC"].contains(&name).then_some(TimeZone::UTC);
    zone.or_else(utc).or_else(posix).ok_or_else(|| unknown_zone(name))
}

fn unknown_zone(name: &str) -> Error {
    Error::Config(format!(
        "unknown time zone {name:?}: use a name such as Europe/Berlin or UTC, and check that the \
         tzdata package is installed"
    ))
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ({})", self.expression, self.zone_name.escape_debug())
    }
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Schedule({self})")
    }
}
