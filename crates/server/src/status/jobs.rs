//! Looks up and lists the records of run-once jobs.
//!
//! A record has its output only if it comes from [`with_output`], which checks the permission.

use lockkeeper_core::{
    Calendar, OnceStatus, OnceView, PastRun, Right, RunOutcome, Stamp, StateMachine,
};
use lockkeeper_wire::native::{self as wire, once};

use crate::auth::Caller;
use crate::lock_view::convert::{ListSpace, count};
use crate::net::limits::{PAGE_DEFAULT, PAGE_MAX};

/// Looks up the run-once record of a key, without its output.
pub(crate) fn one(state: &StateMachine, name: &str, now: Stamp) -> Option<wire::Once> {
    Some(with_history(state, once(state.once(name)?, now)))
}

/// Like [`one`], but with the output if the caller may run the job, and so could replay it. Output
/// can contain secrets, and monitoring needs `read` on every name.
pub(crate) fn with_output(
    state: &StateMachine,
    name: &str,
    now: Stamp,
    caller: &Caller,
) -> Option<wire::Once> {
    let mut view = state.once(name)?;
    let output_withheld = view.output_len > 0 && !caller.may(state, Right::Write, name);
    let output = view.output.take().filter(|_| !output_withheld);
    let output = output.map(|(result, errors)| wire::Output { result, errors });
    Some(wire::Once { output, output_withheld, ..with_history(state, once(view, now)) })
}

/// Adds what a list omits by default, except for the output.
pub(crate) fn with_history(state: &StateMachine, job: wire::Once) -> wire::Once {
    let name = &job.name;
    let history = state.once_history(name).into_iter().map(past_run).collect();
    let origin = state.once_origin(name).map(|origin| wire::Origin {
        token: origin.token.0,
        session: origin.session.0,
        acquire: origin.acquire.0,
    });
    let history_start_stamp_ms = state.once_history_start(name).map_or(0, |start| start.0);
    wire::Once { history, origin, history_start_stamp_ms, ..job }
}

/// Notes whether one of the prefixes in `long_holds_expected` covers a job.
pub(crate) fn expect_long_runs(job: &mut wire::Once, prefixes: &[String]) {
    job.long_runs_expected = prefixes.iter().any(|prefix| job.name.starts_with(prefix));
}

pub(crate) fn page(
    state: &StateMachine,
    list: &wire::ListOnces,
    now: Stamp,
    caller: &Caller,
) -> wire::Onces {
    let count_max = match list.count_max as usize {
        0 => PAGE_DEFAULT,
        target => target.min(PAGE_MAX),
    };
    let after = (!list.after.is_empty()).then_some(list.after.as_str());
    let mut hidden = false;
    let is_shown = |name: &str| {
        let is_shown = caller.may_see(state, name);
        hidden |= !is_shown;
        is_shown
    };
    let found = state.onces_where(&list.prefix, after, list.noted, count_max + 1, is_shown);
    let found_count = found.len();
    let mut space = ListSpace::default();
    let listed = found.into_iter().take(count_max).map(|view| match once(view, now) {
        job if list.history && job.every_ms > 0 => with_history(state, job),
        job => job,
    });
    let onces: Vec<_> = listed.take_while(|once| space.fits(once)).collect();
    let (since, until) = state.once_doubt().unwrap_or_default();
    wire::Onces {
        more: onces.len() < found_count,
        onces,
        doubt_since_stamp_ms: since.0,
        doubt_until_stamp_ms: until.0,
        hidden,
    }
}

pub(crate) fn once(view: OnceView, now: Stamp) -> wire::Once {
    let is_overdue = view.is_overdue(now);
    let state = match view.status {
        OnceStatus::Running => once::State::Running,
        OnceStatus::Done => once::State::Done,
        OnceStatus::Interrupted => once::State::Interrupted,
        OnceStatus::Registered => once::State::Registered,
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
        output: None,
        output_withheld: false,
        output_bytes: count(view.output_len),
        failed: view.failed,
        kept_ms: view.kept_ms.unwrap_or(0),
        is_overdue,
        now_stamp_ms: now.0,
        schedule: view.calendar.map(|Calendar { expression, zone, times }| wire::Schedule {
            expression: expression.into(),
            zone: zone.into(),
            previous_stamp_ms: times.previous.0,
            at_stamp_ms: times.at.0,
            next_stamp_ms: times.next.0,
            after_next_stamp_ms: times.after_next.0,
            start_delay_ms: view.start_delay_ms,
        }),
        history: Vec::new(),
        origin: None,
        history_start_stamp_ms: 0,
        long_runs_expected: false,
    }
}

fn past_run(run: PastRun) -> wire::PastRun {
    let (state, done, failed) = match run.outcome {
        RunOutcome::Unknown => (once::State::Interrupted, Stamp(0), None),
        RunOutcome::Running => (once::State::Running, Stamp(0), None),
        RunOutcome::Done(at) | RunOutcome::Marked(at) => (once::State::Done, at, None),
        RunOutcome::Failed(code) => (once::State::Interrupted, Stamp(0), Some(code)),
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
        marked: matches!(run.outcome, RunOutcome::Marked(_)),
    }
}
