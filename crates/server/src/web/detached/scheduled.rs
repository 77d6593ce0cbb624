//! Converts the schedule of an HTTP call to the state machine's request.

use std::time::Duration;

use hyper::StatusCode;
use lockkeeper_api::detached::BeginJob;
use lockkeeper_core::{Calendar, OnceStatus, RunKind, ScheduleCheck, Stamp};
use lockkeeper_types::once::conversions;
use lockkeeper_types::schedule::{self, Schedule};

use super::{Call, Result};
use crate::inspect::Error;

/// The kind of a call's run and its possible warnings. The default is a call without a schedule.
#[derive(Default)]
pub(super) struct Prepared {
    pub(super) kind: Option<RunKind>,
    /// The error for a call that probably means another time.
    pub(super) refusal: Option<Error>,
    pub(super) run_warning: Option<String>,
    pub(super) replay_warning: Option<String>,
}

impl Call<'_> {
    /// Validates the schedule of a call that was made at `called`.
    pub(super) async fn schedule(&self, job: &BeginJob, called: Stamp) -> Result<Option<Schedule>> {
        let Some((expression, zone)) = job.schedule.clone().zip(job.tz.clone()) else {
            return Ok(None);
        };
        let parsed = self.node.run_blocking(move || {
            let schedule = Schedule::in_zone(&expression, &zone)?;
            schedule::Call::new(&schedule, called.0).map(|_| Some(schedule))
        });
        Ok(parsed.await?.map_err(|error| Error::bad_request(error.to_string()))?)
    }

    /// Compares a call with the key's record. To start a run, the call must hold the key's lock,
    /// because an earlier waiter can change the stored schedule and its start delay.
    pub(super) async fn prepare(
        &self,
        job: &BeginJob,
        schedule: Option<Schedule>,
        called: Stamp,
    ) -> Result<Prepared> {
        let Some(schedule) = schedule else { return Ok(Prepared::default()) };
        let record = self.state(|state| state.once(&job.name));
        let unfinished = record
            .as_ref()
            .filter(|it| !matches!(it.status, OnceStatus::Done | OnceStatus::Registered))
            .map(|it| it.asked.0);
        let (stored, stored_ms) =
            record.and_then(|it| Some((it.calendar?, it.start_delay_ms))).unzip();
        let delay = Duration::from_millis(job.start_delay_ms.or(stored_ms).unwrap_or(0));
        let schedule = schedule.with_start_delay(delay).with_self_repair(job.self_repairing);
        let prepared = self.node.run_blocking(move || {
            schedule::Call::new(&schedule, called.0).map(|call| Prepared {
                kind: Some(run_kind(&call, stored.as_ref())),
                refusal: call
                    .refusal()
                    .filter(|_| unfinished != Some(call.times().at_stamp_ms))
                    .map(|it| Error::new(StatusCode::CONFLICT, it.code(), it.to_string())),
                run_warning: call.run_warning().map(|it| call.describe(it)),
                replay_warning: call.replay_warning().map(|it| call.describe(it)),
            })
        });
        Ok(prepared.await?.map_err(|error| Error::bad_request(error.to_string()))?)
    }
}

fn run_kind(call: &schedule::Call, stored: Option<&Calendar>) -> RunKind {
    let check = match stored {
        Some(it) if call.is_other_spelling_of(&it.expression, &it.zone) => {
            ScheduleCheck::Equivalent
        }
        _ => ScheduleCheck::Same,
    };
    RunKind::scheduled(
        conversions::calendar(call.times()),
        check,
        call.times().start_delay_ms,
        call.times().self_repairing,
    )
}
