//! Parses the `OnCalendar=` expressions of systemd timers, as systemd.time(7) defines them.
//!
//! The Java client has the same parser, and both are tested with the output of `systemd-analyze`.

use jiff::civil::Date;

use super::fields::{Days, Dialect, Fields};

const FORM: &str = "expected the value of OnCalendar=, such as daily, 03:00, Mon..Fri 22:30 or \
                    *-*-01 04:00:00";

const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// A numeric component of an expression.
#[derive(Clone, Copy)]
struct Component {
    name: &'static str,
    min: u16,
    max: u16,
    /// Whether a repetition such as `7/1` leads to smaller values.
    counts_down: bool,
}

const MONTH: Component = Component::new("month", 1, 12);
const DAY: Component = Component::new("day", 1, 31);
const DAY_FROM_END: Component =
    Component { counts_down: true, ..Component::new("day after ~", 1, 28) };
const HOUR: Component = Component::new("hour", 0, 23);
const MINUTE: Component = Component::new("minute", 0, 59);

/// The days that an expression matches. Unlike in a crontab, both lists always apply.
pub(super) struct CalendarDays {
    days: Vec<i8>,
    /// Whether day 1 is the last day of the month, as after `~`.
    is_from_end: bool,
    /// Monday is 0.
    weekdays: Vec<i8>,
}

impl CalendarDays {
    pub(super) fn matches(&self, date: Date) -> bool {
        let day = if self.is_from_end { date.days_in_month() + 1 - date.day() } else { date.day() };
        self.days.contains(&day) && self.weekdays.contains(&date.weekday().to_monday_zero_offset())
    }
}

/// Splits an expression into the zone at its end and the rest.
///
/// An abbreviation such as `CET` stays in the expression, because its meaning in systemd depends
/// on the host's zone.
pub(super) fn split_zone(expression: &str) -> (Option<&str>, &str) {
    let is_zone = |word: &str| {
        word.eq_ignore_ascii_case("UTC") || (starts_with_letter(word) && word.contains('/'))
    };
    match expression.rsplit_once(char::is_whitespace) {
        Some((rest, zone)) if is_zone(zone) => (Some(zone), rest),
        _ => (None, expression),
    }
}

/// Parses an expression without a zone, whose parts are separated by single spaces.
pub(super) fn parse(expression: &str) -> Result<Fields, String> {
    let expression = expression.to_ascii_lowercase();
    let mut words = expand(&expression).split(' ').peekable();
    let weekdays = words.next_if(|word| starts_with_letter(word));
    let date = words.next_if(|word| word.contains(['-', '~']) && !word.contains(':'));
    let time = words.next_if(|word| word.contains(':'));
    match words.next() {
        Some(word) if word.starts_with('@') && word[1..].parse::<u64>().is_ok() => {
            return Err("a timestamp occurs only once; use a one-time key instead".to_owned());
        }
        Some(word) if starts_with_letter(word) => {
            return Err("only a zone can follow, such as UTC or Europe/Berlin, and not its \
                        abbreviation"
                .to_owned());
        }
        Some(_) => return Err(FORM.to_owned()),
        None => {}
    }

    let weekdays = parse_weekdays(weekdays.unwrap_or("mon..sun"))?;
    let (months, days) = parse_date(date.unwrap_or("*-*"), weekdays)?;
    let (hours, minutes, second) = match time.unwrap_or("0:0").split(':').collect::<Vec<_>>()[..] {
        [hours, minutes] => (hours, minutes, "0"),
        [hours, minutes, second] => (hours, minutes, second),
        _ => return Err(FORM.to_owned()),
    };
    let second = number(second).and_then(|it| i8::try_from(it).ok()).filter(|it| *it < 60);

    Ok(Fields {
        dialect: Dialect::Systemd,
        second: second.ok_or("the second must be a single whole number (0-59)")?,
        minutes: MINUTE.parse(minutes)?,
        hours: HOUR.parse(hours)?,
        months,
        days: Days::Systemd(days),
        follows_clock: false,
    })
}

fn expand(expression: &str) -> &str {
    match expression {
        "minutely" => "*:*",
        "hourly" => "*:0",
        "daily" => "0:0",
        "weekly" => "mon",
        "monthly" => "*-1",
        "quarterly" => "1,4,7,10-1",
        "semiannually" | "semi-annually" | "biannually" | "bi-annually" => "1,7-1",
        "yearly" | "annually" | "anually" => "1-1",
        _ => expression,
    }
}

fn parse_weekdays(text: &str) -> Result<Vec<i8>, String> {
    let day = |word: &str| {
        let mut days = (0_i8..).zip(WEEKDAYS);
        days.find(|(_, name)| word == *name || word == &name[..3]).map(|(day, _)| day)
    };
    let range = |entry: &str| {
        let ends = entry.split_once("..").or_else(|| entry.split_once('-'));
        let (first, last) = ends.unwrap_or((entry, entry));
        Some(day(first)?..=day(last)?).filter(|range| !range.is_empty())
    };

    let ranges: Option<Vec<_>> =
        text.strip_suffix(',').unwrap_or(text).split(',').map(range).collect();
    let invalid = || format!("{text:?} is not a list of weekdays from Mon to Sun; {FORM}");
    Ok(ranges.ok_or_else(invalid)?.into_iter().flatten().collect())
}

/// Returns the months and the days of a date such as `*-*-01` or `02~03`.
fn parse_date(text: &str, weekdays: Vec<i8>) -> Result<(Vec<i8>, CalendarDays), String> {
    let (rest, days) = text.rsplit_once(['-', '~']).ok_or(FORM)?;
    let is_from_end = text[rest.len()..].starts_with('~');
    let months = match rest.split_once('-') {
        Some(("*", months)) => months,
        Some(_) => return Err("a schedule cannot be limited to some years; use *".to_owned()),
        None => rest,
    };

    let months = MONTH.parse(months)?;
    let days = if is_from_end && days != "*" { DAY_FROM_END.parse(days) } else { DAY.parse(days) }?;
    let exists = |month: &i8| days.iter().any(|day| Date::new(2000, *month, *day).is_ok());
    if !months.iter().any(exists) {
        return Err("none of its months has such a day".to_owned());
    }
    Ok((months, CalendarDays { days, is_from_end, weekdays }))
}

impl Component {
    const fn new(name: &'static str, min: u16, max: u16) -> Self {
        Self { name, min, max, counts_down: false }
    }

    /// Returns the values of `*` or of a list, in order.
    fn parse(self, text: &str) -> Result<Vec<i8>, String> {
        let Self { name, min, max, .. } = self;
        let entries: Option<Vec<_>> = match text {
            "*" => Some(vec![(min..=max).collect()]),
            _ => text.split(',').map(|entry| self.values(entry)).collect(),
        };
        let entries = entries.ok_or_else(|| {
            format!(
                "the {name} ({min}-{max}) is {text:?}: use *, values in that range, ascending \
                 ranges such as 1..5, or repetitions such as 3/2 and 1..5/2"
            )
        })?;

        let listed = (min..=max).filter(|value| entries.iter().any(|it| it.contains(value)));
        Ok(listed.filter_map(|value| i8::try_from(value).ok()).collect())
    }

    /// Returns the values of a list entry, or `None` if systemd rejects it.
    fn values(self, entry: &str) -> Option<Vec<u16>> {
        let (range, step) = match entry.split_once('/') {
            Some((range, step)) => (range, Some(number(step).filter(|step| *step > 0)?)),
            None => (entry, None),
        };
        let (first, last) = match range.split_once("..") {
            Some((first, last)) => (number(first)?, Some(number(last)?)),
            None => (number(range)?, None),
        };

        let stride = usize::from(step.unwrap_or(1));
        // One value beyond the component's range is enough to reject an entry.
        let limit = usize::from(self.max) + 2;
        let values: Vec<_> = match (last, step) {
            (Some(last), _) => (first..=last).step_by(stride).take(limit).collect(),
            (None, None) => vec![first],
            (None, Some(_)) if self.counts_down => {
                (self.min..=first).rev().step_by(stride).take(limit).collect()
            }
            (None, Some(_)) => (first..=self.max).step_by(stride).collect(),
        };

        // A repetition without an end must repeat at least once.
        let count_min = if last.is_none() && step.is_some() { 2 } else { 1 };
        let is_in_range = values.iter().all(|value| (self.min..=self.max).contains(value));
        (is_in_range && values.len() >= count_min).then_some(values)
    }
}

fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn starts_with_letter(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_alphabetic())
}
