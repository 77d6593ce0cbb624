//! The unrepaired times of a job. Times are in milliseconds since the Unix epoch.

use lockkeeper_wire::native;

use super::Output;

/// The failed and missed times that a later run has followed, and that have not been repaired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The newest ranges of such times, oldest first.
    pub ranges: Vec<TimeRange>,
    /// The span of the older ranges, and their number.
    pub summary: Option<(TimeRange, u64)>,
    /// No time up to this one needs a repair, unless it is in a range.
    pub acknowledged_stamp_ms: u64,
    /// The latest of the times that has failed, and its output. It is `None` in a list, and without
    /// the `write` permission on the key.
    pub failure: Option<(u64, Output)>,
    /// An earlier time without a run is in a range, or needs no repair.
    pub(crate) examined_until_stamp_ms: u64,
}

/// Consecutive scheduled times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeRange {
    /// The first time, or an earlier moment after the time before it.
    pub first_stamp_ms: u64,
    /// The last time, or a later moment before the time after it.
    pub last_stamp_ms: u64,
    /// Whether work may have been done for these times. Otherwise, they were missed.
    pub was_started: bool,
    /// Whether these are times of the present schedule, so that they can be caught up.
    pub is_retriable: bool,
}

impl From<native::Backlog> for Backlog {
    fn from(backlog: native::Backlog) -> Self {
        let output = backlog.failure.and_then(|failure| failure.output);
        Self {
            ranges: backlog.ranges.into_iter().map(Into::into).collect(),
            summary: backlog.summary.map(|span| (span.into(), backlog.summary_count)),
            acknowledged_stamp_ms: backlog.acknowledged_stamp_ms,
            failure: output.map(|output| (backlog.failure_stamp_ms, output.into())),
            examined_until_stamp_ms: backlog.examined_until_stamp_ms,
        }
    }
}

impl From<native::TimeRange> for TimeRange {
    fn from(range: native::TimeRange) -> Self {
        Self {
            first_stamp_ms: range.first_stamp_ms,
            last_stamp_ms: range.last_stamp_ms,
            was_started: range.started,
            is_retriable: range.retriable,
        }
    }
}
