//! The commands with which an operator resolves, forgets and trusts run-once keys.

use lockkeeper_jobs::Run;
use serde::{Deserialize, Serialize};

use super::capacity::{Priority, forgotten_size_bytes};
use super::{End, OnceRecord, Output};
use crate::model::Outcome;
use crate::{
    FeatureLevel, IdRef, LockName, Refusal, Reply, Stamp, StateMachine, Token, check_lock_name,
};

/// What an operator has found out about an interrupted run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution<'a> {
    /// The work was done. Later calls replay this output.
    Completed(#[serde(borrow)] Output<'a>),
    /// The work was not done. The key's record is deleted.
    Forgotten,
    /// No failed or missed time up to this one needs a repair. The latest run stays as it is.
    /// Requires [`FeatureLevel::LASTING_RECORDS`].
    Acknowledged(Stamp),
}

impl StateMachine {
    /// Resolves the interrupted run whose latest attempt has the fencing token `token`. Token 0
    /// refers to a run whose record a restore has lost.
    pub(crate) fn resolve_once(
        &mut self,
        name: &str,
        token: Token,
        resolution: Resolution<'_>,
        ids: Option<&[IdRef<'_>]>,
        at: Stamp,
    ) -> Outcome {
        if self.feature_level < FeatureLevel::ONCE_CAPACITY {
            return Err(Refusal::FeatureLevelTooLow);
        }
        if let Resolution::Acknowledged(until) = resolution {
            return self.acknowledge(name, until.min(at));
        }
        let (mut record, run, token) = match self.once.get(name) {
            Some(mut record) => {
                let run = record.take_interrupted(token).ok_or(Refusal::NotInterrupted)?;
                (record, run, token)
            }
            None if token == Token(0) && resolution != Resolution::Forgotten => {
                (OnceRecord::default(), self.lost_run(name, at)?, Token(self.revision.0))
            }
            None => return Err(Refusal::NotBegun),
        };
        // Even if the attempt has ended, a holder may be about to retry or resolve the run.
        if self.locks.get(name).is_some_and(|lock| lock.hold_count() > 0) {
            return Err(Refusal::Busy);
        }
        let Resolution::Completed(output) = resolution else {
            self.delete_once(&name.into());
            return Ok(Reply::Done);
        };
        End::Done(output).check(self.job_rules())?;
        record.complete(run, token, at, output);
        let (name, mut marked) = (name.into(), record.clone());
        if self.feature_level >= FeatureLevel::JOB_REPAIRS {
            marked.archive_as_marked(self.job_rules());
        }
        let ids = ids.filter(|_| self.feature_level >= FeatureLevel::CHARGED_RESOLUTIONS);
        let payer = ids.and_then(|ids| self.payer(ids.iter().copied(), &self.once.charges));
        // A full store has no space for the history entry, but must not prevent the resolution.
        if self.once.put_resolved(&name, &marked, payer.as_ref()).is_err() {
            self.once.put_resolved(&name, &record, payer.as_ref())?;
        }
        Ok(Reply::Done)
    }

    fn acknowledge(&mut self, name: &str, until: Stamp) -> Outcome {
        if self.feature_level < FeatureLevel::LASTING_RECORDS {
            return Err(Refusal::FeatureLevelTooLow);
        }
        let mut record = self.once.get(name).ok_or(Refusal::NotBegun)?;
        if record.acknowledge(until) {
            self.once.put(&name.into(), &record);
        }
        Ok(Reply::Done)
    }

    /// Returns a substitute for a one-time run that happened during the restore gap.
    fn lost_run(&self, name: &str, at: Stamp) -> Result<Run, Refusal> {
        if self.feature_level < FeatureLevel::SUCCESSION {
            return Err(Refusal::NotBegun);
        }
        let gap = self.once.head.doubt.ok_or(Refusal::NotBegun)?;
        check_lock_name(name)?;
        let begun = gap.until.min(at);
        let (input, host) = Default::default();
        Ok(Run {
            asked: begun,
            every_ms: 0,
            keep_ms: 0,
            input,
            host,
            pid: 0,
            begun,
            calendar: None,
        })
    }

    /// Deletes the record of a key, so that the next client runs the job. `token` must be the
    /// fencing token of the key's latest attempt, or 0 if it has only a registered schedule.
    ///
    /// In a restored cluster, this also declares that the job did not run between the backup and
    /// the restore. To make that declaration for a key that has no record, `token` must be 0.
    pub(crate) fn forget_once(&mut self, name: &str, token: Token) -> Outcome {
        match self.once.get(name) {
            Some(record) => {
                let current = record.token();
                if current.unwrap_or(Token(0)) != token {
                    return Err(Refusal::StaleToken { current });
                }
                if self.once.is_running(name) {
                    return Err(Refusal::Busy);
                }
            }
            None if self.once.head.doubt.is_some() && token == Token(0) => {
                check_lock_name(name)?;
                self.once.admit(0, forgotten_size_bytes(name), Priority::ExistingKey)?;
            }
            None => return Err(Refusal::NotBegun),
        }
        self.delete_once(&name.into());
        Ok(Reply::Done)
    }

    fn delete_once(&mut self, name: &LockName) {
        self.once.put(name, &OnceRecord::default());
        if self.once.head.doubt.is_some() {
            self.once.add_forgotten(name);
        }
    }

    /// Records an operator's declaration that no job ran between the backup and the restore.
    pub(crate) fn trust_once(&mut self) {
        let gap = self.once.head.doubt.take();
        if self.feature_level >= FeatureLevel::SUCCESSION {
            self.once.trusted_gap = gap.or(self.once.trusted_gap);
        }
        self.once.clear_forgotten();
    }
}
