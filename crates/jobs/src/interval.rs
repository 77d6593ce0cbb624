//! Scheduling of periodic run-once jobs.
//!
//! A run is due one interval after the time that the previous run counts for. It may be requested
//! up to 10% of the interval earlier, which allows for scheduler jitter and for the 23-hour day at
//! a daylight saving change. From [`Rules::Steady`], an early run counts for its due time, so that
//! frequent calls cannot shorten the interval. Any other run counts for the time of its request.
//!
//! Request times come from the client's wall clock, because that clock triggers the job. A request
//! is rejected if the client's clock differs from the leader's by more than 10% of the interval.

use serde::{Deserialize, Serialize};

use crate::limits::{INTERVAL_MS_MAX, INTERVAL_MS_MIN};
use crate::{Error, Limit, RestoreGap, Rules, Run, Stamp};

/// Returns how far a request time or a clock may deviate, for a job with this interval.
#[must_use]
pub const fn tolerance_ms(every_ms: u64) -> u64 {
    every_ms / 10
}

/// Returns the shortest time between the requests of two runs.
#[must_use]
pub const fn spacing_ms(every_ms: u64) -> u64 {
    every_ms - tolerance_ms(every_ms)
}

/// Returns when a run of an interval was requested, given the time that it counts for and the start
/// of its latest attempt. The record does not store the request time of an early run.
#[must_use]
pub fn requested_ms(counted_ms: u64, begun_ms: u64, every_ms: u64) -> u64 {
    begun_ms.clamp(counted_ms.saturating_sub(tolerance_ms(every_ms)), counted_ms)
}

impl Run {
    /// Returns when the run was requested, which is before the time that an early run counts for.
    pub(crate) fn requested_at(&self, rules: Rules) -> Stamp {
        if rules < Rules::Steady || self.calendar.is_some() {
            return self.asked;
        }
        Stamp(requested_ms(self.asked.0, self.begun.0, self.every_ms))
    }

    /// Returns whether `next` has the interval of this run, and neither has a schedule.
    pub(crate) fn shares_interval_with(&self, next: &Self) -> bool {
        self.calendar.is_none() && next.calendar.is_none() && self.every_ms == next.every_ms
    }

    /// Makes a new run that is early count for its due time, one interval after `previous`.
    pub(crate) fn following(self, previous: Option<&Self>, rules: Rules) -> Self {
        match previous {
            Some(previous) if rules >= Rules::Steady && previous.shares_interval_with(&self) => {
                let due = Stamp(previous.asked.0.saturating_add(self.every_ms));
                Self { asked: self.asked.max(due), ..self }
            }
            _ => self,
        }
    }
}

/// The request time and interval of a run-once job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The time when the run was requested, on the client's wall clock.
    pub asked: Stamp,
    /// The current time on the client's wall clock.
    pub now: Stamp,
    /// The interval in milliseconds, or 0 for a one-time job.
    pub every_ms: u64,
}

impl Schedule {
    pub(crate) fn check(&self) -> Result<(), Error> {
        match self.every_ms {
            1..INTERVAL_MS_MIN => Err(Error::Limit(Limit::IntervalMin)),
            0..=INTERVAL_MS_MAX => Ok(()),
            _ => Err(Error::Limit(Limit::IntervalMax)),
        }
    }

    /// Checks that the client's clock and the leader's clock differ by at most 10% of the job's
    /// interval.
    pub(crate) fn check_clock(&self, leader: Stamp) -> Result<(), Error> {
        let is_near =
            self.now.0.abs_diff(leader.0) <= tolerance_ms(self.every_ms.min(INTERVAL_MS_MAX));
        if self.every_ms == 0 || is_near {
            return Ok(());
        }
        Err(Error::ClocksDiffer { own: self.now, other: leader, is_leaders: true })
    }

    /// Returns the request time, capped at the current time in case the client's clock was set
    /// back.
    pub(crate) fn request_time(&self) -> Stamp {
        self.asked.min(self.now)
    }

    /// Returns whether a new run is due after the `newest` run.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ClocksDiffer`] if the newest run's request time is too far in the future.
    pub(crate) fn is_due(&self, newest: Option<&Run>, rules: Rules) -> Result<bool, Error> {
        let Some(newest) = newest else { return Ok(true) };
        if self.every_ms == 0 {
            return Ok(false);
        }
        let other = newest.requested_at(rules);
        if other.0 > self.now.0.saturating_add(tolerance_ms(self.every_ms)) {
            return Err(Error::ClocksDiffer { own: self.now, other, is_leaders: false });
        }
        Ok(self.request_time().0 >= self.due_after(newest.asked))
    }

    /// Returns whether the job may already have run between the backup and the restore, although
    /// its record indicates that a run is due.
    pub(crate) fn may_have_run_during(&self, doubt: &RestoreGap, newest: Option<&Run>) -> bool {
        let could_be_due = newest.is_none_or(|run| self.due_after(run.asked) <= doubt.until.0);
        let is_due_in_any_case =
            self.every_ms > 0 && self.request_time().0 >= self.due_after(doubt.until);
        could_be_due && !is_due_in_any_case
    }

    fn due_after(&self, requested_at: Stamp) -> u64 {
        requested_at.0.saturating_add(spacing_ms(self.every_ms))
    }
}
