//! Run-once jobs. Each job has a key, whose record stores who started the job, whether the job
//! completed, and its result.
//!
//! While a client runs a job, it holds the lock that has the same name as the job's key.
//! [`Request::BeginOnce`](crate::Request::BeginOnce) records the start before the job has any
//! effect, and [`Request::EndOnce`](crate::Request::EndOnce) records the outcome. Both requests are
//! rejected if the session no longer holds the lock.
//!
//! ```text
//!             BeginOnce            EndOnce(Done)
//!   no record ─────────▶ running ──────────────▶ done
//!       ▲                 │   ▲                    │
//!       └──EndOnce(Undone)┘   │ again              │ retention expires
//!                         │   │                    ▼
//!          its hold ended ▼   │                 no record
//!                       interrupted
//! ```
//!
//! - **Unknown outcomes are never guessed.** If an attempt ends without reporting an outcome, the
//!   run counts as interrupted until a client or operator resolves it. The interruption is inferred
//!   from the fact that the latest attempt no longer holds its lock.
//! - **Retention uses a logical clock.** The leader advances it from its monotonic clock with
//!   [`Command::PassTime`](crate::Command::PassTime), so records never expire early.
//! - **Only scheduling uses wall clocks.** They determine whether a periodic run is due. See
//!   `schedule.rs` for intervals, `calendar.rs` for calendar schedules and `tracking.rs` for missed
//!   times.

mod calendar;
mod capacity;
mod combined;
mod expiry;
mod history;
mod operator;
mod schedule;
mod stored;
mod table;
mod tracking;
mod view;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use calendar::{Calendar, RunKind, ScheduleCheck, ScheduledTimes};
pub use capacity::OnceSpace;
pub use combined::Origin;
pub(crate) use history::OnceDetails;
pub use history::{PastRun, RunOutcome};
pub use operator::Resolution;
pub use schedule::Schedule;
pub(crate) use table::{OnceHead, OnceLoader, OnceTable, RestoreGap};
pub(crate) use tracking::Tracking;
pub use view::{OnceCounts, OnceStatus, OnceView};

use self::capacity::Priority;
use self::tracking::CallOptions;
use crate::access::Payer;
use crate::locks::Hold;
use crate::model::{ApplyContext, Outcome, octets};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{
    FeatureLevel, Limit, LockName, Mode, Number, ONCE_ATTEMPTS_MAX, ONCE_INPUT_BYTES_MAX,
    ONCE_RESULT_BYTES_MAX, Refusal, Reply, SessionId, Stamp, StateMachine, Token,
};

/// The parameters for starting a run-once job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin<'a> {
    /// A digest of the job's input, of at most [`ONCE_INPUT_BYTES_MAX`] bytes. Empty if the job has
    /// no input.
    pub input: &'a [u8],
    /// The request time and the interval of the job.
    pub schedule: Schedule,
    /// How long to retain the record after the job completes, in milliseconds, or 0 for the
    /// default.
    pub keep_ms: u64,
    /// The action to take if the previous run was interrupted.
    pub again: Again,
}

/// The action to take if the previous run of a run-once job was interrupted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Again {
    /// Do not start the job, and reply with [`Begun::Interrupted`].
    #[default]
    Ask,
    /// Run the job again. The outcome of the earlier attempts remains unknown.
    Repeat,
    /// Run the job again. The client declares that the earlier attempts had no effect.
    Settled,
}

/// The reply to [`Request::BeginOnce`](crate::Request::BeginOnce).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Begun {
    /// The job has already completed, and its record holds the result.
    Done,
    /// The client must run the job now.
    Now {
        /// The fencing tokens of earlier attempts with an unknown outcome, oldest first.
        interrupted: Vec<Token>,
    },
    /// The job was started earlier, and its outcome is unknown.
    Interrupted {
        /// The fencing tokens of the attempts, oldest first. The list is empty if no attempt is
        /// recorded, but the job may have run between a backup and the restore of that backup.
        attempts: Vec<Token>,
        /// The start time of the latest attempt, or the backup's last timestamp if `attempts` is
        /// empty.
        since: Stamp,
    },
}

/// The outcome that a client reports for its run-once attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End<'a> {
    /// The job completed with the given output.
    Done(#[serde(borrow)] Output<'a>),
    /// The attempt had no effect.
    Undone,
    /// The attempt failed and may have had partial effects. The run becomes interrupted.
    Failed {
        /// The exit code of the job's command, or -1 if there is none.
        code: i32,
        /// The output of the failed attempt.
        #[serde(borrow)]
        output: Output<'a>,
    },
    /// Like [`Self::Done`], for an attempt that did no work. Requires
    /// [`FeatureLevel::JOB_REPAIRS`].
    Marked(#[serde(borrow)] Output<'a>),
}

/// The output of a run, limited to [`ONCE_RESULT_BYTES_MAX`] bytes in total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output<'a> {
    /// A program's result, or a command's standard output.
    #[serde(serialize_with = "octets::all")]
    pub result: &'a [u8],
    /// A command's standard error.
    #[serde(serialize_with = "octets::all")]
    pub errors: &'a [u8],
}

/// The record of one run-once key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OnceRecord {
    done: Option<DoneRun>,
    /// The unfinished runs, with the newest last.
    ///
    /// The earlier entries are kept so that the record can be rolled back if the latest attempt has
    /// no effect. They can be an earlier run that was interrupted and, during a retry, a copy of
    /// the newest run from before the retry.
    open: Vec<OpenRun>,
    /// Earlier attempts and extra runs, oldest first. Snapshots store them as [`OnceDetails`].
    #[serde(skip)]
    history: Vec<PastRun>,
    /// Snapshots store this in a separate record.
    #[serde(skip)]
    tracking: Option<Tracking>,
}

/// The fields common to completed and unfinished runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    /// The time when the run was requested, on the requesting client's clock.
    asked: Stamp,
    /// The interval in milliseconds, or 0 for a one-time job.
    every_ms: u64,
    keep_ms: u64,
    #[serde(with = "octets::owned")]
    input: Box<[u8]>,
    /// The host that ran the latest attempt.
    host: Box<str>,
    pid: u32,
    /// The start time of the latest attempt.
    begun: Stamp,
    /// The schedule, if the run belongs to a scheduled time. Snapshots store it as [`OnceDetails`].
    #[serde(skip)]
    calendar: Option<Arc<Calendar>>,
}

/// A run that is in progress or interrupted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OpenRun {
    run: Run,
    /// The fencing tokens of the run's attempts, oldest first. Never empty.
    attempts: Vec<Token>,
    failure: Option<Failure>,
    /// Whether the latest attempt is a retry. If so, the previous entry in the list of unfinished
    /// runs is a copy of this run from before the retry.
    is_repeated: bool,
}

/// The exit code and output of a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Failure {
    code: i32,
    output: StoredOutput,
}

/// The stored output of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredOutput {
    #[serde(with = "octets::owned")]
    result: Box<[u8]>,
    #[serde(with = "octets::owned")]
    errors: Box<[u8]>,
}

/// The latest completed run of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DoneRun {
    run: Run,
    token: Token,
    /// The time when the completion was recorded.
    at: Stamp,
    /// The value of the retention clock at its first tick after the run completed, or [`UNCOUNTED`]
    /// until that tick. The first tick does not count towards the record's age, because it may
    /// include time from before the run completed.
    at_ms: u64,
    /// The output of the run, or `None` once the output's retention period has expired.
    output: Option<StoredOutput>,
}

impl OnceRecord {
    fn newest(&self) -> Option<&Run> {
        let open = self.open.last().map(|open| &open.run);
        open.or_else(|| self.done.as_ref().map(|done| &done.run))
    }

    /// Iterates over the stored runs, starting with the completed run.
    fn runs(&self) -> impl Iterator<Item = &Run> {
        self.done.iter().map(|done| &done.run).chain(self.open.iter().map(|open| &open.run))
    }

    /// Returns the fencing token of the latest attempt, if that attempt has reported no outcome.
    fn pending_token(&self) -> Option<Token> {
        self.open.last().filter(|open| open.failure.is_none())?.attempts.last().copied()
    }

    /// Returns whether the list of unfinished runs is well formed. Only the newest run may be a
    /// retry, and at most one other run may precede the newest run.
    fn is_in_order(&self) -> bool {
        let repeated = self.open.iter().filter(|open| open.is_repeated).count();
        let is_newest =
            self.open.last().is_none_or(|open| usize::from(open.is_repeated) == repeated);
        is_newest && (repeated..=OPEN_RUNS_MAX).contains(&(self.open.len() - repeated))
    }

    fn is_unresolved(&self, token: Token) -> bool {
        self.open.iter().any(|open| open.attempts.contains(&token))
    }

    fn is_monitored(&self) -> bool {
        !self.open.is_empty() || self.current().is_some_and(|run| run.every_ms > 0)
    }
}

impl StateMachine {
    /// Records the start of an attempt, or reports that the job is already completed or
    /// interrupted. `kind` is `None` for one-time jobs and intervals.
    pub(crate) fn begin_once(
        &mut self,
        (session, acquire): (SessionId, Number),
        (begin, kind): (&Begin<'_>, Option<&RunKind>),
        payer: Option<&Payer>,
        context: &ApplyContext<'_>,
    ) -> Outcome {
        begin.check()?;
        let scheduled = kind.and_then(RunKind::schedule);
        if (kind.is_some() && self.feature_level < FeatureLevel::SCHEDULES)
            || scheduled.is_some_and(|(calendar, _)| !calendar.is_valid())
        {
            return Err(Refusal::BadSchedule);
        }
        let needs_tracking = !matches!(kind, None | Some(RunKind::Scheduled(..) | RunKind::Extra));
        if needs_tracking && !self.tracks_schedules() {
            return Err(Refusal::FeatureLevelTooLow);
        }
        let hold = self.exclusive_hold(session, acquire)?;
        let mut run = Run::new(begin, self, session, context.at);
        if kind == Some(&RunKind::Extra) {
            return self.begin_extra(hold, &run, payer);
        }
        run.set_time(begin.schedule, scheduled.map(|(it, _)| it), context.leader_time)?;
        let call = (begin, scheduled.map(|(_, options)| options).unwrap_or_default());
        match kind {
            Some(RunKind::SetSchedule { .. }) => self.set_schedule(hold, run, call.1, payer),
            Some(RunKind::CatchUp(..)) => self.catch_up(hold, run, call, payer),
            _ => self.begin_if_due(hold, run, call, payer),
        }
    }

    fn begin_if_due(
        &mut self,
        (name, token): (LockName, Token),
        run: Run,
        (begin, options): (&Begin<'_>, CallOptions),
        payer: Option<&Payer>,
    ) -> Outcome {
        let mut record = self.once.get(&name).unwrap_or_default();
        let (newest, priority) = (record.newest(), Priority::of(&record));
        let is_other = newest.is_some_and(|run| run.conflicts_with_input(begin.input));
        if let Some((open, earlier)) = record.open.split_last()
            && open.is_running_under(token)
        {
            let interrupted = tokens_of(earlier);
            return if is_other {
                Err(Refusal::OtherInput)
            } else {
                Ok(Reply::Begun(Begun::Now { interrupted }))
            };
        }

        let is_due = record.is_due(&run, options.check, &begin.schedule)?;
        let gap = self.once.head.doubt.filter(|gap| {
            self.once.forgotten.get(&name).is_none()
                && match &run.calendar {
                    Some(calendar) => calendar.times.may_have_run_during(gap),
                    None => begin.schedule.may_have_run_during(gap, newest),
                }
        });
        if let Some(RestoreGap { since, .. }) = gap
            && is_due
            && begin.again == Again::Ask
        {
            return Ok(Reply::Begun(Begun::Interrupted { attempts: Vec::new(), since }));
        }
        if !is_due && is_other {
            return Err(Refusal::OtherInput);
        }
        if !is_due && record.would_move_open_run(&run) {
            return Err(Refusal::OtherSchedule);
        }
        if self.tracks_schedules() {
            record.track(&run, options, begin.schedule.now, is_due);
        }
        if !is_due && let Some(reply) = record.reply_without_retry(begin.again)? {
            if record.adopt_schedule(run, options.check, self.feature_level) {
                self.once.put_begun((&name, token), &record, priority, payer)?;
            }
            return Ok(Reply::Begun(reply));
        }
        if self.feature_level >= FeatureLevel::SCHEDULES {
            record.archive_latest(self.feature_level);
        }
        let interrupted = match is_due {
            true => record.begin_run(run, token),
            false => record.repeat_run(run, token, begin.again == Again::Settled),
        };
        #[cfg(feature = "mutations")]
        if mutated(Mutation::BeginUnrecorded) {
            return Ok(Reply::Begun(Begun::Now { interrupted }));
        }
        self.once.put_begun((&name, token), &record, priority, payer)?;
        Ok(Reply::Begun(Begun::Now { interrupted }))
    }

    /// Records the outcome of a session's attempt.
    pub(crate) fn end_once(
        &mut self,
        session: SessionId,
        acquire: Number,
        end: &End<'_>,
        context: &ApplyContext<'_>,
    ) -> Outcome {
        end.check()?;
        let is_marked = matches!(end, End::Marked(_));
        if is_marked && self.feature_level < FeatureLevel::JOB_REPAIRS {
            return Err(Refusal::FeatureLevelTooLow);
        }
        let (name, token) = self.exclusive_hold(session, acquire)?;
        let mut record = self.once.get(&name).unwrap_or_default();
        if record.end_extra(token, end, context.at) {
            self.once.put(&name, &record);
            return Ok(Reply::Done);
        }
        // An attempt has one outcome, so a failed attempt cannot later be reported as having no
        // effect.
        let is_own = |open: &mut OpenRun| open.is_running_under(token);
        #[cfg(feature = "mutations")]
        let is_own = |open: &mut OpenRun| is_own(open) || mutated(Mutation::TakeAnyResult);
        let Some(mut open) = record.open.pop_if(is_own) else { return Err(Refusal::NotBegun) };
        match *end {
            End::Done(output) | End::Marked(output) => {
                record.open.clear();
                record.done = Some(DoneRun {
                    run: open.run,
                    token,
                    at: context.at,
                    at_ms: UNCOUNTED,
                    output: Some(output.into()),
                });
                if is_marked {
                    record.archive_as_marked();
                }
            }
            // Removing the entry restores the record to its state before the attempt.
            End::Undone => {}
            End::Failed { code, output } => {
                open.failure = Some(Failure { code, output: output.into() });
                record.open.push(open);
            }
        }
        self.once.put(&name, &record);
        Ok(Reply::Done)
    }

    /// Returns the lock name and fencing token of the exclusive lock that was granted to request
    /// number `acquire`.
    fn exclusive_hold(
        &self,
        session: SessionId,
        acquire: Number,
    ) -> Result<(LockName, Token), Refusal> {
        let handle = self.sessions.get(&session).and_then(|client| client.handles.get(&acquire));
        let handle = handle.ok_or(Refusal::NotHeld)?;
        let hold = self.locks.get(&*handle.lock).and_then(|lock| lock.hold(handle.token));
        match hold {
            Some(&Hold { mode: Mode::Exclusive, token, .. }) => Ok((handle.lock.clone(), token)),
            Some(&Hold { mode, .. }) => Err(Refusal::ModeConflict { current: mode }),
            None => Err(Refusal::NotHeld),
        }
    }
}

impl OnceRecord {
    /// Returns whether `call` starts a new run. `clock` has the times on the caller's clock.
    fn is_due(&self, call: &Run, check: ScheduleCheck, clock: &Schedule) -> Result<bool, Refusal> {
        let Some(calendar) = &call.calendar else {
            // A registered job would become a one-time key, which never runs again.
            let is_registered = !self.has_runs() && self.calendar().is_some();
            return match is_registered && call.every_ms == 0 {
                true => Err(Refusal::OtherSchedule),
                false => clock.is_due(self.newest()),
            };
        };
        let is_due = calendar.is_due(check, self.newest(), clock)?;
        self.check_schedule(calendar, check)?;
        if is_due && self.is_caught_up(calendar) { Err(Refusal::Superseded) } else { Ok(is_due) }
    }

    /// Returns the reply to a call for which no new run is due, or `None` if the call retries the
    /// interrupted run.
    fn reply_without_retry(&self, again: Again) -> Result<Option<Begun>, Refusal> {
        let Some(OpenRun { run, attempts, .. }) = self.open.last() else {
            return Ok(Some(Begun::Done));
        };
        match again {
            Again::Ask => {
                Ok(Some(Begun::Interrupted { attempts: attempts.clone(), since: run.begun }))
            }
            Again::Repeat if attempts.len() >= ONCE_ATTEMPTS_MAX => {
                Err(Refusal::limit(Limit::OnceAttempts))
            }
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
    fn adopt_schedule(&mut self, call: Run, check: ScheduleCheck, level: FeatureLevel) -> bool {
        let open = self.open.last_mut().map(|open| &mut open.run);
        let Some(newest) = open.or_else(|| self.done.as_mut().map(|done| &mut done.run)) else {
            return false;
        };
        let is_adopted = call.calendar.is_some()
            && newest.calendar != call.calendar
            && (check == ScheduleCheck::Replace || newest.calendar.is_none());
        if is_adopted {
            if level >= FeatureLevel::JOB_REPAIRS {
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

    /// Returns the fencing token of the latest attempt.
    fn token(&self) -> Option<Token> {
        let open = self.open.last().and_then(|open| open.attempts.last().copied());
        open.or_else(|| self.done.as_ref().map(|done| done.token))
    }
}

impl OpenRun {
    /// Returns whether the latest attempt has the fencing token `token` and has not failed.
    fn is_running_under(&self, token: Token) -> bool {
        self.attempts.last() == Some(&token) && self.failure.is_none()
    }
}

impl StoredOutput {
    fn len(&self) -> usize {
        self.result.len() + self.errors.len()
    }
}

impl From<Output<'_>> for StoredOutput {
    fn from(output: Output<'_>) -> Self {
        Self { result: output.result.into(), errors: output.errors.into() }
    }
}

impl Run {
    fn new(begin: &Begin<'_>, state: &StateMachine, session: SessionId, at: Stamp) -> Self {
        let owner = state.sessions.get(&session).map(|session| &session.owner);
        Self {
            asked: begin.schedule.request_time(),
            every_ms: begin.schedule.every_ms,
            keep_ms: begin.keep_ms,
            input: begin.input.into(),
            host: owner.map_or("", |owner| &owner.host).into(),
            pid: owner.map_or(0, |owner| owner.pid),
            begun: at,
            calendar: None,
        }
    }

    /// Gives the run its scheduled time, and compares the caller's clock with the `leader`'s.
    fn set_time(
        &mut self,
        call: Schedule,
        calendar: Option<&Arc<Calendar>>,
        leader: Stamp,
    ) -> Result<(), Refusal> {
        let Some(calendar) = calendar else { return call.check_clock(leader) };
        let interval = calendar.as_interval(call.now);
        (self.asked, self.every_ms) = (interval.asked, interval.every_ms);
        self.calendar = Some(Arc::clone(calendar));
        Schedule { every_ms: calendar.times.shorter_gap_ms(), ..interval }.check_clock(leader)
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

    /// Returns whether `input` conflicts with the run's input. An empty input never conflicts.
    fn conflicts_with_input(&self, input: &[u8]) -> bool {
        !input.is_empty() && !self.input.is_empty() && *self.input != *input
    }
}

impl Begin<'_> {
    /// Checks the parameters against their limits.
    ///
    /// # Errors
    ///
    /// [`Refusal::LimitReached`].
    pub fn check(&self) -> Result<(), Refusal> {
        if self.input.len() > ONCE_INPUT_BYTES_MAX {
            return Err(Refusal::limit(Limit::OnceInputBytes));
        }
        self.schedule.check()?;
        if self.keep_ms > Limit::OnceKeep.max() {
            return Err(Refusal::limit(Limit::OnceKeep));
        }
        Ok(())
    }
}

impl End<'_> {
    fn check(&self) -> Result<(), Refusal> {
        match self {
            Self::Done(output) | Self::Marked(output) | Self::Failed { output, .. }
                if output.result.len() + output.errors.len() > ONCE_RESULT_BYTES_MAX =>
            {
                Err(Refusal::limit(Limit::OnceResultBytes))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the fencing tokens of all attempts of the given runs, oldest first.
fn tokens_of(open: &[OpenRun]) -> Vec<Token> {
    let mut tokens: Vec<_> = open.iter().flat_map(|open| &open.attempts).copied().collect();
    tokens.dedup();
    tokens
}

/// The placeholder that [`DoneRun::at_ms`] contains from the completion of a run until the next
/// tick of the retention clock.
const UNCOUNTED: u64 = u64::MAX;

/// The number of unfinished runs kept per key: the latest and its predecessor.
const OPEN_RUNS_MAX: usize = 2;
