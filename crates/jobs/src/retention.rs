//! How long a record and its output are retained after the run has completed.

use crate::limits::{KEPT_MS, OUTPUT_KEPT_MS};
use crate::{Record, Run};

/// The value of [`DoneRun::at_ms`](crate::DoneRun::at_ms) from the completion of a run until the
/// next tick of the retention clock.
pub(crate) const UNCOUNTED: u64 = u64::MAX;

impl Record {
    /// Returns the earliest time on the retention clock at which [`Self::kept`] changes the record.
    #[must_use]
    pub fn next_change_ms(&self) -> Option<u64> {
        let done = self.done.as_ref()?;
        if done.at_ms == UNCOUNTED {
            return Some(0);
        }
        let age_ms = match done.output {
            Some(_) => done.run.output_kept_ms(),
            None => done.run.kept_ms(),
        };
        self.open.is_empty().then_some(done.at_ms.saturating_add(age_ms))
    }

    /// Returns how long the record is retained after its completion, in milliseconds, or `None`
    /// if it does not expire.
    #[must_use]
    pub fn kept_ms(&self) -> Option<u64> {
        Some(self.done.as_ref().filter(|_| self.open.is_empty())?.run.kept_ms())
    }

    /// Applies the retention rules as of `time_ms` on the retention clock.
    #[must_use]
    pub fn kept(mut self, time_ms: u64) -> Self {
        let Some(done) = &mut self.done else { return self };
        let age_ms = time_ms.saturating_sub(done.at_ms);
        if done.at_ms == UNCOUNTED {
            done.at_ms = time_ms;
        } else if self.open.is_empty() && age_ms >= done.run.kept_ms() {
            return Self::default();
        } else if self.open.is_empty() && age_ms >= done.run.output_kept_ms() {
            done.output = None;
        }
        self
    }
}

impl Run {
    /// Returns how long the record of this run is retained after the run completes, in
    /// milliseconds.
    pub(crate) fn kept_ms(&self) -> u64 {
        self.kept_or(KEPT_MS)
    }

    /// Returns the retention of this run once it has the schedule of `call`. The record expires no
    /// earlier than before, and outlives two further times of the new schedule.
    pub(crate) fn kept_ms_under(&self, call: &Self) -> u64 {
        let further_ms = call.calendar.as_ref().map_or(0, |calendar| calendar.times.kept_ms());
        self.kept_ms().max(call.asked.0.saturating_add(further_ms).saturating_sub(self.asked.0))
    }

    /// Returns how long the run's output is retained, in milliseconds.
    fn output_kept_ms(&self) -> u64 {
        self.kept_or(OUTPUT_KEPT_MS)
    }

    fn kept_or(&self, default_ms: u64) -> u64 {
        let keep_ms = if self.keep_ms == 0 { default_ms } else { self.keep_ms };
        match &self.calendar {
            Some(calendar) => keep_ms.max(calendar.times.kept_ms()),
            None => keep_ms.max(self.every_ms.saturating_mul(2)),
        }
    }
}
