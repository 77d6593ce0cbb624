//! Decides whether a call runs its job, and records how its attempt ends.

use crate::limits::ATTEMPTS_MAX;
use crate::record::{OPEN_RUNS_MAX, tokens_of};
use crate::retention::UNCOUNTED;
use crate::{
    Again, Begin, Begun, Call, DoneRun, End, Error, Failure, Holder, Limit, OpenRun, Output,
    Record, RestoreGap, Rules, Run, RunKind, Schedule, ScheduleCheck, Stamp, Store, Token,
};

/// The result of a call.
#[derive(Debug)]
pub struct Decision {
    /// The reply to the client.
    pub begun: Begun,
    /// Whether the record must be stored before the reply is sent. If not, it must be discarded.
    pub must_store: bool,
}

impl Decision {
    pub(crate) const fn unchanged(begun: Begun) -> Self {
        Self { begun, must_store: false }
    }

    pub(crate) const fn changed(begun: Begun) -> Self {
        Self { begun, must_store: true }
    }
}

impl Record {
    /// Records the start of an attempt, or reports that the job is completed or interrupted.
    ///
    /// # Errors
    ///
    /// Fails if the call does not fit the record, or the caller's clock is wrong.
    pub fn begin(
        &mut self,
        call: &Call<'_>,
        holder: &Holder<'_>,
        store: &Store,
    ) -> Result<Decision, Error> {
        let (run, token) = (Run::new(call, holder), holder.token);
        if call.kind == Some(&RunKind::Extra) {
            return Ok(self.begin_extra(&run, token, store.rules));
        }
        if let Some(leader_time) = store.leader_time {
            call.check_clock(leader_time)?;
        }

        // A due time means nothing under another interval or a schedule.
        if let Some(newest) = self.newest_mut().filter(|newest| run.changes_timing_of(newest)) {
            newest.asked = newest.requested_at(store.rules);
        }

        match call.kind {
            Some(RunKind::SetSchedule { .. }) => self.set_schedule(run, call, store.rules),
            Some(RunKind::CatchUp(..)) => self.catch_up(run, token, call, store),
            _ => self.begin_if_due(run, token, call, store),
        }
    }

    pub(crate) fn begin_if_due(
        &mut self,
        run: Run,
        token: Token,
        call: &Call<'_>,
        store: &Store,
    ) -> Result<Decision, Error> {
        let Call { begin, options, .. } = *call;
        let is_other = self.newest().is_some_and(|run| run.conflicts_with_input(begin.input));
        if let Some((open, earlier)) = self.open.split_last()
            && open.is_running_under(token)
        {
            // An earlier copy of this request has succeeded.
            let begun = Begun::Now { interrupted: tokens_of(earlier) };
            return if is_other { Err(Error::OtherInput) } else { Ok(Decision::unchanged(begun)) };
        }

        let is_due = self.is_due(&run, call, store.rules);
        // An operator retries the latest run with a one-time call.
        let may_be_paused = !self.pauses.is_empty() && !options.is_repair && run.every_ms > 0;
        if may_be_paused && matches!(is_due, Ok(true) | Err(Error::Superseded)) {
            self.pauses.admit(&run.clone().following(self.newest(), store.rules))?;
        }

        let is_due = is_due?;
        let gap = store.gap.filter(|gap| match &run.calendar {
            Some(calendar) => calendar.times.may_have_run_during(gap),
            None => begin.schedule.may_have_run_during(gap, self.newest()),
        });
        if let Some(RestoreGap { since, .. }) = gap
            && is_due
            && begin.again == Again::Ask
        {
            return Ok(Decision::unchanged(Begun::Interrupted { attempts: Vec::new(), since }));
        }
        if !is_due && is_other {
            return Err(Error::OtherInput);
        }
        if !is_due && self.would_move_open_run(&run) {
            return Err(Error::OtherSchedule);
        }
        self.update_backlog(call, is_due, store.rules);
        if store.rules >= Rules::Tracking {
            self.track(&run, options, begin.schedule.now, is_due);
        }
        if !is_due && let Some(begun) = self.reply_without_retry(begin.again)? {
            let must_store = self.adopt_schedule(run, options.check, store.rules);
            return Ok(Decision { begun, must_store });
        }
        if may_be_paused && !is_due {
            self.pauses.admit(&run)?;
        }
        if store.rules >= Rules::Schedules {
            self.archive_latest(store.rules);
        }
        let interrupted = match is_due {
            true => self.begin_run(run.following(self.newest(), store.rules), token),
            false => self.repeat_run(run, token, begin.again == Again::Settled),
        };
        Ok(Decision::changed(Begun::Now { interrupted }))
    }

    /// Records the outcome of the attempt that runs under `token`. `end` must have passed
    /// [`End::check`].
    ///
    /// # Errors
    ///
    /// [`Error::NotBegun`], which leaves the record unchanged.
    pub fn end(
        &mut self,
        end: &End<'_>,
        token: Token,
        at: Stamp,
        rules: Rules,
    ) -> Result<(), Error> {
        if self.end_extra(token, end, at, rules) {
            return Ok(());
        }
        // An attempt has one outcome, so a failed attempt cannot later be reported as having no
        // effect.
        let open = self.open.pop_if(|open| open.is_running_under(token));
        let mut open = open.ok_or(Error::NotBegun)?;
        match *end {
            End::Done(output) => self.complete(open.run, token, at, output),
            End::Marked(output) => {
                self.complete(open.run, token, at, output);
                self.archive_as_marked(rules);
            }
            // Removing the entry restores the record to its state before the attempt.
            End::Undone => {}
            End::Failed { code, output } => {
                open.failure = Some(Failure { code, output: output.into() });
                self.open.push(open);
                self.archive_as_failed(at, rules);
            }
        }
        Ok(())
    }

    /// Removes the latest run for an operator to resolve, if `token` is its unfinished attempt.
    pub fn take_interrupted(&mut self, token: Token) -> Option<Run> {
        Some(self.open.pop_if(|open| open.attempts.last() == Some(&token))?.run)
    }

    /// Makes `run` the key's completed run, which resolves all unfinished runs.
    pub(crate) fn complete(&mut self, run: Run, token: Token, at: Stamp, output: Output<'_>) {
        self.note_completed(&run);
        self.open.clear();
        self.done = Some(DoneRun { run, token, at, at_ms: UNCOUNTED, output: Some(output.into()) });
    }

    /// Returns whether `begin` would only replay the result of a completed one-time key.
    #[must_use]
    pub fn is_replay(&self, begin: &Begin<'_>, rules: Rules) -> bool {
        !self.is_monitored()
            && begin.schedule.every_ms == 0
            && begin.check(rules).is_ok()
            && self.newest().is_some_and(|run| !run.conflicts_with_input(begin.input))
    }

    /// Returns whether the run that a call belongs to has completed. Unlike [`Self::is_replay`],
    /// this covers recurring jobs, whose record the call would also update.
    #[must_use]
    pub fn has_completed(&self, call: &Call<'_>, now: Stamp, rules: Rules) -> bool {
        let run = Run::new(call, &Holder { token: Token(0), host: "", pid: 0, at: now });
        let would_move = |newest: &Run| {
            run.changes_timing_of(newest) && newest.requested_at(rules) != newest.asked
        };
        self.open.is_empty()
            && call.check_clock(now).is_ok()
            && !self.newest().is_some_and(would_move)
            && self.is_due(&run, call, rules) == Ok(false)
            && self.newest().is_some_and(|run| !run.conflicts_with_input(call.begin.input))
    }

    /// Returns whether `call`, which describes `run`, starts a new run.
    fn is_due(&self, run: &Run, call: &Call<'_>, rules: Rules) -> Result<bool, Error> {
        let (check, clock) = (call.options.check, &call.begin.schedule);
        let Some(calendar) = &run.calendar else {
            // A one-time call may retry an interrupted run of a recurring job. Otherwise, it would
            // replay the last run forever, or turn a registered job into a one-time key.
            let is_recurring = match self.newest() {
                None => self.calendar().is_some(),
                Some(last) => rules >= Rules::Lasting && self.open.is_empty() && last.every_ms > 0,
            };
            let is_other = match run.every_ms {
                0 => is_recurring,
                // The run would remove the schedule, and hide the times that it has missed.
                _ => rules >= Rules::Steady && self.calendar().is_some(),
            };
            return match is_other {
                true => Err(Error::OtherSchedule),
                false => clock.is_due(self.newest(), rules),
            };
        };
        let is_due = calendar.is_due(check, self.newest(), clock)?;
        self.check_schedule(calendar, check)?;
        if is_due && self.is_caught_up(calendar) { Err(Error::Superseded) } else { Ok(is_due) }
    }

    /// Returns the reply to a call for which no new run is due, or `None` if the call retries the
    /// interrupted run.
    fn reply_without_retry(&self, again: Again) -> Result<Option<Begun>, Error> {
        let Some(OpenRun { run, attempts, .. }) = self.open.last() else {
            return Ok(Some(Begun::Done));
        };
        match again {
            Again::Ask => {
                Ok(Some(Begun::Interrupted { attempts: attempts.clone(), since: run.begun }))
            }
            Again::Repeat if attempts.len() >= ATTEMPTS_MAX => Err(Error::Limit(Limit::Attempts)),
            Again::Repeat | Again::Settled => Ok(None),
        }
    }

    /// Returns whether a call would give the interrupted run another scheduled time. A retry would
    /// then process the data of another day.
    fn would_move_open_run(&self, call: &Run) -> bool {
        let at = |run: &Run| run.calendar.as_ref().map(|calendar| calendar.times.at);
        let stored = self.open.last().and_then(|open| at(&open.run));
        stored.zip(at(call)).is_some_and(|(stored, own)| stored != own)
    }

    /// Gives the newest run the schedule of a call that started no run, if the call replaces the
    /// schedule or the run has none. Returns whether the record changed.
    pub(crate) fn adopt_schedule(&mut self, call: Run, check: ScheduleCheck, rules: Rules) -> bool {
        let Some(newest) = self.newest() else { return false };
        let is_adopted = call.calendar.is_some()
            && newest.calendar != call.calendar
            && (check == ScheduleCheck::Replace || newest.calendar.is_none());
        if is_adopted && newest.calendar.is_some() && rules >= Rules::Steady {
            self.archive_latest(rules);
        }

        if is_adopted && let Some(newest) = self.newest_mut() {
            if rules >= Rules::Repairs {
                newest.keep_ms = newest.kept_ms_under(&call);
            }
            (newest.calendar, newest.every_ms) = (call.calendar, call.every_ms);
        }
        is_adopted
    }

    /// Starts a new run and returns the fencing tokens of interrupted attempts.
    fn begin_run(&mut self, run: Run, token: Token) -> Vec<Token> {
        self.drop_pre_retry_state();
        let interrupted = tokens_of(&self.open);
        // The oldest interrupted run is reported to this client for the last time.
        let kept = self.open.len().min(OPEN_RUNS_MAX - 1);
        self.open.drain(..self.open.len() - kept);
        let attempts = vec![token];
        self.open.push(OpenRun { run, attempts, failure: None, is_repeated: false });
        interrupted
    }

    /// Retries the latest run, which was interrupted, and returns the fencing tokens of the
    /// interrupted attempts. If `is_settled` is true, the run's earlier attempts are known to have
    /// had no effect.
    fn repeat_run(&mut self, run: Run, token: Token, is_settled: bool) -> Vec<Token> {
        self.drop_pre_retry_state();
        let Some(newest) = self.open.last() else { return self.begin_run(run, token) };
        let run = run.repeating(&newest.run);
        let mut attempts = if is_settled { Vec::new() } else { newest.attempts.clone() };
        if is_settled {
            self.open.pop();
        }
        let interrupted = tokens_of(&self.open);
        // The same hold can start another attempt after a failure.
        if attempts.last() != Some(&token) {
            attempts.push(token);
        }
        self.open.push(OpenRun { run, attempts, failure: None, is_repeated: !is_settled });
        interrupted
    }

    /// Discards the copy of the newest run that was saved before a retry. The copy is no longer
    /// needed once the retry has ended.
    fn drop_pre_retry_state(&mut self) {
        if let Some(newest) = self.open.last_mut()
            && std::mem::take(&mut newest.is_repeated)
        {
            self.open.remove(self.open.len() - 2);
        }
    }
}

impl Call<'_> {
    /// Returns the request time and the interval under which the call's run is stored.
    fn interval(&self) -> Schedule {
        let own = self.begin.schedule;
        match self.calendar {
            Some(calendar) => calendar.as_interval(own.now),
            None => Schedule { asked: own.request_time(), ..own },
        }
    }

    fn check_clock(&self, leader_time: Stamp) -> Result<(), Error> {
        let own = self.begin.schedule;
        let every_ms = self.calendar.map_or(own.every_ms, |it| it.times.shorter_gap_ms());
        Schedule { every_ms, ..own }.check_clock(leader_time)
    }
}

impl Run {
    fn new(call: &Call<'_>, holder: &Holder<'_>) -> Self {
        let Schedule { asked, every_ms, .. } = call.interval();
        Self {
            asked,
            every_ms,
            keep_ms: call.begin.keep_ms,
            input: call.begin.input.into(),
            host: holder.host.into(),
            pid: holder.pid,
            begun: holder.at,
            calendar: call.calendar.cloned(),
        }
    }

    /// Merges a retry into the `earlier` run. The retry keeps the original request time, so the
    /// schedule does not shift, and inherits any parameters that it omits.
    fn repeating(self, earlier: &Self) -> Self {
        Self {
            asked: earlier.asked,
            every_ms: if self.every_ms == 0 { earlier.every_ms } else { self.every_ms },
            keep_ms: if self.keep_ms == 0 { earlier.keep_ms } else { self.keep_ms },
            input: if self.input.is_empty() { earlier.input.clone() } else { self.input },
            calendar: self.calendar.or_else(|| earlier.calendar.clone()),
            ..self
        }
    }

    /// Returns whether this run is recurring, but does not continue the interval of `earlier`.
    fn changes_timing_of(&self, earlier: &Self) -> bool {
        self.every_ms > 0 && !earlier.shares_interval_with(self)
    }

    /// Returns whether `input` conflicts with the run's input. An empty input never conflicts.
    fn conflicts_with_input(&self, input: &[u8]) -> bool {
        !input.is_empty() && !self.input.is_empty() && *self.input != *input
    }
}
