//! Selects the run that `once retry` or `once mark-completed --at` repairs.
//!
//! **Invariant.** A repair affects only the run that it names, and only if no attempt has started
//! since the run was selected. [`Repair::admit`] checks that under the key's lock.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use lockkeeper::views::{Once, Output};
use lockkeeper::{Attempt, Begun, Client, Error, Mark, OnceRequest, RefusedCode, Schedule};
use lockkeeper_api::jobs::{JobHealth, RunId, latest_run, next_due_ms, stored_schedule};
use lockkeeper_types::once::timeline::{self, Stamp, Token};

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
    /// Returns whether `--at` names the job's latest run.
    pub(super) fn names_latest(job: &Once, by: &RunSelection) -> Result<bool, Failure> {
        let at_ms = by.at.as_deref().map(|text| parse_time(job, text)).transpose()?;
        Ok(at_ms.map(RunId::At) == Some(latest_run(job)))
    }

    /// Selects a run. Returns `None` if it has completed, or if no run needs a repair.
    pub(super) fn select(health: &JobHealth, by: &RunSelection) -> Result<Option<Self>, Failure> {
        let job = &health.job;
        let run = match (&by.at, by.if_token) {
            (Some(text), _) => Some(RunId::At(parse_time(job, text)?)),
            (None, Some(token)) => Some(run_of(health, token)?),
            (None, None) => only_run(health)?,
        };
        let Some(run) = run else { return Ok(None) };
        let token = job.attempts.last().copied().unwrap_or(0);
        let newest_token = job.history.iter().map(|run| run.token).fold(token, u64::max);

        let call = match (health.timeline(|it| it.repair_of(run.into())), job.every) {
            (timeline::Repair::Resolved, _) => return Ok(None),
            (timeline::Repair::InProgress, _) => {
                return Err(failure(job, Reason::Busy, "that run is still in progress"));
            }
            (timeline::Repair::Latest(token), _) => Call::Latest(token.0),
            (timeline::Repair::Other(Stamp(at_ms)), Some(every)) if at_ms == next_due_ms(job) => {
                lost_interval(health, every)?
            }
            (timeline::Repair::Other(Stamp(at_ms)), _) => {
                let (schedule, at) = (schedule_of(job)?, system_time(at_ms));
                // A pause refuses a regular call.
                let pauses = timeline::view(job).pauses;
                let is_paused =
                    pauses.covers(Stamp(at_ms)) || pauses.covers(Stamp(job.now_stamp_ms));
                let is_due = at_ms >= next_due_ms(job)
                    && schedule.time_of(SystemTime::now())? == at
                    && !is_paused;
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

    /// Returns whether the run will exist only in the history, which has no results.
    pub(super) const fn is_catch_up(&self) -> bool {
        matches!(self.call, Call::CatchUp(..))
    }

    /// Records the run as completed, in one request.
    pub(super) async fn mark(
        &self,
        client: &Client,
        name: &str,
        output: Output,
    ) -> Result<(), Error> {
        let admin = client.admin();
        let mark = match self.call.clone() {
            Call::Latest(token) => return admin.complete_interrupted(name, token, output).await,
            Call::Due(schedule, at) | Call::CatchUp(schedule, at) => Mark::At(schedule, at),
            Call::Interval(_) => Mark::LostInterval,
        };
        admin.mark_completed(name, mark, self.newest_token, output).await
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
    if health.restore.is_some_and(|restore| restore.may_be_repeated_by(&health.job, now_ms())) {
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
fn run_of(health: &JobHealth, token: u64) -> Result<RunId, Failure> {
    let run = health.timeline(|timeline| timeline.run_of(Token(token)));
    let what = "that token is not the latest attempt of a run, so nothing was changed";
    run.map(Into::into).ok_or_else(|| failure(&health.job, Reason::StaleToken, what))
}

/// Returns the run of the job's current problem, or else its only unrepaired time.
fn only_run(health: &JobHealth) -> Result<Option<RunId>, Failure> {
    let runs = health.timeline(|timeline| timeline.repair_candidates(CHOICES_MAX));
    let runs: Vec<_> = runs.into_iter().map(RunId::from).collect();
    if runs.len() <= 1 {
        return Ok(runs.first().copied());
    }
    let options: Vec<_> = runs.iter().map(|run| run.option().join(" ")).collect();
    Err(Failure::new(Reason::Usage, "not run: several runs need a repair")
        .about(&health.job.name)
        .advise(format!("Select one with {}.", options.join(", or "))))
}
