//! What a restored cluster cannot know about a job.

use crate::{EARLY_MS_MAX, RestoreGap, Stamp, Status, View, spacing_ms};

impl RestoreGap {
    /// Returns whether the key's latest run comes from the backup, and may have been completed,
    /// retried or followed by another run in this period.
    #[must_use]
    pub fn may_hide_run_of(self, view: &View) -> bool {
        let next_ms = match &view.calendar {
            Some(calendar) => Some(calendar.times.next.0.saturating_sub(EARLY_MS_MAX)),
            None => interval_spacing_ms(view).map(|spacing| view.asked.0.saturating_add(spacing)),
        };
        let could_run = match view.status {
            Status::Running => false,
            Status::Done | Status::Registered => next_ms.is_some_and(|it| it <= self.until.0),
            Status::Interrupted => true,
        };
        // A retry of the backup's run says nothing about the scheduled times after it.
        let hides_later_time =
            view.calendar.is_some() && next_ms.is_some_and(|it| it <= self.until.0);
        hides_later_time || (could_run && view.begun <= self.until.max(self.since))
    }

    /// Returns whether a recurring key's run for the time `asked` could repeat a run from this
    /// period.
    #[must_use]
    pub fn may_be_repeated_by(self, view: &View, asked: Stamp) -> bool {
        asked.0 <= self.until.0.saturating_add(interval_spacing_ms(view).unwrap_or(EARLY_MS_MAX))
    }
}

/// Returns the shortest time between two runs of a key that has an interval.
fn interval_spacing_ms(view: &View) -> Option<u64> {
    (view.calendar.is_none() && view.every_ms > 0).then(|| spacing_ms(view.every_ms))
}
