//! Marks runs as completed without running them, in one step.
//!
//! A time without a run is marked with an attempt that starts and ends at once, so the rules for
//! calls also decide which times can be marked.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::tracking::CallOptions;
use crate::{
    Again, Begin, Begun, Calendar, Call, End, Error, Holder, Output, Record, Rules, RunKind,
    RunOutcome, Schedule, ScheduleCheck, ScheduledTimes, Stamp, Store, Token,
};

/// What an operator marks as completed. Every variant but the first requires [`Rules::Steady`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mark<'a> {
    /// The latest run, whose last attempt has this fencing token and has not completed.
    Latest(Token),
    /// One scheduled time, unless it has an attempt after this fencing token.
    At(#[serde(borrow)] ScheduledTime<'a>, Token),
    /// The run of an interval that a restore has lost, unless there is an attempt after this
    /// fencing token. The run counts for the present time.
    LostInterval(Token),
    /// All failed and missed times up to a moment. The store cannot evaluate a schedule, so the
    /// client supplies the last of these times if it can.
    Until(Stamp, #[serde(borrow)] Option<ScheduledTime<'a>>),
    /// The latest run again, which was marked under this fencing token. Only its output changes.
    MarkedResult(Token),
    /// Like [`Self::MarkedResult`], even if the run has really completed.
    RealResult(Token),
}

/// A time of the key's schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledTime<'a> {
    /// The schedule, as the key has stored it.
    pub expression: &'a str,
    /// The time zone of the expression.
    pub zone: &'a str,
    /// The time and its neighbours.
    pub times: ScheduledTimes,
}

impl From<ScheduledTime<'_>> for Calendar {
    fn from(ScheduledTime { expression, zone, times }: ScheduledTime<'_>) -> Self {
        Self { expression: expression.into(), zone: zone.into(), times }
    }
}

/// What a store knows about an operator's request.
#[derive(Clone, Copy, Debug)]
pub struct Operator {
    /// A fencing token above those of all attempts.
    pub token: Token,
    /// The time to record for the request.
    pub at: Stamp,
    /// The fencing token of another client that holds the key's lock.
    pub holder: Option<Token>,
}

impl Record {
    /// Records that the work of the selected runs was done. Later calls replay `output`.
    ///
    /// # Errors
    ///
    /// Fails if the record has changed since the operator examined it, if a selected run could be
    /// in progress, or if a selected time is in the future.
    pub fn resolve(
        &mut self,
        mark: Mark<'_>,
        output: Output<'_>,
        operator: Operator,
        store: &Store,
    ) -> Result<(), Error> {
        if store.rules < Rules::Steady && !matches!(mark, Mark::Latest(_)) {
            return Err(Error::Unsupported);
        }
        if self.current().is_none() {
            return Err(Error::NotBegun);
        }

        let request = Request { output, operator, store };
        match mark {
            Mark::Latest(token) => self.mark_latest(token, &request),
            Mark::At(time, seen) => self.mark_time(time, seen, &request),
            Mark::LostInterval(seen) => self.mark_interval(seen, &request),
            Mark::Until(until, last) => self.mark_until(until, last, &request),
            Mark::MarkedResult(_) if !self.is_marked() => Err(Error::Changed),
            Mark::MarkedResult(token) | Mark::RealResult(token) => {
                self.replace_result(token, &request)
            }
        }
    }

    fn mark_latest(&mut self, token: Token, request: &Request<'_>) -> Result<(), Error> {
        let run = self.take_interrupted(token).ok_or(Error::Changed)?;
        request.check_change()?;

        self.complete(run, token, request.operator.at, request.output);
        if request.store.rules >= Rules::Repairs {
            self.archive_as_marked(request.store.rules);
        }
        Ok(())
    }

    fn mark_time(
        &mut self,
        time: ScheduledTime<'_>,
        seen: Token,
        request: &Request<'_>,
    ) -> Result<(), Error> {
        let times = time.times;
        let last_attempt = self.attempts_for(times.at).last().map(|run| run.token);
        if last_attempt > Some(seen) {
            return Err(Error::Changed);
        }
        let is_latest = self.open.last().is_some_and(|open| open.run.asked == times.at);
        if let Some(token) = self.token().filter(|_| is_latest) {
            return self.mark_latest(token, request);
        }
        request.check_past(times.at)?;

        // A time that is still due gets a regular run, even if a restore has obscured it.
        let stored = self.calendar().ok_or(Error::OtherSchedule)?;
        let is_due = times.at >= stored.times.next
            && request.now() < times.end()
            && !self.pauses.covers(times.at);
        let kind = RunKind::CatchUp(Arc::new(time.into()), ScheduleCheck::Same);
        let call = Call::new(request.begin(0), Some(&kind), request.store.rules)?;
        self.mark_by_attempt(&Call { kind: call.kind.filter(|_| !is_due), ..call }, request)
    }

    fn mark_interval(&mut self, seen: Token, request: &Request<'_>) -> Result<(), Error> {
        let newest = self.newest().filter(|run| run.every_ms > 0 && run.calendar.is_none());
        let every_ms = newest.ok_or(Error::OtherSchedule)?.every_ms;
        if self.token() > Some(seen) {
            return Err(Error::Changed);
        }

        let begin = request.begin(every_ms);
        let options = CallOptions { is_repair: true, ..CallOptions::default() };
        self.mark_by_attempt(&Call { begin, kind: None, calendar: None, options }, request)
    }

    fn mark_by_attempt(&mut self, call: &Call<'_>, request: &Request<'_>) -> Result<(), Error> {
        let Operator { token, at, .. } = request.operator;
        let holder = Holder { token, host: "", pid: 0, at };
        if !matches!(self.begin(call, &holder, request.store)?.begun, Begun::Now { .. }) {
            return Err(Error::TimeCompleted);
        }

        request.check_change()?;
        self.end(&End::Marked(request.output), token, at, request.store.rules)
    }

    fn mark_until(
        &mut self,
        until: Stamp,
        last: Option<ScheduledTime<'_>>,
        request: &Request<'_>,
    ) -> Result<(), Error> {
        request.check_past(until)?;
        let is_running = self.history.iter().any(|run| {
            Some(run.token) == request.operator.holder
                && run.outcome == RunOutcome::Unknown
                && run.scheduled.is_some_and(|at| at <= until)
        });
        if is_running {
            return Err(Error::Busy);
        }

        let is_latest = self.open.last().is_some_and(|open| open.run.asked <= until);
        if let Some(token) = self.token().filter(|_| is_latest) {
            self.mark_latest(token, request)?;
        }

        let next = self.calendar().map(|stored| stored.times.next);
        let is_pending = |time: &ScheduledTime<'_>| {
            let at = time.times.at;
            at <= until && next.is_some_and(|next| next <= at) && !self.pauses.covers(at)
        };
        let until = match last.filter(is_pending) {
            None => until,
            // A time that is not late yet will still run, or be reported.
            Some(time) if !self.is_late_or_unknown(&time.times, request) => {
                Stamp(time.times.at.0.saturating_sub(1))
            }
            // Without a run for the last missed time, the job would stay overdue.
            Some(time) => {
                let mut marked = self.clone();
                match marked.mark_time(time, request.operator.token, request) {
                    Ok(()) => *self = marked,
                    // The acknowledgement covers that time.
                    Err(Error::TimeCompleted | Error::TimeObscured) => {}
                    Err(error) => return Err(error),
                }
                until
            }
        };

        if self.acknowledge(until) { Ok(()) } else { Err(Error::OtherSchedule) }
    }

    /// Returns whether a time is overdue, or may have run before a restore.
    fn is_late_or_unknown(&self, times: &ScheduledTimes, request: &Request<'_>) -> bool {
        let ScheduledTimes { previous, at, next, .. } = *times;
        let before = ScheduledTimes { previous, at: previous, next: at, after_next: next };

        request.now() > before.overdue_after(self.start_delay_ms())
            || request.store.gap.is_some_and(|gap| times.may_have_run_during(&gap))
    }

    fn is_marked(&self) -> bool {
        self.latest_attempt().is_some_and(|run| run.outcome.marked_at().is_some())
    }

    fn replace_result(&mut self, token: Token, request: &Request<'_>) -> Result<(), Error> {
        let is_latest = self.open.is_empty();
        let done = self.done.as_mut().filter(|done| is_latest && done.token == token);
        let done = done.ok_or(Error::Changed)?;
        request.check_change()?;

        done.output = Some(request.output.into());
        Ok(())
    }
}

/// The arguments of [`Record::resolve`].
struct Request<'a> {
    output: Output<'a>,
    operator: Operator,
    store: &'a Store,
}

impl Request<'_> {
    fn now(&self) -> Stamp {
        self.store.leader_time.unwrap_or(self.operator.at)
    }

    /// Checks that a run may be changed. Even if its attempt has ended, a client that holds the
    /// lock may be about to retry or resolve it.
    fn check_change(&self) -> Result<(), Error> {
        if self.operator.holder.is_some() {
            return Err(Error::Busy);
        }
        End::Done(self.output).check(self.store.rules)
    }

    fn check_past(&self, time: Stamp) -> Result<(), Error> {
        let is_leaders = self.store.leader_time.is_some();
        match time <= self.now() {
            true => Ok(()),
            false => Err(Error::ClocksDiffer { own: time, other: self.now(), is_leaders }),
        }
    }

    fn begin(&self, every_ms: u64) -> Begin<'static> {
        let schedule = Schedule { asked: self.now(), now: self.now(), every_ms };
        Begin { input: &[], schedule, keep_ms: 0, again: Again::Repeat }
    }
}
