//! The schedule options of `once`, and the checks that a call's start fits its schedule.

use std::fs;
use std::time::{Duration, SystemTime};

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};
use lockkeeper::{Dialect, Error, Schedule};

use crate::args::{self, ScheduleOptions};
use crate::output::exit::{Failure, Reason};
use crate::output::text::{self, Printable};

/// A call that starts this long after its scheduled time and its start delay was probably not
/// started by the scheduler, or the scheduler uses another zone.
const LATE: Duration = Duration::from_secs(300);

/// Parses `--schedule` with the options that modify it.
pub(super) fn schedule(options: &ScheduleOptions) -> Result<Option<Schedule>, Failure> {
    let Some(expression) = &options.schedule else { return Ok(None) };
    let expression = match options.dialect {
        Some(args::Dialect::Cron) => format!("{}: {expression}", Dialect::Cron),
        Some(args::Dialect::Kubernetes) => format!("{}: {expression}", Dialect::Kubernetes),
        None => expression.clone(),
    };
    let parsed = match &options.tz {
        Some(zone) => Schedule::in_zone(&expression, zone),
        None => Schedule::new(&expression),
    };
    Ok(Some(parsed.map_err(usage)?.with_start_delay(options.start_delay.unwrap_or_default())))
}

fn usage(error: Error) -> Failure {
    match error {
        Error::Config(what) => Failure::new(Reason::Usage, what),
        error => error.into(),
    }
}

/// Parses `--at`, which must be a past time of the schedule. A time without an offset is in the
/// schedule's zone.
pub(super) fn missed_time(text: &str, schedule: &Schedule) -> Result<SystemTime, Failure> {
    let (text, zone) = (text.trim(), schedule.zone());
    let in_zone = |time: civil::DateTime| text::zone(zone).to_timestamp(time);
    let time = text.parse::<Timestamp>().or_else(|_| in_zone(text.parse()?)).ok();
    let time = time.or_else(|| with_abbreviation(text, &text::zone(zone)));
    let invalid = |why: &str| Failure::new(Reason::Usage, format!("--at {text:?}: {why}"));
    let form = "expected a time such as \"2027-01-12 03:00\" or 2027-01-12T02:00:00Z";
    let time = SystemTime::from(time.ok_or_else(|| invalid(form))?);
    let at = schedule.time_of(time).map_err(usage)?;
    if at != time {
        let [at, next] = [at, schedule.time_after(at).map_err(usage)?];
        let [at, next] = [at, next].map(|time| text::scheduled_time(time, zone));
        return Err(invalid(&format!(
            "this is no scheduled time; the nearest are {at} and {next}"
        )));
    }
    if time > SystemTime::now() { Err(invalid("the time is in the future")) } else { Ok(time) }
}

/// Parses a time as messages print it, followed by `UTC` or by an abbreviation of `zone`.
fn with_abbreviation(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    let (time, abbreviation) = text.rsplit_once(' ')?;
    let time: civil::DateTime = time.trim().parse().ok()?;
    let own = zone.to_ambiguous_zoned(time);
    let candidates = [time.to_zoned(TimeZone::UTC), own.clone().earlier(), own.later()];
    let mut candidates = candidates.into_iter().flatten();
    Some(candidates.find(|it| it.strftime("%Z").to_string() == abbreviation)?.timestamp())
}

/// A call that a scheduler or a person has started.
#[derive(Clone, Copy)]
pub(super) struct Start<'a> {
    pub(super) schedule: &'a Schedule,
    pub(super) time: SystemTime,
}

impl Start<'_> {
    /// Returns the call's scheduled time if the call started too late to come from the scheduler.
    pub(super) fn late_for(self) -> Option<SystemTime> {
        let at = self.schedule.time_of(self.time).ok()?;
        let late = self.time.duration_since(at).ok()?;
        (late > LATE.saturating_add(self.schedule.start_delay())).then_some(at)
    }

    /// Describes the mismatch if the start fits the schedule only under another scheduler's rules.
    pub(super) fn other_dialect(self) -> Option<String> {
        let (at, own) = (self.late_for()?, self.schedule.dialect());
        let dialect = if own == Dialect::Cron { Dialect::Kubernetes } else { Dialect::Cron };
        let schedule = &self.schedule.in_dialect(dialect)?;
        let other = schedule.time_of(self.time).ok().filter(|other| *other > at)?;
        let is_on_time = Start { schedule, time: self.time }.late_for().is_none();
        is_on_time.then(|| {
            format!(
                "{} is a scheduled time in the {dialect} dialect, but not in the {own} dialect \
                 that this call uses; if that scheduler starts the job, add --dialect {dialect}, \
                 and store it with `once set-schedule`",
                text::scheduled_time(other, schedule.zone())
            )
        })
    }

    /// Returns a warning if the run that this call starts may be for the wrong time.
    pub(super) fn warning(self) -> Option<String> {
        let (schedule, zone) = (self.schedule, self.schedule.zone());
        let at = schedule.time_of(self.time).ok()?;
        let (shown, next) = (text::scheduled_time(at, zone), schedule.time_after(at).ok()?);
        if next.duration_since(at).is_ok_and(|gap| gap < schedule.start_delay()) {
            let what = "--start-delay is longer than the time until the next scheduled time, so \
                        runs can be skipped";
            return Some(what.to_owned());
        }
        if let Some(cause) = self.other_dialect() {
            return Some(format!("this run is for the scheduled time {shown}: {cause}"));
        }
        // A scheduler in another zone would run every job in the last 10% before the next time.
        let late = self.time.duration_since(self.late_for()?).ok()?;
        let next = schedule.time_of(self.time + late / 9).ok().filter(|next| *next > at)?;
        Some(format!(
            "this run is for the scheduled time {shown}, not yet for {}; check that the scheduler \
             uses this schedule and the zone {}",
            text::scheduled_time(next, zone),
            Printable(zone)
        ))
    }
}

/// Returns a warning if the schedule's zone comes from `TZ` and differs from `/etc/localtime`. cron
/// passes a crontab's `TZ` to the job, but does not start the job by it.
pub(super) fn zone_warning(options: &ScheduleOptions, schedule: &Schedule) -> Option<String> {
    if options.tz.is_some() || options.schedule.as_ref()?.contains("TZ=") {
        return None;
    }
    let machine = TimeZone::tzif("local", &fs::read("/etc/localtime").ok()?).ok()?;
    let (own, now) = (TimeZone::system(), Timestamp::now());
    let mut months = (0..12).map(|month| now + SignedDuration::from_hours(month * 730));
    months.any(|time| own.to_offset(time) != machine.to_offset(time)).then(|| {
        format!(
            "TZ selects the zone {}, but cron starts jobs by /etc/localtime, which differs; name \
             the scheduler's zone with --tz",
            Printable(schedule.zone())
        )
    })
}
