//! What a key knows about its schedule beyond its runs: a schedule that was registered before the
//! first run, the declared start delay, and the time from which the history is complete.
//!
//! A scheduled time has no run if it is absent from a complete history. Only such a time, or one
//! whose attempts did not complete, can be caught up. Everything here requires
//! [`FeatureLevel::SCHEDULE_TRACKING`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::calendar::EARLY_MS_MAX;
use super::capacity::Priority;
use super::{Again, Begin, Begun, Calendar, OnceRecord, PastRun, Run, RunOutcome, ScheduleCheck};
use crate::access::Payer;
use crate::model::Outcome;
use crate::{FeatureLevel, LockName, Refusal, Reply, Stamp, StateMachine, Token};

/// The state of a key that has had a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tracking {
    /// Every run for a scheduled time from this moment on is in the history, and belongs to the
    /// current schedule.
    pub(super) known_since: Stamp,
    /// The latest scheduled time for which a catch-up run has started.
    caught_up: Stamp,
    /// How long after a scheduled time the scheduler may start its call, in milliseconds.
    pub(super) start_delay_ms: u64,
    /// The request that stored the schedule before the key's first run. Its calendar is stored
    /// separately, because [`Run`] does not serialize it.
    registration: Option<(Run, Arc<Calendar>)>,
}

impl Tracking {
    pub(super) fn registered_calendar(&self) -> Option<&Arc<Calendar>> {
        self.registration.as_ref().map(|(_, calendar)| calendar)
    }

    pub(super) fn registered_run(&self) -> Option<&Run> {
        self.registration.as_ref().map(|(run, _)| run)
    }

    /// Notes that the runs for scheduled times up to `time` may be missing from the history.
    pub(super) fn obscure(&mut self, time: Stamp) {
        self.known_since = self.known_since.max(Stamp(time.0.saturating_add(1)));
    }

    /// Notes that any scheduled time up to a restore may have run without a record.
    pub(super) fn restore(&mut self, now: Stamp) {
        self.obscure(Stamp(now.0.saturating_add(EARLY_MS_MAX)));
    }
}

impl OnceRecord {
    pub(crate) fn has_runs(&self) -> bool {
        self.newest().is_some()
    }

    /// Returns the newest run, or else the registration of the schedule.
    pub(super) fn current(&self) -> Option<&Run> {
        self.newest().or_else(|| self.tracking.as_ref()?.registered_run())
    }

    /// Returns the key's schedule.
    pub(super) fn calendar(&self) -> Option<&Arc<Calendar>> {
        match self.newest() {
            Some(run) => run.calendar.as_ref(),
            None => self.tracking.as_ref()?.registered_calendar(),
        }
    }

    pub(super) fn start_delay_ms(&self) -> u64 {
        self.tracking.as_ref().map_or(0, |tracking| tracking.start_delay_ms)
    }

    pub(crate) const fn tracking(&self) -> Option<&Tracking> {
        self.tracking.as_ref()
    }

    /// Adds the tracking state from a snapshot. Returns `None` if it does not fit the record.
    pub(crate) fn with_tracking(mut self, tracking: Tracking) -> Option<Self> {
        let is_valid = tracking.registered_calendar().is_none_or(|calendar| calendar.is_valid());
        self.tracking = Some(tracking);
        (is_valid && self.current().is_some()).then_some(self)
    }

    /// Checks that a call agrees with the key's schedule, even if the key has not run yet.
    pub(super) fn check_schedule(
        &self,
        calendar: &Calendar,
        check: ScheduleCheck,
    ) -> Result<(), Refusal> {
        match self.calendar() {
            Some(stored) if !calendar.agrees_with(stored, check) => Err(Refusal::OtherSchedule),
            _ => Ok(()),
        }
    }

    /// Returns whether this scheduled time or a later one has been caught up. A call that was
    /// delayed since then must not repeat it.
    pub(super) fn is_caught_up(&self, calendar: &Calendar) -> bool {
        self.tracking.as_ref().is_some_and(|tracking| calendar.times.at <= tracking.caught_up)
    }

    /// Updates the tracking state for a scheduled call, before the call changes the runs. The
    /// history of a new schedule starts with the call's own time only if that time starts now.
    pub(super) fn track(&mut self, call: &Run, options: CallOptions, now: Stamp, is_due: bool) {
        let Some(calendar) = &call.calendar else { return };
        let is_kept = self.tracking.is_some()
            && self.calendar().is_some_and(|stored| {
                options.check != ScheduleCheck::Replace || calendar.has_labels_of(stored)
            });
        let tracking = self.tracking.get_or_insert_default();
        match is_due && now < calendar.times.end() {
            _ if is_kept => {}
            true => tracking.obscure(Stamp(calendar.times.at.0 - 1)),
            false => tracking.obscure(now.max(calendar.times.at)),
        }
        tracking.start_delay_ms = options.start_delay_ms.unwrap_or(tracking.start_delay_ms);
    }

    /// Returns the attempts for a scheduled time, oldest first.
    fn attempts_for(&self, at: Stamp) -> Vec<PastRun> {
        let latest = self.latest_attempt();
        let is_copy = |run: &PastRun| {
            latest.as_ref().is_some_and(|latest| !run.is_extra && run.token == latest.token)
        };
        let earlier = self.history.iter().filter(|run| !is_copy(run));
        let mut attempts: Vec<_> =
            earlier.chain(&latest).filter(|run| run.scheduled == Some(at)).cloned().collect();
        attempts.sort_by_key(|run| run.token);
        attempts
    }
}

/// The options of a scheduled call.
#[derive(Clone, Copy, Default)]
pub(super) struct CallOptions {
    pub(super) check: ScheduleCheck,
    /// The start delay to store, or `None` to keep it.
    pub(super) start_delay_ms: Option<u64>,
}

impl StateMachine {
    pub(super) fn tracks_schedules(&self) -> bool {
        self.feature_level >= FeatureLevel::SCHEDULE_TRACKING
    }

    /// Stores the schedule of `call` without starting a run. The latest run, if there is one,
    /// counts for the call's own scheduled time, and the next one becomes due. Unless the call
    /// replaces the schedule, the key's times stay as they are.
    pub(super) fn set_schedule(
        &mut self,
        (name, token): (LockName, Token),
        call: Run,
        options: CallOptions,
        payer: Option<&Payer>,
    ) -> Outcome {
        let calendar = call.calendar.clone().ok_or(Refusal::BadSchedule)?;
        let mut record = self.once.get(&name).unwrap_or_default();
        let priority = Priority::of(&record);
        record.check_schedule(&calendar, options.check)?;
        let is_change = options.check == ScheduleCheck::Replace || record.calendar().is_none();
        // A retry must find the interrupted run under its own scheduled time.
        if is_change && !record.open.is_empty() {
            return Err(Refusal::OtherSchedule);
        }
        if is_change && record.newest().is_some_and(|run| run.asked >= calendar.times.end()) {
            return Err(Refusal::Superseded);
        }
        record.track(&call, options, call.asked, false);
        if is_change && record.newest().is_some() {
            record.adopt_schedule(call, ScheduleCheck::Replace, self.feature_level);
        } else if is_change {
            let registration = (Run { calendar: None, ..call }, calendar);
            record.tracking.get_or_insert_default().registration = Some(registration);
        }
        self.once.put_begun((&name, token), &record, priority, payer)?;
        Ok(Reply::Begun(Begun::Done))
    }

    /// Starts a run for a scheduled time that has no completed run. The run exists only in the
    /// history, unless its time is that of the latest run or is still due.
    pub(super) fn catch_up(
        &mut self,
        (name, token): (LockName, Token),
        call: Run,
        (begin, options): (&Begin<'_>, CallOptions),
        payer: Option<&Payer>,
    ) -> Outcome {
        let calendar = call.calendar.clone().filter(|_| options.check != ScheduleCheck::Replace);
        let (calendar, at) = (calendar.ok_or(Refusal::BadSchedule)?, call.asked);
        let mut record = self.once.get(&name).unwrap_or_default();
        record.check_schedule(&calendar, options.check)?;
        let attempts = record.attempts_for(at);
        if attempts
            .iter()
            .any(|run| matches!(run.outcome, RunOutcome::Done(_) | RunOutcome::Marked(_)))
        {
            return Err(Refusal::TimeCompleted);
        }
        let is_known = record.tracking.as_ref().is_some_and(|tracking| tracking.known_since <= at);
        if !is_known || record.calendar().is_none() {
            return Err(Refusal::TimeObscured);
        }
        let is_latest = record.newest().is_some_and(|run| run.asked == at);
        if is_latest || begin.schedule.now < calendar.times.end() {
            return match self.begin_if_due((name, token), call, (begin, options), payer)? {
                Reply::Begun(Begun::Done) => Err(Refusal::TimeCompleted),
                reply => Ok(reply),
            };
        }
        let is_own = |run: &PastRun| run.token == token && run.outcome == RunOutcome::Unknown;
        let earlier: Vec<_> =
            attempts.iter().filter(|it| !is_own(it)).map(|run| run.token).collect();
        match attempts.last() {
            Some(last) if is_own(last) => {}
            Some(last) if begin.again == Again::Ask => {
                let since = last.begun;
                return Ok(Reply::Begun(Begun::Interrupted { attempts: earlier, since }));
            }
            _ => {
                let run = PastRun::new(&call, token, RunOutcome::Unknown);
                record.add_to_history(PastRun { is_extra: true, ..run }, self.feature_level);
                let tracking = record.tracking.get_or_insert_default();
                tracking.caught_up = tracking.caught_up.max(at);
                self.once.put_begun((&name, token), &record, Priority::of(&record), payer)?;
            }
        }
        Ok(Reply::Begun(Begun::Now { interrupted: earlier }))
    }
}

#[cfg(test)]
#[path = "tracking_tests.rs"]
mod tests;
