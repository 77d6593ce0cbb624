//! Applies the commands that the `core` tests lack, so that `add-transitions.sh` records them too.

use std::sync::Arc;

use lockkeeper_core::{
    Again, Begin, Calendar, Command, End, FeatureLevel, KeyServer, Mode, Number, Output, OwnerRef,
    Request, Revocation, RunKind, Schedule, ScheduleCheck, ScheduledTimes, Secret, SessionId,
    Stamp, StateMachine,
};

const DAY_MS: u64 = 86_400_000;
const SESSION: SessionId = SessionId(1);
const SECRET: Secret = Secret([1; 16]);

struct Script {
    state: StateMachine,
    now: Stamp,
    requests: u64,
}

impl Script {
    fn new() -> Self {
        let mut script = Self { state: StateMachine::default(), now: Stamp(1), requests: 0 };
        script.apply(Command::RaiseFeatureLevel { to: FeatureLevel::SUPPORTED });
        let owner = OwnerRef::default();
        script.apply(Command::OpenSession {
            session: SESSION,
            secret: SECRET,
            ttl_ms: 5000,
            owner,
        });
        script
    }

    fn apply(&mut self, command: Command<'_>) {
        self.state.apply(self.now, &command, &mut Vec::new());
    }

    fn request(&mut self, request: Request<'_>) -> Number {
        self.requests += 1;
        let number = Number(self.requests);
        self.apply(Command::Request { session: SESSION, number, floor: number, request });
        number
    }

    fn run(&mut self, day: u64, kind: RunKind, again: Again, end: End<'_>) {
        self.now = Stamp(day * DAY_MS + 1000);
        let mode = Mode::Exclusive;
        let acquire = self.request(Request::Acquire { lock: "job", mode, wait: true, purpose: "" });
        let schedule = Schedule { asked: self.now, now: self.now, every_ms: 0 };
        let begin = Begin { input: b"input", schedule, keep_ms: 0, again };
        self.request(Request::BeginRun { acquire, begin, kind });
        self.request(Request::EndOnce { acquire, end });
        self.request(Request::Release { acquire });
    }
}

fn daily(day: u64, zone: &str, check: ScheduleCheck) -> RunKind {
    let [previous, at, next, after_next] = [0, 1, 2, 3].map(|n| Stamp((day + n - 1) * DAY_MS));
    let times = ScheduledTimes { previous, at, next, after_next };
    let calendar = Calendar { expression: "0 0 * * *".into(), zone: zone.into(), times };
    RunKind::Scheduled(Arc::new(calendar), check)
}

#[test]
fn scheduled_and_extra_runs() {
    let output = Output { result: b"result", errors: b"errors" };
    for end in [End::Done(output), End::Failed { code: 3, output }, End::Undone] {
        for again in [Again::Ask, Again::Repeat, Again::Settled] {
            // The recorder keeps the first commands of each thread.
            std::thread::spawn(move || run_for_days(again, end)).join().unwrap();
        }
    }
}

fn run_for_days(again: Again, end: End<'_>) {
    let mut script = Script::new();
    for (day, scheduled) in [(10, 10), (10, 10), (11, 11), (11, 10)] {
        script.run(day, daily(scheduled, "UTC", ScheduleCheck::Same), again, end);
    }
    script.run(11, RunKind::Extra, again, end);
    for check in [ScheduleCheck::Same, ScheduleCheck::Equivalent, ScheduleCheck::Replace] {
        script.run(12, daily(12, "Africa/Accra", check), again, end);
    }
    for days in [1, 3, 20] {
        script.apply(Command::PassTime { passed_ms: days * DAY_MS });
    }
}

#[test]
fn server_and_operator_commands() {
    let mut script = Script::new();
    let profile = KeyServer { name: "one".into(), client_urls: vec!["http://one:2379".into()] };
    script.apply(Command::SetKeyServer { server: 1, profile: Some(profile) });
    let alarm = Command::SetKeyAlarm { server: 1, is_on: true };
    let mut command = Vec::new();
    alarm.encode(&mut command);
    script.apply(Command::AsKeyUser { user: "root", changed: 0, command: &command });
    script.apply(alarm);
    script.apply(Command::GrantPending);
    let revocation = Revocation::Session { session: SESSION, now: false };
    script.apply(Command::Revoke { revocation, reason: "retired" });
}
