//! Prepares a scheduled call, and checks that its start fits its schedule.
//!
//! The command line, the Rust and Python clients and the HTTP API all use this module. The Java
//! client has the same checks, and both are tested with `testdata/schedule-calls.txt`. A call that
//! probably means another time is refused. A weaker suspicion causes a warning.

use jiff::Timestamp;
use lockkeeper_wire::native;

use super::{Dialect, Schedule, is_equivalent, require_certain_zone, times_around};
use crate::error::{Error, RefusedCode, rejection};

/// A call that starts this long after its scheduled time and its start delay was probably not
/// started by the scheduler, or the scheduler uses another zone.
const LATE_MS: u64 = 300_000;

/// A call with its scheduled time. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug)]
pub struct Call {
    schedule: Schedule,
    started_ms: u64,
    times: native::Schedule,
}

/// A sign that the scheduler does not follow the schedule of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The start delay ends after the next scheduled time.
    DelayTooLong,
    /// The call is late, but would be on time under another scheduler's rules.
    OtherDialect {
        /// The dialect in which the call is on time.
        dialect: Dialect,
        /// The call's scheduled time in that dialect.
        at_ms: u64,
    },
    /// The call is late, and runs nothing.
    LateReplay,
}

impl Call {
    /// Prepares a call that starts at `started_ms`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the schedule has no times around the start, or if the call is late and
    /// `CRON_TZ` contradicts the schedule's default zone.
    pub fn new(schedule: &Schedule, started_ms: u64) -> Result<Self, Error> {
        let times = times_around(schedule, started_ms)?;
        let call = Self { schedule: schedule.clone(), started_ms, times };
        if call.is_late() {
            require_certain_zone(schedule)?;
        }
        Ok(call)
    }

    /// Prepares a call for the missed time `at_ms`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if that is not a past time of the schedule, or if `CRON_TZ` contradicts
    /// the schedule's default zone.
    pub fn catch_up(schedule: &Schedule, at_ms: u64, now_ms: u64) -> Result<Self, Error> {
        require_certain_zone(schedule)?;
        let call = Self::new(schedule, at_ms)?;
        let local = |ms| call.local_time(ms);
        if at_ms != call.times.at_stamp_ms {
            return Err(Error::Config(format!(
                "{} is not a time of the schedule {schedule}; the nearest are {} and {}",
                utc(at_ms),
                local(call.times.at_stamp_ms),
                local(call.times.next_stamp_ms)
            )));
        }
        if at_ms > now_ms {
            return Err(Error::Config(format!("the time {} is in the future", local(at_ms))));
        }
        Ok(call)
    }

    /// Returns the call's scheduled time and its neighbours, as the servers expect them.
    #[must_use]
    pub const fn times(&self) -> &native::Schedule {
        &self.times
    }

    /// Returns whether a stored schedule is written differently, but has the same times.
    #[must_use]
    pub fn is_other_spelling_of(&self, expression: &str, zone: &str) -> bool {
        (expression, zone) != (self.schedule.expression(), self.schedule.zone())
            && is_equivalent(&self.schedule, expression, zone, self.times.at_stamp_ms)
    }

    /// Returns whether the call started too late to come from the scheduler.
    #[must_use]
    pub const fn is_late(&self) -> bool {
        self.late_ms() > LATE_MS.saturating_add(self.times.start_delay_ms)
    }

    /// Returns the error for a late call that starts nearer to the next scheduled time than to its
    /// own. The caller ignores it if the call's own time has an unfinished run to take over.
    #[must_use]
    pub fn refusal(&self) -> Option<Error> {
        let native::Schedule { at_stamp_ms, next_stamp_ms, .. } = self.times;
        if !self.is_late() || self.late_ms() <= next_stamp_ms.saturating_sub(self.started_ms) {
            return None;
        }

        let check = match self.other_dialect() {
            Some(Warning::OtherDialect { dialect, .. }) => format!("the {dialect} dialect, or "),
            _ => String::new(),
        };
        let message = format!(
            "this call started nearer to the next scheduled time {} than to its own time {}. Check \
             whether the scheduler uses {check}another schedule or zone than {}. If it delays its \
             calls, declare the start delay (--start-delay). To run a missed time, use `lockkeeper \
             once retry`",
            self.local_time(next_stamp_ms),
            self.local_time(at_stamp_ms),
            self.schedule
        );
        Some(rejection(RefusedCode::LateCall, message))
    }

    /// Returns the warning that applies if the call runs the job.
    #[must_use]
    pub fn run_warning(&self) -> Option<Warning> {
        let native::Schedule { at_stamp_ms, next_stamp_ms, start_delay_ms, .. } = self.times;
        if start_delay_ms > next_stamp_ms - at_stamp_ms {
            return Some(Warning::DelayTooLong);
        }
        if self.is_late() { self.other_dialect() } else { None }
    }

    /// Returns the warning that applies if the call only replays an earlier run.
    #[must_use]
    pub fn replay_warning(&self) -> Option<Warning> {
        self.is_late().then(|| self.other_dialect().unwrap_or(Warning::LateReplay))
    }

    /// Describes a warning for users of a library or of the HTTP API. The text does not contain the
    /// call's start, so that repetitions can be recognized.
    #[must_use]
    pub fn describe(&self, warning: Warning) -> String {
        let (at, next) = (utc(self.times.at_stamp_ms), utc(self.times.next_stamp_ms));
        let problem = match warning {
            Warning::DelayTooLong => format!(
                "its start delay ends after the next time {next}, so runs can be skipped; shorten \
                 the delay"
            ),
            Warning::OtherDialect { dialect, at_ms } => format!(
                "it started at the time {} of the {dialect} dialect, which gets no run; if that \
                 scheduler starts the job, begin the expression with \"{dialect}:\", and store it \
                 with `lockkeeper once set-schedule`",
                utc(at_ms)
            ),
            Warning::LateReplay => String::from(
                "it started late and ran nothing; check that the scheduler uses this schedule and \
                 zone, or declare its start delay",
            ),
        };
        format!("this call belongs to the time {at} of {}, but {problem}", self.schedule)
    }

    fn local_time(&self, stamp_ms: u64) -> String {
        let time = utc(stamp_ms).to_zoned_datetime(self.schedule.zone.clone());
        time.strftime("%Y-%m-%d %H:%M %Z").to_string()
    }

    const fn late_ms(&self) -> u64 {
        self.started_ms.saturating_sub(self.times.at_stamp_ms)
    }

    /// Checks whether a late call is on time in the other dialect.
    fn other_dialect(&self) -> Option<Warning> {
        let dialect = match self.schedule.dialect() {
            Dialect::Cron => Dialect::Kubernetes,
            Dialect::Kubernetes => Dialect::Cron,
            // No other scheduler has its syntax.
            Dialect::Systemd => return None,
        };
        let other = Self::new(&self.schedule.in_dialect(dialect)?, self.started_ms).ok()?;
        let at_ms = other.times.at_stamp_ms;
        (!other.is_late()).then_some(Warning::OtherDialect { dialect, at_ms })
    }
}

/// Converts milliseconds since the Unix epoch, saturating at the latest timestamp.
#[must_use]
pub fn utc(stamp_ms: u64) -> Timestamp {
    let time = i64::try_from(stamp_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX)
}
