//! Scans the jobs for the metrics. [`JobHealth`] decides every problem, and this module only
//! assigns the problems to series.
//!
//! **Invariant.** The failure of one job never changes the labels of another job's series.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use lockkeeper_api::Cause;
use lockkeeper_api::jobs::JobHealth;
use lockkeeper_core::StateMachine;
use lockkeeper_types::views::PastRun;

use super::jobs;
use crate::lock_view::Locks;
use crate::telemetry::job_runs::{JobRuns, RunCounts};

/// The maximum number of prefixes of one-time keys that have their own series.
const PREFIXES_MAX: usize = 100;

/// The prefix label of one-time keys without a `/`, and of the prefixes beyond [`PREFIXES_MAX`].
const OTHER_PREFIX: &str = "*";

/// The jobs that a series of problems covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Recurring(Arc<str>),
    /// The recurring jobs that have no series of their own.
    OtherRecurring,
    /// The one-time keys with this prefix.
    OneTime(String),
}

/// The figures of one recurring job. Times are in Unix milliseconds.
pub(super) struct RecurringJob {
    pub(super) key: Arc<str>,
    pub(super) last_success_ms: Option<u64>,
    pub(super) last_duration_ms: Option<u64>,
    pub(super) next_run_ms: u64,
    pub(super) is_paused: bool,
    pub(super) runs: RunCounts,
}

/// The result of one scan.
#[derive(Default)]
pub(super) struct JobScan {
    pub(super) recurring: Vec<RecurringJob>,
    /// The number of recurring jobs that have no series of their own.
    pub(super) omitted: u64,
    pub(super) problems: BTreeMap<(Subject, Cause), u64>,
}

/// The problems of the one-time keys with one prefix.
struct PrefixProblems {
    /// When the oldest of these keys began its latest attempt.
    since_ms: u64,
    counts: BTreeMap<Cause, u64>,
}

impl JobScan {
    /// Examines every monitored key. The prefixes that `previous` names keep their series.
    pub(super) fn of(
        locks: Locks<'_>,
        long_runs_expected: &[String],
        runs: &JobRuns,
        previous: &Self,
    ) -> Self {
        let mut scan = Self::default();
        let mut prefixes = HashMap::new();
        for view in locks.state.monitored_onces(None) {
            let key = Arc::clone(&view.name);
            let health = jobs::health(locks, view, long_runs_expected);
            if health.job.is_recurring() {
                scan.add_recurring(locks.state, key, &health, runs);
                continue;
            }
            for cause in causes(&health) {
                add_one_time(&mut prefixes, &key, health.job.begun_stamp_ms, cause);
            }
        }

        scan.add_prefixes(prefixes, previous);
        scan
    }

    fn add_recurring(
        &mut self,
        state: &StateMachine,
        key: Arc<str>,
        health: &JobHealth,
        runs: &JobRuns,
    ) {
        let runs = runs.admit(&key);
        let subject = match runs {
            Some(_) => Subject::Recurring(Arc::clone(&key)),
            None => Subject::OtherRecurring,
        };
        for cause in causes(health) {
            *self.problems.entry((subject.clone(), cause)).or_default() += 1;
        }

        let Some(runs) = runs else {
            self.omitted += 1;
            return;
        };
        // Forced and catch-up runs are only in the history, which can lose the last regular one.
        let attempts = || health.job.history.iter().filter(|run| !run.is_marked);
        let regular_ms = state.once_completed_at(&key).map(|at| at.0);
        self.recurring.push(RecurringJob {
            key,
            last_success_ms: attempts().filter_map(|run| run.done_stamp_ms).chain(regular_ms).max(),
            last_duration_ms: attempts().rev().find_map(duration_ms),
            next_run_ms: health.next_run_ms,
            is_paused: health.paused_until_ms.is_some(),
            runs,
        });
    }

    /// Names the prefixes that already had a series, and then those with the oldest problems. A
    /// restarted server therefore names the same prefixes as the other servers.
    fn add_prefixes(&mut self, prefixes: HashMap<String, PrefixProblems>, previous: &Self) {
        let named = previous.problems.keys().filter_map(|(subject, _)| match subject {
            Subject::OneTime(prefix) => Some(prefix),
            Subject::Recurring(_) | Subject::OtherRecurring => None,
        });
        let named: HashSet<_> = named.collect();
        let mut prefixes = Vec::from_iter(prefixes);
        prefixes.sort_by_cached_key(|(prefix, problems)| {
            (prefix == OTHER_PREFIX, !named.contains(prefix), problems.since_ms, prefix.clone())
        });

        for (index, (prefix, problems)) in prefixes.into_iter().enumerate() {
            let prefix = if index < PREFIXES_MAX { prefix } else { OTHER_PREFIX.to_owned() };
            let subject = Subject::OneTime(prefix);
            for (cause, count) in problems.counts {
                *self.problems.entry((subject.clone(), cause)).or_default() += count;
            }
        }
    }
}

fn causes(health: &JobHealth) -> impl Iterator<Item = Cause> {
    health.problems.iter().map(|problem| health.cause(problem))
}

fn duration_ms(run: &PastRun) -> Option<u64> {
    Some(run.done_stamp_ms.or(run.failed_stamp_ms)?.saturating_sub(run.begun_stamp_ms))
}

fn add_one_time(
    prefixes: &mut HashMap<String, PrefixProblems>,
    key: &str,
    begun_ms: u64,
    cause: Cause,
) {
    // A key without a `/` may be a client's request ID, which must not become a label.
    let prefix = key.find('/').map_or(OTHER_PREFIX, |slash| &key[..=slash]);
    let problems = prefixes
        .entry(prefix.to_owned())
        .or_insert(PrefixProblems { since_ms: begun_ms, counts: BTreeMap::new() });

    problems.since_ms = problems.since_ms.min(begun_ms);
    *problems.counts.entry(cause).or_default() += 1;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans failed one-time keys, each with the start of its attempt.
    fn scan(keys: impl Iterator<Item = (String, u64)>, previous: &JobScan) -> JobScan {
        let mut prefixes = HashMap::new();
        for (key, begun_ms) in keys {
            add_one_time(&mut prefixes, &key, begun_ms, Cause::Interrupted);
        }

        let mut scan = JobScan::default();
        scan.add_prefixes(prefixes, previous);
        scan
    }

    fn count(scan: &JobScan, prefix: &str) -> Option<u64> {
        scan.problems.get(&(Subject::OneTime(prefix.to_owned()), Cause::Interrupted)).copied()
    }

    fn tenants(begun_ms: u64) -> impl Iterator<Item = (String, u64)> {
        (0..150).map(move |number| (format!("a-{number}/order"), begun_ms))
    }

    #[test]
    fn prefix_keeps_its_series_when_keys_that_began_earlier_fail() {
        let payment = || std::iter::once(("pay/1".to_owned(), 20));
        let first = scan(payment(), &JobScan::default());

        let second = scan(tenants(10).chain(payment()), &first);

        assert_eq!(count(&second, "pay/"), Some(1));
        assert_eq!(count(&second, OTHER_PREFIX), Some(51));
        assert_eq!(second.problems.len(), PREFIXES_MAX + 1);
    }

    #[test]
    fn restarted_server_names_the_prefixes_with_the_oldest_problems() {
        let oldest = [("pay/1".to_owned(), 10), ("no-prefix".to_owned(), 10)];

        let restarted = scan(tenants(20).chain(oldest), &JobScan::default());

        assert_eq!(count(&restarted, "pay/"), Some(1));
        assert_eq!(count(&restarted, OTHER_PREFIX), Some(52));
    }
}
