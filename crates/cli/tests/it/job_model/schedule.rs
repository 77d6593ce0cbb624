//! The times and schedules of the model, which needs neither a cron parser nor zone data.

use jiff::Timestamp;

/// Minutes since the Unix epoch.
pub(super) type Time = u64;

pub(super) const HOUR: Time = 60;

/// Midnight on 7 January 2036, in UTC.
pub(super) const START: Time = 24_112 * 24 * HOUR;

/// The first two share no time. The third shares some with the first.
pub(super) const SCHEDULES: [Schedule; 3] = [
    Schedule { period: 4 * HOUR, offset: 0 },
    Schedule { period: 4 * HOUR, offset: HOUR },
    Schedule { period: 6 * HOUR, offset: 2 * HOUR },
];

/// A schedule in UTC whose times are whole hours, at equal distances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    pub(super) period: Time,
    offset: Time,
}

impl Schedule {
    /// Returns the latest scheduled time at or before `now`.
    pub(super) const fn time_of(self, now: Time) -> Time {
        now - (now - self.offset) % self.period
    }

    /// Returns whether a run for the time `at` would be overdue.
    pub(super) const fn is_late(self, at: Time, now: Time) -> bool {
        now > at + self.period / 10
    }

    pub(super) fn option(self) -> String {
        format!("--schedule=0 {}-23/{} * * *", self.offset / HOUR, self.period / HOUR)
    }
}

pub(super) const fn seconds(time: Time) -> i64 {
    time.cast_signed() * 60
}

pub(super) fn rfc3339(time: Time) -> String {
    Timestamp::from_second(seconds(time)).unwrap().to_string()
}

/// Parses a time in RFC 3339, which must be a whole minute.
pub(super) fn parse(text: &str) -> Time {
    let ms = text.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned();
    assert_eq!(ms % 60_000, 0, "{text} is not a scheduled time");
    ms / 60_000
}
