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
//!   `schedule.rs`.

mod expiry;
mod schedule;
mod view;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use schedule::Schedule;
pub use view::{OnceCounts, OnceStatus, OnceView};

use crate::access::{Charges, OverQuota, Payer};
use crate::collections::Shards;
use crate::locks::Hold;
use crate::model::{ApplyContext, Outcome, octets};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{
    Limit, LockName, Mode, Number, ONCE_ATTEMPTS_MAX, ONCE_BYTES_MAX, ONCE_INPUT_BYTES_MAX,
    ONCE_RESULT_BYTES_MAX, Refusal, Reply, SessionId, Stamp, StateMachine, Token, check_lock_name,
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

/// The records of all run-once keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct OnceTable {
    records: Shards<LockName, OnceRecord, 1_024>,
    /// An index of the keys that operators monitor. A key is included if it has an unfinished run
    /// or if its job is periodic.
    monitored: Shards<LockName, (), 256>,
    /// The keys whose records an operator has deleted since the last restore. Their jobs are
    /// assumed not to have run between the backup and the restore.
    forgotten: Shards<LockName, (), 256>,
    /// The estimated size in bytes of the records and of the keys in `forgotten`. It includes space
    /// that is reserved for the results of unfinished runs.
    bytes: usize,
    /// The records that count towards byte quotas.
    pub(crate) charges: Charges<LockName>,
    pub(crate) head: OnceHead,
}

/// The state shared by all run-once keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OnceHead {
    /// The clock that controls record retention. Its value is the total elapsed time that the
    /// cluster's leaders have measured, in milliseconds.
    time_ms: u64,
    /// The last key that was checked for expiry. The next batch starts after this key.
    swept: Option<LockName>,
    /// The period between a backup and its restore. A restore sets this field, because the backup
    /// has no record of any job that ran in that period.
    doubt: Option<RestoreGap>,
}

/// The period between a backup and its restore, during which jobs may have run without a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RestoreGap {
    /// The last timestamp in the backup.
    since: Stamp,
    /// The time of the restore.
    until: Stamp,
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
}

/// The fields common to completed and unfinished runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    /// The time when the run was requested, on the requesting client's clock.
    asked: Stamp,
    /// The interval in milliseconds, or 0 for a one-time job.
    every_ms: u64,
    keep_ms: u64,
    input: Box<[u8]>,
    /// The host that ran the latest attempt.
    host: Box<str>,
    pid: u32,
    /// The start time of the latest attempt.
    begun: Stamp,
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
    result: Arc<[u8]>,
    errors: Arc<[u8]>,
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

    /// Returns an upper estimate of the record's size in bytes, including space reserved for
    /// pending results.
    fn size_bytes(&self, name: &str) -> usize {
        let of_run = |run: &Run| run.input.len() + run.host.len() + RECORD_BYTES;
        let done = self.done.iter().map(|done| {
            let output = done.output.as_ref();
            of_run(&done.run) + output.map_or(0, StoredOutput::len)
        });
        let open = self.open.iter().map(|open| of_run(&open.run) + ONCE_RESULT_BYTES_MAX);
        name.len() + done.chain(open).sum::<usize>()
    }

    /// Returns whether the list of unfinished runs is well formed. Only the newest run may be a
    /// retry, and at most one other run may precede the newest run.
    fn is_in_order(&self) -> bool {
        let repeated = self.open.iter().filter(|open| open.is_repeated).count();
        let is_newest =
            self.open.last().is_none_or(|open| usize::from(open.is_repeated) == repeated);
        is_newest && (repeated..=OPEN_RUNS_MAX).contains(&(self.open.len() - repeated))
    }

    fn is_monitored(&self) -> bool {
        !self.open.is_empty() || self.newest().is_some_and(|run| run.every_ms > 0)
    }
}

impl OnceTable {
    pub(crate) fn get(&self, name: &str) -> Option<&OnceRecord> {
        self.records.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LockName, &OnceRecord)> {
        self.records.iter()
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.records.len() == 0 && self.head == OnceHead::default()
    }

    /// Replaces the record of a key. An empty record deletes the key.
    pub(crate) fn put(&mut self, name: &LockName, record: OnceRecord) {
        self.bytes -= self.records.get(name).map_or(0, |record| record.size_bytes(name));
        let is_kept = record.newest().is_some();
        if is_kept && record.is_monitored() {
            self.monitored.insert(name.clone(), ());
        } else {
            self.monitored.remove(name);
        }
        if is_kept {
            self.bytes += record.size_bytes(name);
            self.charges.resize(name, record.size_bytes(name) as u64);
            self.records.insert(name.clone(), record);
        } else {
            self.charges.remove(name);
            self.records.remove(name);
        }
    }

    /// Stores a record in which an attempt has begun, if there is space for it and its result.
    fn put_begun(
        &mut self,
        name: &LockName,
        record: OnceRecord,
        payer: Option<&Payer>,
    ) -> Result<(), Refusal> {
        let before = self.get(name).map_or(0, |record| record.size_bytes(name));
        let bytes = record.size_bytes(name);
        if self.bytes - before + bytes > ONCE_BYTES_MAX {
            return Err(Refusal::limit(Limit::OnceBytes));
        }
        let admitted = self.charges.admit(name, bytes as u64, payer);
        admitted
            .map_err(|OverQuota { max }| Refusal::LimitReached { limit: Limit::ByteQuota, max })?;
        self.put(name, record);
        self.charges.set(name, bytes as u64, payer);
        Ok(())
    }

    /// Iterates over the keys whose records an operator has deleted since the last restore.
    pub(crate) fn iter_forgotten(&self) -> impl Iterator<Item = &LockName> {
        self.forgotten.iter().map(|(name, ())| name)
    }

    /// Records that a key's job is assumed not to have run between the backup and the restore.
    pub(crate) fn add_forgotten(&mut self, name: &LockName) {
        if self.forgotten.get(name).is_none() {
            self.bytes += forgotten_size_bytes(name);
            self.forgotten.insert(name.clone(), ());
        }
    }

    /// Clears the set of forgotten keys. This is called when an operator declares that no job ran
    /// between the backup and the restore, or when there is another restore.
    fn clear_forgotten(&mut self) {
        self.bytes -= self.iter_forgotten().map(|name| forgotten_size_bytes(name)).sum::<usize>();
        self.forgotten = Shards::default();
    }

    /// Returns the records as they should be after a restore. `since` is the last timestamp in the
    /// backup, and `now` is the time of the restore.
    pub(crate) fn restored(&self, since: Stamp, now: Stamp) -> Self {
        let mut restored = self.clone();
        restored.clear_forgotten();
        let since = self.head.doubt.map_or(since, |doubt| doubt.since.min(since));
        restored.head.doubt = Some(RestoreGap { since, until: now });
        restored
    }

    /// Checks the invariants of the run-once records.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (mut bytes, mut monitored) = (0, 0);
        for (name, record) in self.records.iter() {
            let is_valid = record.newest().is_some()
                && record.is_in_order()
                && record.open.iter().all(|open| {
                    let attempts = &open.attempts;
                    !attempts.is_empty() && attempts.is_sorted_by(|one, next| one < next)
                });
            if !is_valid || self.monitored.get(name).is_some() != record.is_monitored() {
                return Err(format!("the run-once record of {name:?} is inconsistent"));
            }
            bytes += record.size_bytes(name);
            monitored += usize::from(record.is_monitored());
        }
        bytes += self.iter_forgotten().map(|name| forgotten_size_bytes(name)).sum::<usize>();
        if self.head.doubt.is_none() && self.forgotten.len() > 0 {
            return Err(
                "run-once keys are exempt from a restore gap that does not exist".to_owned()
            );
        }
        let has_size = |name: &LockName, bytes| {
            self.get(name).is_some_and(|record| record.size_bytes(name) as u64 == bytes)
        };
        if !self.charges.is_consistent(has_size) {
            return Err("a charge for a run-once record is wrong".to_owned());
        }
        if (bytes, monitored) != (self.bytes, self.monitored.len()) {
            return Err("the size or index of the run-once records is wrong".to_owned());
        }
        Ok(())
    }
}

impl StateMachine {
    /// Records the start of an attempt, or reports that the job is already completed or
    /// interrupted.
    pub(crate) fn begin_once(
        &mut self,
        session: SessionId,
        acquire: Number,
        begin: &Begin<'_>,
        payer: Option<&Payer>,
        context: &ApplyContext<'_>,
    ) -> Outcome {
        begin.check()?;
        let (name, token) = self.exclusive_hold(session, acquire)?;
        begin.schedule.check_clock(context.leader_time)?;
        let mut record = self.once.get(&name).cloned().unwrap_or_default();
        let newest = record.newest();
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

        let run = Run::new(begin, self, session, context.at);
        let is_due = begin.schedule.is_due(newest)?;
        let gap = self.once.head.doubt.filter(|doubt| {
            self.once.forgotten.get(&name).is_none()
                && begin.schedule.may_have_run_during(doubt, newest)
        });
        let interrupted = if is_due {
            if let Some(RestoreGap { since, .. }) = gap
                && begin.again == Again::Ask
            {
                return Ok(Reply::Begun(Begun::Interrupted { attempts: Vec::new(), since }));
            }
            record.begin_run(run, token)
        } else {
            if is_other {
                return Err(Refusal::OtherInput);
            }
            let Some(OpenRun { run: open, attempts, .. }) = record.open.last() else {
                return Ok(Reply::Begun(Begun::Done));
            };
            match begin.again {
                Again::Ask => {
                    let (attempts, since) = (attempts.clone(), open.begun);
                    return Ok(Reply::Begun(Begun::Interrupted { attempts, since }));
                }
                Again::Repeat if attempts.len() >= ONCE_ATTEMPTS_MAX => {
                    return Err(Refusal::limit(Limit::OnceAttempts));
                }
                Again::Repeat | Again::Settled => {}
            }
            record.repeat_run(run, token, begin.again == Again::Settled)
        };
        #[cfg(feature = "mutations")]
        if mutated(Mutation::BeginUnrecorded) {
            return Ok(Reply::Begun(Begun::Now { interrupted }));
        }
        self.once.put_begun(&name, record, payer)?;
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
        let (name, token) = self.exclusive_hold(session, acquire)?;
        let mut record = self.once.get(&name).cloned().unwrap_or_default();
        // An attempt has one outcome, so a failed attempt cannot later be reported as having no
        // effect.
        let is_own = |open: &mut OpenRun| open.is_running_under(token);
        #[cfg(feature = "mutations")]
        let is_own = |open: &mut OpenRun| is_own(open) || mutated(Mutation::TakeAnyResult);
        let Some(mut open) = record.open.pop_if(is_own) else { return Err(Refusal::NotBegun) };
        match *end {
            End::Done(output) => {
                record.open.clear();
                record.done = Some(DoneRun {
                    run: open.run,
                    token,
                    at: context.at,
                    at_ms: UNCOUNTED,
                    output: Some(output.into()),
                });
            }
            // Removing the entry restores the record to its state before the attempt.
            End::Undone => {}
            End::Failed { code, output } => {
                open.failure = Some(Failure { code, output: output.into() });
                record.open.push(open);
            }
        }
        self.once.put(&name, record);
        Ok(Reply::Done)
    }

    /// Deletes the record of a key, so that the next client runs the job. `token` must be the
    /// fencing token of the key's latest attempt.
    ///
    /// In a restored cluster, this also declares that the job did not run between the backup and
    /// the restore. To make that declaration for a key that has no record, `token` must be 0.
    pub(crate) fn forget_once(&mut self, name: &str, token: Token) -> Outcome {
        let has_restore_gap = self.once.head.doubt.is_some();
        let name = match self.once.records.get_key_value(name) {
            Some((name, record)) => {
                let current = record.token();
                if current != Some(token) {
                    return Err(Refusal::StaleToken { current });
                }
                if self.is_running(name, record) {
                    return Err(Refusal::Busy);
                }
                name.clone()
            }
            None if has_restore_gap && token == Token(0) => {
                check_lock_name(name)?;
                if self.once.bytes + forgotten_size_bytes(name) > ONCE_BYTES_MAX {
                    return Err(Refusal::limit(Limit::OnceBytes));
                }
                name.into()
            }
            None => return Err(Refusal::NotBegun),
        };
        self.once.put(&name, OnceRecord::default());
        if has_restore_gap {
            self.once.add_forgotten(&name);
        }
        Ok(Reply::Done)
    }

    /// Records an operator's declaration that no job ran between the backup and the restore.
    pub(crate) fn trust_once(&mut self) {
        self.once.head.doubt = None;
        self.once.clear_forgotten();
    }

    /// Returns whether the key's latest attempt still holds its lock and has not failed.
    fn is_running(&self, name: &str, record: &OnceRecord) -> bool {
        let open = record.open.last().filter(|open| open.failure.is_none());
        let token = open.and_then(|open| open.attempts.last());
        let lock = self.locks.get(name);
        token.is_some_and(|token| lock.is_some_and(|lock| lock.hold(*token).is_some()))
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
            ..self
        }
    }

    /// Returns whether `input` conflicts with the run's input. An empty input never conflicts.
    fn conflicts_with_input(&self, input: &[u8]) -> bool {
        !input.is_empty() && !self.input.is_empty() && *self.input != *input
    }
}

impl Begin<'_> {
    fn check(&self) -> Result<(), Refusal> {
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
            Self::Done(output) | Self::Failed { output, .. }
                if output.result.len() + output.errors.len() > ONCE_RESULT_BYTES_MAX =>
            {
                Err(Refusal::limit(Limit::OnceResultBytes))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the estimated number of bytes needed to store `name` in the set of forgotten keys.
fn forgotten_size_bytes(name: &str) -> usize {
    name.len() + RECORD_BYTES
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

/// The fixed overhead of a run in bytes, including its map entries.
const RECORD_BYTES: usize = 256;
