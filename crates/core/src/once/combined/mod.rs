//! The requests that change a job and its lock in one log entry, and replays without the lock.
//!
//! A client that misses the reply to [`Request::AcquireAndBegin`](crate::Request::AcquireAndBegin)
//! does not know whether it has started an attempt. While its session lives, it retries or undoes
//! the request. After the session has ended, it recognizes the attempt by its [`Origin`].

use lockkeeper_jobs::{Call, Error, Holder, Store};
use serde::{Deserialize, Serialize};

use super::{Begin, Begun, End, RunKind};
use crate::access::Payer;
use crate::locks::Acquire;
use crate::model::{ApplyContext, Outcome};
use crate::{
    EndReason, FeatureLevel, Number, Refusal, Reply, SessionId, Stamp, StateMachine, Token,
};

/// The acquire request of an attempt that lost its lock before it reported an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The fencing token of the attempt.
    pub token: Token,
    /// The session that held the lock.
    pub session: SessionId,
    /// The sequence number of the acquire request.
    pub acquire: Number,
}

impl StateMachine {
    /// Returns whether `begin` would only replay the result of a completed one-time key.
    #[must_use]
    pub fn is_replay(&self, name: &str, begin: &Begin<'_>) -> bool {
        self.once.get(name).is_some_and(|record| record.is_replay(begin, self.job_rules()))
    }

    /// Returns whether the run that a call belongs to has completed. Unlike [`Self::is_replay`],
    /// this covers recurring jobs, whose record the call would also update.
    #[must_use]
    pub fn has_completed(
        &self,
        name: &str,
        (begin, kind): (&Begin<'_>, Option<&RunKind>),
        now: Stamp,
    ) -> bool {
        let rules = self.job_rules();
        let Ok(call) = Call::new(*begin, kind, rules) else { return false };
        self.once.get(name).is_some_and(|record| record.has_completed(&call, now, rules))
    }

    /// Returns the refusal of a call that a pause keeps from starting a run.
    #[must_use]
    pub fn pause_refusal(
        &self,
        name: &str,
        (begin, kind): (&Begin<'_>, Option<&RunKind>),
        now: Stamp,
    ) -> Option<Refusal> {
        let rules = self.job_rules();
        let call = Call::new(*begin, kind, rules).ok()?;
        let holder = Holder { token: Token(0), host: "", pid: 0, at: now };
        let store = Store { rules, leader_time: Some(now), gap: None };

        // The call changes only this copy of the record.
        let error = self.once.get(name)?.begin(&call, &holder, &store).err()?;
        matches!(error, Error::Paused { .. }).then(|| error.into())
    }

    /// Returns the origin of the key's latest attempt that ended without an outcome, while that
    /// attempt is unresolved.
    #[must_use]
    pub fn once_origin(&self, name: &str) -> Option<Origin> {
        self.once.origins.get(name).copied()
    }

    pub(crate) fn acquire_and_begin(
        &mut self,
        acquire: &Acquire<'_>,
        begin: &Begin<'_>,
        payer: Option<&Payer>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if self.is_replay(acquire.lock, begin) {
            return Ok(Reply::Begun(Begun::Done));
        }
        let reply = self.acquire(acquire, context)?;
        // A waiter may die in the queue, so it starts its job itself.
        let Reply::Granted { token } = reply else { return Ok(reply) };
        match self.begin_once((acquire.session, acquire.number), (begin, None), payer, context) {
            Ok(Reply::Begun(begun)) => Ok(Reply::GrantedAndBegun { token, begun }),
            // The client receives the rejection when it sends its own request to start the job.
            _ => Ok(reply),
        }
    }

    pub(crate) fn release_and_close(
        &mut self,
        session: SessionId,
        acquire: Number,
        end: Option<&End<'_>>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if self.feature_level < FeatureLevel::RELEASE_AND_CLOSE {
            return Err(Refusal::FeatureLevelTooLow);
        }
        self.sessions.get(&session).ok_or(Refusal::UnknownSession)?;
        if let Some(end) = end {
            self.end_once(session, acquire, end, context)?;
        }
        // The session may be unused, or still in the queue.
        let released = self.release(session, acquire, context).unwrap_or(Reply::Done);
        self.end_session(session, EndReason::Closed, context).map(|_| released)
    }

    pub(crate) fn undo_and_cancel(
        &mut self,
        session: SessionId,
        acquire: Number,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let hold = self.exclusive_hold(session, acquire).ok();
        let hold = hold.and_then(|(name, token)| self.locks.get(&*name)?.hold(token));
        // Work may be running under another handle of a re-entered lock.
        if hold.is_some_and(|hold| hold.number() == acquire) {
            // The request is rejected, without any effect, if no attempt has started.
            let _ = self.end_once(session, acquire, &End::Undone, context);
        }
        self.cancel(session, acquire, context)
    }
}

#[cfg(test)]
mod tests;
