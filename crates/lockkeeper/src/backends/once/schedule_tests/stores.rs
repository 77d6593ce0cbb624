//! Applies each call to a server's state machine and to an external backend's record, and checks
//! that both respond alike.

use std::ops::Range;

use lockkeeper_core as core;
use lockkeeper_core::{Command, Number, Refusal, Reply, Request, SessionId, Stamp, StateMachine};
use lockkeeper_types::once::conversions;
use lockkeeper_types::schedule::{last_times, times_around};
use lockkeeper_wire::native::begin_once::{Again, ScheduleCheck};
use lockkeeper_wire::native::end_once::End;
use lockkeeper_wire::native::mark::Runs;
use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::{self, begun, refused::Code};

use super::super::{Record, Verdict, Worker};
use crate::Schedule;

const KEY: &str = "job";

fn marked_output() -> native::Output {
    native::Output { result: b"marked"[..].into(), ..Default::default() }
}

/// One call of `once`.
#[derive(Clone, Copy, Default)]
pub(super) struct Call<'a> {
    pub(super) schedule: Option<&'a Schedule>,
    pub(super) every_ms: u64,
    pub(super) keep_ms: u64,
    pub(super) input: &'a [u8],
    /// When the call started, and how long it then waited.
    pub(super) started_ms: u64,
    pub(super) waited_ms: u64,
    /// How far the leader's clock is ahead of the caller's.
    pub(super) skew_ms: i64,
    pub(super) again: bool,
    pub(super) force: bool,
    /// Whether the call catches up the time at `started_ms`.
    pub(super) catches_up: bool,
    /// Whether the call only stores its schedule.
    pub(super) registers: bool,
    pub(super) check: ScheduleCheck,
    pub(super) ending: Ending,
}

/// How a command ends if it runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Ending {
    #[default]
    Succeeds,
    IsMarked,
    Fails,
    Crashes,
    DoesNotStart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Ran,
    RanAfterInterruption,
    Replayed,
    Interrupted,
    Rejected(Code),
}

pub(super) struct Stores {
    pub(super) state: StateMachine,
    pub(super) record: Record,
    /// The pauses that the backend stores apart from the record.
    pauses: Option<Vec<u8>>,
    /// Whether to leave out the external backend, which has no leader's clock and no restores.
    pub(super) is_server_only: bool,
    /// Whether the leader's clock has differed from a caller's, or has been set back.
    have_clocks_differed: bool,
    sessions: u64,
    now: Stamp,
}

impl Stores {
    pub(super) fn new() -> Self {
        let (state, record) = (StateMachine::default(), Record::default());
        let mut stores = Self {
            state,
            record,
            pauses: None,
            is_server_only: false,
            have_clocks_differed: false,
            sessions: 0,
            now: Stamp(0),
        };
        stores.apply(&Command::FoundCluster { cluster: core::ClusterId(1) });
        stores.apply(&Command::RaiseFeatureLevel { to: core::FeatureLevel::SUPPORTED });
        stores
    }

    pub(super) fn apply(&mut self, command: &Command<'_>) -> Reply {
        self.state.apply(self.now, command, &mut Vec::new())
    }

    fn request(&mut self, number: u64, request: Request<'_>) -> Reply {
        let (session, number) = (SessionId(self.sessions), Number(number));
        self.apply(&Command::Request { session, number, floor: Number(1), request })
    }

    pub(super) fn call(&mut self, call: Call<'_>) -> Response {
        let now_ms = call.started_ms + call.waited_ms;
        self.have_clocks_differed |= now_ms < self.now.0;
        self.now = Stamp(now_ms.saturating_add_signed(call.skew_ms));
        self.have_clocks_differed |= call.skew_ms != 0;
        self.sessions += 1;
        let (session, secret) = (SessionId(self.sessions), core::Secret([1; 16]));
        let owner = core::OwnerRef::default();
        self.apply(&Command::OpenSession { session, secret, ttl_ms: 10_000, owner });
        let mode = core::Mode::Exclusive;
        self.request(1, Request::Acquire { lock: KEY, mode, wait: false, purpose: "" });
        let token = self.state.token(session, Number(1)).unwrap().0;
        let begin = native::BeginOnce {
            asked_stamp_ms: call.started_ms,
            now_stamp_ms: now_ms,
            every_ms: call.every_ms,
            // A backend needs the retention of a one-time key.
            keep_ms: if call.schedule.is_none() { call.keep_ms.max(1) } else { call.keep_ms },
            input: call.input.to_vec(),
            again: if call.again { Again::Repeat } else { Again::Ask }.into(),
            schedule: call
                .schedule
                .map(|schedule| times_around(schedule, call.started_ms).unwrap()),
            schedule_check: call.check.into(),
            extra: call.force,
            ..native::BeginOnce::default()
        };
        let worker = Worker { token, entry_names: &[], host: "", pid: 0, now_ms };
        let response = self.begin_on_server(&begin, &call);
        if !self.is_server_only {
            assert_eq!(self.begin_on_backend(&begin, &call, &worker), response);
        }
        self.compare(true, now_ms);
        let has_run = matches!(response, Response::Ran | Response::RanAfterInterruption);
        // An extra run of a key without a record is not recorded.
        if let Some(end) =
            call.ending.request().filter(|_| has_run && self.state.once(KEY).is_some())
        {
            self.end(&end, &worker);
        }
        self.request(4, Request::Release { acquire: Number(1) });
        self.apply(&Command::EndSession { session, reason: core::EndReason::Closed });
        self.compare(false, now_ms);
        response
    }

    fn begin_on_server(&mut self, request: &native::BeginOnce, call: &Call<'_>) -> Response {
        let (acquire, begin) = (Number(1), conversions::parameters(request));
        let kind = match request.schedule.as_ref().filter(|_| call.catches_up) {
            _ if call.registers => conversions::registration(request),
            Some(it) => {
                Some(core::RunKind::CatchUp(conversions::calendar(it), conversions::check(request)))
            }
            None => conversions::run_kind(request),
        };
        let request = match kind {
            Some(kind) => Request::BeginRun { acquire, begin, kind },
            None => Request::BeginOnce { acquire, begin },
        };
        Response::Rejected(match self.request(2, request) {
            Reply::Begun(begun) => return Response::of(&conversions::begun(&begun)),
            Reply::Refused(Refusal::OtherInput) => Code::OtherInput,
            Reply::Refused(Refusal::OtherSchedule) => Code::OtherSchedule,
            Reply::Refused(Refusal::Superseded) => Code::Superseded,
            Reply::Refused(Refusal::ClocksDiffer { .. }) => Code::ClocksDiffer,
            Reply::Refused(Refusal::TimeCompleted | Refusal::TimeObscured) => Code::NotMissed,
            Reply::Refused(Refusal::Paused { .. }) => Code::Paused,
            Reply::Refused(Refusal::BadSchedule) => Code::BadRequest,
            other => panic!("{other:?}"),
        })
    }

    fn begin_on_backend(
        &mut self,
        request: &native::BeginOnce,
        call: &Call<'_>,
        worker: &Worker<'_>,
    ) -> Response {
        let entry_names = &[format!("entry-{}", worker.token)];
        let begin = match call {
            Call { registers: true, .. } => Record::set_schedule,
            Call { catches_up: true, .. } => Record::catch_up,
            Call { .. } => Record::begin,
        };
        match begin(self.joined(), request, &Worker { entry_names, ..*worker }) {
            Ok(verdict) => Response::of(&self.store(verdict)),
            Err((code, _)) => Response::Rejected(code),
        }
    }

    fn end(&mut self, request: &native::EndOnce, worker: &Worker<'_>) {
        let end = conversions::end(request).unwrap();
        assert_eq!(self.request(3, Request::EndOnce { acquire: Number(1), end }), Reply::Done);
        if !self.is_server_only {
            self.store(self.record.clone().end(request, worker, false).unwrap());
        }
    }

    fn joined(&self) -> Record {
        self.record.clone().with_pauses(self.pauses.as_deref()).unwrap()
    }

    fn store<T>(&mut self, verdict: Verdict<T>) -> T {
        match verdict {
            Verdict::Unchanged(response) => response,
            Verdict::Write(record, response) => {
                let stored = (!record.is_empty()).then(|| serde_json::to_vec(&record).unwrap());
                self.record =
                    stored.map(|it| serde_json::from_slice(&it).unwrap()).unwrap_or_default();
                self.pauses.take_if(|_| !self.record.is_recurring());
                response
            }
        }
    }

    /// Compares the whole views. `is_held` tells whether the latest call still holds the lock.
    fn compare(&self, is_held: bool, now_ms: u64) {
        if self.is_server_only {
            return;
        }
        let server = self.state.once(KEY).map(|view| {
            let job = conversions::once(view, Stamp(now_ms));
            conversions::with_history(job, self.state.once_past(KEY), true)
        });
        let holder = self.state.token(SessionId(self.sessions), Number(1)).filter(|_| is_held);
        let entry = holder.map(|token| [format!("entry-{token}")]);
        let has_entry = entry.is_some_and(|it| self.record.entry_names() == Some(&it[..]));
        let backend = self.joined().view(KEY, has_entry, now_ms);
        let is_exact = !self.have_clocks_differed;
        // Each store measures the age of a record on its own clock.
        let comparable = |job| {
            let job = native::Once { kept_ms: 0, ..job };
            if is_exact { job } else { without_store_times(job) }
        };
        assert_eq!(server.map(comparable), backend.map(comparable));
    }

    pub(super) fn forget(&mut self) {
        if let Some(token) = self.record.token() {
            let forget = Command::ForgetOnce { name: KEY, if_token: core::Token(token) };
            assert_eq!(self.apply(&forget), Reply::Done);
            self.store(Verdict::Write(Record::default(), ()));
        }
    }

    /// Resolves the latest attempt as an operator, whether or not it is interrupted.
    pub(super) fn resolve(&mut self, is_completed: bool) {
        let Some(token) = self.record.token() else { return };
        let resolution = match is_completed {
            true => Resolution::Completed(marked_output()),
            false => Resolution::Forgotten(true),
        };
        self.resolve_on_both(token, resolution);
    }

    /// Marks the time of `schedule` at `stamp_ms`, or all times up to it, or replaces a result.
    /// Returns whether the stores have accepted that.
    pub(super) fn mark(&mut self, runs: Runs, schedule: &Schedule, stamp_ms: u64) -> bool {
        let mark = native::Mark {
            runs: runs.into(),
            output: Some(marked_output()),
            time: Some(times_around(schedule, stamp_ms).unwrap()),
            until_stamp_ms: stamp_ms,
        };
        self.resolve_on_both(self.record.token().unwrap_or(0), Resolution::Marked(mark))
    }

    /// Pauses the job for a period, or resumes it. Returns whether the stores have accepted that.
    pub(super) fn pause(&mut self, schedule: &Schedule, period_ms: Option<Range<u64>>) -> bool {
        let end_ms = period_ms.as_ref().map_or(self.now.0, |period| period.end);
        let last = last_times(schedule, (0, end_ms - 1), 1).pop();
        let last = last.map(|at_ms| times_around(schedule, at_ms).unwrap());
        let resolution = match period_ms {
            Some(period) => Resolution::Paused(native::Pause {
                from_stamp_ms: period.start,
                until_stamp_ms: period.end,
                reason: "freeze".to_owned(),
                previous: times_around(schedule, period.start.saturating_sub(60_000)).ok(),
                last,
            }),
            None => Resolution::Resumed(native::Resume { last }),
        };
        let request = native::ResolveOnce { resolution: Some(resolution), ..Default::default() };
        let change = conversions::pause_change(&request).unwrap();

        let (if_token, resolution) = (core::Token(0), core::Resolution::Pauses(change));
        let reply = self.apply(&Command::ResolveOnce { name: KEY, if_token, resolution });
        let changed = self.record.change_pauses(self.pauses.as_deref(), change, self.now.0);

        assert_eq!(reply == Reply::Done, changed.map(|pauses| self.pauses = pauses).is_ok());
        self.compare(false, self.now.0);
        reply == Reply::Done
    }

    fn resolve_on_both(&mut self, if_token: u64, resolution: Resolution) -> bool {
        let request =
            native::ResolveOnce { name: KEY.to_owned(), if_token, resolution: Some(resolution) };
        let resolution = conversions::mark(&request)
            .map_or(core::Resolution::Forgotten, |(mark, it)| core::Resolution::Marked(mark, it));

        let if_token = core::Token(if_token);
        let reply = self.apply(&Command::ResolveOnce { name: KEY, if_token, resolution });
        let verdict = self.joined().resolve(&request, self.state.revision().0, self.now.0);

        assert_eq!(reply == Reply::Done, verdict.map(|it| self.store(it)).is_ok());
        self.compare(false, self.now.0);
        reply == Reply::Done
    }

    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        let is_overdue = self.state.once(KEY).unwrap().is_overdue(Stamp(now_ms));
        assert_eq!(self.joined().view(KEY, false, now_ms).unwrap().is_overdue, is_overdue);
        is_overdue
    }

    /// Replaces the server's state with its snapshot.
    pub(super) fn restart(&mut self) {
        let mut snapshot = Vec::new();
        self.state.write_snapshot(&mut snapshot).unwrap();
        let read = StateMachine::read_snapshot(&mut &snapshot[..]).unwrap();
        assert_eq!(read.once(KEY), self.state.once(KEY));
        assert_eq!(read.once_past(KEY), self.state.once_past(KEY));
        assert_eq!(read.once_counts(), self.state.once_counts());
        self.state = read;
    }
}

impl Response {
    fn of(begun: &native::Begun) -> Self {
        match begun.state() {
            begun::State::Done => Self::Replayed,
            begun::State::Interrupted => Self::Interrupted,
            _ if begun.attempts.is_empty() => Self::Ran,
            _ => Self::RanAfterInterruption,
        }
    }
}

impl Ending {
    fn request(self) -> Option<native::EndOnce> {
        let output = native::Output { result: b"result \xff".to_vec(), errors: b"errors".to_vec() };
        let end = match self {
            Self::Succeeds | Self::IsMarked => End::Done(output),
            Self::Fails => End::Failed(native::Failed { code: 1, output: Some(output) }),
            Self::DoesNotStart => End::Undone(true),
            Self::Crashes => return None,
        };
        let marked = self == Self::IsMarked;
        Some(native::EndOnce { end: Some(end), marked, ..native::EndOnce::default() })
    }
}

/// Clears what depends on a store's own clocks. A server stamps runs with the leader's time, and
/// drops their output earlier than their record.
fn without_store_times(job: native::Once) -> native::Once {
    let clear = |run| native::PastRun { begun_stamp_ms: 0, done_stamp_ms: 0, ..run };
    let history = job.history.into_iter().map(clear).collect();
    let (output, output_bytes) = (None, 0);
    native::Once { begun_stamp_ms: 0, done_stamp_ms: 0, history, output, output_bytes, ..job }
}
