//! What a key knows about its schedule beyond its runs: a schedule that was registered before the
//! first run, the declared start delay, and the time from which the history is complete.
//!
//! A scheduled time has no run if it is absent from a complete history. Only such a time, one whose
//! attempts did not complete, or one in the backlog can be caught up. Everything here requires
//! [`Rules::Tracking`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    Again, Begun, Calendar, Call, Decision, EARLY_MS_MAX, Error, PastRun, Record, Repairs, Rules,
    Run, RunOutcome, ScheduleCheck, Stamp, Store, Token,
};

/// The state of a key that has had a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tracking {
    /// Every run for a scheduled time from this moment on is in the history, and belongs to the
    /// current schedule.
    pub known_since: Stamp,
    /// The latest scheduled time for which a catch-up run has started.
    pub caught_up: Stamp,
    /// How long after a scheduled time the scheduler may start its call, in milliseconds.
    pub start_delay_ms: u64,
    /// The request that stored the schedule before the key's first run. Its calendar is stored
    /// separately, because [`Run`] does not serialize it.
    pub registration: Option<(Run, Arc<Calendar>)>,
}

impl Tracking {
    pub(crate) fn registered_calendar(&self) -> Option<&Arc<Calendar>> {
        self.registration.as_ref().map(|(_, calendar)| calendar)
    }

    pub(crate) fn registered_run(&self) -> Option<&Run> {
        self.registration.as_ref().map(|(run, _)| run)
    }

    /// Notes that the runs for scheduled times up to `time` may be missing from the history.
    pub(crate) fn obscure(&mut self, time: Stamp) {
        self.known_since = self.known_since.max(Stamp(time.0.saturating_add(1)));
    }
}

impl Record {
    /// Notes that any scheduled time up to a restore may have run without a record. Returns whether
    /// the key has such times.
    pub fn restore(&mut self, now: Stamp) -> bool {
        self.repairs.iter_mut().for_each(Repairs::restore);
        let Some(tracking) = &mut self.tracking else { return false };
        tracking.obscure(Stamp(now.0.saturating_add(EARLY_MS_MAX)));
        true
    }

    /// Returns whether the key has a run, rather than only a schedule or no record.
    #[must_use]
    pub fn has_runs(&self) -> bool {
        self.newest().is_some()
    }

    /// Returns the newest run, or else the registration of the schedule. A record without either
    /// is empty, and must not be stored.
    #[must_use]
    pub fn current(&self) -> Option<&Run> {
        self.newest().or_else(|| self.tracking.as_ref()?.registered_run())
    }

    /// Returns the key's schedule.
    pub(crate) fn calendar(&self) -> Option<&Arc<Calendar>> {
        match self.newest() {
            Some(run) => run.calendar.as_ref(),
            None => self.tracking.as_ref()?.registered_calendar(),
        }
    }

    pub(crate) fn start_delay_ms(&self) -> u64 {
        self.tracking.as_ref().map_or(0, |tracking| tracking.start_delay_ms)
    }

    /// Adds the tracking state from a snapshot. Returns `None` if it does not fit the record.
    #[must_use]
    pub fn with_tracking(mut self, tracking: Tracking) -> Option<Self> {
        let is_valid = tracking.registered_calendar().is_none_or(|calendar| calendar.is_valid());
        self.tracking = Some(tracking);
        (is_valid && self.current().is_some()).then_some(self)
    }

    /// Checks that a call agrees with the key's schedule, even if the key has not run yet.
    pub(crate) fn check_schedule(
        &self,
        calendar: &Calendar,
        check: ScheduleCheck,
    ) -> Result<(), Error> {
        match self.calendar() {
            Some(stored) if !calendar.agrees_with(stored, check) => Err(Error::OtherSchedule),
            _ => Ok(()),
        }
    }

    /// Returns whether this scheduled time or a later one has been caught up. A call that was
    /// delayed since then must not repeat it.
    pub(crate) fn is_caught_up(&self, calendar: &Calendar) -> bool {
        self.tracking.as_ref().is_some_and(|tracking| calendar.times.at <= tracking.caught_up)
    }

    /// Updates the tracking state for a scheduled call, before the call changes the runs. The
    /// history of a new schedule starts with the call's own time only if that time starts now.
    pub(crate) fn track(&mut self, call: &Run, options: CallOptions, now: Stamp, is_due: bool) {
        let Some(calendar) = &call.calendar else { return };
        let is_kept = self.keeps_schedule(calendar, options.check);
        let tracking = self.tracking.get_or_insert_default();
        if !is_kept {
            // Earlier times may have run without a record, so a catch-up must reject them.
            let at = calendar.times.at;
            let starts_now = is_due && now < calendar.times.end();
            tracking.obscure(if starts_now { Stamp(at.0 - 1) } else { now.max(at) });
        }
        tracking.start_delay_ms = options.start_delay_ms.unwrap_or(tracking.start_delay_ms);
    }

    /// Returns whether a call with `calendar` continues the tracked schedule.
    pub(crate) fn keeps_schedule(&self, calendar: &Calendar, check: ScheduleCheck) -> bool {
        let is_same = |stored: &Arc<Calendar>| {
            check != ScheduleCheck::Replace || calendar.has_labels_of(stored)
        };
        self.tracking.is_some() && self.calendar().is_some_and(is_same)
    }

    /// Returns the attempts for a scheduled time, oldest first.
    pub(crate) fn attempts_for(&self, at: Stamp) -> Vec<PastRun> {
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
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CallOptions {
    pub(crate) check: ScheduleCheck,
    /// The start delay to store, or `None` to keep it.
    pub(crate) start_delay_ms: Option<u64>,
    /// The declaration to store, or `None` to keep it.
    pub(crate) is_self_repairing: Option<bool>,
    /// Whether the call is a repair, which a pause does not prevent.
    pub(crate) is_repair: bool,
}

impl Record {
    /// Stores the schedule of `call` without starting a run. The latest run, if there is one,
    /// counts for the call's own scheduled time, and the next one becomes due. Unless the call
    /// replaces the schedule, the key's times stay as they are.
    pub(crate) fn set_schedule(
        &mut self,
        run: Run,
        call: &Call<'_>,
        rules: Rules,
    ) -> Result<Decision, Error> {
        let options = call.options;
        let calendar = run.calendar.clone().ok_or(Error::BadSchedule)?;
        self.check_schedule(&calendar, options.check)?;
        let is_change = options.check == ScheduleCheck::Replace || self.calendar().is_none();
        // A retry must find the interrupted run under its own scheduled time.
        if is_change && !self.open.is_empty() {
            return Err(Error::OtherSchedule);
        }
        if is_change && self.newest().is_some_and(|run| run.asked >= calendar.times.end()) {
            return Err(Error::Superseded);
        }
        self.update_backlog(call, false, rules);
        self.track(&run, options, run.asked, false);
        if is_change && self.newest().is_some() {
            self.adopt_schedule(run, ScheduleCheck::Replace, rules);
        } else if is_change {
            let registration = (Run { calendar: None, ..run }, calendar);
            self.tracking.get_or_insert_default().registration = Some(registration);
        }
        Ok(Decision::changed(Begun::Done))
    }

    /// Starts a run for a scheduled time that has no completed run. The run exists only in the
    /// history, unless its time is that of the latest run or is still due.
    pub(crate) fn catch_up(
        &mut self,
        run: Run,
        token: Token,
        call: &Call<'_>,
        store: &Store,
    ) -> Result<Decision, Error> {
        let Call { begin, options, .. } = *call;
        let calendar = call.calendar.filter(|_| options.check != ScheduleCheck::Replace);
        let calendar = calendar.ok_or(Error::BadSchedule)?;
        let at = run.asked;
        self.check_schedule(calendar, options.check)?;
        let attempts = self.attempts_for(at);
        // The latest run's hold may have made this one too, which `attempts` then omits.
        let is_listed = |run: &&PastRun| store.rules >= Rules::Steady && run.scheduled == Some(at);
        let listed = self.history.iter().filter(is_listed);
        if attempts.iter().chain(listed).any(|run| run.outcome.is_completed(store.rules)) {
            return Err(Error::TimeCompleted);
        }
        // A skipped time never gets a regular run, which would be taken for an ignored pause.
        let is_regular = self.newest().is_some_and(|run| run.asked == at)
            || (begin.schedule.now < calendar.times.end() && !self.pauses.covers(at));
        let has_backlog = store.rules >= Rules::Lasting && self.tracking.is_some();
        let range = (has_backlog && !is_regular).then(|| self.range_to_catch_up(&calendar.times));
        let range = range.flatten();
        let is_acknowledged = self.repairs.as_ref().is_some_and(|it| at <= it.backlog.acknowledged);
        if is_acknowledged && !is_regular && range.is_none() {
            return Err(Error::TimeCompleted);
        }
        let is_known = self.tracking.as_ref().is_some_and(|tracking| tracking.known_since <= at);
        if !(is_known || range.is_some()) || self.calendar().is_none() {
            return Err(Error::TimeObscured);
        }
        if is_regular {
            return match self.begin_if_due(run, token, call, store)? {
                Decision { begun: Begun::Done, .. } => Err(Error::TimeCompleted),
                decision => Ok(decision),
            };
        }
        let is_own = |run: &PastRun| run.token == token && run.outcome == RunOutcome::Unknown;
        let earlier: Vec<_> =
            attempts.iter().filter(|it| !is_own(it)).map(|run| run.token).collect();
        match attempts.last() {
            Some(last) if is_own(last) => {
                Ok(Decision::unchanged(Begun::Now { interrupted: earlier }))
            }
            Some(last) if begin.again == Again::Ask => {
                Ok(Decision::unchanged(Begun::Interrupted { attempts: earlier, since: last.begun }))
            }
            // The attempts have left the history, or were lost in a restore.
            None if begin.again == Again::Ask && range.is_some_and(|it| it.was_started) => {
                Ok(Decision::unchanged(Begun::Interrupted { attempts: earlier, since: at }))
            }
            _ => {
                if has_backlog {
                    self.note_catch_up(&calendar.times);
                }
                let run = PastRun::new(&run, token, RunOutcome::Unknown);
                self.add_to_history(PastRun { is_extra: true, ..run }, store.rules);
                let tracking = self.tracking.get_or_insert_default();
                tracking.caught_up = tracking.caught_up.max(at);
                Ok(Decision::changed(Begun::Now { interrupted: earlier }))
            }
        }
    }
}
