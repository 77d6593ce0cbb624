//! Tests of registered schedules and catch-up runs. The job runs daily, and times are in days.

use std::collections::BTreeSet;

use std::sync::Arc;

use super::*;
use crate::test_support::{acquire, apply, open, request_command};
use crate::{ClusterId, Command, EndReason, Request, Stamp};

const DAY: u64 = 86_400_000;
const HOUR: u64 = DAY / 24;
const DONE: Option<End<'_>> = Some(End::Done(Output { result: b"", errors: b"" }));
const FAILED: Option<End<'_>> =
    Some(End::Failed { code: 1, output: Output { result: b"", errors: b"" } });

struct Job {
    state: StateMachine,
    now: Stamp,
    expression: &'static str,
}

impl Job {
    fn new(to: FeatureLevel) -> Self {
        let mut state = StateMachine::default();
        apply(&mut state, &Command::RaiseFeatureLevel { to });
        Self { state, now: Stamp(0), expression: "@daily" }
    }

    fn calendar(&self, day: u64) -> Arc<Calendar> {
        let [previous, at, next, after_next] = [0, 1, 2, 3].map(|it| Stamp((day - 1 + it) * DAY));
        let times = ScheduledTimes { previous, at, next, after_next };
        Arc::new(Calendar { expression: self.expression.into(), zone: "UTC".into(), times })
    }

    fn on(&mut self, day: u64) -> &mut Self {
        self.now = Stamp(day * DAY + 1_000);
        self
    }

    /// Makes a call, which crashes if `end` is `None`. Returns whether it started an attempt.
    fn call(&mut self, kind: RunKind, again: Again, end: Option<End<'_>>) -> Result<bool, Refusal> {
        let (session, now) = (SessionId(self.state.revision().0), self.now);
        let mut apply = |command| self.state.apply(now, &command, &mut Vec::new());
        apply(open(session));
        apply(request_command(session, 1, acquire("job", Mode::Exclusive)));
        let schedule = Schedule { asked: now, now, every_ms: 0 };
        let (acquire, begin) = (Number(1), Begin { input: b"", schedule, keep_ms: 0, again });
        let reply = apply(request_command(session, 2, Request::BeginRun { acquire, begin, kind }));
        let has_begun = matches!(reply, Reply::Begun(Begun::Now { .. }));
        if let Some(end) = end.filter(|_| has_begun) {
            let request = Request::EndOnce { acquire, end };
            assert_eq!(apply(request_command(session, 3, request)), Reply::Done);
        }
        apply(Command::EndSession { session, reason: EndReason::Expired });
        let mut snapshot = Vec::new();
        self.state.write_snapshot(&mut snapshot).unwrap();
        let read = StateMachine::read_snapshot(&mut &snapshot[..]).unwrap();
        assert_eq!(read.once.get("job"), self.state.once.get("job"));
        if let Reply::Refused(refusal) = reply { Err(refusal) } else { Ok(has_begun) }
    }

    fn run(&mut self, day: u64, end: Option<End<'_>>) -> Result<bool, Refusal> {
        self.call(RunKind::Scheduled(self.calendar(day), ScheduleCheck::Same), Again::Ask, end)
    }

    fn run_daily(&mut self, days: impl IntoIterator<Item = u64>) {
        days.into_iter().for_each(|day| assert_eq!(self.on(day).run(day, DONE), Ok(true)));
    }

    fn catch_up(&mut self, day: u64, again: Again, end: Option<End<'_>>) -> Result<bool, Refusal> {
        self.call(RunKind::CatchUp(self.calendar(day), ScheduleCheck::Same), again, end)
    }

    fn set(&mut self, check: ScheduleCheck, start_delay_ms: u64) -> Result<bool, Refusal> {
        let calendar = self.calendar(self.now.0 / DAY);
        self.call(RunKind::SetSchedule { calendar, check, start_delay_ms }, Again::Ask, None)
    }

    fn is_overdue(&self, now: u64) -> bool {
        self.state.once("job").unwrap().is_overdue(Stamp(now))
    }

    fn forget(&mut self) {
        let if_token = self.state.once("job").and_then(|it| it.attempts.last().copied());
        let forget = Command::ForgetOnce { name: "job", if_token: if_token.unwrap_or(Token(0)) };
        self.state.apply(self.now, &forget, &mut Vec::new());
    }

    fn restore(&mut self) {
        self.state = self.state.restored(ClusterId(9), None, self.now);
        self.state.apply(self.now, &Command::TrustOnce, &mut Vec::new());
    }
}

#[test]
fn registered_job_becomes_overdue_after_its_start_delay_and_survives_an_undone_run() {
    let mut job = Job::new(FeatureLevel::SCHEDULE_TRACKING);
    assert_eq!(job.on(10).set(ScheduleCheck::Same, 6 * HOUR), Ok(false));
    assert!(!job.is_overdue(11 * DAY + 7 * HOUR) && job.is_overdue(11 * DAY + 8 * HOUR));
    assert_eq!(job.on(11).run(11, Some(End::Undone)), Ok(true));
    assert_eq!(job.state.once("job").unwrap().status, OnceStatus::Registered);
    job.expression = "other";
    assert_eq!(job.run(11, DONE), Err(Refusal::OtherSchedule));
    job.forget();
    assert_eq!((job.state.once("job"), job.state.once_space().bytes), (None, 0));
}

#[test]
fn setting_the_same_schedule_hides_no_missed_run() {
    let mut job = Job::new(FeatureLevel::SCHEDULE_TRACKING);
    job.run_daily([10]);
    assert_eq!(job.on(13).set(ScheduleCheck::Same, 0), Ok(false));
    assert!(job.is_overdue(job.now.0));
    assert_eq!(job.catch_up(11, Again::Ask, DONE), Ok(true));
    assert_eq!(job.run(13, FAILED), Ok(true));
    job.expression = "other";
    assert_eq!(job.set(ScheduleCheck::Replace, 0), Err(Refusal::OtherSchedule));
}

#[test]
fn catch_up_runs_once_and_changes_neither_the_latest_run_nor_what_is_due() {
    let mut job = Job::new(FeatureLevel::SCHEDULE_TRACKING);
    job.run_daily([10]);
    let latest = job.state.once("job");
    assert_eq!(job.on(12).catch_up(11, Again::Ask, FAILED), Ok(true));
    assert_eq!(job.catch_up(11, Again::Ask, DONE), Ok(false));
    assert_eq!(job.catch_up(11, Again::Repeat, DONE), Ok(true));
    for day in [10, 11] {
        assert_eq!(job.catch_up(day, Again::Repeat, DONE), Err(Refusal::TimeCompleted));
    }
    assert_eq!(job.state.once("job"), latest);
    // This call has waited for the servers since day 11.
    assert_eq!(job.run(11, DONE), Err(Refusal::Superseded));
    assert_eq!(job.run(12, DONE), Ok(true));
}

#[test]
fn marked_runs_stay_marked_and_are_never_repeated() {
    let marked = Some(End::Marked(Output::default()));
    let mut job = Job::new(FeatureLevel::JOB_REPAIRS);
    assert_eq!(job.on(10).run(10, FAILED), Ok(true));
    let (if_token, resolution) =
        (job.state.once("job").unwrap().attempts[0], Resolution::Completed(Output::default()));
    let resolve = Command::ResolveOnce { name: "job", if_token, resolution };
    assert_eq!(job.state.apply(job.now, &resolve, &mut Vec::new()), Reply::Done);
    assert_eq!(job.on(12).catch_up(11, Again::Ask, marked), Ok(true));
    assert_eq!(job.run(12, marked), Ok(true));
    job.run_daily([13]);
    let history = job.state.once_history("job");
    let marks = history.iter().map(|run| matches!(run.outcome, RunOutcome::Marked(_)));
    assert_eq!(Vec::from_iter(marks), [true, true, true, false]);
    for day in 10..=13 {
        assert_eq!(job.catch_up(day, Again::Repeat, DONE), Err(Refusal::TimeCompleted));
    }
}

#[test]
fn schedule_change_keeps_the_retention_and_covers_two_new_times() {
    let calendar = |at: u64, gap: u64| {
        let [previous, at, next, after_next] = [0, 1, 2, 3].map(|it| Stamp(at - gap + it * gap));
        let times = ScheduledTimes { previous, at, next, after_next };
        Arc::new(Calendar { expression: gap.to_string().into(), zone: "UTC".into(), times })
    };
    let gaps = [HOUR, DAY, 7 * DAY, 30 * DAY];
    for (old, new) in gaps.into_iter().flat_map(|old| gaps.map(|new| (old, new))) {
        for age in [1, 14] {
            let mut job = Job::new(FeatureLevel::JOB_REPAIRS);
            let first = RunKind::Scheduled(calendar(100 * DAY, old), ScheduleCheck::Same);
            assert_eq!(job.on(100).call(first, Again::Ask, DONE), Ok(true));
            for passed_ms in [0, age * DAY] {
                job.state.pass_time(passed_ms);
            }
            let before = job.state.once("job").unwrap().kept_ms.unwrap();
            let (calendar, check) = (calendar((100 + age) * DAY, new), ScheduleCheck::Replace);
            let change = RunKind::SetSchedule { calendar, check, start_delay_ms: 0 };
            assert_eq!(job.on(100 + age).call(change, Again::Ask, None), Ok(false));
            job.state.pass_time(before.max(2 * new) - 1);
            assert!(job.state.once("job").is_some(), "{old} to {new} after {age} days");
        }
    }
}

#[test]
fn outage_longer_than_the_history_can_be_repaired_while_the_job_continues() {
    let mut job = Job::new(FeatureLevel::JOB_REPAIRS);
    job.run_daily(1..30);
    for day in 30..100 {
        job.run_daily((day % 10 == 0).then_some(97 + day / 10));
        assert!(job.state.once_history_start("job") <= Some(Stamp(day * DAY)), "day {day}");
        assert_eq!(job.catch_up(day, Again::Ask, DONE), Ok(true), "day {day}");
    }
    assert!((1..100).all(|day| job.catch_up(day, Again::Repeat, DONE).is_err()));
}

#[test]
fn obscured_times_are_rejected() {
    let causes: [fn(&mut Job); 4] = [
        Job::restore,
        |job| {
            job.forget();
            job.run_daily([12]);
        },
        |job| {
            job.expression = "other";
            assert_eq!(job.set(ScheduleCheck::Replace, 0), Ok(false));
        },
        |job| job.run_daily(13..33),
    ];
    for cause in causes {
        let mut job = Job::new(FeatureLevel::SCHEDULE_TRACKING);
        job.run_daily([10, 12]);
        assert_eq!(job.catch_up(9, Again::Ask, DONE), Err(Refusal::TimeObscured));
        assert_eq!(job.catch_up(11, Again::Ask, Some(End::Undone)), Ok(true));
        cause(&mut job);
        // Twenty runs hide day 10, and one more hides day 12.
        job.run_daily([33, 34]);
        assert_eq!(job.catch_up(11, Again::Repeat, DONE), Err(Refusal::TimeObscured));
    }
}

#[test]
fn new_requests_need_their_feature_level_and_earlier_gaps_stay_unknown() {
    let mut job = Job::new(FeatureLevel::SCHEDULES);
    job.run_daily([10, 12]);
    assert_eq!(job.catch_up(11, Again::Ask, DONE), Err(Refusal::FeatureLevelTooLow));
    assert_eq!(job.set(ScheduleCheck::Same, 0), Err(Refusal::FeatureLevelTooLow));
    apply(&mut job.state, &Command::RaiseFeatureLevel { to: FeatureLevel::SCHEDULE_TRACKING });
    job.run_daily([13, 15]);
    assert_eq!(job.catch_up(11, Again::Ask, DONE), Err(Refusal::TimeObscured));
    assert_eq!(job.catch_up(14, Again::Ask, DONE), Ok(true));
}

#[test]
fn random_calls_never_repeat_a_completed_time_or_an_attempt_without_consent() {
    let mut catch_ups = 0;
    for mut seed in 0..80_u64 {
        let level = [FeatureLevel::SCHEDULE_TRACKING, FeatureLevel::JOB_REPAIRS][seed as usize % 2];
        let mut random = |bound: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % bound
        };
        let (mut job, mut today) = (Job::new(level), 100);
        let (mut attempted, mut completed) = (BTreeSet::new(), BTreeSet::new());
        for _ in 0..200 {
            today += random(2) * random(3);
            let end = [DONE, DONE, FAILED, None, Some(End::Undone)][random(5) as usize];
            let again = [Again::Ask, Again::Repeat][random(2) as usize];
            let (day, result) = match random(30) {
                0 => {
                    // The old cluster runs today's job after the backup.
                    attempted.insert(today);
                    completed.insert(today);
                    job.on(today).restore();
                    today += 2;
                    continue;
                }
                1 => {
                    job.on(today).forget();
                    today += 2;
                    continue;
                }
                2 => (today, job.on(today).set(ScheduleCheck::Replace, 0)),
                3..15 => {
                    let day = today - random(2);
                    (day, job.on(today).run(day, end))
                }
                _ => {
                    let day = today - random(25);
                    let result = job.on(today).catch_up(day, again, end);
                    catch_ups += usize::from(result == Ok(true));
                    (day, result)
                }
            };
            if result == Ok(true) && end != Some(End::Undone) {
                assert!(attempted.insert(day) || again == Again::Repeat, "day {day}");
                assert!(!completed.contains(&day), "day {day}");
                completed.extend((end == DONE).then_some(day));
            }
        }
    }
    assert!(catch_ups > 200, "{catch_ups}");
}
