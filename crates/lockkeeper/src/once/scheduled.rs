//! Run-once requests with a calendar schedule.

use std::time::{Duration, SystemTime};

use lockkeeper_types::once::timeline::{Stamp, stored_schedule, with_timeline};
use lockkeeper_types::once::tolerance_ms;
use lockkeeper_types::responses;
use lockkeeper_types::schedule::{Call, is_equivalent, require_certain_zone, times_around, utc};
use lockkeeper_wire::native::begin_once::{Again, ScheduleCheck};
use lockkeeper_wire::native::{self, request};
use tokio::time::Instant;

use super::{Begin, OnceRequest, Schedule, by_deadline, millis, read, record};
use crate::error::{Error, Refused, RefusedCode};
use crate::lock::guard::Guard;
use crate::lock::request::LockRequest;
use crate::views::{Once, OnceState};

/// A scheduled time that has passed this recently stays due when its schedule is stored, because
/// its call may be about to arrive.
const RECENT: Duration = Duration::from_secs(300);

impl OnceRequest {
    /// Runs the job once for each time of `schedule`, instead of once per key or per interval.
    ///
    /// The call belongs to [the latest scheduled time](Schedule::time_of) at or before the moment
    /// it starts, and keeps that time while it waits. If that time has already run, the call
    /// returns its result. An interrupted run blocks only its own scheduled time.
    ///
    /// A call is late if it starts more than 5 minutes, plus the start delay, after its time. If it
    /// then only replays, or fits another dialect, it logs a `tracing` warning.
    ///
    /// [`OnceRequest::begin`] fails with
    ///
    /// - [`RefusedCode::LateCall`] if a late call starts nearer to the next time than to its own,
    ///   unless its own time has an interrupted run;
    /// - [`RefusedCode::OtherSchedule`] if the key's schedule has different times;
    /// - [`RefusedCode::Superseded`] if a later scheduled time has already run;
    /// - [`RefusedCode::ClocksDiffer`] if the caller's clock differs from the leader's by more than
    ///   10% of the distance to the previous or the next scheduled time, whichever is nearer;
    /// - [`RefusedCode::Unsupported`] if any server runs a release without schedules.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.begin.schedule = Some(schedule);
        self
    }

    /// Replaces the key's schedule if it differs from the [schedule](OnceRequest::schedule) of this
    /// request.
    pub fn change_schedule(mut self) -> Self {
        self.begin.check = ScheduleCheck::Replace;
        self
    }

    /// Sets the moment that determines the call's scheduled time. The default is the moment at
    /// which [`OnceRequest::begin`] is called. A call that passes the scheduled time itself is
    /// never late.
    pub fn started_at(mut self, time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.begin.started_ms = Some(millis(since_epoch));
        self
    }

    /// Runs the job for `time`, a past time of the [schedule](OnceRequest::schedule) that has no
    /// completed run. If an attempt for that time failed or was interrupted, the call returns
    /// [`Begun::Interrupted`](super::Begun::Interrupted).
    ///
    /// Once the next scheduled time has arrived, the run is recorded only in the key's history. It
    /// stores no result, and changes neither the latest run nor what is due.
    ///
    /// [`OnceRequest::begin`] fails with [`RefusedCode::NotMissed`] if the time has completed, or
    /// if the key's record cannot show whether it has run.
    pub fn catch_up(mut self, time: SystemTime) -> Self {
        self.begin.is_catch_up = true;
        self.started_at(time)
    }

    /// Returns the first time that would be due after [`OnceRequest::set_schedule`], for a key that
    /// has the given record. The time may have passed.
    ///
    /// # Errors
    ///
    /// [`RefusedCode::OtherSchedule`] if `set_schedule` would fail with that code.
    pub fn preview_schedule(&self, record: Option<&Once>) -> Result<SystemTime, Error> {
        let schedule = self.own_schedule()?;
        let (times, check) = times_to_store(schedule, record, self.lock.client().wall_ms())?;
        let next_ms = match (record, record.and_then(|record| record.schedule.as_ref())) {
            (_, Some(stored)) if check == ScheduleCheck::Equivalent => stored.next_stamp_ms,
            (Some(record), _) if record.state == OnceState::Interrupted => {
                let message = unresolved(self.lock.name(), record);
                let mut refused = native::Refused { message, ..Default::default() };
                refused.set_code(native::refused::Code::OtherSchedule);
                return Err(responses::refused(refused, String::new()));
            }
            _ => times.next_stamp_ms,
        };
        Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(next_ms))
    }

    fn own_schedule(&self) -> Result<&Schedule, Error> {
        let missing = || Error::Config("the request has no schedule".to_owned());
        let schedule = self.begin.schedule.as_ref().ok_or_else(missing)?;
        require_certain_zone(schedule).map(|()| schedule)
    }

    /// Stores the [schedule](OnceRequest::schedule) of this request under the key's lock, and runs
    /// nothing. Returns the key's new record.
    ///
    /// A key without a record is registered, so that it becomes overdue if its job never starts.
    /// If the key already has a schedule with the same times, only its start delay changes. If the
    /// delay is also the same, the call does not wait for a running job.
    ///
    /// # Errors
    ///
    /// - The errors of [`LockRequest::acquire`](crate::LockRequest::acquire).
    /// - [`RefusedCode::OtherSchedule`] if the times change while the latest run is interrupted.
    pub async fn set_schedule(self) -> Result<Once, Error> {
        let schedule = self.own_schedule()?;
        let (name, client) = (self.lock.name(), self.lock.client());
        let (record, lock) = self.read_before_locking().await;
        // Even a request that does not wait makes the servers check the right to write.
        let guard = match record.filter(|record| is_stored(schedule, record, client.wall_ms())) {
            Some(record) => match lock.clone().wait_at_most(Duration::ZERO).acquire().await {
                Err(Error::Busy { .. }) => return Ok(record),
                acquired => acquired.ok(),
            },
            None => None,
        };
        let guard = match guard {
            Some(guard) => guard,
            None => lock.acquire().await?,
        };
        let session = guard.shared_session();
        let until = session.settings.background.now().checked_add(session.settings.connect_timeout);
        let stored = match read(session, name, until).await {
            Err(Error::Refused(rejection)) if rejection.code == RefusedCode::NotFound => None,
            record => Some(Once::from(record?)),
        };
        let (times, check) = times_to_store(schedule, stored.as_ref(), client.wall_ms())?;
        let begin = Begin { times: Some(times), ..self.begin.clone() };
        let begin = begin.message(&session.settings, client.boottime(), Again::Ask, check);
        let begin = native::BeginOnce { acquire: guard.number(), ..begin };
        let response = guard.number_request(request::Body::SetSchedule(begin));
        match (by_deadline(session, until, "storing the schedule", response).await, stored) {
            (Err(Error::Refused(mut rejection)), Some(stored))
                if rejection.code == RefusedCode::OtherSchedule
                    && stored.state == OnceState::Interrupted =>
            {
                rejection.message = unresolved(name, &stored);
                Err(Error::Refused(rejection))
            }
            (Err(error), _) => Err(error),
            (Ok(_), _) => read(session, name, until).await.map(Into::into),
        }
    }

    /// Returns the key's record, and the request for its lock with the rest of the timeout.
    async fn read_before_locking(&self) -> (Option<Once>, LockRequest) {
        let (lock, client) = (self.lock.clone(), self.lock.client());
        let (admin, background) = (client.admin(), client.background());
        let limit = self.wait_at_most.filter(|limit| !limit.is_zero());
        // If the query fails, the lock request reports the cause.
        let query = async { admin.get_once(self.lock.name()).await.ok().flatten() };
        let Some(until) = limit.and_then(|limit| background.now().checked_add(limit)) else {
            return (query.await, lock);
        };
        let record = background.timeout_at(until, query).await.ok().flatten();
        // A limit of zero would wait for the servers again.
        (record, lock.wait_at_most((until - background.now()).max(Duration::from_millis(1))))
    }
}

/// Returns whether a record has the times and the start delay of `schedule`.
fn is_stored(schedule: &Schedule, record: &Once, now_ms: u64) -> bool {
    record.schedule.as_ref().is_some_and(|stored| {
        let next_ms = stored.next_stamp_ms;
        millis(stored.start_delay) == millis(schedule.start_delay())
            && is_equivalent(schedule, &stored.expression, &stored.zone, now_ms)
            // Two hosts can have different offsets under one zone name, such as `local`.
            && times_around(schedule, next_ms).is_ok_and(|times| times.at_stamp_ms == next_ms)
    })
}

/// Returns the times under which a schedule is stored, and whether it replaces the key's schedule.
fn times_to_store(
    schedule: &Schedule,
    record: Option<&Once>,
    now_ms: u64,
) -> Result<(native::Schedule, ScheduleCheck), Error> {
    let (times, stored) =
        (times_around(schedule, now_ms)?, record.and_then(|it| it.schedule.as_ref()));
    if stored.is_some_and(|it| is_equivalent(schedule, &it.expression, &it.zone, now_ms)) {
        return Ok((times, ScheduleCheck::Equivalent));
    }
    let recent_ms = millis(RECENT.saturating_add(schedule.start_delay()));
    // The latest time takes the place of a missed one, unless it is nearer to the last run.
    let replaces_missed_time = record.and_then(pending_time).is_some_and(|(before_ms, at_ms)| {
        at_ms <= now_ms && times.at_stamp_ms >= before_ms.midpoint(at_ms)
    });
    let is_due = replaces_missed_time || now_ms <= times.at_stamp_ms.saturating_add(recent_ms);
    let mut handled_ms = if is_due { times.previous_stamp_ms } else { times.at_stamp_ms };
    if let Some(run) = record.filter(|record| record.state != OnceState::Registered) {
        // A run with an interval also counts for a time that follows it closely.
        let requested_ms = run.requested_stamp_ms();
        let around = times_around(schedule, requested_ms)?;
        let every_ms = run.every.filter(|_| stored.is_none()).map_or(0, millis);
        let early_ms = tolerance_ms(every_ms.min(around.next_stamp_ms - around.at_stamp_ms));
        let covers_next = requested_ms + early_ms >= around.next_stamp_ms;
        handled_ms = handled_ms.max(if covers_next { around.next_stamp_ms } else { requested_ms });
    }
    Ok((times_around(schedule, handled_ms)?, ScheduleCheck::Replace))
}

/// Returns the job's first time that has no run and is not skipped, after the time before it.
fn pending_time(record: &Once) -> Option<(u64, u64)> {
    let stored = record.schedule.as_ref()?;
    let at_ms = with_timeline(record, None, Stamp(record.now_stamp_ms), |it| it.next_run()).0;
    if at_ms == stored.next_stamp_ms {
        return Some((stored.at_stamp_ms, at_ms));
    }

    let times = times_around(&stored_schedule(stored)?, at_ms).ok()?;
    Some((times.previous_stamp_ms, at_ms))
}

fn unresolved(name: &str, record: &Once) -> String {
    format!(
        "lock {name:?}: the run for {} failed or was interrupted; resolve it with the old schedule \
         before you change the schedule",
        utc(record.asked_stamp_ms)
    )
}

impl Begin {
    /// Determines the scheduled time of a call that starts at `now_ms`.
    pub(super) fn fix_scheduled_time(&mut self, now_ms: u64) -> Result<(), Error> {
        let is_plain = !self.is_extra && self.check == ScheduleCheck::Same;
        if self.is_catch_up && !(is_plain && self.schedule.is_some()) {
            let what = "a catch-up run needs a schedule, and cannot be forced or change it";
            return Err(Error::Config(what.to_owned()));
        }
        let Some(schedule) = &self.schedule else { return Ok(()) };
        if self.every_ms > 0 {
            return Err(Error::Config("a job cannot have both an interval and a schedule".into()));
        }
        let started_ms = self.started_ms.unwrap_or(now_ms);
        let call = match self.is_catch_up {
            true => Call::catch_up(schedule, started_ms, now_ms)?,
            false => Call::new(schedule, started_ms)?,
        };
        let times = call.times();
        self.every_ms = times.next_stamp_ms - times.at_stamp_ms;
        self.times = Some(times.clone());
        self.prepared = Some(Box::new(call));
        Ok(())
    }

    /// Returns the call, unless its start says nothing about the scheduler.
    pub(super) fn regular_call(&self) -> Option<&Call> {
        let is_manual = self.is_extra || self.is_catch_up || self.check == ScheduleCheck::Replace;
        self.prepared.as_deref().filter(|_| !is_manual)
    }

    /// Refuses a call that probably means another time. `guard` must hold the key's lock.
    pub(super) async fn refuse_late_call(
        &self,
        guard: &Guard,
        until: Option<Instant>,
    ) -> Result<(), Error> {
        let Some(call) = self.regular_call() else { return Ok(()) };
        let Some(refusal) = call.refusal() else { return Ok(()) };

        let record = match read(guard.shared_session(), guard.name(), until).await {
            Err(Error::Refused(it)) if it.code == RefusedCode::NotFound => return Err(refusal),
            record => Once::from(record?),
        };
        let is_takeover = matches!(record.state, OnceState::Running | OnceState::Interrupted)
            && record.asked_stamp_ms == call.times().at_stamp_ms;
        if is_takeover { Ok(()) } else { Err(refusal) }
    }

    /// Handles the rejection of a scheduled call. Returns `Ok` if the key's schedule is only
    /// written differently, so that the call can be repeated. Otherwise, adds the key's schedule or
    /// newest time to the error.
    pub(super) async fn reconcile(
        &self,
        guard: &Guard,
        check: ScheduleCheck,
        mut rejection: Box<Refused>,
    ) -> Result<(), Error> {
        let (Some(own), Some(call)) = (&self.schedule, &self.prepared) else {
            return Err(Error::Refused(rejection));
        };
        let times = call.times();
        let (record, name, at) = (record(guard).await?, guard.name(), utc(times.at_stamp_ms));
        if rejection.code == RefusedCode::Superseded && record.asked_stamp_ms < times.at_stamp_ms {
            rejection.message = format!(
                "lock {name:?}: this call belongs to the scheduled time {at}, but that time or a \
                 later one has already been caught up"
            );
        } else if rejection.code == RefusedCode::Superseded {
            rejection.message = format!(
                "lock {name:?}: this call belongs to the scheduled time {at}, but the job has \
                 already started for the later time {}",
                utc(record.asked_stamp_ms)
            );
        } else if check == ScheduleCheck::Replace {
            rejection.message = unresolved(name, &record);
        } else if let Some(stored) = record.schedule {
            if check == ScheduleCheck::Same
                && call.is_other_spelling_of(&stored.expression, &stored.zone)
            {
                return Ok(());
            }
            rejection.message = format!(
                "lock {name:?}: the key has the schedule {:?} ({}), which is next due at {}, but \
                 this call has the schedule {own} and belongs to {at}",
                stored.expression,
                stored.zone.escape_debug(),
                utc(stored.next_stamp_ms)
            );
            if (&*stored.expression, &*stored.zone) == (own.expression(), own.zone()) {
                rejection.message += "; the hosts' time zone rules may differ, so install the \
                                      same version of tzdata on all of them";
            }
        }
        Err(Error::Refused(rejection))
    }
}
