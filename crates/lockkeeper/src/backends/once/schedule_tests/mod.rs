//! Tests of calendar schedules, on a server's state machine and on an external backend's record.

mod generated;
mod stores;
mod year;

use lockkeeper_core::{ClusterId, Command, Stamp};
use lockkeeper_wire::native::begin_once::ScheduleCheck;
use lockkeeper_wire::native::refused::Code;

use self::stores::Response::{Interrupted, Ran, RanAfterInterruption, Rejected, Replayed};
use self::stores::{Call, Ending, Stores};
use super::DAY_MS;
use crate::Schedule;

const HOUR_MS: u64 = 3_600_000;

/// Monday, 4 January 2027, 00:00 UTC.
const MONDAY_MS: u64 = 1_799_020_800_000;

fn utc(expression: &str) -> Schedule {
    Schedule::in_zone(expression, "UTC").unwrap()
}

const fn time(day: u64, hour: u64) -> u64 {
    MONDAY_MS + day * DAY_MS + hour * HOUR_MS
}

fn call(schedule: &Schedule, day: u64, hour: u64) -> Call<'_> {
    Call { schedule: Some(schedule), started_ms: time(day, hour), ..Call::default() }
}

#[test]
fn manual_runs_and_repairs_do_not_consume_the_next_scheduled_time() {
    let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
    let at = |day, hour| call(&nightly, day, hour);
    assert_eq!(stores.call(at(0, 15)), Ran);
    assert_eq!([stores.call(at(1, 3)), stores.call(at(1, 15))], [Ran, Replayed]);
    assert_eq!(stores.call(Call { force: true, ending: Ending::Crashes, ..at(1, 16) }), Ran);
    assert_eq!(stores.call(Call { ending: Ending::Fails, ..at(2, 3) }), Ran);
    assert_eq!(stores.call(at(2, 4)), Interrupted);
    assert_eq!(stores.call(Call { again: true, ..at(3, 2) }), RanAfterInterruption);
    assert_eq!(stores.call(Call { ending: Ending::Fails, ..at(3, 3) }), Ran);
    stores.forget();
    assert_eq!(stores.call(at(3, 12)), Ran);
    assert_eq!(stores.call(Call { ending: Ending::Crashes, ..at(4, 3) }), Ran);
    assert_eq!(stores.call(at(5, 3)), RanAfterInterruption);
}

#[test]
fn waiting_call_keeps_its_time_and_does_not_run_after_a_later_time() {
    let (hourly, mut stores) = (utc("@hourly"), Stores::new());
    assert_eq!(stores.call(Call { waited_ms: 2 * HOUR_MS, ..call(&hourly, 0, 1) }), Ran);
    assert_eq!(stores.call(call(&hourly, 0, 3)), Ran);
    let overtaken = Call { waited_ms: HOUR_MS, again: true, ..call(&hourly, 0, 2) };
    assert_eq!(stores.call(overtaken), Rejected(Code::Superseded));
    assert_eq!(stores.call(call(&hourly, 0, 1)), Rejected(Code::ClocksDiffer));
}

#[test]
fn different_schedule_is_rejected_unless_it_replaces_the_stored_one() {
    let (old, new, mut stores) = (utc("0 3 * * *"), utc("0 2 * * *"), Stores::new());
    assert_eq!(stores.call(call(&old, 0, 3)), Ran);
    assert_eq!(stores.call(call(&new, 0, 12)), Rejected(Code::OtherSchedule));
    assert_eq!(stores.call(Call { check: ScheduleCheck::Replace, ..call(&new, 0, 12) }), Replayed);
    assert_eq!(stores.call(call(&new, 1, 2)), Ran);
    assert_eq!(stores.call(call(&old, 1, 3)), Rejected(Code::OtherSchedule));
    // A host whose zone has other offsets sends times between the stored ones.
    let mistaken = Call { check: ScheduleCheck::Equivalent, ..call(&old, 1, 3) };
    assert_eq!(stores.call(mistaken), Rejected(Code::OtherSchedule));
}

#[test]
fn schedule_replaces_an_interval_but_not_the_reverse() {
    let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
    let every =
        |day, hour| Call { every_ms: DAY_MS, started_ms: time(day, hour), ..Call::default() };
    assert_eq!([stores.call(every(0, 3)), stores.call(call(&nightly, 0, 3))], [Ran, Replayed]);
    assert_eq!(stores.call(call(&nightly, 1, 3)), Ran);

    for day in [1, 4] {
        assert_eq!(stores.call(every(day, 6)), Rejected(Code::OtherSchedule));
    }
    assert!(stores.is_overdue(time(4, 6)));
}

#[test]
fn interval_that_is_called_often_does_not_drift() {
    let mut stores = Stores::new();
    let every = |hour| Call { every_ms: DAY_MS, started_ms: time(0, hour), ..Call::default() };
    let runs: Vec<_> = (0..120).filter(|hour| stores.call(every(*hour)) == Ran).collect();
    assert_eq!(runs, [0, 22, 46, 70, 94, 118]);
}

#[test]
fn interval_run_shortly_before_a_scheduled_time_counts_for_it() {
    let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
    let other_zone = Call { every_ms: DAY_MS, started_ms: time(0, 2), ..Call::default() };
    assert_eq!(stores.call(other_zone), Ran);
    assert_eq!([3, 4].map(|hour| stores.call(call(&nightly, 0, hour))), [Replayed; 2]);
    assert_eq!(stores.call(call(&nightly, 1, 3)), Ran);
}

#[test]
fn manual_change_to_a_later_hour_does_not_repeat_the_day() {
    let (old, new, mut stores) = (utc("0 3 * * *"), utc("0 4 * * *"), Stores::new());
    assert_eq!(stores.call(call(&old, 0, 3)), Ran);
    assert_eq!(stores.call(Call { check: ScheduleCheck::Replace, ..call(&new, 0, 12) }), Replayed);
    assert_eq!([stores.call(call(&new, 0, 13)), stores.call(call(&new, 1, 4))], [Replayed, Ran]);
}

#[test]
fn manual_change_to_an_earlier_hour_does_not_skip_the_day() {
    let (old, new, mut stores) = (utc("0 5 * * *"), utc("0 3 * * *"), Stores::new());
    assert_eq!(stores.call(call(&old, 0, 5)), Ran);
    assert_eq!(stores.call(Call { check: ScheduleCheck::Replace, ..call(&new, 1, 4) }), Ran);
}

#[test]
fn change_does_not_move_a_past_run_to_another_time() {
    let (old, new, mut stores) = (utc("0 3 * * *"), utc("0 5 * * *"), Stores::new());
    let change = Call { check: ScheduleCheck::Replace, again: true, ..call(&new, 1, 4) };
    assert_eq!(stores.call(Call { ending: Ending::Fails, ..call(&old, 1, 3) }), Ran);
    assert_eq!(stores.call(change), Rejected(Code::OtherSchedule));
    assert_eq!(stores.call(Call { again: true, ..call(&old, 1, 4) }), RanAfterInterruption);
    assert_eq!(stores.call(change), Replayed);
    let history = stores.state.once_history("job");
    assert!(history.iter().all(|run| run.scheduled == Some(Stamp(time(1, 3)))), "{history:?}");
}

#[test]
fn run_from_before_the_schedule_has_no_scheduled_time() {
    for every_ms in [0, DAY_MS] {
        let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
        let unscheduled = Call { every_ms, started_ms: time(0, 9) + 1_234, ..Call::default() };
        assert_eq!([stores.call(unscheduled), stores.call(call(&nightly, 0, 10))], [Ran, Replayed]);
        assert_eq!(stores.call(call(&nightly, 1, 3)), Ran);
        let history = stores.state.once_history("job");
        let scheduled: Vec<_> = history.iter().map(|run| run.scheduled).collect();
        assert_eq!(scheduled, [None, Some(Stamp(time(1, 3)))]);
    }
}

#[test]
fn times_inside_a_pause_are_refused_and_never_missed() {
    let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
    assert!(!stores.pause(&nightly, Some(time(1, 0)..time(4, 0))));
    assert_eq!(stores.call(call(&nightly, 0, 3)), Ran);
    assert!(stores.pause(&nightly, Some(time(1, 0)..time(4, 0))));

    assert_eq!(stores.call(call(&nightly, 1, 3)), Rejected(Code::Paused));
    assert_eq!(stores.call(call(&nightly, 2, 4)), Rejected(Code::Paused));
    assert!(stores.pause(&nightly, None));
    assert_eq!(stores.call(call(&nightly, 3, 3)), Ran);
    assert!(stores.record.state.repairs.iter().all(|it| it.backlog.ranges.is_empty()));
}

#[test]
fn weekday_job_is_not_overdue_at_the_weekend() {
    let (weekdays, mut stores) = (utc("0 3 * * 1-5"), Stores::new());
    assert_eq!(stores.call(call(&weekdays, 4, 3)), Ran);
    assert!(!stores.is_overdue(time(6, 23)) && !stores.is_overdue(time(7, 4)));
    assert!(stores.is_overdue(time(7, 5)));
}

#[test]
fn record_lasts_and_its_output_outlives_two_further_scheduled_times() {
    let (irregular, mut stores) = (utc("0 3 4,5 1 *"), Stores::new());
    assert_eq!(stores.call(call(&irregular, 0, 3)), Ran);
    assert_eq!(stores.record.kept_ms(), None);
    for (days, is_kept) in [(0, true), (366, true), (100, false)] {
        stores.apply(&Command::PassTime { passed_ms: days * DAY_MS });
        assert_eq!(stores.state.once("job").unwrap().output.is_some(), is_kept);
    }
}

#[test]
fn history_has_the_last_20_runs() {
    let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
    (0..30).for_each(|day| assert_eq!(stores.call(call(&nightly, day, 3)), Ran));
    let history = stores.state.once_history("job");
    let scheduled: Vec<_> = history.iter().map(|run| run.scheduled.unwrap().0).collect();
    assert_eq!(scheduled, (10..30).map(|day| time(day, 3)).collect::<Vec<_>>());
}

#[test]
fn server_rejects_a_skewed_clock_and_doubts_times_before_a_restore() {
    let (nightly, mut stores) = (utc("0 3 * * *"), Stores::new());
    stores.is_server_only = true;
    assert_eq!(stores.call(call(&nightly, 0, 3)), Ran);
    let ahead = Call { skew_ms: -10_000_000, ..call(&nightly, 1, 3) };
    assert_eq!(stores.call(ahead), Rejected(Code::ClocksDiffer));
    stores.state = stores.state.restored(ClusterId(2), None, Stamp(time(2, 12)));
    assert_eq!(stores.call(call(&nightly, 2, 13)), Interrupted);
    assert_eq!(stores.call(call(&nightly, 3, 3)), Ran);
}

#[test]
fn fast_clock_cannot_run_the_last_time_before_a_long_gap_early() {
    let (office_hours, mut stores) = (utc("0 9-17 * * 1-5"), Stores::new());
    stores.is_server_only = true;
    assert_eq!(stores.call(call(&office_hours, 4, 14)), Ran);
    let ahead = Call { skew_ms: -7_200_000, ..call(&office_hours, 4, 17) };
    assert_eq!(stores.call(ahead), Rejected(Code::ClocksDiffer));
    assert_eq!([15, 16, 17].map(|hour| stores.call(call(&office_hours, 4, hour))), [Ran; 3]);
}
