//! Counts the runs of recurring jobs by outcome, and decides which jobs have their own series.
//!
//! A record keeps only its latest attempts, so a run is counted when its hold ends. That happens on
//! the node's thread, which only reads the stored outcome and evaluates no schedule.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockkeeper_core::{Event, RunOutcome, StateMachine};
use parking_lot::Mutex;

/// The maximum number of recurring jobs that have their own series.
const JOBS_MAX: usize = 20_000;

/// The runs of one job that this server has counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunCounts {
    completed: u64,
    failed: u64,
    interrupted: u64,
}

impl RunCounts {
    /// Returns each value of the label `outcome` with its count.
    pub(crate) const fn by_outcome(self) -> [(&'static str, u64); 3] {
        [("completed", self.completed), ("failed", self.failed), ("interrupted", self.interrupted)]
    }

    const fn add(&mut self, outcome: RunOutcome) {
        match outcome {
            RunOutcome::Done(_) => self.completed += 1,
            RunOutcome::Failed(_) | RunOutcome::FailedAt(..) | RunOutcome::MarkedFailure(..) => {
                self.failed += 1;
            }
            RunOutcome::Unknown => self.interrupted += 1,
            RunOutcome::Running | RunOutcome::Marked(_) => {}
        }
    }
}

/// The recurring jobs that have their own series. A job keeps its series until it is removed.
#[derive(Default)]
pub(crate) struct JobRuns {
    is_counting: AtomicBool,
    jobs: Mutex<HashMap<Arc<str>, RunCounts>>,
}

impl JobRuns {
    /// Starts counting. The server must have caught up, or it would count the runs that it replays.
    pub(crate) fn start(&self) {
        self.is_counting.store(true, Ordering::Relaxed);
    }

    /// Counts the runs of the hold that `event` ends. `state` is the state after the event.
    pub(crate) fn count(&self, event: &Event, state: &StateMachine) {
        let (Event::Released { lock, token, .. } | Event::Lost { lock, token, .. }) = event else {
            return;
        };
        let is_counted = self.is_counting.load(Ordering::Relaxed)
            && state.is_monitored(lock)
            && state.once(lock).is_some_and(|job| job.every_ms > 0);
        if !is_counted {
            return;
        }

        for run in state.once_history(lock).iter().filter(|run| run.token == *token) {
            self.update(lock, |counts| counts.add(run.outcome));
        }
    }

    /// Returns a recurring job's counts, or `None` if it cannot have its own series.
    pub(crate) fn admit(&self, key: &str) -> Option<RunCounts> {
        self.update(key, |_| {})
    }

    pub(crate) fn keys(&self) -> Vec<Arc<str>> {
        self.jobs.lock().keys().cloned().collect()
    }

    pub(crate) fn remove(&self, key: &str) {
        self.jobs.lock().remove(key);
    }

    fn update(&self, key: &str, change: impl FnOnce(&mut RunCounts)) -> Option<RunCounts> {
        let mut jobs = self.jobs.lock();
        if jobs.len() < JOBS_MAX && !jobs.contains_key(key) {
            jobs.insert(key.into(), RunCounts::default());
        }

        let counts = jobs.get_mut(key)?;
        change(counts);
        Some(*counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_beyond_the_limit_displaces_no_other_job() {
        let runs = JobRuns::default();
        runs.update("nightly", |counts| counts.add(RunOutcome::Failed(1)));

        let admitted = (0..JOBS_MAX).filter_map(|number| runs.admit(&format!("a/{number}")));
        assert_eq!(admitted.count(), JOBS_MAX - 1);
        assert_eq!(runs.admit("nightly"), Some(RunCounts { failed: 1, ..RunCounts::default() }));
        assert_eq!(runs.admit("late"), None);

        runs.remove("a/0");
        assert_eq!(runs.admit("late"), Some(RunCounts::default()));
    }
}
