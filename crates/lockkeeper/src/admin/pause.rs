//! Pauses and resumes recurring jobs.

use std::time::SystemTime;

use lockkeeper_types::once::conversions::unlabelled;
use lockkeeper_types::once::millis;
use lockkeeper_types::once::timeline::stored_schedule;
use lockkeeper_types::schedule::{SpringSchedule, last_times, times_around};
use lockkeeper_wire::native;
use lockkeeper_wire::native::resolve_once::Resolution;

use super::Admin;
use crate::Error;
use crate::views::{Once, OnceSchedule};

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
    /// - [`Error::Config`] if this host cannot evaluate the job's schedule.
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
        job.as_ref().map_or(Ok(()), require_known_times)?;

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
    let last_ms = end_ms.checked_sub(1)?;
    let times = match stored_schedule(stored) {
        Some(schedule) => {
            times_around(&schedule, last_times(&schedule, (0, last_ms), 1).pop()?).ok()?
        }
        None => {
            let schedule = SpringSchedule::parse(&stored.expression, &stored.zone)?;
            unlabelled(schedule.times_until(last_ms)?)
        }
    };

    // The store uses the times only while the key has exactly these labels.
    Some(native::Schedule {
        expression: stored.expression.clone(),
        zone: stored.zone.clone(),
        ..times
    })
}

/// Refuses a pause after which no host would know when the job is due again.
fn require_known_times(job: &Once) -> Result<(), Error> {
    let Some(OnceSchedule { expression, zone, .. }) = &job.schedule else { return Ok(()) };
    // The Spring starter stores these labels for jobs that are called once per period.
    let is_regular = ["fixed rate ", "fixed delay "].iter().any(|it| expression.starts_with(it));
    if is_regular || last_time_before(job, job.now_stamp_ms).is_some() {
        return Ok(());
    }

    Err(Error::Config(format!(
        "this host cannot evaluate the schedule {expression:?} ({}), so the job's first time after \
         the pause is unknown: install the tzdata package, or pause the job from one of its hosts",
        zone.escape_debug()
    )))
}
