//! Retention of run-once records. A record expires based on how much time has passed since its run
//! completed, as measured by the cluster's leaders.

use std::ops::Bound;

use super::{OnceRecord, Run, UNCOUNTED};
use crate::{FeatureLevel, LockName, ONCE_KEPT_MS, ONCE_OUTPUT_KEPT_MS, StateMachine};

/// The maximum number of records that one command examines, which takes about 1 ms.
const SWEPT_MAX: usize = 10_000;

/// The maximum number of records that one command changes from [`FeatureLevel::ONCE_CAPACITY`],
/// which takes about 10 ms.
const CHANGED_MAX: usize = 2_000;

impl StateMachine {
    /// Returns whether any run-once records exist. If so, the leader must advance the retention
    /// clock.
    #[must_use]
    pub fn has_once_records(&self) -> bool {
        self.once.len() > 0
    }

    /// Returns whether the latest check for expired records stopped before the last record.
    #[must_use]
    pub fn is_sweeping_once_records(&self) -> bool {
        self.once.head.swept.is_some() && self.has_once_records()
    }

    /// Advances the retention clock by `passed_ms`, and checks one batch of records for expiry. The
    /// next call continues with the following batch.
    pub(crate) fn pass_time(&mut self, passed_ms: u64) {
        let (once, is_limited) =
            (&mut self.once, self.feature_level >= FeatureLevel::ONCE_CAPACITY);
        once.head.time_ms = once.head.time_ms.saturating_add(passed_ms);
        let start = once.head.swept.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let (time_ms, mut swept, mut due) = (once.head.time_ms, None, Vec::new());
        for (count, (name, stored)) in (1..=SWEPT_MAX).zip(once.iter_from(start)) {
            due.extend(stored.is_due(time_ms).then(|| LockName::from(name)));
            if count == SWEPT_MAX || (is_limited && due.len() == CHANGED_MAX) {
                swept = Some(name.into());
                break;
            }
        }
        once.head.swept = swept;
        for name in due {
            once.put(&name, &once.get(&name).unwrap_or_default().kept(time_ms));
        }
    }
}

impl OnceRecord {
    /// Returns the earliest time on the retention clock at which [`Self::kept`] changes the record.
    pub(super) fn next_change_ms(&self) -> Option<u64> {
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

    /// Applies the retention rules as of `time_ms` on the retention clock.
    fn kept(mut self, time_ms: u64) -> Self {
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
