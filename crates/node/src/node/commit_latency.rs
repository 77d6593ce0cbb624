//! An upper bound on the commit latency, derived from periodic samples of the log's indexes.

use std::collections::VecDeque;
use std::time::Duration;

use crate::Monotonic;

/// The number of retained samples. At the watchdog's interval, they cover 5 s.
const SAMPLES_MAX: usize = 20;

/// Tracks how long the latest committed entry took to commit.
#[derive(Default)]
pub(super) struct CommitLatency {
    /// The time of each sample and the log's last index at that time, oldest first.
    samples: VecDeque<(Monotonic, Option<u64>)>,
    committed: Option<u64>,
    /// `None` if the entry is older than all samples.
    bound: Option<Duration>,
}

impl CommitLatency {
    /// Records the last appended index, which need not be durable, and the last committed index.
    pub(super) fn sample(&mut self, now: Monotonic, appended: Option<u64>, committed: Option<u64>) {
        if committed != self.committed {
            let before_append = self.samples.iter().rfind(|(_, last)| *last < committed);
            self.bound = before_append.map(|(at, _)| now.since(*at));
            self.committed = committed;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, appended));
    }

    /// Returns whether the latest commit is known to have taken at most `limit`.
    pub(super) fn is_within(&self, limit: Duration) -> bool {
        self.bound.is_some_and(|bound| bound <= limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Environment;

    /// Samples pairs of appended and committed indexes at intervals of 250 ms.
    fn is_within_750_ms(indexes: &[(u64, u64)]) -> bool {
        let mut latency = CommitLatency::default();
        let mut now = Environment::system().clock.monotonic();
        for &(appended, committed) in indexes {
            latency.sample(now, Some(appended), Some(committed));
            now = now.plus(Duration::from_millis(250));
        }
        latency.is_within(Duration::from_millis(750))
    }

    #[test]
    fn fast_commit_is_remembered_while_the_log_is_idle() {
        assert!(is_within_750_ms(&[&[(1, 1), (2, 1)][..], &[(2, 2); 30]].concat()));
    }

    #[test]
    fn frequent_commits_of_old_entries_are_slow() {
        assert!(!is_within_750_ms(&[(1, 1), (2, 1), (3, 1), (4, 1), (5, 2), (6, 3), (7, 4)]));
    }

    #[test]
    fn commit_of_an_entry_older_than_all_samples_is_slow() {
        assert!(!is_within_750_ms(&[(2, 1), (2, 2)]));
    }
}
