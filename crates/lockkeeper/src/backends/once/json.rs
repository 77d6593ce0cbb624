//! The JSON form of a run-once record. The field names and their order are a persistent format.
//!
//! An earlier release drops the fields that it does not know when it writes a record, so every
//! later field needs a safe default. The fields that every release writes have no default, so that
//! a damaged record cannot pass for an empty one.

use std::sync::Arc;

use lockkeeper_jobs::{self as jobs, RunOutcome, ScheduledTimes, Stamp, Token, Tracking};
use serde::{Deserialize, Serialize};

use super::Record;

/// The stored state of one run-once key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Json {
    #[serde(deserialize_with = "Option::deserialize")]
    done: Option<DoneRun>,
    /// The unresolved runs, oldest first. If the latest attempt is undone, the record reverts to
    /// the entries before the last one.
    open: Vec<OpenRun>,
    /// Earlier attempts and extra runs, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    history: Vec<PastRun>,
    /// The time from which the history has the runs of every scheduled time.
    #[serde(skip_serializing_if = "Option::is_none")]
    known_since_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lasts: bool,
    /// The latest scheduled time for which a catch-up run has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    caught_up_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog: Option<jobs::Backlog>,
    /// The latest time in the backlog that has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    earlier_failure: Option<(u64, Failure)>,
    /// The request that stored the schedule before the key's first run.
    #[serde(skip_serializing_if = "Option::is_none")]
    registration: Option<Run>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    no_ttl: bool,
}

/// The fields common to all runs. Timestamps are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    /// When the run was requested, on the requesting client's clock.
    asked_ms: u64,
    /// The interval of a periodic job, or 0 for a one-time key.
    every_ms: u64,
    keep_ms: u64,
    #[serde(with = "text")]
    input: Vec<u8>,
    host: String,
    pid: u32,
    begun_ms: u64,
    /// With a schedule, `asked_ms` is the scheduled time and `every_ms` the distance to the next.
    #[serde(skip_serializing_if = "Option::is_none")]
    calendar: Option<Calendar>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OpenRun {
    run: Run,
    /// The fencing tokens of the run's attempts, oldest first. Never empty.
    attempts: Vec<u64>,
    /// The names under which the backend stores the queue entry of the latest attempt.
    place: Vec<String>,
    failure: Option<Failure>,
    /// Whether the latest attempt is a retry. If so, the preceding `OpenRun` in the record contains
    /// the state of this run before the retry.
    is_repeated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Failure {
    code: i32,
    output: Output,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DoneRun {
    run: Run,
    token: u64,
    at_ms: u64,
    output: Output,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Output {
    #[serde(with = "text")]
    result: Vec<u8>,
    #[serde(with = "text")]
    errors: Vec<u8>,
}

/// The schedule of a run, with the run's scheduled time and its neighbours.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Calendar {
    expression: String,
    zone: String,
    previous_ms: u64,
    at_ms: u64,
    next_ms: u64,
    after_next_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start_delay_ms: Option<u64>,
}

/// One attempt. Its outcome is unknown if it has neither a completion time nor an exit code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct PastRun {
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
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_marked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_ms: Option<u64>,
}

impl TryFrom<Json> for Record {
    type Error = &'static str;

    fn try_from(json: Json) -> Result<Self, Self::Error> {
        let Json {
            done,
            open,
            history,
            known_since_ms,
            lasts,
            caught_up_ms,
            backlog,
            earlier_failure,
            registration,
            no_ttl,
        } = json;
        let of_open = open.iter().filter_map(|it| Some((*it.attempts.last()?, &it.place)));
        let entries = of_open.chain(history.iter().map(|it| (it.token, &it.place)));
        let entries = entries.filter(|(_, names)| !names.is_empty());
        let entries = entries.map(|(token, names)| (Token(token), names.clone())).collect();
        let runs = registration.iter().chain(done.iter().map(|it| &it.run));
        let runs = runs.chain(open.iter().map(|it| &it.run));
        let calendar = runs.rev().find_map(|run| run.calendar.as_ref());
        let known_since_ms = known_since_ms.or_else(|| Some(calendar?.at_ms.saturating_add(1)));
        let tracking = known_since_ms.map(|ms| Tracking {
            known_since: Stamp(ms),
            caught_up: Stamp(caught_up_ms.unwrap_or(0)),
            start_delay_ms: calendar.and_then(|it| it.start_delay_ms).unwrap_or(0),
            registration: registration.clone().map(jobs::Run::from).and_then(|mut run| {
                let calendar = run.calendar.take()?;
                Some((run, calendar))
            }),
        });
        let state = jobs::Record {
            done: done.map(|done| jobs::DoneRun {
                run: done.run.into(),
                token: Token(done.token),
                at: Stamp(done.at_ms),
                // The backend removes the record itself, so the wall clock serves only for display.
                at_ms: done.at_ms,
                output: Some(done.output.into()),
            }),
            open: open.into_iter().map(Into::into).collect(),
            history: history.into_iter().map(Into::into).collect(),
            tracking,
            repairs: backlog.map(|backlog| jobs::Repairs {
                backlog,
                failure: earlier_failure.map(|(at_ms, it)| (Stamp(at_ms), it.into())),
            }),
            pauses: jobs::Pauses::default(),
        };

        if state.current().is_none() {
            return Err("it has no run and no schedule");
        }
        let is_valid = |run: &jobs::Run| run.calendar.as_ref().is_none_or(|it| it.is_valid());
        // The order of the attempts is not checked, because a copied record meets lower tokens.
        let has_attempts = state.open.iter().all(|open| !open.attempts.is_empty());
        let lacks_original = state.open.first().is_some_and(|open| open.is_repeated);
        if !has_attempts || lacks_original || !state.runs().all(is_valid) {
            return Err("its runs are inconsistent");
        }
        Ok(Self { state, entries, lasts, no_ttl })
    }
}

impl From<Record> for Json {
    fn from(Record { state, entries, lasts, no_ttl }: Record) -> Self {
        let jobs::Record { done, open, history, tracking, repairs, pauses: _ } = state;
        let (backlog, failure) = repairs.map(|it| (it.backlog, it.failure)).unzip();
        let start_delay_ms = tracking.as_ref().map(|it| it.start_delay_ms).filter(|ms| *ms > 0);
        let place = |token: Option<&Token>| {
            token.and_then(|token| entries.get(token)).cloned().unwrap_or_default()
        };
        let open = open.into_iter().map(|open| OpenRun {
            run: Run::of(open.run, start_delay_ms),
            place: place(open.attempts.last()),
            attempts: open.attempts.iter().map(|token| token.0).collect(),
            failure: open.failure.map(Into::into),
            is_repeated: open.is_repeated,
        });
        let history = history.into_iter().map(|run| {
            let may_run = run.is_extra && run.outcome == RunOutcome::Unknown;
            PastRun { place: place(may_run.then_some(&run.token)), ..run.into() }
        });
        Self {
            done: done.map(|done| DoneRun {
                run: Run::of(done.run, start_delay_ms),
                token: done.token.0,
                at_ms: done.at.0,
                output: done.output.map(Into::into).unwrap_or_default(),
            }),
            open: open.collect(),
            history: history.collect(),
            caught_up_ms: tracking.as_ref().map(|it| it.caught_up.0).filter(|ms| *ms > 0),
            backlog,
            earlier_failure: failure.flatten().map(|(at, it)| (at.0, it.into())),
            known_since_ms: tracking.as_ref().map(|tracking| tracking.known_since.0),
            registration: tracking.and_then(|it| it.registration).map(|(run, calendar)| {
                Run::of(jobs::Run { calendar: Some(calendar), ..run }, start_delay_ms)
            }),
            lasts,
            no_ttl,
        }
    }
}

impl Run {
    fn of(run: jobs::Run, start_delay_ms: Option<u64>) -> Self {
        Self {
            asked_ms: run.asked.0,
            every_ms: run.every_ms,
            keep_ms: run.keep_ms,
            input: run.input.into(),
            host: run.host.into(),
            pid: run.pid,
            begun_ms: run.begun.0,
            calendar: run.calendar.map(|it| Calendar {
                expression: it.expression.to_string(),
                zone: it.zone.to_string(),
                previous_ms: it.times.previous.0,
                at_ms: it.times.at.0,
                next_ms: it.times.next.0,
                after_next_ms: it.times.after_next.0,
                start_delay_ms,
            }),
        }
    }
}

impl From<Run> for jobs::Run {
    fn from(run: Run) -> Self {
        let calendar = run.calendar.map(|it| jobs::Calendar {
            expression: it.expression.into(),
            zone: it.zone.into(),
            times: ScheduledTimes {
                previous: Stamp(it.previous_ms),
                at: Stamp(it.at_ms),
                next: Stamp(it.next_ms),
                after_next: Stamp(it.after_next_ms),
            },
        });
        Self {
            asked: Stamp(run.asked_ms),
            every_ms: run.every_ms,
            keep_ms: run.keep_ms,
            input: run.input.into(),
            host: run.host.into(),
            pid: run.pid,
            begun: Stamp(run.begun_ms),
            calendar: calendar.map(Arc::new),
        }
    }
}

impl From<OpenRun> for jobs::OpenRun {
    fn from(open: OpenRun) -> Self {
        Self {
            run: open.run.into(),
            attempts: open.attempts.into_iter().map(Token).collect(),
            failure: open.failure.map(Into::into),
            is_repeated: open.is_repeated,
        }
    }
}

impl From<PastRun> for jobs::PastRun {
    fn from(run: PastRun) -> Self {
        let outcome = match (run.done_ms, run.failed) {
            (Some(at_ms), Some(code)) if run.is_marked => {
                RunOutcome::MarkedFailure(code, Stamp(at_ms))
            }
            (Some(at_ms), _) if run.is_marked => RunOutcome::Marked(Stamp(at_ms)),
            (Some(at_ms), _) => RunOutcome::Done(Stamp(at_ms)),
            (None, Some(code)) => run
                .failed_ms
                .map_or(RunOutcome::Failed(code), |ms| RunOutcome::FailedAt(code, Stamp(ms))),
            (None, None) => RunOutcome::Unknown,
        };
        Self {
            token: Token(run.token),
            scheduled: run.scheduled_ms.map(Stamp),
            begun: Stamp(run.begun_ms),
            host: run.host.into(),
            outcome,
            is_extra: run.is_extra,
        }
    }
}

impl From<jobs::PastRun> for PastRun {
    fn from(run: jobs::PastRun) -> Self {
        let (done_ms, failed) = match run.outcome {
            RunOutcome::Done(at) | RunOutcome::Marked(at) => (Some(at.0), None),
            RunOutcome::Failed(code) | RunOutcome::FailedAt(code, _) => (None, Some(code)),
            RunOutcome::MarkedFailure(code, at) => (Some(at.0), Some(code)),
            RunOutcome::Unknown | RunOutcome::Running => (None, None),
        };
        Self {
            token: run.token.0,
            scheduled_ms: run.scheduled.map(|at| at.0),
            begun_ms: run.begun.0,
            done_ms,
            host: run.host.into(),
            failed,
            is_extra: run.is_extra,
            place: Vec::new(),
            failed_ms: if let RunOutcome::FailedAt(_, at) = run.outcome {
                Some(at.0)
            } else {
                None
            },
            is_marked: run.outcome.marked_at().is_some(),
        }
    }
}

impl From<Failure> for jobs::Failure {
    fn from(Failure { code, output }: Failure) -> Self {
        Self { code, output: output.into() }
    }
}

impl From<jobs::Failure> for Failure {
    fn from(jobs::Failure { code, output }: jobs::Failure) -> Self {
        Self { code, output: output.into() }
    }
}

impl From<Output> for jobs::StoredOutput {
    fn from(Output { result, errors }: Output) -> Self {
        Self { result: result.into(), errors: errors.into() }
    }
}

impl From<jobs::StoredOutput> for Output {
    fn from(jobs::StoredOutput { result, errors }: jobs::StoredOutput) -> Self {
        Self { result: result.into(), errors: errors.into() }
    }
}

/// Serializes bytes as a string with one character per byte. This keeps command output readable for
/// a person who inspects the record on the backend.
mod text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&bytes.iter().map(|byte| char::from(*byte)).collect::<String>())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(from)?;
        let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
        bytes.map_err(D::Error::custom)
    }
}
