//! Tests of when a job with an interval runs. Times are in minutes.

use std::sync::Arc;

use lockkeeper_jobs::{
    Again, Begin, Begun, Calendar, Call, End, Error, Holder, Output, Record, Rules, RunKind,
    Schedule, ScheduleCheck, ScheduledTimes, Stamp, Store, Token,
};

const MINUTE_MS: u64 = 60_000;
const HOUR: u64 = 60;
const DAY: u64 = 24 * HOUR;

struct Job {
    record: Record,
    rules: Rules,
    token: u64,
}

impl Job {
    fn new(rules: Rules) -> Self {
        Self { record: Record::default(), rules, token: 0 }
    }

    /// Returns whether the call has run the job.
    fn call(&mut self, at: u64, every: u64, kind: Option<&RunKind>) -> Result<bool, Error> {
        self.token += 1;
        let now = Stamp(at * MINUTE_MS);
        let token = Token(self.token);
        let schedule = Schedule { asked: now, now, every_ms: every * MINUTE_MS };
        let begin = Begin { input: b"", schedule, keep_ms: 0, again: Again::Ask };
        let store = Store { rules: self.rules, leader_time: None, gap: None };
        let holder = Holder { token, host: "", pid: 0, at: now };

        let mut record = self.record.clone();
        let decision = record.begin(&Call::new(begin, kind, self.rules)?, &holder, &store)?;
        let runs = matches!(decision.begun, Begun::Now { .. });
        if runs {
            record.end(&End::Done(Output::default()), token, now, self.rules)?;
        }
        if decision.must_store {
            self.record = record;
        }
        Ok(runs)
    }

    /// Returns the calls that have run the job.
    fn runs(&mut self, every: u64, calls: impl IntoIterator<Item = u64>) -> Vec<u64> {
        calls.into_iter().filter(|at| self.call(*at, every, None).unwrap()).collect()
    }
}

fn hourly_schedule(at: u64) -> Arc<Calendar> {
    let [previous, at, next, after_next] =
        [0, 1, 2, 3].map(|it| Stamp((at + it * HOUR - HOUR) * MINUTE_MS));
    let times = ScheduledTimes { previous, at, next, after_next };
    Arc::new(Calendar { expression: "@hourly".into(), zone: "UTC".into(), times })
}

#[test]
fn runs_never_get_ahead_of_their_interval_however_often_the_job_is_called() {
    for every in [HOUR, DAY, 30 * DAY] {
        for period in [every / 30, every / 24, every / 10, every / 7, every / 2, every * 9 / 10] {
            let runs = Job::new(Rules::Steady).runs(every, (0..1_000).map(|n| n * period));
            for (count, at) in (0..).zip(&runs) {
                assert!(at + every / 10 >= count * every, "{every} {period}: {runs:?}");
            }
            for pair in runs.windows(2) {
                let gap = pair[1] - pair[0];
                assert!((every * 9 / 10..=every + period).contains(&gap), "{every} {period}");
            }
        }
    }
}

#[test]
fn late_run_counts_for_its_start() {
    let calls = [0, 30 * HOUR, 48 * HOUR, 52 * HOUR];
    assert_eq!(Job::new(Rules::Steady).runs(DAY, calls), [0, 30 * HOUR, 52 * HOUR]);
}

#[test]
fn scheduler_with_the_same_period_runs_the_job_at_every_call() {
    let month_lengths = [31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let month_start = |month| month_lengths.iter().cycle().take(month).sum::<u64>() * DAY;
    let summer_time = |day| if (85..300).contains(&(day % 365)) { 0 } else { HOUR };
    let schedulers: [(u64, Vec<u64>); 3] = [
        (30 * DAY, (0..48).map(month_start).collect()),
        (DAY, (0..1_000).map(|day| day * DAY + summer_time(day) + day * 37 % HOUR).collect()),
        (HOUR, (0..1_000).map(|hour| hour * HOUR + hour * 3 % 7).collect()),
    ];

    for (every, calls) in schedulers {
        assert_eq!(Job::new(Rules::Steady).runs(every, calls.clone()), calls, "{every}");
    }
}

#[test]
fn due_time_of_an_early_run_is_no_clock_error_and_delays_no_other_timing() {
    let early = || {
        let mut job = Job::new(Rules::Steady);
        assert_eq!(job.runs(10 * DAY, [DAY, 10 * DAY]).len(), 2);
        job
    };
    assert_eq!(early().call(10 * DAY - HOUR, 10 * DAY, None), Ok(false));

    let calls = [10 * DAY + 1, 10 * DAY + HOUR];
    assert_eq!(early().runs(HOUR, calls), calls[1..]);

    let mut job = early();
    for (at, runs) in [(10 * DAY, false), (10 * DAY + HOUR, true)] {
        let kind = RunKind::Scheduled(hourly_schedule(at), ScheduleCheck::Same);
        assert_eq!(job.call(at, 0, Some(&kind)), Ok(runs));
    }
}

#[test]
fn interval_cannot_replace_a_schedule_that_has_run_or_is_registered() {
    let calendar = hourly_schedule(DAY);
    let check = ScheduleCheck::Same;
    let scheduled = RunKind::Scheduled(Arc::clone(&calendar), check);
    for kind in [scheduled, RunKind::SetSchedule { calendar, check, start_delay_ms: 0 }] {
        let mut job = Job::new(Rules::Steady);
        job.call(DAY, 0, Some(&kind)).unwrap();
        for at in [DAY + 1, 3 * DAY] {
            assert_eq!(job.call(at, HOUR, None), Err(Error::OtherSchedule));
        }
        assert_eq!(job.call(3 * DAY, HOUR, Some(&RunKind::Extra)), Ok(true));
    }
}

#[test]
fn earlier_rules_measure_from_the_request_and_remove_a_schedule() {
    let mut job = Job::new(Rules::Lasting);
    let scheduled = RunKind::Scheduled(hourly_schedule(DAY), ScheduleCheck::Same);
    job.call(DAY, 0, Some(&scheduled)).unwrap();
    assert_eq!(job.runs(10 * DAY, (2..30).map(|day| day * DAY)), [10, 19, 28].map(|it| it * DAY));
}
