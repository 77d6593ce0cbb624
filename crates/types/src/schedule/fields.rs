//! Parses the fields of an expression in the dialect of a scheduler.
//!
//! `croner` parses the values. This module first rewrites the syntax that only some schedulers
//! have, and applies the rules in which they differ itself.

use std::fmt;

use croner::parser::{CronParser, Seconds, Year};
use croner::{CronComponent, CronPattern, Weekday};
use jiff::civil::Date;

use super::on_calendar::{self, CalendarDays};
use super::spring::SpringDays;

/// The name and the range of each field. The last value is where `5/15` ends in Kubernetes.
const KINDS: [(&str, &str, u8); 5] = [
    ("minute", "0-59", 59),
    ("hour", "0-23", 23),
    ("day of month", "1-31", 31),
    ("month", "1-12", 12),
    ("day of week", "0-7", 6),
];

/// The rules by which a scheduler computes the times of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dialect {
    /// Debian's cron and cronie. This is the default.
    Cron,
    /// A Kubernetes CronJob, which uses robfig/cron. A day field such as `*/2` counts as
    /// restricted, so a day matches if either day field does. At a daylight saving change, a time
    /// that does not exist is skipped, and a repeated time matches twice.
    ///
    /// An expression that only Kubernetes accepts, such as `0 3 ? * 1` or `5/15 * * * *`, has this
    /// dialect without a prefix.
    Kubernetes,
    /// A systemd timer. The expression is the value of `OnCalendar=`, such as `Mon..Fri 22:30`. At
    /// a daylight saving change, a time that does not exist is skipped, and a repeated time matches
    /// only the first time.
    Systemd,
}

impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cron => "cron",
            Self::Kubernetes => "kubernetes",
            Self::Systemd => "systemd",
        })
    }
}

/// The values that each field of an expression matches.
pub(super) struct Fields {
    pub(super) dialect: Dialect,
    pub(super) second: i8,
    pub(super) minutes: Vec<i8>,
    pub(super) hours: Vec<i8>,
    pub(super) months: Vec<i8>,
    pub(super) days: Days,
    /// Whether the times follow the wall clock through a daylight saving change.
    pub(super) follows_clock: bool,
}

/// The days that an expression matches in each of its months.
pub(super) enum Days {
    /// Each day field has a pattern of its own, because the dialects combine them differently.
    Crontab {
        days: Box<CronPattern>,
        weekdays: Box<CronPattern>,
        /// Whether a day must match both day fields, because one of them counts as unrestricted.
        needs_both: bool,
    },
    Systemd(CalendarDays),
    Spring(SpringDays),
}

/// Splits an expression into the dialect and the zone that it names, and the rest. Quotes are
/// dropped, because they remain in the arguments of a container.
pub(super) fn split_prefixes(expression: &str) -> (Option<Dialect>, Option<&str>, &str) {
    fn bare(text: &str) -> &str {
        text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\''))
    }
    let named = expression.split_once(':').and_then(|(name, rest)| {
        match &*bare(name).to_ascii_lowercase() {
            "kubernetes" => Some((Dialect::Kubernetes, rest)),
            "systemd" => Some((Dialect::Systemd, rest)),
            "cron" | "cronie" | "debian" => Some((Dialect::Cron, rest)),
            _ => None,
        }
    });
    let (dialect, rest) = (named.map(|it| it.0), bare(named.map_or(expression, |it| it.1)));
    if dialect == Some(Dialect::Systemd) {
        let (zone, rest) = on_calendar::split_zone(rest);
        return (dialect, zone, rest);
    }

    let zoned = rest.strip_prefix("CRON_TZ=").or_else(|| rest.strip_prefix("TZ="));
    match zoned.and_then(|text| text.split_once(char::is_whitespace)) {
        Some((zone, rest)) => (dialect, Some(zone), rest),
        None => (dialect, None, rest),
    }
}

/// Returns whether a list entry is one that cron rejects and Kubernetes accepts.
fn is_of_kubernetes(entry: &str) -> bool {
    let start = entry.split_once('/').map(|(start, _)| start);
    entry.is_empty()
        || entry.starts_with('?')
        || start.is_some_and(|start| !start.is_empty() && !start.contains(['*', '-']))
}

/// Rewrites the field at `index` in the syntax that `croner` accepts.
fn rewrite(index: usize, field: &str, dialect: Dialect) -> String {
    let entries = field.split(',').filter(|entry| dialect == Dialect::Cron || !entry.is_empty());
    let rewritten = entries.map(|entry| {
        if dialect == Dialect::Kubernetes && is_of_kubernetes(entry) {
            return match entry.strip_prefix('?') {
                Some(step) => format!("*{step}"),
                None => entry.replacen('/', &format!("-{}/", KINDS[index].2), 1),
            };
        }
        // In cronie, a range of weekdays can end at the first number for Sunday.
        let is_sunday =
            |day: &str| day.trim_start_matches('0').is_empty() || day.eq_ignore_ascii_case("sun");
        match entry.strip_suffix("-0").filter(|start| index == 4 && !is_sunday(start)) {
            Some(start) => format!("{start}-7"),
            None => entry.to_owned(),
        }
    });
    rewritten.collect::<Vec<_>>().join(",")
}

/// Rejects the forms of an expression that have no fixed times or the wrong number of fields.
fn check_form(expression: &str) -> Result<(), &'static str> {
    let count = expression.split(' ').count();
    if expression.starts_with("@every") {
        Err("an interval has no fixed times; use --every instead")
    } else if expression.contains('~') {
        Err("cronie picks a random value for ~, so the times are unknown; specify the start of \
             that range, and its length with --start-delay")
    } else if !(matches!(count, 5 | 6) || (count == 1 && expression.starts_with('@'))) {
        Err("expected five fields (minute, hour, day of month, month, day of week), a second and \
             those five, or a name such as @daily")
    } else {
        Ok(())
    }
}

/// Splits off the first of six fields.
fn split_second(expression: &str) -> Result<(Option<i8>, &str), String> {
    let first = expression.split_once(' ').filter(|_| expression.split(' ').count() == 6);
    let Some((second, rest)) = first else { return Ok((None, expression)) };
    match second.parse() {
        Ok(value @ 0..60) if second.len() <= 2 && !second.starts_with(['+', '-']) => {
            Ok((Some(value), rest))
        }
        _ => Err(format!("the first of six fields must be a single second (0-59), not {second:?}")),
    }
}

/// Rejects the fields after a second if the schedulers with six fields disagree about their times.
fn check_after_second(fields: &str) -> Result<(), &'static str> {
    let [minute, hour, day, month, weekday] = fields.split(' ').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    let is_numeric = |entry: &str| {
        entry.split('#').next().is_some_and(|it| it.contains(|c: char| c.is_ascii_digit()))
    };
    if [minute, hour, month].iter().any(|field| field.contains('?')) {
        Err("six fields start with the second, and only their day fields accept ?; omit a year")
    } else if weekday.contains('/') || (fields.contains('?') && weekday.split(',').any(is_numeric))
    {
        Err("Quartz, Spring and crontab count weekdays differently; use names such as FRI")
    } else if [day, weekday].iter().all(|field| !matches!(*field, "*" | "?")) {
        Err("with six fields, schedulers combine the day fields differently; restrict only one, \
             as in FRI#1 for the first Friday")
    } else {
        Ok(())
    }
}

/// Returns whether the list entry of the field at `index` has crontab syntax, or is one of `L`,
/// `5L` and `5#1`. The parser has replaced all names with numbers.
fn is_supported(index: usize, entry: &str) -> bool {
    let rest = entry.trim_start_matches(|c: char| c.is_ascii_digit());
    entry.chars().all(|c| c.is_ascii_digit() || "*-/".contains(c))
        || (index == 2 && entry == "L")
        || (index == 4 && ["L", "#1", "#2", "#3", "#4", "#5"].contains(&rest))
}

fn is_match(pattern: &CronPattern, date: Date) -> bool {
    let number = |value: i8| u32::from(value.unsigned_abs());
    let weekday = Weekday::from_days_from_sunday(number(date.weekday().to_sunday_zero_offset()));
    let (month, day) = (number(date.month()), number(date.day()));
    pattern.day_match(date.year().into(), month, day, weekday).unwrap_or(false)
}

/// Describes the first field that is invalid on its own, because the parser's errors name no field.
fn invalid_field(parser: &CronParser, expression: &str, dialect: Dialect) -> Option<String> {
    if !expression.contains(' ') {
        let names = "@hourly, @daily, @midnight, @weekly, @monthly, @yearly and @annually";
        return Some(format!("the names are {names}"));
    }
    expression.split(' ').zip(KINDS).enumerate().find_map(|(index, (field, (name, range, _)))| {
        let (mut alone, rewritten) = (["*"; 5], rewrite(index, field, dialect));
        alone[index] = &rewritten;
        parser.parse(&alone.join(" ")).err()?;
        let relative = ["", "", "L, ", "", "5L, 5#1 to 5#5, "][index];
        Some(format!(
            "the {name} field ({range}) is {field:?}: use *, values in that range, {relative}\
             ascending ranges such as 1-5, or steps such as */2 and 1-5/2"
        ))
    })
}

impl Fields {
    /// Parses an expression whose fields are separated by single spaces.
    pub(super) fn parse(expression: &str, named: Option<Dialect>) -> Result<Self, String> {
        if named == Some(Dialect::Systemd) {
            return on_calendar::parse(expression);
        }
        if on_calendar::parse(on_calendar::split_zone(expression).1).is_ok() {
            return Err("for the OnCalendar= expression of a timer, begin it with \"systemd:\" \
                        (--dialect systemd on the command line)"
                .to_owned());
        }
        Self::parse_crontab(expression, named)
    }

    fn parse_crontab(expression: &str, named: Option<Dialect>) -> Result<Self, String> {
        check_form(expression)?;
        let (second, expression) = split_second(expression)?;
        let dialect =
            named.unwrap_or_else(|| match expression.split([' ', ',']).any(is_of_kubernetes) {
                true => Dialect::Kubernetes,
                false => Dialect::Cron,
            });
        let fields = expression.split(' ').enumerate().map(|(at, it)| rewrite(at, it, dialect));
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        let parser = parser.build();
        let pattern = parser.parse(&fields.collect::<Vec<_>>().join(" ")).map_err(|error| {
            invalid_field(&parser, expression, dialect).unwrap_or_else(|| error.to_string())
        });
        let pattern = pattern?.pattern;
        let text = pattern.as_str();
        let field = |index| text.split(' ').nth(index).unwrap_or_default();
        for (index, (name, ..)) in KINDS.into_iter().enumerate() {
            if let Some(entry) = field(index).split(',').find(|it| !is_supported(index, it)) {
                return Err(format!(
                    "the {name} field does not support {entry:?}; the extensions are L for the \
                     last day of the month, 5L for its last Friday and 5#1 for its first"
                ));
            }
        }
        second.map_or(Ok(()), |_| check_after_second(expression))?;
        let alone =
            |days: &str, weekdays: &str| match parser.parse(&format!("0 0 {days} * {weekdays}")) {
                Ok(cron) => Ok(Box::new(cron.pattern)),
                Err(error) => Err(error.to_string()),
            };
        let is_star = |index| {
            let field = field(index);
            let is_one = |step: &str| step.trim_start_matches('0') == "1";
            let is_all = |entry: &str| entry == "*" || entry.strip_prefix("*/").is_some_and(is_one);
            match dialect {
                Dialect::Kubernetes => field.split(',').any(is_all),
                _ => field.starts_with('*'),
            }
        };
        let values = |field: &CronComponent| -> Vec<i8> {
            field.values().into_iter().filter_map(|value| i8::try_from(value).ok()).collect()
        };

        let (months, days) = (values(&pattern.months), alone(field(2), "*")?);
        let needs_both = is_star(2) || is_star(4);
        let exists = |month: &i8| {
            let mut dates = (1..=31).filter_map(|day| Date::new(2000, *month, day).ok());
            dates.any(|date| is_match(&days, date))
        };
        if needs_both && !months.iter().any(exists) {
            return Err("none of its months has such a day".to_owned());
        }

        Ok(Self {
            dialect,
            second: second.unwrap_or(0),
            minutes: values(&pattern.minutes),
            hours: values(&pattern.hours),
            months,
            days: Days::Crontab { days, weekdays: alone("*", field(4))?, needs_both },
            follows_clock: dialect == Dialect::Kubernetes || is_star(0) || is_star(1),
        })
    }

    /// Returns whether a time that a daylight saving change skips runs at the end of the gap.
    pub(super) fn runs_after_gap(&self) -> bool {
        self.dialect == Dialect::Cron && !self.follows_clock
    }

    pub(super) fn matches(&self, date: Date) -> bool {
        self.months.contains(&date.month())
            && match &self.days {
                Days::Crontab { days, weekdays, needs_both: true } => {
                    is_match(days, date) && is_match(weekdays, date)
                }
                Days::Crontab { days, weekdays, needs_both: false } => {
                    is_match(days, date) || is_match(weekdays, date)
                }
                Days::Systemd(days) => days.matches(date),
                Days::Spring(days) => days.matches(date),
            }
    }
}
