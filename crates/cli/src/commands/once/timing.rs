//! The schedule options of `once`, and the messages for a call that does not fit its schedule.

use std::time::SystemTime;

use clap::ValueEnum as _;
use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};
use lockkeeper::{Error, Schedule};
use lockkeeper_types::once::millis;
use lockkeeper_types::schedule::{
    Call, Warning, names_zone, require_certain_zone, with_tz_conflict,
};

use crate::args::ScheduleOptions;
use crate::output::exit::{Failure, Reason};
use crate::output::text;

/// Parses the schedule of a call that starts now.
pub(super) fn schedule(options: &ScheduleOptions) -> Result<Option<Schedule>, Failure> {
    let started_ms = text::now_ms();
    let Some(schedule) = parse(options)? else { return Ok(None) };
    Call::new(&schedule, started_ms).map_err(usage)?;
    Ok(Some(schedule))
}

/// Parses the schedule that `once set-schedule` stores.
pub(super) fn schedule_to_store(options: &ScheduleOptions) -> Result<Schedule, Failure> {
    let missing = || Failure::new(Reason::Usage, "--schedule is required");
    let schedule = parse(options)?.ok_or_else(missing)?;
    require_certain_zone(&schedule).map_err(usage)?;
    let next = Call::new(&schedule, epoch_ms(schedule.time_after(SystemTime::now())?))?;
    if next.run_warning() == Some(Warning::DelayTooLong) {
        let what = "--start-delay is longer than the time between two scheduled times";
        return Err(Failure::new(Reason::Usage, what));
    }
    Ok(schedule)
}

/// Parses `--schedule` with the options that modify it.
pub(super) fn parse(options: &ScheduleOptions) -> Result<Option<Schedule>, Failure> {
    let Some(expression) = &options.schedule else { return Ok(None) };
    let expression = match options.dialect.and_then(|dialect| dialect.to_possible_value()) {
        Some(dialect) => format!("{}: {expression}", dialect.get_name()),
        None => expression.clone(),
    };
    let parsed = match &options.tz {
        Some(zone) => Schedule::in_zone(&expression, zone),
        None if names_zone(&expression) => Schedule::new(&expression),
        None => Schedule::new(&expression).map(|it| with_tz_conflict(it, text::now_ms())),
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
    let time = time_in_zone("--at", text, schedule.zone())?;
    let invalid = |why: &str| Failure::new(Reason::Usage, format!("--at {:?}: {why}", text.trim()));
    match Call::catch_up(schedule, epoch_ms(time), text::now_ms()) {
        Ok(call) => Ok(text::system_time(call.times().at_stamp_ms)),
        Err(Error::Config(why)) => Err(invalid(&why)),
        Err(error) => Err(error.into()),
    }
}

/// Parses the time of an option. A time without an offset is in `zone`.
pub(super) fn time_in_zone(option: &str, text: &str, zone: &str) -> Result<SystemTime, Failure> {
    let text = text.trim();
    let in_zone = |time: civil::DateTime| text::zone(zone).to_timestamp(time);
    let time = text.parse::<Timestamp>().or_else(|_| in_zone(text.parse()?)).ok();
    let time = time.or_else(|| with_abbreviation(text, &text::zone(zone)));
    let form = "expected a time such as \"2027-01-12 03:00\" or 2027-01-12T02:00:00Z";
    let invalid = || Failure::new(Reason::Usage, format!("{option} {text:?}: {form}"));
    time.and_then(|time| time.try_into().ok()).ok_or_else(invalid)
}

pub(super) fn epoch_ms(time: SystemTime) -> u64 {
    millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

/// Parses a time as messages print it, followed by `UTC` or by an abbreviation of `zone`.
fn with_abbreviation(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    let (time, abbreviation) = text.rsplit_once(' ')?;
    let time: civil::DateTime = time.trim().parse().ok()?;
    let own = zone.to_ambiguous_zoned_datetime(time);
    let candidates = [time.to_zoned_datetime(TimeZone::UTC), own.clone().earlier(), own.later()];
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
        self.call().filter(Call::is_late).map(|call| text::system_time(call.times().at_stamp_ms))
    }

    /// Describes the mismatch if the start fits the schedule only under another scheduler's rules.
    pub(super) fn other_dialect(self) -> Option<String> {
        let Warning::OtherDialect { dialect, at_ms } = self.call()?.replay_warning()? else {
            return None;
        };
        Some(format!(
            "{} is a scheduled time in the {dialect} dialect, but not in the {} dialect that this \
             call uses; if that scheduler starts the job, add --dialect {dialect}, and store it \
             with `once set-schedule`",
            self.show(at_ms),
            self.schedule.dialect()
        ))
    }

    /// Returns a warning if the run that this call starts may be for the wrong time.
    pub(super) fn warning(self) -> Option<String> {
        let call = self.call()?;
        let at = self.show(call.times().at_stamp_ms);
        Some(match call.run_warning()? {
            Warning::DelayTooLong => String::from(
                "--start-delay is longer than the time until the next scheduled time, so runs can \
                 be skipped",
            ),
            Warning::OtherDialect { .. } => {
                format!("this run is for the scheduled time {at}: {}", self.other_dialect()?)
            }
            Warning::LateReplay => return None,
        })
    }

    fn call(self) -> Option<Call> {
        Call::new(self.schedule, epoch_ms(self.time)).ok()
    }

    fn show(self, time_ms: u64) -> String {
        text::scheduled_time(text::system_time(time_ms), self.schedule.zone())
    }
}
