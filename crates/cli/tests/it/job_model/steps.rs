//! The steps of a walk, and their random choice.
//!
//! **Invariant.** The clock keeps running between two steps that set it. It is therefore never set
//! to a moment less than 4 minutes before a scheduled time, a pause's bound or any other limit.

use lockkeeper_sim::Rng;

use super::job::Job;
use super::model::Model;
use super::schedule::{HOUR, SCHEDULES, Schedule, Time};

/// The minutes after a scheduled time at which its call is punctual, late, overdue, or nearer to
/// the next time. Repetition gives the weights.
pub(super) const DELAYS: [Time; 7] = [1, 1, 1, 10, 45, 45, 3 * HOUR + 10];

/// Stays below the limit on the pauses of a job.
const PAUSES_MAX: usize = 30;

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    Failure,
    /// Both `lockkeeper` processes are killed, so the attempt reports no outcome.
    Killed,
}

/// One action of a user. An attempt without an `outcome` runs until [`Step::End`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Advance(Time),
    /// A manual call has `--again --replayed-exit-code 0`, as after the restore of a backend.
    Call {
        is_manual: bool,
        outcome: Option<Outcome>,
    },
    Retry {
        at: Time,
        outcome: Option<Outcome>,
    },
    End(Outcome),
    MarkLatest,
    MarkAt(Time),
    MarkUntil(Time),
    Pause {
        from: Option<Time>,
        until: Time,
    },
    Resume,
    SetSchedule(Schedule),
    Backup,
    Restore,
    Trust,
}

impl Step {
    pub(super) fn draw(rng: &mut Rng, model: &Model) -> Self {
        loop {
            let step = match model.job.running {
                Some(attempt) => while_running(rng, model, attempt.is_hung),
                None => while_idle(rng, model),
            };
            if let Some(step) = step {
                return step;
            }
        }
    }
}

fn while_idle(rng: &mut Rng, model: &Model) -> Option<Step> {
    let job = &model.job;
    let outcome = (!rng.one_in(4)).then(|| outcome(rng));
    let step = match rng.below(50) {
        0..13 => {
            let periods = *rng.pick(&[0, 1, 1, 1, 1, 2, 3]);
            advance(rng, job, periods)?
        }
        13..26 => Step::Call { is_manual: rng.one_in(4), outcome },
        26..31 => Step::Retry { at: time(rng, job)?, outcome },
        31..33 => Step::MarkLatest,
        33..36 => Step::MarkAt(time(rng, job)?),
        36 => Step::MarkUntil(time(rng, job)?),
        37..39 => Step::MarkUntil(job.now - 1),
        39..42 => pause(rng, job)?,
        42..44 => Step::Resume,
        44..46 => Step::SetSchedule(*rng.pick(&SCHEDULES)),
        46 => Step::Backup,
        47 => model.backup.as_ref().map_or(Step::Backup, |_| Step::Restore),
        _ => job.doubt_until.map(|_| Step::Trust)?,
    };
    Some(step)
}

fn while_running(rng: &mut Rng, model: &Model, is_hung: bool) -> Option<Step> {
    let job = &model.job;
    let step = match rng.below(14) {
        // The success of a hung run would change the usual duration, which the model omits.
        0..4 => (!is_hung).then_some(Step::End(Outcome::Success))?,
        4..7 => Step::End(Outcome::Failure),
        7..9 => advance(rng, job, 3)?,
        9 => pause(rng, job)?,
        10 => Step::Resume,
        11 => Step::MarkAt(time(rng, job).filter(|at| job.needs_repair(*at))?),
        12 => job.running.filter(|it| job.latest == Some(it.at)).map(|_| Step::MarkLatest)?,
        // A restored backend keeps the lock until its session expires, which takes too long.
        _ => model.is_server.then_some(Step::Backup)?,
    };
    Some(step)
}

fn outcome(rng: &mut Rng) -> Outcome {
    use Outcome::{Failure, Killed, Success};
    *rng.pick(&[Success, Success, Success, Failure, Failure, Killed])
}

fn advance(rng: &mut Rng, job: &Job, periods: u64) -> Option<Step> {
    let now = job.present_time() + periods * job.schedule.period + rng.pick(&DELAYS);
    (now > job.now).then_some(Step::Advance(now))
}

/// Selects a recent time of the present schedule, and prefers one that needs a repair.
fn time(rng: &mut Rng, job: &Job) -> Option<Time> {
    let is_any = rng.one_in(2);
    let own = job.slots.iter().rev().filter(|(_, slot)| !slot.is_foreign).map(|(at, _)| *at);
    let times: Vec<_> = own.filter(|at| is_any || job.needs_repair(*at)).take(6).collect();

    (!times.is_empty()).then(|| *rng.pick(&times))
}

/// Selects a pause whose bounds are scheduled times, or lie between them.
fn pause(rng: &mut Rng, job: &Job) -> Option<Step> {
    let mut after = |time: Time| {
        let periods = *rng.pick(&[0, 1, 1, 2]);
        job.schedule.time_of(time) + periods * job.schedule.period + rng.pick(&[0, 20])
    };
    let from = Some(after(job.now)).filter(|from| *from > job.now);
    let start = from.unwrap_or(job.now);
    let until = after(start + HOUR);
    let from = from.filter(|_| rng.one_in(2));

    (until > start && job.pauses.len() < PAUSES_MAX).then_some(Step::Pause { from, until })
}
