//! Tests the marking of runs.

use std::sync::Arc;

use lockkeeper_jobs::{
    Again, Begin, Begun, Calendar, Call, End, Error, Holder, Mark, Operator, Output, Record, Rules,
    RunKind, Schedule, ScheduleCheck, ScheduledTime, ScheduledTimes, Stamp, Store, Token,
};

const HOUR: u64 = 3_600_000;
const STORE: Store = Store { rules: Rules::LATEST, leader_time: None, gap: None };

const NO_OUTPUT: Output<'_> = Output { result: b"", errors: b"" };
const DONE: Option<End<'_>> = Some(End::Done(NO_OUTPUT));
const FAILED: Option<End<'_>> = Some(End::Failed { code: 1, output: NO_OUTPUT });

/// The schedule has seconds, so its times cannot be mistaken for whole minutes.
const fn stamp(hour: u64) -> Stamp {
    Stamp(hour * HOUR + 30_000)
}

const fn time(hour: u64) -> ScheduledTime<'static> {
    let times = ScheduledTimes {
        previous: stamp(hour - 1),
        at: stamp(hour),
        next: stamp(hour + 1),
        after_next: stamp(hour + 2),
    };
    ScheduledTime { expression: "30 0 * * * *", zone: "UTC", times }
}

fn calendar(hour: u64) -> Arc<Calendar> {
    let ScheduledTime { expression, zone, times } = time(hour);
    Arc::new(Calendar { expression: expression.into(), zone: zone.into(), times })
}

#[derive(Default)]
struct Job {
    record: Record,
    token: u64,
    now: Stamp,
}

impl Job {
    /// Returns whether the call has started an attempt.
    fn call(&mut self, kind: &RunKind, end: Option<End<'_>>) -> Result<bool, Error> {
        self.token += 1;
        let schedule = Schedule { asked: self.now, now: self.now, every_ms: 0 };
        let begin = Begin { input: b"", schedule, keep_ms: 0, again: Again::Repeat };
        let holder = Holder { token: Token(self.token), host: "a", pid: 1, at: self.now };

        let mut record = self.record.clone();
        let begun = record.begin(&Call::new(begin, Some(kind), STORE.rules)?, &holder, &STORE)?;
        let has_started = matches!(begun.begun, Begun::Now { .. });
        if let Some(end) = end.filter(|_| has_started) {
            record.end(&end, holder.token, self.now, STORE.rules)?;
        }
        self.record = record;
        Ok(has_started)
    }

    fn run(&mut self, hour: u64, end: Option<End<'_>>) {
        self.now = stamp(hour);
        let kind = RunKind::Scheduled(calendar(hour), ScheduleCheck::Same);
        assert_eq!(self.call(&kind, end), Ok(true));
    }

    fn catch_up(&mut self, hour: u64, end: Option<End<'_>>) -> Result<bool, Error> {
        self.call(&RunKind::CatchUp(calendar(hour), ScheduleCheck::Same), end)
    }

    fn mark(&mut self, mark: Mark<'_>, holder: Option<Token>) -> Result<(), Error> {
        self.token += 1;
        let operator = Operator { token: Token(self.token), at: self.now, holder };

        let mut record = self.record.clone();
        record.resolve(mark, NO_OUTPUT, operator, &STORE)?;
        self.record = record;
        Ok(())
    }
}

#[test]
fn marked_time_never_runs_again() {
    for incident in ["failed", "crashed", "missed"] {
        for later_runs in 0..3 {
            for form in ["latest", "at", "until"] {
                if form == "latest" && (incident == "missed" || later_runs > 0) {
                    continue;
                }
                let case = format!("{incident}, {later_runs} later runs, {form}");
                let mut job = Job::default();
                job.run(1, DONE);
                match incident {
                    "failed" => job.run(2, FAILED),
                    "crashed" => job.run(2, None),
                    _ => {}
                }
                (0..later_runs).for_each(|index| job.run(3 + index, DONE));
                job.now = Stamp(stamp(2 + later_runs).0 + HOUR / 2);

                let mark = match form {
                    "latest" => Mark::Latest(Token(job.token)),
                    "at" => Mark::At(time(2), Token(job.token)),
                    _ => Mark::Until(stamp(2), Some(time(2))),
                };
                assert_eq!(job.mark(mark, None), Ok(()), "{case}");

                assert_eq!(job.catch_up(2, DONE), Err(Error::TimeCompleted), "{case}");
                job.run(3 + later_runs, DONE);
                assert_eq!(job.catch_up(2, DONE), Err(Error::TimeCompleted), "{case}");
                assert_eq!(job.record.repairs.unwrap().backlog.ranges, [], "{case}");
            }
        }
    }
}

#[test]
fn running_attempt_is_not_marked() {
    for is_catch_up in [false, true] {
        let mut job = Job::default();
        job.run(1, FAILED);
        job.run(3, if is_catch_up { DONE } else { None });
        if is_catch_up {
            assert_eq!(job.catch_up(2, None), Ok(true));
        }
        let hour = if is_catch_up { 2 } else { 3 };
        let running = Token(job.token);

        for mark in [Mark::At(time(hour), running), Mark::Until(stamp(hour), Some(time(hour)))] {
            assert_eq!(job.mark(mark, Some(running)), Err(Error::Busy));
        }
        assert_eq!(job.mark(Mark::Until(stamp(1), Some(time(1))), Some(running)), Ok(()));
    }
}

#[test]
fn mark_is_refused_for_a_future_time_or_an_unseen_attempt() {
    let mut job = Job::default();
    job.run(1, FAILED);
    job.run(2, DONE);
    let seen = Token(job.token);
    assert_eq!(job.catch_up(1, FAILED), Ok(true));

    assert_eq!(job.mark(Mark::At(time(1), seen), None), Err(Error::Changed));
    assert_eq!(job.mark(Mark::MarkedResult(seen), None), Err(Error::Changed));
    for mark in [Mark::At(time(3), seen), Mark::Until(stamp(3), Some(time(3)))] {
        assert!(matches!(job.mark(mark, None), Err(Error::ClocksDiffer { .. })));
    }
}

#[test]
fn history_keeps_a_scheduled_time_with_seconds_after_a_schedule_change() {
    let mut job = Job::default();
    job.run(1, DONE);
    let daily = |day: u64| {
        let at = |day: u64| Stamp(day * 24 * HOUR + 1_000);
        let times = ScheduledTimes {
            previous: Stamp(0),
            at: at(day),
            next: at(day + 1),
            after_next: at(9),
        };
        Arc::new(Calendar { expression: "1 0 0 * * *".into(), zone: "UTC".into(), times })
    };

    let check = ScheduleCheck::Replace;
    let change = RunKind::SetSchedule { calendar: daily(0), check, start_delay_ms: 0 };
    assert_eq!(job.call(&change, None), Ok(false));

    let history = job.record.into_history(STORE.rules, |_| false);
    assert_eq!(history.runs[0].scheduled, Some(stamp(1)));
}
