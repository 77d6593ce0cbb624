//! The recent attempts of a run-once key, and extra runs, which exist only in that history.

use lockkeeper_wire::native::{self, end_once::End, once};
use serde::{Deserialize, Serialize};

use super::{Record, Run, Verdict, Worker, now, tokens};

/// The number of attempts that are listed for a key.
const HISTORY_MAX: usize = 20;

/// One attempt. Its outcome is unknown if it has neither a completion time nor an exit code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PastRun {
    token: u64,
    scheduled_ms: Option<u64>,
    begun_ms: u64,
    done_ms: Option<u64>,
    host: String,
    failed: Option<i32>,
    is_extra: bool,
    /// For an unfinished extra run, the names under which the backend stores its queue entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    place: Vec<String>,
}

impl PastRun {
    fn new(run: &Run, token: u64) -> Self {
        let is_scheduled =
            run.calendar.as_ref().is_some_and(|it| it.is_scheduled_time(run.asked_ms));
        let scheduled_ms = is_scheduled.then_some(run.asked_ms);
        let (begun_ms, host) = (run.begun_ms, run.host.clone());
        Self { token, scheduled_ms, begun_ms, host, ..Self::default() }
    }

    const fn is_unfinished(&self) -> bool {
        self.done_ms.is_none() && self.failed.is_none()
    }
}

/// Adds an attempt to a history, or updates it, and drops the oldest attempts beyond the limit.
fn add(history: &mut Vec<PastRun>, run: PastRun) {
    history.retain(|past| (past.token, past.is_extra) != (run.token, run.is_extra));
    history.push(run);
    history.sort_by_key(|past| past.token);
    history.drain(..history.len().saturating_sub(HISTORY_MAX));
}

impl Record {
    fn latest_attempt(&self) -> Option<PastRun> {
        let Some(open) = self.open.last() else {
            let done = self.done.as_ref()?;
            let done_ms = Some(done.at_ms);
            return Some(PastRun { done_ms, ..PastRun::new(&done.run, done.token) });
        };
        let failed = open.failure.as_ref().map(|failure| failure.code);
        Some(PastRun { failed, ..PastRun::new(&open.run, *open.attempts.last()?) })
    }

    /// Returns the recent attempts, including the latest one, oldest first.
    pub(super) fn recent_attempts(&self) -> Vec<PastRun> {
        let mut history = self.history.clone();
        if let Some(latest) = self.latest_attempt() {
            add(&mut history, latest);
        }
        history
    }

    /// Returns the queue entry of an extra run that is the latest attempt and may still be running.
    pub(super) fn extra_entry_names(&self) -> Option<&[String]> {
        let run = self.history.last().filter(|run| run.is_extra && run.is_unfinished())?;
        (Some(run.token) > self.token()).then_some(&run.place)
    }

    /// Converts the history to its wire format. `is_running` applies to the latest attempt.
    pub(super) fn history_view(&self, is_running: bool) -> Vec<native::PastRun> {
        let runs = self.recent_attempts();
        let running = runs.last().map(|run| run.token).filter(|_| is_running);
        let view = |run: PastRun| {
            let state = match run.done_ms {
                Some(_) => once::State::Done,
                None if run.is_unfinished() && running == Some(run.token) => once::State::Running,
                None => once::State::Interrupted,
            };
            native::PastRun {
                marked: false,
                token: run.token,
                state: state.into(),
                scheduled_stamp_ms: run.scheduled_ms.unwrap_or(0),
                begun_stamp_ms: run.begun_ms,
                done_stamp_ms: run.done_ms.unwrap_or(0),
                host: run.host,
                failed: run.failed,
                extra: run.is_extra,
            }
        };
        runs.into_iter().map(view).collect()
    }

    /// Records the start of an extra run. A key without a record has no history, so nothing is
    /// stored for it.
    pub(super) fn begin_extra(mut self, worker: &Worker<'_>) -> Verdict<native::Begun> {
        let begun = now(tokens(&self.open));
        if self.is_empty() {
            return Verdict::Unchanged(begun);
        }
        let run = PastRun {
            token: worker.token,
            begun_ms: worker.now_ms,
            host: worker.host.to_owned(),
            is_extra: true,
            place: worker.entry_names.to_vec(),
            ..PastRun::default()
        };
        add(&mut self.history, run);
        Verdict::Write(self, begun)
    }

    /// Records the outcome of an extra run. Returns `false` if the worker has no unfinished one.
    pub(super) fn end_extra(&mut self, end: &End, worker: &Worker<'_>) -> bool {
        let is_own =
            |run: &PastRun| run.is_extra && run.token == worker.token && run.is_unfinished();
        let Some(index) = self.history.iter().position(is_own) else { return false };
        let run = &mut self.history[index];
        run.place.clear();
        match end {
            End::Done(_) => run.done_ms = Some(worker.now_ms),
            End::Failed(failed) => run.failed = Some(failed.code),
            End::Undone(_) => drop(self.history.remove(index)),
        }
        true
    }
}
