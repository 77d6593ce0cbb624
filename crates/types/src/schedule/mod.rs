//! Calendar schedules in crontab syntax, and the scheduled times that they describe.
//!
//! `croner` parses the fields. Its rules for combining the two day fields and for daylight saving
//! changes differ from those of Debian's cron, so this module applies both itself.

mod cron_tz;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use croner::CronComponent;
use croner::parser::{CronParser, Seconds, Year};
use jiff::civil::Date;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{Span, Timestamp};
use lockkeeper_wire::native;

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
const SEARCH_DAYS_MAX: i32 = 1 << 16;

/// Two schedules are equivalent if they agree for this many weeks, or on [`COMPARED_MAX`] times.
const COMPARED_WEEKS: u64 = 58;
const COMPARED_MAX: usize = 20_000;

const DAY_MS: u64 = 86_400_000;

/// A calendar schedule with a time zone, for `OnceRequest::schedule`.
///
/// The syntax is that of crontab(5): five fields, or a name such as `@daily`. If both day fields
/// are restricted, a day matches if either field does.
///
/// At a daylight saving change, a fixed time that does not exist becomes the first instant after
/// the gap, and a fixed time that is repeated means its first occurrence. If the minute or the hour
/// starts with `*`, the schedule follows the clock, so it also matches in the repeated hour.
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
}

/// The values that each field of an expression matches.
struct Fields {
    minutes: Vec<i8>,
    hours: Vec<i8>,
    days: Vec<i8>,
    months: Vec<i8>,
    weekdays: Vec<i8>,
    /// Whether a day must match both day fields, because one of them starts with `*`.
    needs_both_days: bool,
    /// Whether the minute or the hour starts with `*`.
    follows_clock: bool,
}

impl Schedule {
    /// Parses a schedule in the system's time zone, which comes from `TZ` or `/etc/localtime`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the expression is invalid or never matches, if `TZ` is invalid, or if
    /// `CRON_TZ` names a zone that is unknown or gives the schedule different times. Only some
    /// schedulers obey `CRON_TZ`, so use [`Schedule::in_zone`] in that case.
    pub fn new(expression: &str) -> Result<Self, Error> {
        let variable = std::env::var("TZ").ok().filter(|name| !name.is_empty());
        let zone = match (TimeZone::try_system(), &variable) {
            (Ok(zone), _) => zone,
            (Err(_), Some(name)) => return Err(unknown_zone(name)),
            // The C library, and therefore cron, uses UTC if no zone is configured.
            (Err(_), None) => TimeZone::UTC,
        };
        let variable = variable.filter(|name| zone_named(name).is_ok());
        let name = zone.iana_name().or(variable.as_deref()).unwrap_or(UNNAMED_ZONE).to_owned();
        let schedule = Self::with_zone(expression, name, zone)?;
        if let Some(value) = std::env::var_os("CRON_TZ") {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            schedule.check_cron_tz(&value.to_string_lossy(), millis(now))?;
        }
        Ok(schedule)
    }

    /// Parses a schedule in the given time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the expression is invalid or never matches, or if the zone is unknown.
    pub fn in_zone(expression: &str, zone: &str) -> Result<Self, Error> {
        let name = zone.trim();
        let zone = zone_named(name)?;
        Self::with_zone(expression, zone.iana_name().unwrap_or(name).to_owned(), zone)
    }

    fn with_zone(expression: &str, zone_name: String, zone: TimeZone) -> Result<Self, Error> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            let what = format!("a schedule can be at most {EXPRESSION_BYTES_MAX} bytes");
            return Err(Error::Config(what));
        }
        let expression = expression.split_whitespace().collect::<Vec<_>>().join(" ");
        let fields = Fields::parse(&expression)
            .map_err(|why| Error::Config(format!("invalid schedule {expression:?}: {why}")))?;
        Ok(Self { expression, zone_name, zone, fields: Arc::new(fields) })
    }

    /// Returns the schedule in crontab syntax.
    #[must_use]
    pub fn expression(&self) -> &str {
        &self.expression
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
        for start in (0..COMPARED_WEEKS).map(|week| from_ms.saturating_add(week * 7 * DAY_MS)) {
            let end = start.saturating_add(7 * DAY_MS);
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

    /// Returns the scheduled times from `start_ms` up to and including `end_ms`, in order.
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
        let mut times = BTreeSet::new();
        for date in dates {
            for &hour in &self.fields.hours {
                for &minute in &self.fields.minutes {
                    let instants = self.instants(date, hour, minute).into_iter().flatten();
                    times.extend(instants.filter_map(|it| u64::try_from(it.as_millisecond()).ok()));
                }
            }
        }
        times.range(start_ms..=end_ms).copied().collect()
    }

    /// Returns the instants at which cron starts a job for a time on the wall clock.
    fn instants(&self, date: Date, hour: i8, minute: i8) -> [Option<Timestamp>; 2] {
        let time = date.at(hour, minute, 0, 0);
        match self.zone.to_ambiguous_timestamp(time).offset() {
            AmbiguousOffset::Unambiguous { offset } => [offset.to_timestamp(time).ok(), None],
            AmbiguousOffset::Fold { before, after } => [
                before.to_timestamp(time).ok(),
                after.to_timestamp(time).ok().filter(|_| self.fields.follows_clock),
            ],
            AmbiguousOffset::Gap { .. } if self.fields.follows_clock => [None, None],
            AmbiguousOffset::Gap { after, .. } => {
                let before_gap = after.to_timestamp(time).ok();
                let change = before_gap.and_then(|instant| self.zone.following(instant).next());
                [change.map(|change| change.timestamp()), None]
            }
        }
    }
}

/// Returns the scheduled time of a call that started at `started_ms`, and its neighbours.
pub fn times_around(schedule: &Schedule, started_ms: u64) -> Result<native::Schedule, Error> {
    for days in (0..=SEARCH_DAYS_MAX.ilog2()).map(|power| DAY_MS << power) {
        let times =
            schedule.between(started_ms.saturating_sub(days), started_ms.saturating_add(days));
        let later = times.partition_point(|time| *time <= started_ms);
        let Some(times) = later.checked_sub(2).and_then(|first| times.get(first..later + 3)) else {
            continue;
        };
        let times = &times[usize::from(started_ms >= earliest_ms(times[1], times[2]))..];
        return Ok(native::Schedule {
            expression: schedule.expression.clone(),
            zone: schedule.zone_name.clone(),
            previous_stamp_ms: times[0],
            at_stamp_ms: times[1],
            next_stamp_ms: times[2],
            after_next_stamp_ms: times[3],
        });
    }
    Err(Error::Config(format!("the schedule {schedule} has no times around the current date")))
}

/// Returns whether a stored schedule has the same times as `schedule` from `from_ms` on. A zone
/// that this host does not know is assumed to be that schedule's zone. The servers detect a
/// wrong assumption from the scheduled times.
pub fn is_equivalent(schedule: &Schedule, expression: &str, zone: &str, from_ms: u64) -> bool {
    let zone = zone_named(zone).unwrap_or_else(|_| schedule.zone.clone());
    let other = Schedule::with_zone(expression, String::new(), zone);
    other.is_ok_and(|other| schedule.has_times_of(&other, from_ms))
}

/// Describes the first field that is invalid on its own, because the parser's errors name no field.
fn invalid_field(parser: &CronParser, expression: &str) -> Option<String> {
    let kinds = [
        ("minute", "0-59"),
        ("hour", "0-23"),
        ("day of month", "1-31"),
        ("month", "1-12"),
        ("day of week", "0-7"),
    ];
    expression.split(' ').zip(kinds).enumerate().find_map(|(index, (field, (name, range)))| {
        let mut alone = ["*"; 5];
        alone[index] = field;
        parser.parse(&alone.join(" ")).err()?;
        Some(format!(
            "the {name} field ({range}) is {field:?}: use *, values in that range, ascending \
             ranges such as 1-5, or steps such as */2 and 1-5/2"
        ))
    })
}

impl Fields {
    fn parse(expression: &str) -> Result<Self, String> {
        let count = expression.split(' ').count();
        if count != 5 && !(count == 1 && expression.starts_with('@')) {
            return Err("expected five fields (minute, hour, day of month, month, day of week), \
                        or a name such as @daily"
                .to_owned());
        }
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        let parser = parser.build();
        let pattern = match parser.parse(expression) {
            Ok(cron) => cron.pattern,
            Err(_) if count == 1 => {
                return Err(
                    "the names are @hourly, @daily, @midnight, @weekly, @monthly, @yearly \
                            and @annually"
                        .to_owned(),
                );
            }
            Err(error) => {
                return Err(invalid_field(&parser, expression).unwrap_or_else(|| error.to_string()));
            }
        };
        // The parser has replaced all names with numbers.
        let text = pattern.as_str();
        if let Some(other) = text.chars().find(|c| !c.is_ascii_digit() && !" *,-/".contains(*c)) {
            return Err(format!("cron does not support {other:?}"));
        }
        let is_star = |index| text.split(' ').nth(index).is_some_and(|it| it.starts_with('*'));
        let values = |field: &CronComponent| -> Vec<i8> {
            field.values().into_iter().filter_map(|value| i8::try_from(value).ok()).collect()
        };
        let fields = Self {
            minutes: values(&pattern.minutes),
            hours: values(&pattern.hours),
            days: values(&pattern.days),
            months: values(&pattern.months),
            weekdays: values(&pattern.days_of_week),
            needs_both_days: is_star(2) || is_star(4),
            follows_clock: is_star(0) || is_star(1),
        };
        let exists =
            |month: &i8| fields.days.iter().any(|day| Date::new(2000, *month, *day).is_ok());
        if fields.needs_both_days && !fields.months.iter().any(exists) {
            return Err("none of its months has such a day".to_owned());
        }
        Ok(fields)
    }

    fn matches(&self, date: Date) -> bool {
        let is_day = self.days.contains(&date.day());
        let is_weekday = self.weekdays.contains(&date.weekday().to_sunday_zero_offset());
        self.months.contains(&date.month())
            && if self.needs_both_days { is_day && is_weekday } else { is_day || is_weekday }
    }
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
