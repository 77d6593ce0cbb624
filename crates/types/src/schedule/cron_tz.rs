//! Detects a `CRON_TZ` or `TZ` variable that leaves the zone of a schedule in doubt.
//!
//! cronie starts jobs in that zone, but Debian's cron only passes the variable on. Neither zone is
//! therefore a safe default, and the wrong one skips runs or gives them the wrong date. A call that
//! starts on time in the default zone is accepted, because it suggests that the scheduler uses it.

use jiff::tz::TimeZone;

use super::{Dialect, Schedule};
use crate::error::Error;

/// Describes how `CRON_TZ` contradicts the default zone of `schedule`, if it does.
#[must_use]
pub fn cron_tz_conflict(schedule: &Schedule) -> Option<&str> {
    schedule.zone_conflict.as_deref()
}

/// Checks the zone of a request whose start does not show which zone the scheduler uses.
///
/// # Errors
///
/// [`Error::Config`] if `CRON_TZ` contradicts the default zone of `schedule`.
pub fn require_certain_zone(schedule: &Schedule) -> Result<(), Error> {
    cron_tz_conflict(schedule).map_or(Ok(()), |conflict| Err(Error::Config(conflict.to_owned())))
}

/// Records a conflict if the default zone comes from `TZ`, and `/etc/localtime` gives other times
/// from `now_ms` on. cron passes a crontab's `TZ` to the job, but does not start the job by it.
///
/// This applies only to the command line. A program's own scheduler obeys `TZ`.
#[must_use]
pub fn with_tz_conflict(schedule: Schedule, now_ms: u64) -> Schedule {
    let machine =
        schedule.cron_zone("/etc/localtime").map(|zone| Schedule { zone, ..schedule.clone() });
    if schedule.zone_conflict.is_some()
        || machine.is_none_or(|machine| schedule.has_times_of(&machine, now_ms))
    {
        return schedule;
    }
    let scheduler = if schedule.dialect() == Dialect::Systemd { "systemd" } else { "cron" };
    let conflict = format!(
        "TZ selects the zone {}, but {scheduler} starts jobs by /etc/localtime, which gives other \
         times. Specify the zone that your scheduler uses with --tz",
        schedule.zone_name.escape_debug()
    );
    Schedule { zone_conflict: Some(conflict.into()), ..schedule }
}

impl Schedule {
    /// Records a conflict unless the zone `value` gives the same times from `now_ms` on.
    pub(super) fn with_cron_tz(self, value: &str, now_ms: u64) -> Self {
        let name = value.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\''));
        let name = name.strip_prefix(':').unwrap_or(name);
        let name = name.rsplit_once("/zoneinfo/").map_or(name, |(_, name)| name);
        if name.is_empty() || name.eq_ignore_ascii_case(&self.zone_name) {
            return self;
        }
        let problem = match self.cron_zone(name).map(|zone| Self { zone, ..self.clone() }) {
            Some(other) if self.has_times_of(&other, now_ms) => return self,
            Some(_) => "gives the schedule other times than",
            None => "is not a known zone and may differ from",
        };
        let conflict = format!(
            "CRON_TZ is {value:?}, which {problem} the system's zone {}. Only some schedulers \
             obey CRON_TZ, so specify the zone that yours uses (--tz on the command line)",
            self.zone_name.escape_debug()
        );
        Self { zone_conflict: Some(conflict.into()), ..self }
    }

    fn cron_zone(&self, name: &str) -> Option<TimeZone> {
        match name.to_ascii_lowercase().trim_start_matches("etc/") {
            // These names need no time zone database.
            "utc" | "uct" | "gmt" | "z" | "zulu" | "universal" => Some(TimeZone::UTC),
            "local" => Some(self.zone.clone()),
            "/etc/localtime" => TimeZone::tzif(name, &std::fs::read(name).ok()?).ok(),
            _ => {
                let named = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
                named.or_else(|| TimeZone::posix(name).ok())
            }
        }
    }
}
