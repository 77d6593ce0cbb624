//! Applies each call to a server's state machine and to an external backend's record, and checks
//! that both respond alike.

use std::sync::Arc;

use lockkeeper_core as core;
use lockkeeper_core::{Command, Number, Refusal, Reply, Request, SessionId, Stamp, StateMachine};
use lockkeeper_types::schedule::times_around;

use super::super::*;
use crate::Schedule;

const KEY: &str = "job";

/// One call of `once`.
#[derive(Clone, Copy, Default)]
pub(super) struct Call<'a> {
    pub(super) schedule: Option<&'a Schedule>,
    pub(super) every_ms: u64,
    /// When the call started, and how long it then waited.
    pub(super) started_ms: u64,
    pub(super) waited_ms: u64,
    /// How far the leader's clock is ahead of the caller's.
    pub(super) skew_ms: i64,
    pub(super) again: bool,
    pub(super) force: bool,
    pub(super) check: ScheduleCheck,
    pub(super) ending: Ending,
}

/// How a command ends if it runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Ending {
    #[default]
    Succeeds,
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
    /// Whether to leave out the external backend, which has no leader's clock and no restores.
    pub(super) is_server_only: bool,
    sessions: u64,
    now: Stamp,
}

impl Stores {
    pub(super) fn new() -> Self {
        let (state, record) = (StateMachine::default(), Record::default());
        let mut stores = Self { state, record, is_server_only: false, sessions: 0, now: Stamp(0) };
        stores.apply(&Command::FoundCluster { cluster: core::ClusterId(1) });
        stores.apply(&Command::RaiseFeatureLevel { to: core::FeatureLevel::SCHEDULES });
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
        self.now = Stamp(now_ms.saturating_add_signed(call.skew_ms));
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
            again: if call.again { Again::Repeat } else { Again::Ask }.into(),
            schedule: call
                .schedule
                .map(|schedule| times_around(schedule, call.started_ms).unwrap()),
            schedule_check: call.check.into(),
            extra: call.force,
            ..native::BeginOnce::default()
        };
        let response = self.call_server(&begin, call.ending);
        self.request(4, Request::Release { acquire: Number(1) });
        self.apply(&Command::EndSession { session, reason: core::EndReason::Closed });
        if !self.is_server_only {
            let worker = Worker { token, entry_names: &[], host: "", pid: 0, now_ms };
            assert_eq!(self.call_backend(&begin, &worker, call.ending), response);
            self.compare(now_ms);
        }
        response
    }

    fn call_server(&mut self, begin: &native::BeginOnce, ending: Ending) -> Response {
        let ran = match self.request(2, core_request(begin)) {
            Reply::Begun(core::Begun::Now { interrupted }) => ran(interrupted.len()),
            Reply::Begun(core::Begun::Done) => return Response::Replayed,
            Reply::Begun(core::Begun::Interrupted { .. }) => return Response::Interrupted,
            Reply::Refused(Refusal::OtherSchedule) => {
                return Response::Rejected(Code::OtherSchedule);
            }
            Reply::Refused(Refusal::Superseded) => return Response::Rejected(Code::Superseded),
            Reply::Refused(Refusal::ClocksDiffer { .. }) => {
                return Response::Rejected(Code::ClocksDiffer);
            }
            other => panic!("{other:?}"),
        };
        let output = core::Output::default();
        let end = match ending {
            Ending::Succeeds => core::End::Done(output),
            Ending::Fails => core::End::Failed { code: 1, output },
            Ending::DoesNotStart => core::End::Undone,
            Ending::Crashes => return ran,
        };
        let reply = self.request(3, Request::EndOnce { acquire: Number(1), end });
        assert!(reply == Reply::Done || begin.extra && self.state.once(KEY).is_none(), "{reply:?}");
        ran
    }

    fn call_backend(
        &mut self,
        begin: &native::BeginOnce,
        worker: &Worker<'_>,
        ending: Ending,
    ) -> Response {
        let begun = match self.record.clone().begin(begin, worker) {
            Ok(verdict) => self.store(verdict),
            Err((code, _)) => return Response::Rejected(code),
        };
        let end = match (begun.state(), ending) {
            (begun::State::Done, _) => return Response::Replayed,
            (begun::State::Interrupted, _) => return Response::Interrupted,
            (_, Ending::Succeeds) => Some(End::Done(native::Output::default())),
            (_, Ending::Fails) => Some(End::Failed(native::Failed { code: 1, output: None })),
            (_, Ending::DoesNotStart) => Some(End::Undone(true)),
            (_, Ending::Crashes) => None,
        };
        if let Some(end) = end.filter(|_| !self.record.is_empty()) {
            self.store(self.record.clone().end(&end, worker, false).unwrap());
        }
        ran(begun.attempts.len())
    }

    fn store<T>(&mut self, verdict: Verdict<T>) -> T {
        match verdict {
            Verdict::Unchanged(response) => response,
            Verdict::Write(record, response) => {
                let stored = (!record.is_empty()).then(|| serde_json::to_vec(&record).unwrap());
                self.record =
                    stored.map(|it| serde_json::from_slice(&it).unwrap()).unwrap_or_default();
                response
            }
        }
    }

    fn compare(&self, now_ms: u64) {
        let (server, backend) = (self.state.once(KEY), self.record.view(KEY, false, now_ms));
        let server =
            server.map(|it| (it.asked.0, it.every_ms, it.calendar.map(|it| it.times.at.0)));
        let at = |view: &native::Once| view.schedule.as_ref().map(|it| it.at_stamp_ms);
        assert_eq!(server, backend.as_ref().map(|it| (it.asked_stamp_ms, it.every_ms, at(it))));
        let history = backend.map(|view| view.history).unwrap_or_default();
        let scheduled = self.state.once_history(KEY).into_iter().map(|run| run.scheduled);
        let scheduled: Vec<_> = scheduled.map(|time| time.unwrap_or_default().0).collect();
        assert_eq!(scheduled, history.iter().map(|it| it.scheduled_stamp_ms).collect::<Vec<_>>());
        let history: Vec<_> = history.iter().map(|it| (it.token, it.extra, it.failed)).collect();
        let past = |run: core::PastRun| {
            (run.token.0, run.is_extra, (run.outcome == core::RunOutcome::Failed(1)).then_some(1))
        };
        assert_eq!(self.state.once_history(KEY).into_iter().map(past).collect::<Vec<_>>(), history);
    }

    pub(super) fn forget(&mut self) {
        if let Some(token) = self.record.token() {
            let forget = Command::ForgetOnce { name: KEY, if_token: core::Token(token) };
            assert_eq!(self.apply(&forget), Reply::Done);
            self.record = Record::default();
        }
    }

    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        let is_overdue = self.state.once_counts(Stamp(now_ms)).overdue == 1;
        assert_eq!(self.record.view(KEY, false, now_ms).unwrap().is_overdue, is_overdue);
        is_overdue
    }

    /// Replaces the server's state with its snapshot.
    pub(super) fn restart(&mut self) {
        let mut snapshot = Vec::new();
        self.state.write_snapshot(&mut snapshot).unwrap();
        let read = StateMachine::read_snapshot(&mut &snapshot[..]).unwrap();
        assert_eq!(read.once(KEY), self.state.once(KEY));
        assert_eq!(read.once_history(KEY), self.state.once_history(KEY));
        assert_eq!(read.once_counts(self.now), self.state.once_counts(self.now));
        self.state = read;
    }
}

fn ran(interrupted: usize) -> Response {
    if interrupted == 0 { Response::Ran } else { Response::RanAfterInterruption }
}

fn core_request(begin: &native::BeginOnce) -> Request<'static> {
    let scheduled = begin.schedule.as_ref().map(|it| {
        let times = core::ScheduledTimes {
            previous: Stamp(it.previous_stamp_ms),
            at: Stamp(it.at_stamp_ms),
            next: Stamp(it.next_stamp_ms),
            after_next: Stamp(it.after_next_stamp_ms),
        };
        let (expression, zone) = (it.expression.as_str().into(), it.zone.as_str().into());
        let check = match begin.schedule_check() {
            ScheduleCheck::Same => core::ScheduleCheck::Same,
            ScheduleCheck::Equivalent => core::ScheduleCheck::Equivalent,
            ScheduleCheck::Replace => core::ScheduleCheck::Replace,
        };
        core::RunKind::Scheduled(Arc::new(core::Calendar { expression, zone, times }), check)
    });
    let kind = if begin.extra { Some(core::RunKind::Extra) } else { scheduled };
    let (asked, now) = (Stamp(begin.asked_stamp_ms), Stamp(begin.now_stamp_ms));
    let schedule = core::Schedule { asked, now, every_ms: begin.every_ms };
    let again = if begin.again() == Again::Ask { core::Again::Ask } else { core::Again::Repeat };
    let (acquire, begin) = (Number(1), core::Begin { input: b"", schedule, keep_ms: 0, again });
    match kind {
        Some(kind) => Request::BeginRun { acquire, begin, kind },
        None => Request::BeginOnce { acquire, begin },
    }
}
