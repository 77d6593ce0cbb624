//! Gives the [`Timeline`] its input: a record as the rules describe it, and its schedule's times.

use std::sync::Arc;

pub use lockkeeper_jobs::timeline::*;
use lockkeeper_jobs::{
    Backlog, Calendar, History, PastRun, Pause, Pauses, Repairs, RunOutcome, ScheduledTimes,
    Status, Summary, TimeRange, View,
};
pub use lockkeeper_jobs::{RestoreGap, Stamp, Token};

use super::millis;
use crate::schedule::{Schedule, first_times, last_times};
use crate::views::{self, Once, OnceSchedule, OnceState};

/// Calls `read` with the timeline of a record at the time `now`.
pub fn with_timeline<T>(
    job: &Once,
    restore: Option<RestoreGap>,
    now: Stamp,
    read: impl FnOnce(&Timeline<'_>) -> T,
) -> T {
    let times = job.schedule.as_ref().and_then(stored_schedule).map(StoredTimes);
    read(&Timeline::new(Job {
        view: &view(job),
        history: &history(job),
        times: times.as_ref().map(|times| times as &dyn Times),
        restore,
        now,
        expects_long_runs: job.expects_long_runs,
    }))
}

/// Parses a key's schedule. Returns `None` if this host lacks its zone, or has other rules for it.
#[must_use]
pub fn stored_schedule(stored: &OnceSchedule) -> Option<Schedule> {
    let parsed = match &*stored.zone {
        // The job's host has a zone file without a name, which this host may share.
        "local" => Schedule::new(&stored.expression),
        zone => Schedule::in_zone(&stored.expression, zone),
    };
    let schedule = parsed
        .ok()?
        .with_start_delay(stored.start_delay)
        .with_self_repair(stored.is_self_repairing);

    let next_ms = stored.next_stamp_ms;
    (!last_times(&schedule, (next_ms, next_ms), 1).is_empty()).then_some(schedule)
}

struct StoredTimes(Schedule);

impl Times for StoredTimes {
    fn first(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp> {
        first_times(&self.0, (from.0, until.0), count).into_iter().map(Stamp).collect()
    }

    fn last(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp> {
        last_times(&self.0, (from.0, until.0), count).into_iter().map(Stamp).collect()
    }
}

/// Converts a record back. The names, input, output and requested retention stay empty, because
/// the timeline does not read them.
#[must_use]
pub fn view(job: &Once) -> View {
    let times = job.schedule.as_ref().map(|schedule| schedule.times);
    View {
        name: Arc::default(),
        status: match job.state {
            OnceState::Running => Status::Running,
            OnceState::Done => Status::Done,
            OnceState::Interrupted => Status::Interrupted,
            OnceState::Registered => Status::Registered,
        },
        asked: Stamp(job.asked_stamp_ms),
        begun: Stamp(job.begun_stamp_ms),
        done: job.done_stamp_ms.map(Stamp),
        attempts: job.attempts.iter().copied().map(Token).collect(),
        host: String::new(),
        pid: job.pid,
        every_ms: match times {
            Some(times) => times.next.0.saturating_sub(times.at.0),
            None => job.every.map_or(0, millis),
        },
        input: Vec::new(),
        output: None,
        output_len: 0,
        failed: job.failed,
        kept_ms: job.kept.map(millis),
        keep_ms: 0,
        calendar: times.map(calendar),
        start_delay_ms: job.schedule.as_ref().map_or(0, |schedule| millis(schedule.start_delay)),
        pauses: Pauses {
            periods: job.pauses.iter().map(pause).collect(),
            seen: Stamp(job.pauses_seen_stamp_ms),
        },
    }
}

fn calendar(times: ScheduledTimes) -> Calendar {
    Calendar { expression: "".into(), zone: "".into(), times }
}

fn pause(pause: &views::Pause) -> Pause {
    Pause {
        from: Stamp(pause.from_stamp_ms),
        until: Stamp(pause.until_stamp_ms),
        reason: pause.reason.as_str().into(),
        previous: None,
        last: pause.last.map(calendar).map(Arc::new),
    }
}

/// Converts a record's history back, without hosts and output. The runs keep their positions.
#[must_use]
pub fn history(job: &Once) -> History {
    let schedule = job.schedule.as_ref();
    let range = |range: &views::TimeRange| TimeRange {
        first: Stamp(range.first_stamp_ms),
        last: Stamp(range.last_stamp_ms),
        was_started: range.was_started,
        is_retriable: range.is_retriable,
    };
    let backlog = Backlog {
        ranges: job.backlog.ranges.iter().map(range).collect(),
        summary: job.backlog.summary.map(|(span, count)| Summary {
            first: Stamp(span.first_stamp_ms),
            last: Stamp(span.last_stamp_ms),
            count,
        }),
        acknowledged: Stamp(job.backlog.acknowledged_stamp_ms),
        is_self_repairing: schedule.is_some_and(|schedule| schedule.is_self_repairing),
        examined_until: Stamp(job.backlog.examined_until_stamp_ms),
    };

    History {
        runs: job.history.iter().map(past_run).collect(),
        start: schedule.and_then(|schedule| schedule.history_start_stamp_ms).map(Stamp),
        repairs: Some(Repairs { backlog, failure: None }),
    }
}

/// Returns how an attempt ended.
#[must_use]
pub fn outcome(run: &views::PastRun) -> RunOutcome {
    let done = Stamp(run.done_stamp_ms.unwrap_or(0));
    match (run.state, run.failed) {
        (OnceState::Running, _) => RunOutcome::Running,
        (OnceState::Done, Some(code)) => RunOutcome::MarkedFailure(code, done),
        (OnceState::Done, None) if run.is_marked => RunOutcome::Marked(done),
        (OnceState::Done, None) => RunOutcome::Done(done),
        (_, Some(code)) => match run.failed_stamp_ms {
            Some(at) => RunOutcome::FailedAt(code, Stamp(at)),
            None => RunOutcome::Failed(code),
        },
        (_, None) => RunOutcome::Unknown,
    }
}

fn past_run(run: &views::PastRun) -> PastRun {
    PastRun {
        token: Token(run.token),
        scheduled: run.scheduled_stamp_ms.map(Stamp),
        begun: Stamp(run.begun_stamp_ms),
        host: Box::default(),
        outcome: outcome(run),
        is_extra: run.is_forced || run.is_catch_up,
    }
}
