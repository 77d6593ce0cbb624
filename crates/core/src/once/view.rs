//! Queries on run-once records, for clients, operators and metrics.

use std::ops::Bound;

use lockkeeper_jobs::{History, Query};

use super::{OnceRecord, OnceView, PastRun};
use crate::{Stamp, StateMachine};

/// Statistics about run-once keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OnceCounts {
    /// The number of keys that have a record.
    pub keys: usize,
    /// The estimated size of the records in bytes.
    pub bytes: u64,
    /// The number of keys whose latest run is interrupted.
    pub interrupted: usize,
}

impl StateMachine {
    /// Returns the record of a run-once key, including its output, or `None` if it has no record.
    #[must_use]
    pub fn once(&self, name: &str) -> Option<OnceView> {
        self.view_once(name, &self.once.get(name)?, true)
    }

    /// Returns when the latest completed regular run of a key ended, even if later runs failed.
    #[must_use]
    pub fn once_completed_at(&self, name: &str) -> Option<Stamp> {
        self.once.get(name)?.done.map(|done| done.at)
    }

    /// Returns the last 20 attempts of a run-once key, oldest first.
    #[must_use]
    pub fn once_history(&self, name: &str) -> Vec<PastRun> {
        self.once_past(name).runs
    }

    /// Returns the time from which [`StateMachine::once_history`] lists the runs of every scheduled
    /// time, if there is such a time.
    #[must_use]
    pub fn once_history_start(&self, name: &str) -> Option<Stamp> {
        self.once_past(name).start
    }

    /// Returns the history of a run-once key, with the times that need a repair.
    #[must_use]
    pub fn once_past(&self, name: &str) -> History {
        let lock = self.locks.get(name);
        let is_held = |token| lock.is_some_and(|lock| lock.hold(token).is_some());
        self.once.get(name).unwrap_or_default().into_history(self.job_rules(), is_held)
    }

    /// Returns whether a key has an unfinished run or is periodic.
    #[must_use]
    pub fn is_monitored(&self, name: &str) -> bool {
        self.once.monitored.get(name).is_some()
    }

    /// Iterates over the keys that have an unfinished run or are periodic, in name order and
    /// without their output. The iteration starts after the key `after`.
    pub fn monitored_onces(&self, after: Option<&str>) -> impl Iterator<Item = OnceView> {
        let names = self.once.monitored.iter_from(after.map_or(Bound::Unbounded, Bound::Excluded));
        names.filter_map(|(name, _)| self.view_once(name, &self.once.get(name)?, false))
    }

    /// Lists up to `count_max` run-once keys that start with `prefix` and sort after `after`. The
    /// keys are listed in name order, without their output. If `noted` is true, a key is listed
    /// only if it has an unfinished run or its job is periodic.
    #[must_use]
    pub fn onces(
        &self,
        prefix: &str,
        after: Option<&str>,
        noted: bool,
        count_max: usize,
    ) -> Vec<OnceView> {
        self.onces_where(prefix, after, noted, count_max, |_| true)
    }

    /// Like [`StateMachine::onces`], but lists a key only if `is_shown` returns `true` for it.
    #[must_use]
    pub fn onces_where(
        &self,
        prefix: &str,
        after: Option<&str>,
        noted: bool,
        count_max: usize,
        mut is_shown: impl FnMut(&str) -> bool,
    ) -> Vec<OnceView> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let names: Box<dyn Iterator<Item = &str>> = match noted {
            true => Box::new(self.once.monitored.iter_from(start).map(|(name, _)| &**name)),
            false => Box::new(self.once.iter_from(start).map(|(name, _)| name)),
        };
        let shown = names.take_while(|name| name.starts_with(prefix)).filter(|name| is_shown(name));
        let view = |name| self.view_once(name, &self.once.get(name)?, false);
        shown.filter_map(view).take(count_max).collect()
    }

    /// Returns statistics about run-once jobs. The cost is linear in the number of jobs that are
    /// periodic or have an unfinished run.
    #[must_use]
    pub fn once_counts(&self) -> OnceCounts {
        let unfinished = self.once.monitored.iter().filter(|(_, is_open)| **is_open);
        let interrupted = unfinished.filter(|(name, _)| !self.once.is_running(name)).count();
        OnceCounts { keys: self.once.len(), bytes: self.once.bytes(), interrupted }
    }

    /// Returns the period between the backup and the restore, during which jobs may have run
    /// without a record. Returns `None` once an operator has declared that no job ran.
    #[must_use]
    pub fn once_doubt(&self) -> Option<(Stamp, Stamp)> {
        self.once.head.doubt.map(|doubt| (doubt.since, doubt.until))
    }

    fn view_once(&self, name: &str, record: &OnceRecord, has_output: bool) -> Option<OnceView> {
        let query = Query {
            rules: self.job_rules(),
            is_running: self.once.is_running(name),
            time_ms: self.once.head.time_ms,
            has_output,
        };
        record.view(name, query)
    }
}
