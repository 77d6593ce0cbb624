//! How long a record and its output are retained after the run has completed.
//!
//! From [`Rules::Lasting`], a record expires only if it is a one-time key with an explicit
//! retention. The output of a recurring job expires as before. The output of a one-time key without
//! a retention becomes *spare* at that time: it stays until its store is short of space.
//!
//! [`Record::next_change_ms`] does not depend on the rules, so a store need not rebuild its index
//! when they change. A record that was stored earlier learns that it lasts at its next change.

use crate::limits::{FOREVER_MS, KEPT_MS, OUTPUT_KEPT_MS};
use crate::{Record, Rules, Run};

/// The value of [`DoneRun::at_ms`](crate::DoneRun::at_ms) from the completion of a run until the
/// next tick of the retention clock.
pub(crate) const UNCOUNTED: u64 = u64::MAX;

/// The value of that field once no further time limit applies to the record.
const UNLIMITED: u64 = u64::MAX - 1;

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
        let is_limited = done.at_ms != UNLIMITED && done.run.keep_ms < FOREVER_MS;
        (self.open.is_empty() && is_limited).then_some(done.at_ms.saturating_add(age_ms))
    }

    /// Returns whether [`Self::drop_spare_output`] would free space.
    #[must_use]
    pub fn has_spare_output(&self) -> bool {
        let done = self.done.as_ref().filter(|it| it.at_ms == UNLIMITED && self.open.is_empty());
        done.and_then(|done| done.output.as_ref()).is_some_and(|output| output.size_bytes() > 0)
    }

    /// Drops the output if it is spare. An empty output stays, so that its replay is complete.
    pub fn drop_spare_output(&mut self) {
        if self.has_spare_output()
            && let Some(done) = &mut self.done
        {
            done.output = None;
        }
    }

    /// Returns how long the record is retained after its completion, in milliseconds, or `None`
    /// if it does not expire.
    #[must_use]
    pub fn kept_ms(&self, rules: Rules) -> Option<u64> {
        let done = self.done.as_ref().filter(|_| self.open.is_empty())?;
        done.run.expires(rules).then(|| done.run.kept_ms())
    }

    /// Applies the retention rules as of `time_ms` on the retention clock.
    #[must_use]
    pub fn kept(mut self, time_ms: u64, rules: Rules) -> Self {
        let is_due = self.next_change_ms().is_some_and(|at_ms| at_ms <= time_ms);
        let Some(done) = self.done.as_mut().filter(|_| is_due) else { return self };
        let age_ms = time_ms.saturating_sub(done.at_ms);
        if done.at_ms == UNCOUNTED {
            done.at_ms = time_ms;
        } else if !done.run.expires(rules) {
            done.at_ms = UNLIMITED;
            done.output.take_if(|_| done.run.every_ms > 0);
        } else if age_ms >= done.run.kept_ms() {
            return Self::default();
        } else if age_ms >= done.run.output_kept_ms() {
            done.output = None;
        }
        self
    }
}

impl Run {
    fn expires(&self, rules: Rules) -> bool {
        rules < Rules::Lasting || (self.every_ms == 0 && (1..FOREVER_MS).contains(&self.keep_ms))
    }

    /// Returns how long the record of this run is retained after the run completes, in
    /// milliseconds, if it expires.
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
