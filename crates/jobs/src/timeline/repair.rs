//! Selects the run that a retry or a mark repairs.

use super::{Job, Problem, RunId, TimeState, Timeline};
use crate::{History, Stamp, Status, Token, View};

/// What a repair of one run has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing, because the run has completed, or can no longer be made.
    Resolved,
    /// Wait for the attempt that is in progress.
    InProgress,
    /// Repeat the latest run, whose last attempt has this fencing token.
    Latest(Token),
    /// Make the run for this time, which is not that of the latest run.
    Other(Stamp),
}

impl View {
    /// Names the latest regular run.
    #[must_use]
    pub fn latest_run(&self, history: &History) -> RunId {
        let token = self.attempts.last().copied().unwrap_or(Token(0));
        let attempt = history.runs.iter().rfind(|run| run.token == token && !run.is_extra);
        attempt.and_then(|run| run.scheduled).map_or(RunId::Token(token), RunId::At)
    }
}

impl Timeline<'_> {
    /// Decides what a repair of `run` has to do.
    #[must_use]
    pub fn repair_of(&self, run: RunId) -> Repair {
        let Job { view, history, .. } = self.job;
        match run {
            RunId::At(at) if run != view.latest_run(history) => match self.state_of(at) {
                // A skipped time needs no run, but an operator may want one.
                TimeState::Skipped if at >= self.unsettled_since() => Repair::Other(at),
                TimeState::Running => Repair::InProgress,
                TimeState::Unknown if self.is_acknowledged(at) => Repair::Resolved,
                _ if self.is_repaired(at) => Repair::Resolved,
                _ => Repair::Other(at),
            },
            _ => match view.status {
                Status::Done => Repair::Resolved,
                Status::Running => Repair::InProgress,
                Status::Interrupted | Status::Registered => {
                    Repair::Latest(view.attempts.last().copied().unwrap_or(Token(0)))
                }
            },
        }
    }

    fn is_acknowledged(&self, at: Stamp) -> bool {
        self.backlog().is_some_and(|it| at <= it.acknowledged && it.find(at).is_none())
    }

    /// Returns the run whose last attempt has this fencing token.
    #[must_use]
    pub fn run_of(&self, token: Token) -> Option<RunId> {
        let Job { view, history, .. } = self.job;
        if view.attempts.last() == Some(&token) {
            return Some(view.latest_run(history));
        }

        let at = history.runs.iter().find(|run| run.token == token)?.scheduled?;
        (self.attempts_for(at).next_back()?.token == token).then_some(RunId::At(at))
    }

    /// Returns an unfinished time of the present schedule that precedes the end of an earlier
    /// schedule's range. A mark of that range would also cover this time, now or once it is late.
    #[must_use]
    pub fn time_inside_old_range(&self) -> Option<Stamp> {
        let Job { view, history, .. } = self.job;
        let end = self.ranges().filter(|it| !it.is_retriable).map(|it| it.last).max()?;

        let current = self.current_problems().into_iter().filter_map(Problem::run);
        let running = (view.status == Status::Running).then(|| view.latest_run(history));
        let times = current.chain(running).filter_map(|run| match run {
            RunId::At(at) => Some(at),
            RunId::Token(_) => None,
        });
        times.chain(self.awaited_time()).find(|at| *at <= end)
    }

    /// Returns up to `count` runs that a repair without a selection could mean: those of the
    /// current problems, or else the unrepaired times, or else the overdue run of an interval.
    #[must_use]
    pub fn repair_candidates(&self, count: usize) -> Vec<RunId> {
        let (view, problems) = (self.job.view, self.problems());
        let current: Vec<_> = problems.iter().filter_map(|it| it.run()).take(count).collect();
        if !current.is_empty() {
            return current;
        }

        let mut runs = Vec::new();
        if problems.iter().any(|problem| matches!(problem, Problem::Unrepaired(_))) {
            let times = self.unrepaired(Stamp(0), count).times;
            runs.extend(times.into_iter().map(|(at, _)| RunId::At(at)));
        }
        if runs.is_empty() && view.calendar.is_none() && self.is_overdue() {
            runs.push(RunId::At(view.next_due()));
        }
        runs
    }
}
