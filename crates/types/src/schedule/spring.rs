//! Evaluates the expressions that the Spring starter stores when they have no crontab form.
//!
//! Only the application runs such a job. Other hosts need its times for the bounds of a pause. The
//! test vectors are also checked against Spring's `CronExpression`.

use std::sync::Arc;
use std::time::Duration;

use jiff::civil::{Date, Weekday};
use lockkeeper_jobs::{ScheduledTimes, Stamp};

use super::fields::{Days, Dialect, Fields};
use super::{EXPRESSION_BYTES_MAX, Schedule, zone_named};

const MONTHS: [&str; 12] =
    ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: [&str; 7] = ["MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN"];

/// A stored Spring expression with its zone.
pub struct SpringSchedule {
    /// The starts of the matching minutes.
    minutes: Schedule,
    /// The times within each of those minutes, in ascending order.
    offsets_ms: Vec<u64>,
}

impl SpringSchedule {
    /// Parses a label such as `spring: */10 * 9-17 * * *`. Returns `None` for any other label, or
    /// if this host lacks the zone.
    #[must_use]
    pub fn parse(label: &str, zone: &str) -> Option<Self> {
        let text = label.strip_prefix("spring: ").filter(|it| it.len() <= EXPRESSION_BYTES_MAX)?;
        let [seconds, minutes, hours, days, months, weekdays] =
            text.split(' ').collect::<Vec<_>>()[..]
        else {
            return None;
        };

        let days = SpringDays {
            days: rules(days, day_rule)?,
            weekdays: rules(&with_numbers(weekdays, &WEEKDAYS), weekday_rule)?,
        };
        let fields = Fields {
            // Both omit a time that a clock change skips, and match a repeated time twice.
            dialect: Dialect::Kubernetes,
            follows_clock: true,
            second: 0,
            minutes: values(minutes, 0, 59)?,
            hours: values(hours, 0, 23)?,
            months: values(&with_numbers(months, &MONTHS), 1, 12)?,
            days: Days::Spring(days),
        };
        let minutes = Schedule {
            expression: label.to_owned(),
            zone_name: zone.to_owned(),
            zone: zone_named(zone).ok()?,
            fields: Arc::new(fields),
            start_delay: Duration::ZERO,
            is_self_repairing: false,
            zone_conflict: None,
        };

        let to_ms = |second: i8| u64::from(second.unsigned_abs()) * 1_000;
        Some(Self { minutes, offsets_ms: values(seconds, 0, 59)?.into_iter().map(to_ms).collect() })
    }

    /// Returns the last time up to and including `end_ms`, with its neighbours.
    #[must_use]
    pub fn times_until(&self, end_ms: u64) -> Option<ScheduledTimes> {
        let times_in = |minute_ms: u64| self.offsets_ms.iter().map(move |ms| minute_ms + ms);
        let earlier = self.minutes.times_until(0, end_ms).flat_map(|it| times_in(it).rev());
        let mut earlier = earlier.filter(|ms| *ms <= end_ms).map(Stamp);
        let later = self.minutes.times_from(end_ms.saturating_sub(60_000)).flat_map(times_in);
        let mut later = later.filter(|ms| *ms > end_ms).map(Stamp);

        Some(ScheduledTimes {
            at: earlier.next()?,
            previous: earlier.next()?,
            next: later.next()?,
            after_next: later.next()?,
        })
    }
}

/// The days that an expression matches. Unlike in a crontab, both lists always apply.
pub(super) struct SpringDays {
    days: Vec<DayRule>,
    weekdays: Vec<DayRule>,
}

impl SpringDays {
    pub(super) fn matches(&self, date: Date) -> bool {
        [&self.days, &self.weekdays].iter().all(|rules| rules.iter().any(|it| it.matches(date)))
    }
}

/// One list entry of a day field. Sunday is both weekday 0 and weekday 7.
enum DayRule {
    Days(Vec<i8>),
    /// `L`, or `L-3` for this many days earlier.
    BeforeLastDay(i8),
    /// `15W`: the day from Monday to Friday that is nearest to this one.
    WorkdayNear(i8),
    /// `LW`.
    LastWorkday,
    Weekdays(Vec<i8>),
    /// `5L`.
    LastWeekday(i8),
    /// `5#1`: the weekday, and its number in the month.
    NthWeekday(i8, i8),
}

impl DayRule {
    fn matches(&self, date: Date) -> bool {
        let is_weekday = |number: &i8| number % 7 == date.weekday().to_sunday_zero_offset();
        let day = date.day();
        let days_left = date.days_in_month() - day;

        match *self {
            Self::Days(ref days) => days.contains(&day),
            Self::BeforeLastDay(count) => days_left == count,
            Self::WorkdayNear(near) => match date.weekday() {
                Weekday::Saturday | Weekday::Sunday => false,
                Weekday::Friday => day == near || (day + 1 == near && days_left > 0),
                Weekday::Monday => day == near || day - 1 == near || (near, day) == (1, 3),
                _ => day == near,
            },
            Self::LastWorkday => match date.weekday() {
                Weekday::Saturday | Weekday::Sunday => false,
                Weekday::Friday => days_left <= 2,
                _ => days_left == 0,
            },
            Self::Weekdays(ref numbers) => numbers.iter().any(is_weekday),
            Self::LastWeekday(number) => is_weekday(&number) && days_left < 7,
            Self::NthWeekday(number, nth) => is_weekday(&number) && (day + 6) / 7 == nth,
        }
    }
}

fn rules(field: &str, rule: fn(&str) -> Option<DayRule>) -> Option<Vec<DayRule>> {
    field.replace('?', "*").split(',').map(rule).collect()
}

fn day_rule(entry: &str) -> Option<DayRule> {
    if let Some(count) = entry.strip_prefix("L-") {
        return count.parse().ok().map(DayRule::BeforeLastDay);
    }
    match (entry, entry.strip_suffix('W')) {
        ("L", _) => Some(DayRule::BeforeLastDay(0)),
        ("LW", _) => Some(DayRule::LastWorkday),
        (_, Some(day)) => day.parse().ok().map(DayRule::WorkdayNear),
        (_, None) => values(entry, 1, 31).map(DayRule::Days),
    }
}

fn weekday_rule(entry: &str) -> Option<DayRule> {
    if let Some(number) = entry.strip_suffix('L') {
        return number.parse().ok().map(DayRule::LastWeekday);
    }
    if let Some((number, nth)) = entry.split_once('#') {
        return Some(DayRule::NthWeekday(number.parse().ok()?, nth.parse().ok()?));
    }

    // `*` starts on Monday, and a range that starts on Sunday continues with Monday.
    let entry = match entry.strip_prefix("7-").filter(|rest| !rest.starts_with('7')) {
        Some(rest) => format!("0-{rest}"),
        None => entry.replace('*', "1-7"),
    };
    values(&entry, 0, 7).map(DayRule::Weekdays)
}

/// Replaces each name with its position, counting from 1.
fn with_numbers(field: &str, names: &[&str]) -> String {
    let replace =
        |text: String, (number, name): (u8, &&str)| text.replace(name, &number.to_string());
    (1..).zip(names).fold(field.to_ascii_uppercase(), replace)
}

/// Returns the values of a list of numbers, ranges and steps, in ascending order.
fn values(field: &str, min: i8, max: i8) -> Option<Vec<i8>> {
    let number = |text: &str| text.parse().ok().filter(|it| (min..=max).contains(it));
    let mut values = Vec::new();
    for entry in field.split(',') {
        let (range, step) = match entry.split_once('/') {
            Some((range, step)) => (range, Some(step.parse().ok().filter(|it| *it > 0)?)),
            None => (entry, None),
        };
        let range = match range.split_once('-') {
            Some((first, last)) => number(first)?..=number(last)?,
            None if range == "*" => min..=max,
            None if step.is_some() => number(range)?..=max,
            None => number(range)?..=number(range)?,
        };
        values.extend(range.step_by(step.unwrap_or(1)));
    }

    values.sort_unstable();
    values.dedup();
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_match_those_of_spring() {
        let vectors = include_str!("../../testdata/schedules-spring.txt");
        for line in vectors.lines().filter(|line| !line.starts_with('#')) {
            let [label, zone, end_ms, expected] = line.split('|').collect::<Vec<_>>()[..] else {
                panic!("expected four columns: {line}");
            };

            let schedule = SpringSchedule::parse(label, zone).unwrap();
            let it = schedule.times_until(end_ms.parse().unwrap()).unwrap();
            let actual = [it.previous, it.at, it.next, it.after_next].map(|it| it.0.to_string());
            assert_eq!(actual.join(" "), expected, "{line}");
        }
    }

    #[test]
    fn other_labels_have_no_times() {
        for label in [
            "fixed rate PT1H",
            "0 3 * * *",
            "spring: 0 3 * * *",
            "spring: */0 * * * * *",
            "spring: 0 0 24 * * *",
            "spring: 0 0 3 -128W * *",
            "spring: 0 0 3 L-200 * *",
            "spring: 0 0 3 * * -128#127",
            "spring: 0 0 3 30 2 *",
            "spring: 5-1 0 3 * * *",
        ] {
            let times = SpringSchedule::parse(label, "UTC").map(|it| it.times_until(1 << 40));
            assert_eq!(times.flatten(), None, "{label}");
        }
        assert!(SpringSchedule::parse("spring: * * * * * *", "Mars/Olympus").is_none());
    }
}
