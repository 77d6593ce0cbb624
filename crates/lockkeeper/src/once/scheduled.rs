//! Run-once requests with a calendar schedule.

use std::time::SystemTime;

use jiff::Timestamp;
use lockkeeper_types::schedule::{is_equivalent, times_around};
use lockkeeper_wire::native::begin_once::ScheduleCheck;

use super::{Begin, OnceRequest, Schedule, millis, record};
use crate::error::{Error, Refused, RefusedCode};
use crate::lock::guard::Guard;

impl OnceRequest {
    /// Runs the job once for each time of `schedule`, instead of once per key or per interval.
    ///
    /// The call belongs to [the latest scheduled time](Schedule::time_of) at or before the moment
    /// it starts, and keeps that time while it waits. If that time has already run, the call
    /// returns its result. An interrupted run blocks only its own scheduled time.
    ///
    /// [`OnceRequest::begin`] fails with
    ///
    /// - [`RefusedCode::OtherSchedule`] if the key's schedule has different times;
    /// - [`RefusedCode::Superseded`] if a later scheduled time has already run;
    /// - [`RefusedCode::ClocksDiffer`] if the caller's clock differs from the leader's by more than
    ///   10% of the distance to the previous or the next scheduled time, whichever is nearer;
    /// - [`RefusedCode::Unsupported`] if any server runs a release without schedules.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.begin.schedule = Some(schedule);
        self
    }

    /// Replaces the key's schedule if it differs from the [schedule](OnceRequest::schedule) of this
    /// request.
    pub fn change_schedule(mut self) -> Self {
        self.begin.check = ScheduleCheck::Replace;
        self
    }

    /// Sets the moment that determines the call's scheduled time. The default is the moment at
    /// which [`OnceRequest::begin`] is called.
    pub fn started_at(mut self, time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.begin.started_ms = Some(millis(since_epoch));
        self
    }
}

impl Begin {
    /// Determines the scheduled time of a call that starts at `now_ms`.
    pub(super) fn fix_scheduled_time(&mut self, now_ms: u64) -> Result<(), Error> {
        let Some(schedule) = &self.schedule else { return Ok(()) };
        if self.every_ms > 0 {
            return Err(Error::Config("a job cannot have both an interval and a schedule".into()));
        }
        let times = times_around(schedule, self.started_ms.unwrap_or(now_ms))?;
        self.every_ms = times.next_stamp_ms - times.at_stamp_ms;
        self.times = Some(times);
        Ok(())
    }

    /// Handles the rejection of a scheduled call. Returns `Ok` if the key's schedule is only
    /// written differently, so that the call can be repeated. Otherwise, adds the key's schedule or
    /// newest time to the error.
    pub(super) async fn reconcile(
        &self,
        guard: &Guard,
        check: ScheduleCheck,
        mut rejection: Box<Refused>,
    ) -> Result<(), Error> {
        let (Some(own), Some(times)) = (&self.schedule, &self.times) else {
            return Err(Error::Refused(rejection));
        };
        let (record, name, at) = (record(guard).await?, guard.name(), utc(times.at_stamp_ms));
        if rejection.code == RefusedCode::Superseded {
            rejection.message = format!(
                "lock {name:?}: this call belongs to the scheduled time {at}, but the job has \
                 already started for the later time {}",
                utc(record.asked_stamp_ms)
            );
        } else if check == ScheduleCheck::Replace {
            rejection.message = format!(
                "lock {name:?}: the run for {} was interrupted; resolve it with the old schedule \
                 before you change the schedule",
                utc(record.asked_stamp_ms)
            );
        } else if let Some(stored) = record.schedule {
            if check == ScheduleCheck::Same
                && is_equivalent(own, &stored.expression, &stored.zone, times.at_stamp_ms)
            {
                return Ok(());
            }
            rejection.message = format!(
                "lock {name:?}: the key has the schedule {:?} ({}), which last ran for {}, but \
                 this call has the schedule {own} and belongs to {at}",
                stored.expression,
                stored.zone.escape_debug(),
                utc(stored.at_stamp_ms)
            );
        }
        Err(Error::Refused(rejection))
    }
}

fn utc(stamp_ms: u64) -> Timestamp {
    let time = i64::try_from(stamp_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX)
}
