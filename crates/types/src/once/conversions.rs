//! Converts between the native protocol's messages and the types of the run-once rules.

use std::sync::Arc;

use lockkeeper_jobs::{
    Again, Begin, Begun, Calendar, End, Failure, History, Mark, Output, PastRun, Pause,
    PauseChange, Repairs, RunKind, RunOutcome, Schedule, ScheduleCheck, ScheduledTime,
    ScheduledTimes, Stamp, Status, Summary, TimeRange, Token, View,
};
use lockkeeper_wire::native::mark::Runs;
use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::{self as wire, begin_once, begun, end_once, once};

/// Returns the parameters of a call. A scheduled or extra run has no interval.
pub fn parameters(begin: &wire::BeginOnce) -> Begin<'_> {
    let again = match begin.again() {
        begin_once::Again::Ask => Again::Ask,
        begin_once::Again::Repeat => Again::Repeat,
        begin_once::Again::Settled => Again::Settled,
    };
    let schedule = Schedule {
        asked: Stamp(begin.asked_stamp_ms),
        now: Stamp(begin.now_stamp_ms),
        every_ms: if begin.extra || begin.schedule.is_some() { 0 } else { begin.every_ms },
    };
    Begin { input: &begin.input, schedule, keep_ms: begin.keep_ms, again }
}

/// Returns the kind of a call's run, or `None` for a one-time job or an interval.
pub fn run_kind(begin: &wire::BeginOnce) -> Option<RunKind> {
    if begin.extra {
        return Some(RunKind::Extra);
    }
    let schedule = begin.schedule.as_ref()?;
    Some(RunKind::scheduled(
        calendar(schedule),
        check(begin),
        schedule.start_delay_ms,
        schedule.self_repairing,
    ))
}

/// Converts a schedule, without its start delay.
pub fn calendar(schedule: &wire::Schedule) -> Arc<Calendar> {
    Arc::new(scheduled_time(schedule).into())
}

pub(crate) fn scheduled_time(schedule: &wire::Schedule) -> ScheduledTime<'_> {
    let times = ScheduledTimes {
        previous: Stamp(schedule.previous_stamp_ms),
        at: Stamp(schedule.at_stamp_ms),
        next: Stamp(schedule.next_stamp_ms),
        after_next: Stamp(schedule.after_next_stamp_ms),
    };
    ScheduledTime { expression: &schedule.expression, zone: &schedule.zone, times }
}

/// Returns what a request marks as completed and with which output, unless it is malformed or
/// resolves the key in another way.
pub fn mark(request: &wire::ResolveOnce) -> Option<(Mark<'_>, Output<'_>)> {
    let token = Token(request.if_token);
    let marked = match request.resolution.as_ref()? {
        Resolution::Completed(it) => return Some((Mark::Latest(token), output(it))),
        Resolution::Marked(marked) => marked,
        _ => return None,
    };

    let time = marked.time.as_ref().map(scheduled_time);
    let mark = match marked.runs() {
        Runs::Unspecified => return None,
        Runs::At => Mark::At(time?, token),
        Runs::Until => Mark::Until(Stamp(marked.until_stamp_ms), time),
        Runs::LostInterval => Mark::LostInterval(token),
        Runs::MarkedResult => Mark::MarkedResult(token),
        Runs::RealResult => Mark::RealResult(token),
    };
    Some((mark, marked.output.as_ref().map(output).unwrap_or_default()))
}

/// Returns how a request changes a job's pauses, unless it resolves the key in another way.
pub fn pause_change(request: &wire::ResolveOnce) -> Option<PauseChange<'_>> {
    match request.resolution.as_ref()? {
        Resolution::Paused(pause) => Some(PauseChange::Add {
            from: (pause.from_stamp_ms > 0).then_some(Stamp(pause.from_stamp_ms)),
            until: Stamp(pause.until_stamp_ms),
            reason: &pause.reason,
            previous: pause.previous.as_ref().map(scheduled_time),
            last: pause.last.as_ref().map(scheduled_time),
        }),
        Resolution::Resumed(resume) => {
            Some(PauseChange::Resume(resume.last.as_ref().map(scheduled_time)))
        }
        _ => None,
    }
}

/// Returns how a call's schedule is compared with the stored one.
pub fn check(begin: &wire::BeginOnce) -> ScheduleCheck {
    match begin.schedule_check() {
        begin_once::ScheduleCheck::Same => ScheduleCheck::Same,
        begin_once::ScheduleCheck::Equivalent => ScheduleCheck::Equivalent,
        begin_once::ScheduleCheck::Replace => ScheduleCheck::Replace,
    }
}

/// Returns the kind of a `SetSchedule` request, or `None` if it has no schedule.
pub fn registration(begin: &wire::BeginOnce) -> Option<RunKind> {
    let schedule = begin.schedule.as_ref()?;
    let start_delay_ms = schedule.start_delay_ms;
    Some(RunKind::SetSchedule { calendar: calendar(schedule), check: check(begin), start_delay_ms })
}

/// Returns the outcome that a request reports.
pub fn end(request: &wire::EndOnce) -> Option<End<'_>> {
    Some(match request.end.as_ref()? {
        end_once::End::Done(it) if request.marked => End::Marked(output(it)),
        end_once::End::Done(it) => End::Done(output(it)),
        end_once::End::Undone(_) => End::Undone,
        end_once::End::Failed(failed) => {
            let output = failed.output.as_ref().map(output).unwrap_or_default();
            End::Failed { code: failed.code, output }
        }
    })
}

/// Borrows the output of a request.
pub fn output(output: &wire::Output) -> Output<'_> {
    Output { result: &output.result, errors: &output.errors }
}

/// Converts the reply to a `BeginOnce` request.
pub fn begun(begun: &Begun) -> wire::Begun {
    let (state, attempts, since) = match begun {
        Begun::Done => (begun::State::Done, &[][..], Stamp(0)),
        Begun::Now { interrupted } => (begun::State::Now, &interrupted[..], Stamp(0)),
        Begun::Interrupted { attempts, since } => {
            (begun::State::Interrupted, &attempts[..], *since)
        }
    };
    wire::Begun {
        state: state.into(),
        attempts: attempts.iter().map(|token| token.0).collect(),
        since_stamp_ms: since.0,
    }
}

/// Adds a record's history. The output of an earlier failure is included if `has_output` is true.
pub fn with_history(mut job: wire::Once, history: History, has_output: bool) -> wire::Once {
    let History { runs, start, repairs } = history;
    job.history = runs.into_iter().map(past_run).collect();
    job.history_start_stamp_ms = start.map_or(0, |start| start.0);
    if let Some((schedule, repairs)) = job.schedule.as_mut().zip(repairs.as_ref()) {
        schedule.self_repairing = repairs.backlog.is_self_repairing;
    }
    job.backlog = repairs.map(|repairs| backlog(repairs, has_output));
    job
}

fn backlog(Repairs { backlog, failure }: Repairs, has_output: bool) -> wire::Backlog {
    let range = |range: &TimeRange| wire::TimeRange {
        first_stamp_ms: range.first.0,
        last_stamp_ms: range.last.0,
        started: range.was_started,
        retriable: range.is_retriable,
    };
    wire::Backlog {
        ranges: backlog.ranges.iter().map(range).collect(),
        summary: backlog.summary.map(|Summary { first, last, .. }| {
            range(&TimeRange { first, last, was_started: true, is_retriable: false })
        }),
        summary_count: backlog.summary.map_or(0, |summary| summary.count),
        acknowledged_stamp_ms: backlog.acknowledged.0,
        examined_until_stamp_ms: backlog.examined_until.0,
        failure_stamp_ms: failure.as_ref().map_or(0, |(at, _)| at.0),
        failure: failure.filter(|_| has_output).map(|(_, Failure { code, output })| {
            let output =
                wire::Output { result: output.result.into(), errors: output.errors.into() };
            wire::Failed { code, output: Some(output) }
        }),
    }
}

/// Converts a record, without its history.
pub fn once(view: View, now: Stamp) -> wire::Once {
    let is_overdue = view.is_overdue(now);
    let pauses = view.pauses.periods.iter().map(|it| pause(it, view.calendar.as_ref())).collect();
    let state = match view.status {
        Status::Running => once::State::Running,
        Status::Done => once::State::Done,
        Status::Interrupted => once::State::Interrupted,
        Status::Registered => once::State::Registered,
    };
    wire::Once {
        name: view.name.to_string(),
        state: state.into(),
        asked_stamp_ms: view.asked.0,
        begun_stamp_ms: view.begun.0,
        done_stamp_ms: view.done.map_or(0, |done| done.0),
        attempts: view.attempts.iter().map(|token| token.0).collect(),
        host: view.host,
        pid: view.pid,
        every_ms: view.every_ms,
        input: view.input,
        output: view.output.map(|(result, errors)| wire::Output { result, errors }),
        output_withheld: false,
        output_bytes: u32::try_from(view.output_len).unwrap_or(u32::MAX),
        failed: view.failed,
        kept_ms: view.kept_ms.unwrap_or(0),
        keep_ms: view.keep_ms,
        lasts: view.status == Status::Done && view.kept_ms.is_none(),
        is_overdue,
        now_stamp_ms: now.0,
        schedule: view.calendar.map(|Calendar { expression, zone, times }| wire::Schedule {
            expression: expression.into(),
            zone: zone.into(),
            start_delay_ms: view.start_delay_ms,
            ..unlabelled(times)
        }),
        history: Vec::new(),
        backlog: None,
        origin: None,
        history_start_stamp_ms: 0,
        long_runs_expected: false,
        pauses,
        pauses_seen_stamp_ms: view.pauses.seen.0,
    }
}

/// Converts scheduled times to a schedule without an expression, a zone or options.
#[must_use]
pub fn unlabelled(times: ScheduledTimes) -> wire::Schedule {
    wire::Schedule {
        previous_stamp_ms: times.previous.0,
        at_stamp_ms: times.at.0,
        next_stamp_ms: times.next.0,
        after_next_stamp_ms: times.after_next.0,
        ..wire::Schedule::default()
    }
}

fn pause(pause: &Pause, schedule: Option<&Calendar>) -> wire::Pause {
    wire::Pause {
        from_stamp_ms: pause.from.0,
        until_stamp_ms: pause.until.0,
        reason: pause.reason.to_string(),
        last: pause.last_times(schedule).map(unlabelled),
        previous: None,
    }
}

fn past_run(run: PastRun) -> wire::PastRun {
    let (state, done, failed) = match run.outcome {
        RunOutcome::Unknown => (once::State::Interrupted, Stamp(0), None),
        RunOutcome::Running => (once::State::Running, Stamp(0), None),
        RunOutcome::Done(at) | RunOutcome::Marked(at) => (once::State::Done, at, None),
        RunOutcome::MarkedFailure(code, at) => (once::State::Done, at, Some(code)),
        RunOutcome::Failed(code) => (once::State::Interrupted, Stamp(0), Some(code)),
        RunOutcome::FailedAt(code, at) => (once::State::Interrupted, at, Some(code)),
    };
    wire::PastRun {
        token: run.token.0,
        state: state.into(),
        scheduled_stamp_ms: run.scheduled.map_or(0, |at| at.0),
        begun_stamp_ms: run.begun.0,
        done_stamp_ms: done.0,
        host: run.host.into(),
        failed,
        extra: run.is_extra,
        marked: run.outcome.marked_at().is_some(),
    }
}
