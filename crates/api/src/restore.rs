//! The period for which a restored cluster has no records of run-once jobs.

use lockkeeper_types::once::timeline::{self, RestoreGap, Stamp};
use lockkeeper_types::views;

/// The period from the last change in a backup until its restore, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorePeriod {
    /// The time of the last change in the backup.
    pub since_ms: u64,
    /// The time of the restore, or the last time at which the old cluster may have been running.
    pub until_ms: u64,
}

impl From<(u64, u64)> for RestorePeriod {
    fn from((since_ms, until_ms): (u64, u64)) -> Self {
        Self { since_ms, until_ms }
    }
}

impl From<RestorePeriod> for RestoreGap {
    fn from(period: RestorePeriod) -> Self {
        Self { since: Stamp(period.since_ms), until: Stamp(period.until_ms) }
    }
}

impl RestorePeriod {
    /// Returns whether the key's latest run comes from the backup, and may have been completed,
    /// retried or followed by another run in this period.
    #[must_use]
    pub fn may_hide_run_of(self, key: &views::Once) -> bool {
        RestoreGap::from(self).may_hide_run_of(&timeline::view(key))
    }

    /// Returns whether a recurring key's run at `at_ms` could repeat a run from this period.
    #[must_use]
    pub fn may_be_repeated_by(self, key: &views::Once, at_ms: u64) -> bool {
        RestoreGap::from(self).may_be_repeated_by(&timeline::view(key), Stamp(at_ms))
    }

    /// Describes the period in two sentences. `time` formats a timestamp.
    pub fn describe(self, time: impl Fn(u64) -> String) -> String {
        format!(
            "The cluster was restored from a backup whose last change was at {}, and the old \
             cluster may have run until {}. It is unknown which jobs ran between those times.",
            if self.since_ms == 0 { "an unknown time".to_owned() } else { time(self.since_ms) },
            time(self.until_ms)
        )
    }
}
