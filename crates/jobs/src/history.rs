//! The recent attempts of a run-once key. Extra runs and catch-up runs exist only in that history.
//!
//! The latest attempt is stored in the record itself, and is copied to the history when another
//! attempt starts. A key that runs only once therefore uses no memory for its history.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::record::tokens_of;
use crate::{Begun, Calendar, Decision, DoneRun, End, Record, Rules, Run, Stamp, Token};

/// The number of attempts that are listed for a key.
const HISTORY_MAX: usize = 20;

/// One attempt in the history of a run-once key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRun {
    /// The fencing token of the attempt.
    pub token: Token,
    /// The scheduled time, if the run had one.
    pub scheduled: Option<Stamp>,
    /// The start time of the attempt.
    pub begun: Stamp,
    /// The host of the attempt, or empty if unknown.
    pub host: Box<str>,
    /// How the attempt ended.
    pub outcome: RunOutcome,
    /// Whether the run exists only in the history. It is a [catch-up run](crate::RunKind::CatchUp)
    /// if it has a scheduled time, and otherwise an [extra run](crate::RunKind::Extra).
    pub is_extra: bool,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunOutcome {
    /// No outcome was reported.
    Unknown,
    /// No outcome was reported yet, and the attempt holds its lock. Only queries return this.
    Running,
    /// The attempt completed at this time.
    Done(Stamp),
    /// The attempt failed with this exit code.
    Failed(i32),
    /// The run was marked as completed at this time, so its duration is unknown.
    Marked(Stamp),
    /// The attempt failed with this exit code at this time. Requires [`Rules::Lasting`].
    FailedAt(i32, Stamp),
    /// The attempt failed with this exit code, and was marked as completed at this time. Requires
    /// [`Rules::Lasting`].
    MarkedFailure(i32, Stamp),
}

impl RunOutcome {
    /// Returns whether the attempt's run must not be repeated.
    pub(crate) fn is_completed(self, rules: Rules) -> bool {
        match self {
            Self::Done(_) | Self::Marked(_) => true,
            Self::MarkedFailure(..) => rules >= Rules::Steady,
            Self::Unknown | Self::Running | Self::Failed(_) | Self::FailedAt(..) => false,
        }
    }

    /// Returns when the run was marked as completed, if it was.
    #[must_use]
    pub const fn marked_at(self) -> Option<Stamp> {
        match self {
            Self::Marked(at) | Self::MarkedFailure(_, at) => Some(at),
            _ => None,
        }
    }
}

/// The parts of a record that snapshots store separately, because version 3 has no fields for them.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Details {
    /// The schedule of each run, starting with the completed run.
    calendars: Vec<Option<Arc<Calendar>>>,
    history: Vec<PastRun>,
}

impl PastRun {
    pub(crate) fn new(run: &Run, token: Token, outcome: RunOutcome) -> Self {
        let is_scheduled = run.calendar.as_ref().is_some_and(|it| it.is_scheduled_time(run.asked));
        let scheduled = is_scheduled.then_some(run.asked);
        let (begun, host) = (run.begun, run.host.clone());
        Self { token, scheduled, begun, host, outcome, is_extra: false }
    }
}

impl Record {
    /// Adds an attempt to the history, or updates it. The oldest attempts beyond the limit are
    /// dropped, and the scheduled times up to theirs become unknown.
    ///
    /// From [`Rules::Repairs`], an attempt is as old as its scheduled time. Otherwise, a
    /// series of catch-up runs would displace a later regular run, and so hide the remaining times.
    pub(crate) fn add_to_history(&mut self, run: PastRun, rules: Rules) {
        let history = &mut self.history;
        let is_same = |past: &mut PastRun| (past.token, past.is_extra) == (run.token, run.is_extra);
        let mut dropped: Vec<_> = history.extract_if(.., is_same).collect();
        // One hold can make several runs, but only the last is listed.
        let is_earlier = |past: &PastRun| rules >= Rules::Steady && past.scheduled < run.scheduled;
        dropped.retain(|past| past.is_extra || is_earlier(past));
        history.insert(history.partition_point(|past| past.token <= run.token), run);
        if history.len() > HISTORY_MAX {
            // The last attempt may still be running.
            let candidates = (0..HISTORY_MAX).filter(|_| rules >= Rules::Repairs);
            let time = |index: &usize| history[*index].scheduled.unwrap_or(history[*index].begun);
            let is_candidate = |index: &usize| *index == 0 || history[*index].is_extra;
            dropped.push(
                history.remove(candidates.filter(is_candidate).min_by_key(time).unwrap_or(0)),
            );
        }
        if let Some(tracking) = &mut self.tracking {
            dropped.iter().filter_map(|past| past.scheduled).for_each(|at| tracking.obscure(at));
        }
    }

    pub(crate) fn latest_attempt(&self) -> Option<PastRun> {
        let Some(open) = self.open.last() else {
            let done = self.done.as_ref()?;
            let own = self.history.iter().filter(|run| run.token == done.token);
            let marked = own.map(|run| run.outcome).find(|it| it.marked_at() == Some(done.at));
            let outcome = marked.unwrap_or(RunOutcome::Done(done.at));
            return Some(PastRun::new(&done.run, done.token, outcome));
        };
        let token = *open.attempts.last()?;
        let archived = self.history.iter().find(|run| run.token == token && !run.is_extra);
        let outcome = match (&open.failure, archived.map(|run| run.outcome)) {
            (None, _) => RunOutcome::Unknown,
            (Some(_), Some(failed @ RunOutcome::FailedAt(..))) => failed,
            (Some(failure), _) => RunOutcome::Failed(failure.code),
        };
        Some(PastRun::new(&open.run, token, outcome))
    }

    /// Returns the attempt that has ended under the fencing token of an unfinished one. The history
    /// has one entry for both, so only a query lists them separately.
    pub(crate) fn preceding_attempt_of_hold(&self) -> Option<PastRun> {
        let latest = self.latest_attempt().filter(|run| run.outcome == RunOutcome::Unknown)?;
        let own = self.history.iter().find(|run| run.token == latest.token && !run.is_extra);
        own.filter(|run| run.outcome != RunOutcome::Unknown).cloned()
    }

    /// Notes when the latest attempt failed.
    pub(crate) fn archive_as_failed(&mut self, at: Stamp, rules: Rules) {
        if let Some(open) = self.open.last()
            && let Some((failure, &token)) = open.failure.as_ref().zip(open.attempts.last())
            && rules >= Rules::Lasting
        {
            let outcome = RunOutcome::FailedAt(failure.code, at);
            self.add_to_history(PastRun::new(&open.run, token, outcome), rules);
        }
    }

    /// Copies the latest attempt to the history.
    pub(crate) fn archive_latest(&mut self, rules: Rules) {
        let Some(mut latest) = self.latest_attempt() else { return };

        // After a change of the schedule, only the history has the attempt's scheduled time.
        if rules >= Rules::Steady {
            let noted = self.history.iter().find(|run| run.token == latest.token && !run.is_extra);
            latest.scheduled = latest.scheduled.or_else(|| noted?.scheduled);
        }
        self.add_to_history(latest, rules);
    }

    /// Notes that the completed run was only marked as such.
    pub(crate) fn archive_as_marked(&mut self, rules: Rules) {
        let is_noted = |done: &&DoneRun| done.run.every_ms > 0 || rules >= Rules::Lasting;
        if let Some(done) = self.done.as_ref().filter(is_noted) {
            let own = self.history.iter().find(|run| run.token == done.token && !run.is_extra);
            let outcome = match own.map(|run| run.outcome) {
                Some(RunOutcome::FailedAt(code, _)) => RunOutcome::MarkedFailure(code, done.at),
                _ => RunOutcome::Marked(done.at),
            };
            let marked = PastRun::new(&done.run, done.token, outcome);
            self.add_to_history(marked, rules.max(Rules::Repairs));
        }
    }

    /// Records the start of an extra run. A key without a record has no history, so nothing is
    /// stored for it.
    pub(crate) fn begin_extra(&mut self, run: &Run, token: Token, rules: Rules) -> Decision {
        let begun = Begun::Now { interrupted: tokens_of(&self.open) };
        if self.current().is_none() {
            return Decision::unchanged(begun);
        }
        let run = PastRun { is_extra: true, ..PastRun::new(run, token, RunOutcome::Unknown) };
        self.add_to_history(run, rules);
        Decision::changed(begun)
    }

    /// Records the outcome of an extra run. Returns `false` if `token` has no unfinished extra run.
    pub(crate) fn end_extra(
        &mut self,
        token: Token,
        end: &End<'_>,
        at: Stamp,
        rules: Rules,
    ) -> bool {
        let is_own = |run: &PastRun| {
            run.is_extra && run.token == token && run.outcome == RunOutcome::Unknown
        };
        let Some(index) = self.history.iter().position(is_own) else { return false };
        match *end {
            End::Done(_) | End::Marked(_) => {
                self.history[index].outcome = match end {
                    End::Marked(_) => RunOutcome::Marked(at),
                    _ => RunOutcome::Done(at),
                };
                // A catch-up run resolves the interrupted run of its scheduled time.
                let scheduled = self.history[index].scheduled;
                self.open.retain(|open| Some(open.run.asked) != scheduled);
                scheduled.into_iter().for_each(|at| self.note_caught_up(at));
            }
            End::Failed { code, .. } if rules >= Rules::Lasting => {
                self.history[index].outcome = RunOutcome::FailedAt(code, at);
            }
            End::Failed { code, .. } => self.history[index].outcome = RunOutcome::Failed(code),
            End::Undone => drop(self.history.remove(index)),
        }
        true
    }

    /// Returns the details to write to a snapshot, or `None` if there are none.
    #[must_use]
    pub fn details(&self) -> Option<Details> {
        let has_details = !self.history.is_empty() || self.runs().any(|run| run.calendar.is_some());
        has_details.then(|| Details {
            calendars: self.runs().map(|run| run.calendar.clone()).collect(),
            history: self.history.clone(),
        })
    }

    /// Adds details from a snapshot. Returns `None` if they do not fit the record.
    #[must_use]
    pub fn with_details(mut self, details: Details) -> Option<Self> {
        let Details { calendars, history } = &details;
        let is_valid = calendars.len() == self.runs().count()
            && calendars.iter().flatten().all(|calendar| calendar.is_valid())
            && history.len() <= HISTORY_MAX
            && history.is_sorted_by_key(|run| run.token);
        self.set_details(details);
        is_valid.then_some(self)
    }

    /// Adds details that [`Self::details`] has returned for this record.
    pub fn set_details(&mut self, Details { calendars, history }: Details) {
        let done = self.done.iter_mut().map(|done| &mut done.run);
        let runs = done.chain(self.open.iter_mut().map(|open| &mut open.run));
        runs.zip(calendars).for_each(|(run, calendar)| run.calendar = calendar);
        self.history = history;
    }
}
