//! How long a job usually runs, and when a run is hung.

use super::{Job, Timeline};
use crate::{History, PastRun, RunOutcome, Status, Token};

/// No hold or run is unusually long before this many milliseconds.
pub const LONG_MS_MIN: u64 = 60_000;

/// A run without a usual duration is hung after its period, or after this time if that is shorter.
const FIRST_RUN_MS_MAX: u64 = 86_400_000;

impl Timeline<'_> {
    /// Returns the fencing token of an attempt that is running far longer than expected.
    pub(super) fn hung_attempt(&self) -> Option<Token> {
        let Job { view, history, now, expects_long_runs, .. } = self.job;
        if expects_long_runs {
            return None;
        }

        // A catch-up run or an extra run exists only in the history.
        let running = history.runs.iter().rfind(|run| run.outcome == RunOutcome::Running);
        let begun = if view.status == Status::Running { view.begun } else { running?.begun };
        let token = running.map(|run| run.token).or_else(|| view.attempts.last().copied())?;

        let period_ms = match (self.stored_times(), view.every_ms) {
            (Some(times), _) => times.next.0.saturating_sub(view.asked.0),
            (None, 0) => u64::MAX,
            (None, every_ms) => every_ms,
        };
        let first_ms = period_ms.clamp(LONG_MS_MIN, FIRST_RUN_MS_MAX);
        let limit_ms = usual_ms(history).map_or(first_ms, long_ms);
        (now.0.saturating_sub(begun.0) >= limit_ms).then_some(token)
    }
}

/// Returns the median duration of the attempts that did all the work of a run. That excludes runs
/// that were marked as completed, and retries, which may only have finished the work.
#[must_use]
pub fn usual_ms(history: &History) -> Option<u64> {
    let is_retry = |run: &PastRun| {
        let mut earlier = history.runs.iter().filter(|it| it.token < run.token);
        run.scheduled.is_some() && earlier.any(|it| it.scheduled == run.scheduled)
    };
    let took_ms = |run: &PastRun| match run.outcome {
        RunOutcome::Done(at) if !is_retry(run) => Some(at.0.saturating_sub(run.begun.0)),
        _ => None,
    };
    median(history.runs.iter().filter_map(took_ms).collect())
}

/// Returns the upper median.
#[must_use]
pub fn median(mut durations: Vec<u64>) -> Option<u64> {
    durations.sort_unstable();
    durations.get(durations.len() / 2).copied()
}

/// Returns the duration from which a hold or a run is unusually long.
#[must_use]
pub fn long_ms(usual_ms: u64) -> u64 {
    LONG_MS_MIN.max(usual_ms.saturating_mul(3))
}
