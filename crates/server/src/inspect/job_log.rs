//! Logs each new problem of a recurring job once, on the leader.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_api::jobs::{JobHealth, JobProblem, next_due_ms};
use lockkeeper_types::views::OnceState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Inspector, Scan, jobs};
use crate::lock_view::Locks;

const INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a scan is at least this many times the scan's duration.
const PAUSE_FACTOR: u32 = 50;

/// Identifies an incident, which stays the same when a later run starts.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Incident {
    /// The attempt with this fencing token did not complete.
    Attempt(u64),
    /// No run has started since this time.
    Gap(u64),
    /// The attempt with this fencing token is hung.
    Hang(u64),
    /// A run is recorded for this future time.
    Future(u64),
}

/// The incidents that have been logged and still exist, with their keys.
type Logged = HashSet<(String, Incident)>;

impl Inspector {
    /// Logs the problems of jobs until the server stops.
    pub(crate) fn start_job_log(self: &Arc<Self>, mut stopping: watch::Receiver<bool>) {
        let this = Arc::clone(self);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
                () = this.log_job_problems() => {}
            }
        });
    }

    async fn log_job_problems(&self) {
        let (mut logged, mut pause) = (Logged::new(), INTERVAL);
        loop {
            sleep(pause).await;
            let (status, start) = (self.node.status(), Instant::now());
            let leads = status.is_ready && status.leader == Some(status.id);
            if leads && self.node.query(|state, _| state.has_once_records()) {
                let expected = self.long_holds_expected.clone();
                let scan = move |locks: Locks<'_>| log_new(locks, &expected, &logged);
                logged = self.scan(Scan::JobLog, scan).await.unwrap_or_default();
            }
            pause = INTERVAL.max(start.elapsed() * PAUSE_FACTOR);
        }
    }
}

fn log_new(locks: Locks<'_>, long_runs_expected: &[String], logged: &Logged) -> Logged {
    let mut found = Logged::new();
    for view in locks.state.monitored_onces(None).filter(|view| view.every_ms > 0) {
        let health = jobs::health(locks, view, long_runs_expected);
        for problem in &health.problems {
            let key = &health.job.name;
            let own: Vec<_> = incidents(&health, problem).map(|it| (key.clone(), it)).collect();
            if own.iter().any(|incident| !logged.contains(incident)) {
                let (text, problem) = (health.describe(problem), problem.kind().name());
                let why = text.why.join(" ");
                tracing::warn!(target: "lockkeeper::job", key, problem, why, "{}", text.title);
            }
            found.extend(own);
        }
    }
    found
}

fn incidents(health: &JobHealth, problem: &JobProblem) -> impl Iterator<Item = Incident> {
    let job = &health.job;
    let has_failures = job.history.iter().any(|run| run.state == OnceState::Interrupted);
    let all = match problem {
        JobProblem::Future(at_ms) => vec![Incident::Future(*at_ms)],
        JobProblem::Unknown(_) | JobProblem::Interrupted(_) => {
            let token = health.failed_token.or_else(|| job.attempts.last().copied());
            vec![Incident::Attempt(token.unwrap_or(0))]
        }
        JobProblem::Overdue(_) => vec![Incident::Gap(next_due_ms(job))],
        JobProblem::Hung(token) => vec![Incident::Hang(*token)],
        JobProblem::Unrepaired(_) if has_failures => {
            let tokens = health.timeline(|timeline| timeline.unrepaired_attempts());
            tokens.into_iter().map(|token| Incident::Attempt(token.0)).collect()
        }
        // A server rejects every call that would ignore a pause.
        JobProblem::PauseIgnored(_) => Vec::new(),
        // A missed time was logged when the job became overdue.
        JobProblem::Unrepaired(_) => Vec::new(),
    };
    all.into_iter()
}
