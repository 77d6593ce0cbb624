//! Lays out a job's recent times as dated columns, each with a bar for its duration.

use lockkeeper_api::{Once, RecentTime};

/// The number of columns, which `console.css` repeats.
const COLUMNS: usize = 14;

/// The height of a very short run's bar, in percent.
const BAR_MIN: u64 = 4;

pub(super) struct Column {
    pub(super) time: RecentTime,
    /// The height of the bar in percent, or 0 if the duration is unknown.
    pub(super) height: u64,
}

/// Returns the columns, oldest first. Empty ones come first, so that the jobs' latest times align.
pub(super) fn columns(job: &Once) -> Vec<Option<Column>> {
    let times = &job.recent_times[job.recent_times.len().saturating_sub(COLUMNS)..];
    let longest = times.iter().filter_map(|time| time.took_ms).max().unwrap_or(0).max(1);
    let height = |ms: u64| (ms.saturating_mul(100) / longest).max(BAR_MIN);
    let column = |&time: &RecentTime| Some(Column { time, height: time.took_ms.map_or(0, height) });
    (times.len()..COLUMNS).map(|_| None).chain(times.iter().map(column)).collect()
}
