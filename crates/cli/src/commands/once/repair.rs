//! Selects the run that `once retry` or `once mark-completed --at` repairs.
//!
//! **Invariant.** A repair affects only the run that it names, and only if no attempt has started
//! since the run was selected. [`Repair::admit`] checks that under the key's lock.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use lockkeeper::views::{Once, OnceState, Output};
use lockkeeper::{Attempt, Begun, Client, Error, OnceRequest, RefusedCode, Schedule};
use lockkeeper_api::jobs::{
    JobHealth, JobProblem, RunId, last_attempt, latest_run, next_due_ms, stored_schedule,
};

use super::timing;
use crate::args::RunSelection;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::text::{Printable, now_ms, system_time};

/// The number of runs that are listed if the user must choose one.
const CHOICES_MAX: usize = 10;

/// A run that has not completed, and the call that starts an attempt for it.
#[derive(Clone, Debug)]
pub(super) struct Repair {
    pub(super) run: RunId,
    call: Call,
    /// The fencing token of the newest attempt that was known when the run was selected.
    newest_token: u64,
}

#[derive(Clone, Debug)]
enum Call {
    /// A retry of the latest run, whose last attempt has this fencing token.
    Latest(u64),
    /// The regular run of a scheduled time that is still due.
    Due(Schedule, SystemTime),
    /// A run for an earlier scheduled time.
    CatchUp(Schedule, SystemTime),
    /// The next run of a job with this interval.
    Interval(Duration),
}

impl Repair {
    /// Selects the latest run of a key, if `token` is still its last attempt.
    pub(super) const fn of_token(token: u64) -> Self {
        Self { run: RunId::Token(token), call: Call::Latest(token), newest_token: token }
    }

    /// Selects a run. Returns `None` if it has completed, or if no run needs a repair.
    pub(super) fn select(health: &JobHealth, by: &RunSelection) -> Result<Option<Self>, Failure> {
        let job = &health.job;
        let run = match (&by.at, by.if_token) {
            (Some(text), _) => Some(RunId::At(parse_time(job, text)?)),
            (None, Some(token)) => Some(run_of(job, token)?),
            (None, None) => only_run(health)?,
        };
        let Some(run) = run else { return Ok(None) };
        let token = job.attempts.last().copied().unwrap_or(0);
        let newest_token = job.history.iter().map(|run| run.token).fold(token, u64::max);
        let other_time = match run {
            RunId::At(at_ms) if run != latest_run(job) => Some(at_ms),
            _ => None,
        };
        let state = other_time.map_or(Some(job.state), |at| Some(last_attempt(job, at)?.state));
        let call = match (state, other_time, job.every) {
            (Some(OnceState::Done), ..) => return Ok(None),
            (Some(OnceState::Running), ..) => {
                return Err(failure(job, Reason::Busy, "that run is still in progress"));
            }
            (_, None, _) => Call::Latest(token),
            (_, Some(at_ms), Some(every)) if at_ms == next_due_ms(job) => {
                lost_interval(health, every)?
            }
            (_, Some(at_ms), _) => {
                let (schedule, at) = (schedule_of(job)?, system_time(at_ms));
                let is_due =
                    at_ms >= next_due_ms(job) && schedule.time_of(SystemTime::now())? == at;
                if is_due { Call::Due(schedule, at) } else { Call::CatchUp(schedule, at) }
            }
        };
        Ok(Some(Self { run, call, newest_token }))
    }

    pub(super) fn request(&self, client: &Client, name: &str) -> OnceRequest {
        let request = client.once(name).repeat_interrupted();
        match self.call.clone() {
            Call::Latest(_) => request,
            Call::Due(schedule, at) => request.schedule(schedule).started_at(at),
            Call::CatchUp(schedule, at) => request.schedule(schedule).catch_up(at),
            Call::Interval(every) => request.every(every),
        }
    }

    /// Returns whether `error` shows that the selected run of a recurring job has been resolved.
    pub(super) fn is_outdated(&self, error: &Error) -> bool {
        matches!(self.call, Call::Latest(_))
            && matches!(error, Error::Refused(it) if it.code == RefusedCode::OtherSchedule)
    }

    /// Returns the attempt if it belongs to the selected run. Any other attempt is undone.
    pub(super) async fn admit(&self, begun: Begun<Once>) -> Result<Option<Attempt>, Error> {
        let Begun::Now(attempt) = begun else { return Ok(None) };
        let previous = attempt.interrupted().last().copied();
        let is_selected = match self.call {
            Call::Latest(token) => previous == Some(token),
            _ => previous <= Some(self.newest_token),
        };
        if is_selected { Ok(Some(attempt)) } else { attempt.undone().await.map(|()| None) }
    }

    /// Completes the run with an attempt that does no work. Returns `false` if the run has changed.
    pub(super) async fn mark(
        &self,
        client: &Client,
        name: &str,
        output: Output,
    ) -> Result<bool, Error> {
        let request = self.request(client, name).purpose("mark-completed");
        let begun = match request.wait_at_most(Duration::ZERO).begin_record().await {
            Err(error) if self.is_outdated(&error) => return Ok(false),
            begun => begun?,
        };
        match self.admit(begun).await? {
            Some(attempt) => attempt.mark_completed(output).await.map(|()| true),
            None => Ok(false),
        }
    }
}

/// Returns the error for a run that another client has attempted or resolved since its selection.
pub(super) fn changed(name: &str) -> Failure {
    let what = "nothing was changed: the run has been attempted or resolved in the meantime";
    Failure::new(Reason::StaleToken, what).about(name).advise(show_advice(name))
}

/// Replaces the error for a busy lock, whose advice is meant for `try`.
pub(super) fn unless_running(name: &str, failure: Failure) -> Failure {
    if !failure.is_conflict() {
        return failure;
    }
    let busy = Failure::new(failure.reason, "not changed: a client holds the job's lock");
    busy.about(name).advise("Try again after that run.")
}

pub(super) fn failure(job: &Once, reason: Reason, what: &str) -> Failure {
    Failure::new(reason, what).about(&job.name).advise(show_advice(&job.name))
}

fn show_advice(name: &str) -> String {
    format!("`{}` lists the runs.", line(&with_name(&["once", "show"], name, &[])))
}

/// A run with an interval is recorded at the present time, and so delays the next run. That is
/// right only while a run that a restore has lost could still delay it.
fn lost_interval(health: &JobHealth, every: Duration) -> Result<Call, Failure> {
    let mut repaired = health.job.clone();
    repaired.asked_stamp_ms = now_ms();
    if health.restore.is_some_and(|restore| restore.may_be_repeated_by(&repaired)) {
        return Ok(Call::Interval(every));
    }
    let what = "nothing was changed: the job has an interval, so its next run would be skipped";
    let advice = "The job's next call runs normally. For an extra run, call it with --force.";
    Err(Failure::new(Reason::NotMissed, what).about(&health.job.name).advise(advice))
}

/// Returns whether a retry may store its output. The record does not say whether the job uses
/// `--no-store-output`, so only a one-time key, whose callers need a replay, stores it in doubt.
pub(super) fn stores_output(job: &Once) -> bool {
    // A run that was marked as completed has an empty output.
    match job.output.as_ref().filter(|_| job.output_len > 0 || job.failed.is_some()) {
        Some(output) => *output != Output::not_stored(),
        None => !job.is_recurring(),
    }
}

fn schedule_of(job: &Once) -> Result<Schedule, Failure> {
    let stored = job.schedule.as_ref().ok_or_else(|| match job.every {
        Some(_) => failure(job, Reason::NotMissed, "the job's next run is due at another time"),
        None => failure(job, Reason::Usage, "the key has no schedule, so omit --at"),
    })?;
    stored_schedule(stored).ok_or_else(|| {
        let (expression, zone) = (Printable(&stored.expression), Printable(&stored.zone));
        let what = format!("this host cannot evaluate the schedule '{expression}' ({zone})");
        Failure::new(Reason::Config, what).about(&job.name).advise(
            "If it lacks that time zone, use one of the job's hosts. If only Spring understands \
             the expression, use `once mark-completed --until`.",
        )
    })
}

fn parse_time(job: &Once, text: &str) -> Result<u64, Failure> {
    let ms = |time: Timestamp| u64::try_from(time.as_millisecond()).unwrap_or(0);
    // These two times need no schedule.
    let is_recorded = |at_ms: &u64| {
        RunId::At(*at_ms) == latest_run(job) || job.every.is_some() && *at_ms == next_due_ms(job)
    };
    if let Some(at_ms) = text.trim().parse().ok().map(ms).filter(is_recorded) {
        return Ok(at_ms);
    }
    let time = timing::missed_time(text, &schedule_of(job)?)?;
    Ok(Timestamp::try_from(time).map_or(0, ms))
}

/// Returns the run whose last attempt has the fencing token `token`.
fn run_of(job: &Once, token: u64) -> Result<RunId, Failure> {
    if job.attempts.last() == Some(&token) {
        return Ok(latest_run(job));
    }
    let attempt = job.history.iter().find(|run| run.token == token);
    let is_last = |at: &u64| last_attempt(job, *at).is_some_and(|run| run.token == token);
    let at = attempt.and_then(|run| run.scheduled_stamp_ms).filter(is_last);
    let what = "that token is not the latest attempt of a run, so nothing was changed";
    at.map(RunId::At).ok_or_else(|| failure(job, Reason::StaleToken, what))
}

/// Returns the run of the job's current problem, or else its only unrepaired time.
fn only_run(health: &JobHealth) -> Result<Option<RunId>, Failure> {
    let runs = |is_current: bool| -> Vec<_> {
        let problems = health.problems.iter().filter(|it| it.is_current() == is_current);
        problems.flat_map(JobProblem::runs).collect()
    };
    let runs = Some(runs(true)).filter(|it| !it.is_empty()).unwrap_or_else(|| runs(false));
    if runs.is_empty() && health.job.every.is_some() && health.job.is_overdue {
        return Ok(Some(RunId::At(next_due_ms(&health.job))));
    }
    if runs.len() <= 1 {
        return Ok(runs.first().copied());
    }
    let options: Vec<_> = runs.iter().take(CHOICES_MAX).map(|run| run.option().join(" ")).collect();
    Err(Failure::new(Reason::Usage, "not run: several runs need a repair")
        .about(&health.job.name)
        .advise(format!("Select one with {}.", options.join(", or "))))
}
