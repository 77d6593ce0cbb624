//! Marks the runs of a job as completed, without running them.

use std::time::SystemTime;

use lockkeeper_types::once::millis;
use lockkeeper_types::schedule::{last_times, times_around};
use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::{self, mark};

use super::Admin;
use crate::views::Output;
use crate::{Error, Schedule};

/// What [`Admin::mark_completed`] records as completed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Mark {
    /// One failed or missed time of the job's schedule.
    At(Schedule, SystemTime),
    /// All failed and missed times up to and including this one. Without the job's schedule, an
    /// overdue job stays overdue.
    Until(Option<Schedule>, SystemTime),
    /// The run of a job with an interval that a restore has lost. It counts for the present time.
    LostInterval,
    /// The latest run again, if it was marked as completed. Only its output is replaced.
    MarkedResult,
    /// Like [`Self::MarkedResult`], even if the run has really completed. This requires the
    /// `operate` permission.
    RealResult,
}

impl Admin<'_> {
    /// Records in one step that the work of the selected runs was done. If the latest run is among
    /// them, later calls replay `output`.
    ///
    /// `if_token` is the fencing token of the newest attempt that the caller has examined.
    /// [`Mark::Until`] ignores it.
    ///
    /// # Errors
    ///
    /// - [`Error::Busy`] if a selected run could be in progress.
    /// - [`Error::Refused`] with [`StaleToken`](crate::RefusedCode::StaleToken) if the run has a
    ///   later attempt, [`NotMissed`](crate::RefusedCode::NotMissed) if it needs no repair,
    ///   [`ClocksDiffer`](crate::RefusedCode::ClocksDiffer) for a future time, or
    ///   [`Unsupported`](crate::RefusedCode::Unsupported) until all servers run release 0.6.0.
    /// - [`Error::Unknown`] if the response was lost.
    pub async fn mark_completed(
        &self,
        name: &str,
        mark: Mark,
        if_token: u64,
        output: Output,
    ) -> Result<(), Error> {
        let ms = |time: SystemTime| {
            millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
        };
        let (runs, time, until_stamp_ms) = match mark {
            Mark::At(schedule, at) => {
                let times = times_around(&schedule, ms(at))?;
                if times.at_stamp_ms != ms(at) {
                    return Err(Error::Config(format!("that is not a time of {schedule}")));
                }
                (mark::Runs::At, Some(times), 0)
            }
            Mark::Until(schedule, until) => {
                let last = schedule.and_then(|schedule| {
                    let at_ms = last_times(&schedule, (0, ms(until)), 1).pop()?;
                    times_around(&schedule, at_ms).ok()
                });
                (mark::Runs::Until, last, ms(until))
            }
            Mark::LostInterval => (mark::Runs::LostInterval, None, 0),
            Mark::MarkedResult => (mark::Runs::MarkedResult, None, 0),
            Mark::RealResult => (mark::Runs::RealResult, None, 0),
        };

        let output = Some(output.into());
        let mark = native::Mark { runs: runs.into(), output, time, until_stamp_ms };
        self.resolve(name, if_token, Resolution::Marked(mark)).await
    }
}
