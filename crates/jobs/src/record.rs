//! The stored state of a key. The fields are public so that a store can encode and measure them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::Details;
use crate::{Calendar, Output, PastRun, Pauses, Repairs, Stamp, Token, Tracking, octets};

/// The number of unfinished runs kept per key: the latest and its predecessor.
pub(crate) const OPEN_RUNS_MAX: usize = 2;

/// The record of one run-once key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The latest completed run.
    pub done: Option<DoneRun>,
    /// The unfinished runs, with the newest last.
    ///
    /// The earlier entries are kept so that the record can be rolled back if the latest attempt has
    /// no effect. They can be an earlier run that was interrupted and, during a retry, a copy of
    /// the newest run from before the retry.
    pub open: Vec<OpenRun>,
    /// Earlier attempts and extra runs, oldest first. Snapshots store them as [`Details`].
    #[serde(skip)]
    pub history: Vec<PastRun>,
    /// Snapshots store this in a separate record.
    #[serde(skip)]
    pub tracking: Option<Tracking>,
    /// Snapshots store this in a separate record.
    #[serde(skip)]
    pub repairs: Option<Repairs>,
    /// Snapshots store these in a separate record.
    #[serde(skip)]
    pub pauses: Pauses,
}

/// The fields common to completed and unfinished runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The time that the run counts for, on the requesting client's clock: its scheduled time, the
    /// due time of an interval if it was early, or else the time of its request.
    pub asked: Stamp,
    /// The interval in milliseconds, or 0 for a one-time job.
    pub every_ms: u64,
    /// The requested retention in milliseconds, or 0 for the default.
    pub keep_ms: u64,
    /// The digest of the input, or empty if there is none.
    #[serde(with = "octets::owned")]
    pub input: Box<[u8]>,
    /// The host that ran the latest attempt.
    pub host: Box<str>,
    /// The process ID of the latest attempt.
    pub pid: u32,
    /// The start time of the latest attempt.
    pub begun: Stamp,
    /// The schedule, if the run belongs to a scheduled time. Snapshots store it as [`Details`].
    #[serde(skip)]
    pub calendar: Option<Arc<Calendar>>,
}

/// A run that is in progress or interrupted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRun {
    /// The run's parameters.
    pub run: Run,
    /// The fencing tokens of the run's attempts, oldest first. Never empty.
    pub attempts: Vec<Token>,
    /// Set if the latest attempt has failed.
    pub failure: Option<Failure>,
    /// Whether the latest attempt is a retry. If so, the previous entry in the list of unfinished
    /// runs is a copy of this run from before the retry.
    pub is_repeated: bool,
}

/// The exit code and output of a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The exit code, or -1 if there is none.
    pub code: i32,
    /// The output of the attempt.
    pub output: StoredOutput,
}

/// The stored output of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredOutput {
    /// A program's result, or a command's standard output.
    #[serde(with = "octets::owned")]
    pub result: Box<[u8]>,
    /// A command's standard error.
    #[serde(with = "octets::owned")]
    pub errors: Box<[u8]>,
}

/// The latest completed run of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoneRun {
    /// The run's parameters.
    pub run: Run,
    /// The fencing token of the attempt that completed.
    pub token: Token,
    /// The time when the completion was recorded.
    pub at: Stamp,
    /// The value of the retention clock at its first tick after the run completed, or `u64::MAX`
    /// until that tick. The first tick does not count towards the record's age, because it may
    /// include time from before the run completed. `u64::MAX - 1` means that no time limit is left.
    pub at_ms: u64,
    /// The output of the run, or `None` once the output's retention period has expired.
    pub output: Option<StoredOutput>,
}

impl Record {
    /// Returns the latest run, whether or not it has completed.
    pub(crate) fn newest(&self) -> Option<&Run> {
        let open = self.open.last().map(|open| &open.run);
        open.or_else(|| self.done.as_ref().map(|done| &done.run))
    }

    /// Like [`Self::newest`], for changing the run.
    pub(crate) fn newest_mut(&mut self) -> Option<&mut Run> {
        let open = self.open.last_mut().map(|open| &mut open.run);
        open.or_else(|| self.done.as_mut().map(|done| &mut done.run))
    }

    /// Iterates over the stored runs, starting with the completed run.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.done.iter().map(|done| &done.run).chain(self.open.iter().map(|open| &open.run))
    }

    /// Returns the fencing token of the latest attempt, if that attempt has reported no outcome.
    #[must_use]
    pub fn pending_token(&self) -> Option<Token> {
        self.open.last().filter(|open| open.failure.is_none())?.attempts.last().copied()
    }

    /// Returns whether the list of unfinished runs is well formed. Only the newest run may be a
    /// retry, at most one other run may precede the newest run, and attempts are in order.
    #[must_use]
    pub fn is_in_order(&self) -> bool {
        let repeated = self.open.iter().filter(|open| open.is_repeated).count();
        let is_newest =
            self.open.last().is_none_or(|open| usize::from(open.is_repeated) == repeated);
        let has_attempts = |open: &OpenRun| {
            !open.attempts.is_empty() && open.attempts.is_sorted_by(|one, next| one < next)
        };
        is_newest
            && self.open.iter().all(has_attempts)
            && (repeated..=OPEN_RUNS_MAX).contains(&(self.open.len() - repeated))
    }

    /// Returns whether the attempt with this fencing token belongs to an unfinished run.
    #[must_use]
    pub fn is_unresolved(&self, token: Token) -> bool {
        self.open.iter().any(|open| open.attempts.contains(&token))
    }

    /// Returns whether the key has an unfinished run, or its job is periodic.
    #[must_use]
    pub fn is_monitored(&self) -> bool {
        !self.open.is_empty() || self.current().is_some_and(|run| run.every_ms > 0)
    }

    /// Returns the fencing token of the latest attempt.
    #[must_use]
    pub fn token(&self) -> Option<Token> {
        let open = self.open.last().and_then(|open| open.attempts.last().copied());
        open.or_else(|| self.done.as_ref().map(|done| done.token))
    }
}

impl OpenRun {
    /// Returns whether the latest attempt has the fencing token `token` and has not failed.
    pub(crate) fn is_running_under(&self, token: Token) -> bool {
        self.attempts.last() == Some(&token) && self.failure.is_none()
    }
}

impl StoredOutput {
    /// Returns the total size in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.result.len() + self.errors.len()
    }
}

impl From<Output<'_>> for StoredOutput {
    fn from(output: Output<'_>) -> Self {
        Self { result: output.result.into(), errors: output.errors.into() }
    }
}

/// Returns the fencing tokens of all attempts of the given runs, oldest first.
pub(crate) fn tokens_of(open: &[OpenRun]) -> Vec<Token> {
    let mut tokens: Vec<_> = open.iter().flat_map(|open| &open.attempts).copied().collect();
    tokens.dedup();
    tokens
}
