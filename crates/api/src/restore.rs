//! What a restored cluster cannot know about run-once jobs.

use lockkeeper_types::once::{self, EARLY_MS_MAX};
use lockkeeper_types::views::{self, OnceState};

use crate::ms;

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

impl RestorePeriod {
    /// Returns whether the key's latest run comes from the backup, and may have been completed,
    /// retried or followed by another run in this period.
    #[must_use]
    pub fn may_hide_run_of(self, key: &views::Once) -> bool {
        let next_ms = match &key.schedule {
            Some(schedule) => Some(schedule.next_stamp_ms.saturating_sub(EARLY_MS_MAX)),
            None => spacing_ms(key).map(|spacing| key.asked_stamp_ms.saturating_add(spacing)),
        };
        let could_run = match key.state {
            OnceState::Running => false,
            OnceState::Done | OnceState::Registered => {
                next_ms.is_some_and(|next_ms| next_ms <= self.until_ms)
            }
            _ => true,
        };
        could_run && key.begun_stamp_ms <= self.until_ms.max(self.since_ms)
    }

    /// Returns whether the latest run of a recurring key could repeat a run from this period.
    #[must_use]
    pub fn may_be_repeated_by(self, key: &views::Once) -> bool {
        key.asked_stamp_ms <= self.until_ms.saturating_add(spacing_ms(key).unwrap_or(EARLY_MS_MAX))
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

/// Returns the shortest time between two runs of a key that has an interval.
fn spacing_ms(key: &views::Once) -> Option<u64> {
    key.every.map(|every| once::spacing_ms(ms(every)))
}
