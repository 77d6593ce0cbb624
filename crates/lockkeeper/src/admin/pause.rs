//! Pauses and resumes recurring jobs.

use std::time::SystemTime;

use lockkeeper_types::once::millis;
use lockkeeper_types::once::timeline::stored_schedule;
use lockkeeper_types::schedule::{last_times, times_around};
use lockkeeper_wire::native;
use lockkeeper_wire::native::resolve_once::Resolution;

use super::Admin;
use crate::Error;
use crate::views::Once;

impl Admin<'_> {
    /// Pauses a recurring job from `from`, or from now, until just before `until`. Its other pauses
    /// stay in force. Requires the `operate` permission.
    ///
    /// During a pause, a call that would run the job fails with
    /// [`Paused`](crate::RefusedCode::Paused). The scheduled times inside it are skipped.
    ///
    /// # Errors
    ///
    /// - [`Error::Refused`] with [`NotBegun`](crate::RefusedCode::NotBegun) if the key has no
    ///   record, or [`BadRequest`](crate::RefusedCode::BadRequest) if the job is not recurring,
    ///   `from` has passed, or `until` is more than 400 days away.
    /// - [`Error::Unknown`] if the response was lost. The call is safe to retry.
    pub async fn pause(
        &self,
        name: &str,
        from: Option<SystemTime>,
        until: SystemTime,
        reason: &str,
    ) -> Result<(), Error> {
        let ms = |time: SystemTime| {
            millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
        };
        let job = self.get_once(name).await?;

        let from_stamp_ms = from.map_or(0, |from| ms(from).max(1));
        let start_ms = |job: &Once| from_stamp_ms.max(job.now_stamp_ms);
        let pause = native::Pause {
            from_stamp_ms,
            until_stamp_ms: ms(until),
            reason: reason.to_owned(),
            previous: job.as_ref().and_then(|job| last_time_before(job, start_ms(job))),
            last: job.as_ref().and_then(|job| last_time_before(job, ms(until))),
        };
        self.resolve(name, 0, Resolution::Paused(pause)).await
    }

    /// Ends the present pause of a job, and cancels its planned ones. The times that were skipped
    /// stay skipped. Requires the `operate` permission.
    ///
    /// # Errors
    ///
    /// As for [`Self::pause`].
    pub async fn resume(&self, name: &str) -> Result<(), Error> {
        let job = self.get_once(name).await?;
        let last = job.and_then(|job| last_time_before(&job, job.now_stamp_ms));
        self.resolve(name, 0, Resolution::Resumed(native::Resume { last })).await
    }
}

/// Returns the job's last scheduled time before a moment, if this host can evaluate its schedule.
fn last_time_before(job: &Once, end_ms: u64) -> Option<native::Schedule> {
    let stored = job.schedule.as_ref()?;
    let schedule = stored_schedule(stored)?;
    let at_ms = last_times(&schedule, (0, end_ms.checked_sub(1)?), 1).pop()?;

    // The store uses the times only while the key has exactly these labels.
    let times = times_around(&schedule, at_ms).ok()?;
    Some(native::Schedule {
        expression: stored.expression.clone(),
        zone: stored.zone.clone(),
        ..times
    })
}
