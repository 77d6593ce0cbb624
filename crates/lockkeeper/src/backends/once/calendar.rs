//! Calendar schedules in run-once records. The rules match those of Lockkeeper servers.

use lockkeeper_types::once::{EARLY_MS_MAX, earliest_ms};
use lockkeeper_wire::native::{self, begin_once::ScheduleCheck, refused::Code};
use serde::{Deserialize, Serialize};

use super::{Rejection, Run, clock_is_behind};

/// How late a run may be requested before its job is overdue.
const LATE_MS_MAX: u64 = 3_600_000;

/// A call that starts this long after its scheduled time was not started by the scheduler.
const MANUAL_AFTER_MS: u64 = 300_000;

/// The schedule of a run, with the run's scheduled time and its neighbours.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Calendar {
    expression: String,
    zone: String,
    previous_ms: u64,
    pub(super) at_ms: u64,
    next_ms: u64,
    after_next_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start_delay_ms: Option<u64>,
}

impl Calendar {
    pub(super) fn gap_ms(&self) -> u64 {
        self.next_ms.saturating_sub(self.at_ms)
    }

    /// Returns `false` for the request time of a run that was given its schedule later.
    pub(super) fn is_scheduled_time(&self, requested_ms: u64) -> bool {
        requested_ms == self.at_ms || requested_ms.is_multiple_of(60_000)
    }

    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        let gap_after_ms = self.after_next_ms.saturating_sub(self.next_ms);
        let due_ms = self.next_ms + self.start_delay_ms.unwrap_or(0).min(gap_after_ms);
        now_ms > due_ms.saturating_add(LATE_MS_MAX.min(self.gap_ms() / 10))
    }

    /// Returns the minimum retention of a run's record, which outlives two further scheduled times.
    pub(super) fn kept_ms(&self) -> u64 {
        let span_ms = self.after_next_ms.saturating_sub(self.at_ms);
        span_ms.saturating_add(span_ms / 10)
    }

    /// Returns whether the scheduled time is later than that of the `newest` run.
    pub(super) fn is_due(
        &self,
        begin: &native::BeginOnce,
        newest: Option<&Run>,
    ) -> Result<bool, Rejection> {
        let (now_ms, start_ms) = (begin.now_stamp_ms, earliest_ms(self.previous_ms, self.at_ms));
        if now_ms < start_ms {
            return Err(clock_is_behind("the scheduled time", self.at_ms - now_ms));
        }
        let Some(newest) = newest else { return Ok(true) };
        let stored = newest.calendar.as_ref();
        if stored.is_some_and(|stored| !self.agrees_with(stored, begin.schedule_check())) {
            return Err((Code::OtherSchedule, "the key has a different schedule".to_owned()));
        }
        if newest.asked_ms < earliest_ms(self.at_ms, self.next_ms) {
            return Ok(!self.is_covered_by(newest, begin));
        }
        if newest.asked_ms > now_ms.saturating_add(EARLY_MS_MAX.max(self.gap_ms() / 10)) {
            return Err(clock_is_behind("the latest run's timestamp", newest.asked_ms - now_ms));
        }
        Err((Code::Superseded, "the key already has a run for a later scheduled time".to_owned()))
    }

    /// Returns whether `run`, which precedes the next scheduled time, counts as this time's run.
    fn is_covered_by(&self, run: &Run, begin: &native::BeginOnce) -> bool {
        let start_ms = earliest_ms(self.previous_ms, self.at_ms);
        let Some(stored) = &run.calendar else {
            // Sites that share an interval may start up to 10% of it apart.
            let tolerance_ms = run.every_ms.min(self.at_ms.saturating_sub(self.previous_ms)) / 10;
            return run.asked_ms >= start_ms.min(self.at_ms - tolerance_ms);
        };
        // After a change by hand, a time that has passed replaces the nearest time of the old
        // schedule. It must not add a run, or drop one that is still to come.
        let is_manual_change = begin.schedule_check() == ScheduleCheck::Replace
            && self.at_ms < stored.at_ms.midpoint(stored.next_ms)
            && begin.asked_stamp_ms.min(begin.now_stamp_ms) > self.at_ms + MANUAL_AFTER_MS;
        is_manual_change || run.asked_ms.max(stored.at_ms) >= start_ms
    }

    fn agrees_with(&self, stored: &Self, check: ScheduleCheck) -> bool {
        let is_same = (&self.expression, &self.zone) == (&stored.expression, &stored.zone);
        let is_later = self.at_ms >= stored.next_ms || self.previous_ms == stored.at_ms;
        let follows = self.at_ms == stored.at_ms || is_later || self.next_ms <= stored.at_ms;
        match check {
            ScheduleCheck::Same => is_same && follows,
            ScheduleCheck::Equivalent => follows,
            ScheduleCheck::Replace => true,
        }
    }
}

impl From<native::Schedule> for Calendar {
    fn from(schedule: native::Schedule) -> Self {
        Self {
            expression: schedule.expression,
            zone: schedule.zone,
            previous_ms: schedule.previous_stamp_ms,
            at_ms: schedule.at_stamp_ms,
            next_ms: schedule.next_stamp_ms,
            after_next_ms: schedule.after_next_stamp_ms,
            start_delay_ms: Some(schedule.start_delay_ms).filter(|ms| *ms > 0),
        }
    }
}

impl From<Calendar> for native::Schedule {
    fn from(calendar: Calendar) -> Self {
        Self {
            expression: calendar.expression,
            zone: calendar.zone,
            previous_stamp_ms: calendar.previous_ms,
            at_stamp_ms: calendar.at_ms,
            next_stamp_ms: calendar.next_ms,
            after_next_stamp_ms: calendar.after_next_ms,
            start_delay_ms: calendar.start_delay_ms.unwrap_or(0),
        }
    }
}
