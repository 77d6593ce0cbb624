//! Calendar schedules, under which each scheduled time runs once.
//!
//! The client evaluates the schedule and sends the scheduled times around its call. The store
//! compares only those timestamps, so replicas need no time-zone data. The expression and
//! the zone are stored as labels.
//!
//! A scheduled time owns the period from shortly before it until shortly before the next scheduled
//! time. It has run if the newest run was requested in that period. This rule also covers runs that
//! were started with an interval or with another schedule.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::tracking::CallOptions;
use crate::{Error, RestoreGap, Run, Schedule, Stamp, tolerance_ms};

/// How early a call may start and still belong to a scheduled time.
pub const EARLY_MS_MAX: u64 = 30_000;

/// How late a run may be requested before its job is overdue.
const LATE_MS_MAX: u64 = 3_600_000;

/// A call that starts this long after its scheduled time was not started by the scheduler.
const MANUAL_AFTER_MS: u64 = 300_000;

/// The maximum distance between the first and the last of four scheduled times: 200 years. A leap
/// day can take 40 years to fall on the same weekday again.
const SPAN_MS_MAX: u64 = 200 * 366 * 86_400_000;

/// The maximum length of a schedule's expression and zone together, in bytes.
const LABEL_BYTES_MAX: usize = 512;

/// Four consecutive times of a schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledTimes {
    /// The scheduled time before `at`.
    pub previous: Stamp,
    /// The scheduled time that the call belongs to.
    pub at: Stamp,
    /// The scheduled time after `at`.
    pub next: Stamp,
    /// The scheduled time after `next`.
    pub after_next: Stamp,
}

/// The schedule of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calendar {
    /// The schedule, in the syntax of its dialect.
    pub expression: Box<str>,
    /// The time zone of the expression.
    pub zone: Box<str>,
    /// The run's scheduled time and its neighbours.
    pub times: ScheduledTimes,
}

/// How a caller's schedule is compared with the stored schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleCheck {
    /// The labels must be equal, and the scheduled times must be consistent.
    #[default]
    Same,
    /// The client has found that both schedules are equivalent. Only the times are compared.
    Equivalent,
    /// The caller's schedule replaces the stored one.
    Replace,
}

/// The kind of run that a [`Call`](crate::Call) starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunKind {
    /// The run for one scheduled time.
    Scheduled(Arc<Calendar>, ScheduleCheck),
    /// A run that is always due. It appears in the key's history, and does not change its state.
    Extra,
    /// Like [`Self::Scheduled`], for a job whose scheduler starts it late on purpose. This and the
    /// following kinds require [`Rules::Tracking`](crate::Rules::Tracking).
    Delayed {
        /// The call's schedule.
        calendar: Arc<Calendar>,
        /// How it is compared with the stored schedule.
        check: ScheduleCheck,
        /// The longest delay in milliseconds.
        start_delay_ms: u64,
    },
    /// The run for a scheduled time that was missed or did not complete.
    CatchUp(Arc<Calendar>, ScheduleCheck),
    /// No run. The schedule is stored, and its next time becomes due.
    SetSchedule {
        /// The new schedule.
        calendar: Arc<Calendar>,
        /// Only [`ScheduleCheck::Replace`] changes an existing schedule.
        check: ScheduleCheck,
        /// The longest start delay in milliseconds.
        start_delay_ms: u64,
    },
    /// Like [`Self::Delayed`], for a job whose completed run repairs all earlier times. Requires
    /// [`Rules::Lasting`](crate::Rules::Lasting).
    SelfRepairing {
        /// The call's schedule.
        calendar: Arc<Calendar>,
        /// How it is compared with the stored schedule.
        check: ScheduleCheck,
        /// The longest start delay in milliseconds.
        start_delay_ms: u64,
    },
}

impl RunKind {
    /// Returns the kind of an ordinary scheduled call.
    #[must_use]
    pub fn scheduled(
        calendar: Arc<Calendar>,
        check: ScheduleCheck,
        start_delay_ms: u64,
        is_self_repairing: bool,
    ) -> Self {
        if is_self_repairing {
            Self::SelfRepairing { calendar, check, start_delay_ms }
        } else if start_delay_ms > 0 {
            Self::Delayed { calendar, check, start_delay_ms }
        } else {
            Self::Scheduled(calendar, check)
        }
    }

    /// Returns the schedule of the call and its options, unless the run is an extra run.
    pub(crate) fn schedule(&self) -> Option<(&Arc<Calendar>, CallOptions)> {
        let (calendar, check, start_delay_ms) = match self {
            Self::Extra => return None,
            Self::Scheduled(calendar, check) => (calendar, *check, Some(0)),
            Self::CatchUp(calendar, check) => (calendar, *check, None),
            Self::Delayed { calendar, check, start_delay_ms }
            | Self::SelfRepairing { calendar, check, start_delay_ms }
            | Self::SetSchedule { calendar, check, start_delay_ms } => {
                (calendar, *check, Some(*start_delay_ms))
            }
        };
        let is_self_repairing = match self {
            Self::CatchUp(..) | Self::SetSchedule { .. } => None,
            _ => Some(matches!(self, Self::SelfRepairing { .. })),
        };
        let is_repair = matches!(self, Self::CatchUp(..));
        Some((calendar, CallOptions { check, start_delay_ms, is_self_repairing, is_repair }))
    }

    /// Returns the scheduled time of the call, unless the run is an extra run.
    #[must_use]
    pub fn scheduled_time(&self) -> Option<Stamp> {
        self.schedule().map(|(calendar, _)| calendar.times.at)
    }
}

impl ScheduledTimes {
    /// Returns the earliest request time that belongs to this scheduled time.
    fn start(&self) -> Stamp {
        Stamp(earliest_ms(self.previous.0, self.at.0))
    }

    /// Returns the earliest request time that belongs to the next scheduled time.
    pub(crate) fn end(&self) -> Stamp {
        Stamp(earliest_ms(self.at.0, self.next.0))
    }

    fn gap_ms(&self) -> u64 {
        self.next.0.saturating_sub(self.at.0)
    }

    pub(crate) fn longest_gap_ms(&self) -> u64 {
        let times = [self.previous, self.at, self.next, self.after_next];
        times.windows(2).map(|pair| pair[1].0.saturating_sub(pair[0].0)).max().unwrap_or(0)
    }

    /// Returns the shorter of the gaps around `at`, which limits the caller's clock error. A fast
    /// clock would otherwise supersede many earlier times with the last time before a long gap.
    pub(crate) fn shorter_gap_ms(&self) -> u64 {
        self.gap_ms().min(self.at.0.saturating_sub(self.previous.0))
    }

    /// Returns whether both lists can come from one schedule. This detects hosts that agree on a
    /// zone's name but not on its offsets.
    fn follows(&self, stored: &Self) -> bool {
        let is_later = self.at >= stored.next || self.previous == stored.at;
        self.at == stored.at || is_later || self.next <= stored.at
    }

    /// Returns the time after which the next run is overdue.
    pub(crate) fn overdue_after(&self, start_delay_ms: u64) -> Stamp {
        let delay_ms = start_delay_ms.min(self.after_next.0.saturating_sub(self.next.0));
        Stamp(self.next.0.saturating_add(delay_ms + late_ms_max(self.gap_ms())))
    }

    /// Returns the minimum retention of a run's record, which outlives two further scheduled times.
    pub(crate) fn kept_ms(&self) -> u64 {
        let span_ms = self.after_next.0.saturating_sub(self.at.0);
        span_ms.saturating_add(span_ms / 10)
    }

    /// Returns whether this scheduled time may have run between a backup and its restore.
    pub(crate) fn may_have_run_during(&self, gap: &RestoreGap) -> bool {
        self.start() <= gap.until
    }
}

/// Returns the earliest start time of a call that belongs to the scheduled time `at_ms`.
#[must_use]
pub fn earliest_ms(previous_ms: u64, at_ms: u64) -> u64 {
    at_ms - EARLY_MS_MAX.min(tolerance_ms(at_ms.saturating_sub(previous_ms)))
}

/// Returns how late a run may start before its time is missed, `gap_ms` after the previous time.
#[must_use]
pub fn late_ms_max(gap_ms: u64) -> u64 {
    LATE_MS_MAX.min(tolerance_ms(gap_ms))
}

impl Calendar {
    /// Returns whether the times increase, and the schedule is within its limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let ScheduledTimes { previous, at, next, after_next } = self.times;
        [previous, at, next, after_next].is_sorted_by(|one, later| one < later)
            && after_next.0 - previous.0 <= SPAN_MS_MAX
            && !self.expression.is_empty()
            && self.expression.len() + self.zone.len() <= LABEL_BYTES_MAX
    }

    /// Returns whether a run's request time is a time of this schedule or of one that it replaced.
    /// A run that was given its schedule later keeps the millisecond of its call, whereas crontab
    /// times are whole minutes.
    pub(crate) fn is_scheduled_time(&self, requested_at: Stamp) -> bool {
        requested_at == self.times.at || requested_at.0.is_multiple_of(60_000)
    }

    /// Returns the request time and interval under which the run is stored. Clients that only know
    /// intervals use them to decide when their next run is due.
    pub(crate) fn as_interval(&self, now: Stamp) -> Schedule {
        Schedule { asked: self.times.at, now, every_ms: self.times.gap_ms() }
    }

    /// Returns whether the scheduled time is later than that of the `newest` run. `call` has the
    /// times on the caller's clock.
    ///
    /// # Errors
    ///
    /// Fails if the schedules or the clocks differ, or if a later scheduled time has run.
    pub(crate) fn is_due(
        &self,
        check: ScheduleCheck,
        newest: Option<&Run>,
        call: &Schedule,
    ) -> Result<bool, Error> {
        let now = call.now;
        let clocks_differ = |other| Error::ClocksDiffer { own: now, other, is_leaders: false };
        if now < self.times.start() {
            return Err(clocks_differ(self.times.at));
        }
        let Some(newest) = newest else { return Ok(true) };
        if newest.calendar.as_ref().is_some_and(|stored| !self.agrees_with(stored, check)) {
            return Err(Error::OtherSchedule);
        }
        if newest.asked < self.times.end() {
            return Ok(!self.is_covered_by(newest, check, call.request_time()));
        }
        if newest.asked.0
            > now.0.saturating_add(EARLY_MS_MAX.max(tolerance_ms(self.times.gap_ms())))
        {
            return Err(clocks_differ(newest.asked));
        }
        Err(Error::Superseded)
    }

    /// Returns whether `run`, which precedes the next scheduled time, counts as this time's run.
    fn is_covered_by(&self, run: &Run, check: ScheduleCheck, requested_at: Stamp) -> bool {
        let ScheduledTimes { previous, at, .. } = self.times;
        let Some(stored) = run.calendar.as_ref().map(|calendar| calendar.times) else {
            // Sites that share an interval may start up to 10% of it apart.
            let early_ms = tolerance_ms(run.every_ms.min(at.0 - previous.0));
            return run.asked >= self.times.start().min(Stamp(at.0 - early_ms));
        };
        // After a change by hand, a time that has passed replaces the nearest time of the old
        // schedule. It must not add a run, or drop one that is still to come.
        let is_manual_change = check == ScheduleCheck::Replace
            && at.0 < stored.at.0.midpoint(stored.next.0)
            && requested_at.0 > at.0.saturating_add(MANUAL_AFTER_MS);
        is_manual_change || run.asked.max(stored.at) >= self.times.start()
    }

    pub(crate) fn has_labels_of(&self, other: &Self) -> bool {
        (&self.expression, &self.zone) == (&other.expression, &other.zone)
    }

    pub(crate) fn agrees_with(&self, stored: &Self, check: ScheduleCheck) -> bool {
        match check {
            ScheduleCheck::Same => self.has_labels_of(stored) && self.times.follows(&stored.times),
            ScheduleCheck::Equivalent => self.times.follows(&stored.times),
            ScheduleCheck::Replace => true,
        }
    }
}
