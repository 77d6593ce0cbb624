//! Applies the commands that the `core` tests lack, so that `add-transitions.sh` records them too.

use std::sync::Arc;

use lockkeeper_core::{
    Again, Begin, Calendar, ClusterId, Command, ConsulCommand, ConsulOp, ConsulSession, ConsulVerb,
    End, FeatureLevel, KeyServer, Mode, Number, ONCE_FOREVER_MS, Output, OwnerRef, Reply, Request,
    Resolution, Revocation, RunKind, Schedule, ScheduleCheck, ScheduledTimes, Secret, SessionId,
    Stamp, StateMachine, Token,
};

const DAY_MS: u64 = 86_400_000;
const SESSION: SessionId = SessionId(1);
const SECRET: Secret = Secret([1; 16]);

struct Script {
    state: StateMachine,
    now: Stamp,
    requests: u64,
    keep_ms: u64,
}

impl Script {
    fn new() -> Self {
        let state = StateMachine::default();
        let mut script = Self { state, now: Stamp(1), requests: 0, keep_ms: 0 };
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

    fn apply(&mut self, command: Command<'_>) -> Reply {
        self.state.apply(self.now, &command, &mut Vec::new())
    }

    fn request(&mut self, request: Request<'_>) -> (Number, Reply) {
        self.requests += 1;
        let number = Number(self.requests);
        (number, self.apply(Command::Request { session: SESSION, number, floor: number, request }))
    }

    /// Returns the fencing token of the job's lock.
    fn run(&mut self, day: u64, kind: RunKind, again: Again, end: End<'_>) -> Token {
        self.now = Stamp(day * DAY_MS + 1000);
        let mode = Mode::Exclusive;
        let request = Request::Acquire { lock: "job", mode, wait: true, purpose: "" };
        let (acquire, Reply::Granted { token }) = self.request(request) else { panic!("busy") };
        let schedule = Schedule { asked: self.now, now: self.now, every_ms: 0 };
        let begin = Begin { input: b"input", schedule, keep_ms: self.keep_ms, again };
        self.request(Request::BeginRun { acquire, begin, kind });
        self.request(Request::EndOnce { acquire, end });
        self.request(Request::Release { acquire });
        token
    }
}

fn daily(day: u64, zone: &str, check: ScheduleCheck) -> RunKind {
    RunKind::Scheduled(calendar(day, zone), check)
}

fn calendar(day: u64, zone: &str) -> Arc<Calendar> {
    let [previous, at, next, after_next] = [0, 1, 2, 3].map(|n| Stamp((day + n - 1) * DAY_MS));
    let times = ScheduledTimes { previous, at, next, after_next };
    Arc::new(Calendar { expression: "0 0 * * *".into(), zone: zone.into(), times })
}

#[test]
fn scheduled_and_extra_runs() {
    let output = Output { result: b"result", errors: b"errors" };
    let failed = End::Failed { code: 3, output };
    for end in [End::Done(output), End::Marked(output), failed, End::Undone] {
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

const OUTPUT: Output<'_> = Output { result: b"result", errors: b"errors" };
const FAILED: End<'_> = End::Failed { code: 3, output: OUTPUT };

#[test]
fn registered_delayed_and_caught_up_runs() {
    let mut script = Script::new();
    let (check, start_delay_ms) = (ScheduleCheck::Same, 60_000);
    let set = |calendar, check| RunKind::SetSchedule { calendar, check, start_delay_ms };
    script.run(10, set(calendar(10, "UTC"), check), Again::Ask, End::Undone);
    let delayed = RunKind::Delayed { calendar: calendar(13, "UTC"), check, start_delay_ms };
    script.run(13, delayed, Again::Ask, End::Done(OUTPUT));
    for day in [9, 11, 11] {
        script.run(13, RunKind::CatchUp(calendar(day, "UTC"), check), Again::Ask, FAILED);
    }
    for again in [Again::Repeat, Again::Ask] {
        script.run(13, RunKind::CatchUp(calendar(11, "UTC"), check), again, End::Done(OUTPUT));
    }
    let replace = set(calendar(13, "Africa/Accra"), ScheduleCheck::Replace);
    script.run(13, replace, Again::Ask, End::Undone);
}

#[test]
fn catch_up_runs_that_fill_the_history() {
    let (mut script, check) = (Script::new(), ScheduleCheck::Same);
    for day in [10, 40] {
        script.run(day, daily(day, "UTC", check), Again::Ask, End::Done(OUTPUT));
    }
    for day in 11..40 {
        let (kind, end) = match day {
            20 => (RunKind::Extra, FAILED),
            21 => (RunKind::CatchUp(calendar(day, "UTC"), check), End::Marked(OUTPUT)),
            _ => (RunKind::CatchUp(calendar(day, "UTC"), check), End::Done(OUTPUT)),
        };
        // The recorder keeps the first commands of each thread.
        std::thread::scope(|scope| drop(scope.spawn(|| script.run(40, kind, Again::Ask, end))));
    }
}

#[test]
fn runs_after_the_time_was_set_back() {
    let (mut script, check) = (Script::new(), ScheduleCheck::Same);
    script.run(20, daily(20, "UTC", check), Again::Ask, End::Done(OUTPUT));
    script.now = Stamp(10 * DAY_MS);
    script.apply(Command::RewindTime);
    for day in [10, 21] {
        script.run(day, daily(day, "UTC", check), Again::Ask, End::Done(OUTPUT));
    }
}

#[test]
fn replacing_a_monthly_schedule_with_a_daily_one() {
    let mut script = Script::new();
    let [previous, at, next, after_next] = [31, 59, 90, 120].map(|day| Stamp(day * DAY_MS));
    let times = ScheduledTimes { previous, at, next, after_next };
    let monthly = Arc::new(Calendar { expression: "0 0 1 * *".into(), zone: "UTC".into(), times });
    let (done, check) = (End::Done(OUTPUT), ScheduleCheck::Replace);
    script.run(59, RunKind::Scheduled(monthly, check), Again::Ask, done);
    script.apply(Command::PassTime { passed_ms: 20 * DAY_MS });
    let replace = RunKind::SetSchedule { calendar: calendar(79, "UTC"), check, start_delay_ms: 0 };
    script.run(79, replace, Again::Ask, done);
    script.apply(Command::PassTime { passed_ms: DAY_MS });
}

#[test]
fn resolutions_before_and_after_a_restore() {
    let mut script = Script::new();
    script.apply(Command::SetOnceLimit { bytes_max: 2 << 30 });
    let completed = Resolution::Completed(OUTPUT);
    for resolution in [Resolution::Forgotten, completed] {
        let token = script.run(10, daily(10, "UTC", ScheduleCheck::Same), Again::Ask, FAILED);
        for if_token in [Token(0), token, token] {
            script.apply(Command::ResolveOnce { name: "job", if_token, resolution });
        }
    }
    script.state = script.state.restored(ClusterId(9), None, script.now);
    script.apply(Command::ResolveOnce { name: "lost", if_token: Token(0), resolution: completed });
    script.apply(Command::TrustOnce);
}

#[test]
fn acknowledged_and_self_repaired_times() {
    let (mut script, check) = (Script::new(), ScheduleCheck::Same);
    for (day, end) in [(10, FAILED), (13, FAILED), (15, End::Done(OUTPUT))] {
        script.run(day, daily(day, "UTC", check), Again::Repeat, end);
    }
    for (name, day) in [("other", 11), ("job", 9), ("job", 11), ("job", 13), ("job", 99)] {
        let resolution = Resolution::Acknowledged(Stamp(day * DAY_MS));
        script.apply(Command::ResolveOnce { name, if_token: Token(0), resolution });
    }
    for (day, end) in [(18, FAILED), (20, End::Done(OUTPUT))] {
        let calendar = calendar(day, "UTC");
        let kind = RunKind::SelfRepairing { calendar, check, start_delay_ms: 0 };
        script.run(day, kind, Again::Repeat, end);
    }
    script.run(23, daily(23, "UTC", check), Again::Ask, End::Done(OUTPUT));
    script.run(23, RunKind::CatchUp(calendar(19, "UTC"), check), Again::Ask, FAILED);
}

#[test]
fn retention_of_a_scheduled_result() {
    for keep_ms in [0, 5 * DAY_MS, ONCE_FOREVER_MS] {
        let mut script = Script { keep_ms, ..Script::new() };
        script.run(10, daily(10, "UTC", ScheduleCheck::Same), Again::Ask, End::Done(OUTPUT));
        for days in [1, 3, 20, 4000] {
            script.apply(Command::PassTime { passed_ms: days * DAY_MS });
        }
    }
}

#[test]
fn consul_keys_that_differ_in_a_leading_slash() {
    let mut script = Script::new();
    for (number, key) in [(2, "a"), (3, "/a")] {
        let uuid = number << 64;
        let session = ConsulSession { uuid, ttl_ms: 10_000, ..ConsulSession::default() };
        script.apply(Command::Consul(ConsulCommand::CreateSession(Box::new(session))));
        let lock =
            ConsulOp { verb: ConsulVerb::Lock, key, session: Some(uuid), ..Default::default() };
        script.apply(Command::Consul(ConsulCommand::Transaction(vec![lock])));
    }
}
