//! Retention of run-once records. A record expires based on how much time has passed since its run
//! completed, as measured by the cluster's leaders.

use std::ops::Bound;

use super::{OnceRecord, OnceTable, Run, UNCOUNTED};
use crate::{FeatureLevel, LockName, ONCE_KEPT_MS, ONCE_OUTPUT_KEPT_MS, StateMachine};

/// The maximum number of records that one command examines below [`FeatureLevel::ONCE_CAPACITY`].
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
        let once = &mut self.once;
        let time_ms = once.head.time_ms.saturating_add(passed_ms);
        once.head.time_ms = time_ms;
        let (due, swept) = if self.feature_level >= FeatureLevel::ONCE_CAPACITY {
            indexed_batch(once)
        } else {
            scanned_batch(once)
        };
        once.head.swept = swept;
        for name in due {
            once.put(&name, &once.get(&name).unwrap_or_default().kept(time_ms));
        }
    }
}

/// The keys that are due, and the position of the sweep unless it is complete.
type Batch = (Vec<LockName>, Option<LockName>);

fn indexed_batch(once: &OnceTable) -> Batch {
    let due: Vec<_> = once.due_keys().take(CHANGED_MAX).map(LockName::from).collect();
    let swept = due.get(CHANGED_MAX - 1).cloned();
    (due, swept)
}

/// Examines every record in name order, because all servers must select the same batch as 0.2.0.
fn scanned_batch(once: &OnceTable) -> Batch {
    let start = once.head.swept.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let (mut due, mut swept) = (Vec::new(), None);
    for (count, (name, stored)) in (1..=SWEPT_MAX).zip(once.iter_from(start)) {
        due.extend(stored.is_due(once.head.time_ms).then(|| LockName::from(name)));
        swept = (count == SWEPT_MAX).then(|| name.into());
    }
    (due, swept)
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

    /// Returns the retention of this run once it has the schedule of `call`. The record expires no
    /// earlier than before, and outlives two further times of the new schedule.
    pub(super) fn kept_ms_under(&self, call: &Self) -> u64 {
        let further_ms = call.calendar.as_ref().map_or(0, |calendar| calendar.times.kept_ms());
        self.kept_ms().max(call.asked.0.saturating_add(further_ms).saturating_sub(self.asked.0))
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
