//! The commands with which an operator resolves, pauses, forgets and trusts run-once keys.

use lockkeeper_jobs::{OpenRun, Operator, Run};
use serde::{Deserialize, Serialize};

use super::capacity::{Priority, forgotten_size_bytes};
use super::{Mark, OnceRecord, Output, PauseChange};
use crate::model::{ApplyContext, Outcome};
use crate::{
    FeatureLevel, IdRef, LockName, Refusal, Reply, Right, Stamp, StateMachine, Token,
    check_lock_name,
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
    /// The work of the selected runs was done. They have their own fencing token. Requires
    /// [`FeatureLevel::STEADY_JOBS`].
    Marked(#[serde(borrow)] Mark<'a>, #[serde(borrow)] Output<'a>),
    /// The job's pauses change, and its runs stay as they are. Requires
    /// [`FeatureLevel::STEADY_JOBS`].
    Pauses(#[serde(borrow)] PauseChange<'a>),
}

impl Resolution<'_> {
    /// Returns the right that this requires from [`FeatureLevel::STEADY_JOBS`]. A client that may
    /// run a job can complete it anyway, but cannot change the result of a real run.
    #[must_use]
    pub const fn right(&self) -> Right {
        match self {
            Self::Forgotten
            | Self::Acknowledged(_)
            | Self::Pauses(_)
            | Self::Marked(Mark::RealResult(_), _) => Right::Operate,
            Self::Completed(_) | Self::Marked(..) => Right::Write,
        }
    }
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
        context: &ApplyContext<'_>,
    ) -> Outcome {
        if self.feature_level < FeatureLevel::ONCE_CAPACITY {
            return Err(Refusal::FeatureLevelTooLow);
        }
        match resolution {
            Resolution::Forgotten => self.forget_interrupted(name, token),
            Resolution::Acknowledged(until) => self.acknowledge(name, until.min(context.at)),
            Resolution::Completed(output) => {
                self.mark_once(name, Mark::Latest(token), output, ids, context)
            }
            Resolution::Marked(mark, output) => self.mark_once(name, mark, output, ids, context),
            Resolution::Pauses(change) => self.change_pauses(name, change, context.at),
        }
    }

    fn change_pauses(&mut self, name: &str, change: PauseChange<'_>, now: Stamp) -> Outcome {
        let mut record = self.once.get(name).unwrap_or_default();
        record.change_pauses(change, now, self.job_rules())?;

        // A full store must not prevent a freeze, and the size of the pauses is bounded.
        self.once.put(&name.into(), &record);
        Ok(Reply::Done)
    }

    fn mark_once(
        &mut self,
        name: &str,
        mark: Mark<'_>,
        output: Output<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &ApplyContext<'_>,
    ) -> Outcome {
        let token = Token(self.revision.0);
        let (before, mark) = match (self.once.get(name), mark) {
            (Some(record), _) => (record, mark),
            (None, Mark::Latest(Token(0))) => {
                let run = self.lost_run(name, context.at)?;
                let open =
                    OpenRun { run, attempts: vec![token], failure: None, is_repeated: false };
                (OnceRecord { open: vec![open], ..OnceRecord::default() }, Mark::Latest(token))
            }
            (None, _) => return Err(Refusal::NotBegun),
        };

        let mut marked = before.clone();
        let operator = Operator { token, at: context.at, holder: self.newest_holder(name) };
        marked.resolve(mark, output, operator, &self.job_store(name, context))?;

        let name = name.into();
        let ids = ids.filter(|_| self.feature_level >= FeatureLevel::CHARGED_RESOLUTIONS);
        let payer = ids.and_then(|ids| self.payer(ids.iter().copied(), &self.once.charges));
        match self.once.put_resolved(&name, &marked, payer.as_ref()) {
            // A full store has no space for the history entry, but must not prevent the resolution.
            Err(_) if matches!(mark, Mark::Latest(_)) => {
                let OnceRecord { history, tracking, .. } = before;
                let smaller = OnceRecord { history, tracking, ..marked };
                self.once.put_resolved(&name, &smaller, payer.as_ref())?;
            }
            stored => stored?,
        }
        Ok(Reply::Done)
    }

    fn forget_interrupted(&mut self, name: &str, token: Token) -> Outcome {
        let mut record = self.once.get(name).ok_or(Refusal::NotBegun)?;
        record.take_interrupted(token).ok_or(Refusal::NotInterrupted)?;
        // Even if the attempt has ended, a holder may be about to retry or resolve the run.
        if self.newest_holder(name).is_some() {
            return Err(Refusal::Busy);
        }

        self.delete_once(&name.into());
        Ok(Reply::Done)
    }

    fn newest_holder(&self, name: &str) -> Option<Token> {
        self.locks.get(name)?.holds().map(|hold| hold.token).max()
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
