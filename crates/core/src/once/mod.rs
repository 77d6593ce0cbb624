//! The state machine's store of run-once records. [`lockkeeper_jobs`] has their rules.
//!
//! [`Request::BeginOnce`](crate::Request::BeginOnce) records the start before the job has any
//! effect, and [`Request::EndOnce`](crate::Request::EndOnce) records the outcome. Both requests are
//! rejected if the session no longer holds the lock that has the key's name.
//!
//! Retention uses a logical clock. The leader advances it from its monotonic clock with
//! [`Command::PassTime`](crate::Command::PassTime), so records never expire early.

mod capacity;
mod combined;
mod expiry;
mod operator;
mod stored;
mod table;
#[cfg(test)]
mod tests;
mod view;

pub use capacity::OnceSpace;
pub use combined::Origin;
use lockkeeper_jobs::{self as jobs, Call, Decision, Holder, Store};
pub use lockkeeper_jobs::{
    Again, Begin, Begun, Calendar, End, Mark, Output, PastRun, PauseChange, Rules, RunKind,
    RunOutcome, Schedule, ScheduleCheck, ScheduledTimes, Status as OnceStatus, View as OnceView,
};
pub(crate) use lockkeeper_jobs::{
    Details as OnceDetails, Pauses, Record as OnceRecord, Repairs, RestoreGap, Tracking,
};
pub use operator::Resolution;
pub(crate) use table::{OnceHead, OnceLoader, OnceTable};
pub use view::OnceCounts;

use self::capacity::Priority;
use crate::access::Payer;
use crate::locks::Hold;
use crate::model::{ApplyContext, Outcome};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{
    FeatureLevel, Limit, LockName, Mode, Number, Refusal, Reply, SessionId, StateMachine, Token,
};

impl StateMachine {
    /// Returns the run-once rules of the cluster's feature level.
    #[must_use]
    pub fn job_rules(&self) -> Rules {
        match self.feature_level {
            level if level >= FeatureLevel::STEADY_JOBS => Rules::Steady,
            level if level >= FeatureLevel::LASTING_RECORDS => Rules::Lasting,
            level if level >= FeatureLevel::JOB_REPAIRS => Rules::Repairs,
            level if level >= FeatureLevel::SCHEDULE_TRACKING => Rules::Tracking,
            level if level >= FeatureLevel::SCHEDULES => Rules::Schedules,
            _ => Rules::Intervals,
        }
    }

    /// Returns what the rules need to know beyond the record of the key `name`.
    fn job_store(&self, name: &str, context: &ApplyContext<'_>) -> Store {
        let gap = self.once.head.doubt.filter(|_| self.once.forgotten.get(name).is_none());
        Store { rules: self.job_rules(), leader_time: Some(context.leader_time), gap }
    }

    /// Records the start of an attempt, or reports that the job is already completed or
    /// interrupted. `kind` is `None` for one-time jobs and intervals.
    pub(crate) fn begin_once(
        &mut self,
        (session, acquire): (SessionId, Number),
        (begin, kind): (&Begin<'_>, Option<&RunKind>),
        payer: Option<&Payer>,
        context: &ApplyContext<'_>,
    ) -> Outcome {
        let rules = self.job_rules();
        let call = Call::new(*begin, kind, rules)?;
        let (name, token) = self.exclusive_hold(session, acquire)?;
        let owner = self.sessions.get(&session).map(|session| &session.owner);
        let (host, pid) = owner.map_or(("", 0), |owner| (&owner.host, owner.pid));
        let holder = Holder { token, host, pid, at: context.at };
        let store = self.job_store(&name, context);

        let mut record = self.once.get(&name).unwrap_or_default();
        let priority = Priority::of(&record);
        let Decision { begun, must_store } = record.begin(&call, &holder, &store)?;
        #[cfg(feature = "mutations")]
        let must_store = must_store
            && !(record.pending_token() == Some(token) && mutated(Mutation::BeginUnrecorded));
        if must_store {
            self.once.put_begun((&name, token), &record, priority, payer)?;
        }
        Ok(Reply::Begun(begun))
    }

    /// Records the outcome of a session's attempt.
    pub(crate) fn end_once(
        &mut self,
        session: SessionId,
        acquire: Number,
        end: &End<'_>,
        context: &ApplyContext<'_>,
    ) -> Outcome {
        end.check(self.job_rules())?;
        let (name, token) = self.exclusive_hold(session, acquire)?;
        let mut record = self.once.get(&name).unwrap_or_default();
        #[cfg(feature = "mutations")]
        if record.pending_token() != Some(token)
            && let Some(open) = record.open.last_mut()
            && mutated(Mutation::TakeAnyResult)
        {
            open.attempts.retain(|other| *other != token);
            open.attempts.push(token);
            open.failure = None;
        }
        record.end(end, token, context.at, self.job_rules())?;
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

impl From<jobs::Error> for Refusal {
    fn from(error: jobs::Error) -> Self {
        match error {
            jobs::Error::Limit(limit) => Self::limit(match limit {
                jobs::Limit::InputBytes => Limit::OnceInputBytes,
                jobs::Limit::ResultBytes => Limit::OnceResultBytes,
                jobs::Limit::Attempts => Limit::OnceAttempts,
                jobs::Limit::IntervalMin => Limit::OnceIntervalMin,
                jobs::Limit::IntervalMax => Limit::OnceIntervalMax,
                jobs::Limit::Keep => Limit::OnceKeep,
            }),
            jobs::Error::Unsupported => Self::FeatureLevelTooLow,
            jobs::Error::BadSchedule => Self::BadSchedule,
            jobs::Error::ClocksDiffer { own, other, is_leaders } => {
                Self::ClocksDiffer { own, other, is_leaders }
            }
            jobs::Error::OtherInput => Self::OtherInput,
            jobs::Error::OtherSchedule => Self::OtherSchedule,
            jobs::Error::Superseded => Self::Superseded,
            jobs::Error::TimeCompleted => Self::TimeCompleted,
            jobs::Error::TimeObscured => Self::TimeObscured,
            jobs::Error::NotBegun => Self::NotBegun,
            jobs::Error::Changed => Self::NotInterrupted,
            jobs::Error::Busy => Self::Busy,
            jobs::Error::Paused { until } => Self::Paused { until },
            jobs::Error::BadPause(why) => Self::BadPause(why),
        }
    }
}
