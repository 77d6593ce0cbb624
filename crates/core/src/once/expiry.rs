//! Retention of run-once records. A record expires based on how much time has passed since its run
//! completed, as measured by the cluster's leaders.

use std::ops::Bound;

use super::{DoneRun, OnceRecord, Run, UNCOUNTED};
use crate::{LockName, ONCE_KEPT_MS, ONCE_OUTPUT_KEPT_MS, StateMachine};

/// The maximum number of records that one command examines. A batch of this size takes about 1 ms.
const SWEPT_MAX: usize = 10_000;

impl StateMachine {
    /// Returns whether any run-once records exist. If so, the leader must advance the retention
    /// clock.
    #[must_use]
    pub fn has_once_records(&self) -> bool {
        self.once.records.len() > 0
    }

    /// Returns whether the latest check for expired records stopped before the last record.
    #[must_use]
    pub fn is_sweeping_once_records(&self) -> bool {
        self.once.head.swept.is_some() && self.has_once_records()
    }

    /// Advances the retention clock by `passed_ms`, and checks one batch of records for expiry. The
    /// next call continues with the following batch.
    pub(crate) fn pass_time(&mut self, passed_ms: u64) {
        let once = &mut self.once;
        once.head.time_ms = once.head.time_ms.saturating_add(passed_ms);
        let start = once.head.swept.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let batch: Vec<_> = once.records.iter_from(start).take(SWEPT_MAX).collect();
        let swept = (batch.len() == SWEPT_MAX).then(|| batch[SWEPT_MAX - 1].0.clone());
        let changed = |(name, record): &(&LockName, &OnceRecord)| {
            let kept = record.kept(once.head.time_ms)?;
            Some(((*name).clone(), kept))
        };
        let changed: Vec<_> = batch.iter().filter_map(changed).collect();
        once.head.swept = swept;
        for (name, record) in changed {
            once.put(&name, record);
        }
    }
}

impl OnceRecord {
    /// Applies the retention rules as of `time_ms` on the retention clock. Returns the updated
    /// record, or `None` if the record does not change.
    fn kept(&self, time_ms: u64) -> Option<Self> {
        let done = self.done.as_ref()?;
        if done.at_ms == UNCOUNTED {
            let done = Some(DoneRun { at_ms: time_ms, ..done.clone() });
            return Some(Self { done, ..self.clone() });
        }
        if !self.open.is_empty() {
            return None;
        }
        let age_ms = time_ms.saturating_sub(done.at_ms);
        if age_ms >= done.run.kept_ms() {
            return Some(Self::default());
        }
        let is_output_over = done.output.is_some() && age_ms >= done.run.output_kept_ms();
        is_output_over
            .then(|| Self { done: Some(DoneRun { output: None, ..done.clone() }), ..self.clone() })
    }
}

impl Run {
    /// Returns how long the record of this run is retained after the run completes, in
    /// milliseconds.
    pub(super) fn kept_ms(&self) -> u64 {
        self.kept_or(ONCE_KEPT_MS)
    }

    /// Returns how long the run's output is retained, in milliseconds.
    pub(super) fn output_kept_ms(&self) -> u64 {
        self.kept_or(ONCE_OUTPUT_KEPT_MS)
    }

    fn kept_or(&self, default_ms: u64) -> u64 {
        let keep_ms = if self.keep_ms == 0 { default_ms } else { self.keep_ms };
        match &self.calendar {
            Some(calendar) => keep_ms.max(calendar.times.kept_ms()),
            None => keep_ms.max(self.every_ms.saturating_mul(2)),
        }
    }
}
