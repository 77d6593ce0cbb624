//! Random sequences of calls of every kind. [`Stores`] compares the stores after each request.

use std::collections::BTreeSet;
use std::time::Duration;

use lockkeeper_wire::native::mark::Runs;

use super::stores::{Call, Ending, Stores};
use super::year::Rng;
use super::{DAY_MS, HOUR_MS, MONDAY_MS, Schedule, ScheduleCheck, utc};

const CALLS: usize = 60;

const MARKS: [Runs; 6] =
    [Runs::At, Runs::At, Runs::Until, Runs::LostInterval, Runs::MarkedResult, Runs::RealResult];

fn random_call<'a>(schedules: &'a [Schedule], now_ms: u64, rng: &mut Rng) -> Call<'a> {
    use Ending::{Crashes, DoesNotStart, Fails, IsMarked, Succeeds};

    // Most calls agree on a schedule, so that the history fills.
    let schedule = if rng.one_in(4) { rng.pick(schedules) } else { &schedules[0] };
    let schedule = (!rng.one_in(6)).then_some(schedule);
    let catches_up = schedule.is_some() && rng.one_in(5);
    let registers = schedule.is_some() && !catches_up && rng.one_in(6);
    let waited_ms = match catches_up {
        true => rng.below(30 * HOUR_MS),
        false => *rng.pick(&[0, 0, 0, 20_000, 2 * HOUR_MS]),
    };
    let checks = [ScheduleCheck::Same, ScheduleCheck::Equivalent, ScheduleCheck::Replace];
    Call {
        schedule,
        every_ms: if schedule.is_some() { 0 } else { *rng.pick(&[0, HOUR_MS, DAY_MS]) },
        keep_ms: *rng.pick(&[0, HOUR_MS, 400 * DAY_MS, u64::MAX]),
        input: rng.pick::<&[u8]>(&[b"", b"", b"a", b"b"]),
        started_ms: now_ms - waited_ms,
        waited_ms,
        skew_ms: 0,
        again: rng.one_in(3),
        force: !catches_up && !registers && rng.one_in(10),
        catches_up,
        registers,
        check: if rng.one_in(3) { *rng.pick(&checks) } else { ScheduleCheck::Same },
        ending: *rng.pick(&[Succeeds, Succeeds, Succeeds, IsMarked, Fails, Crashes, DoesNotStart]),
    }
}

#[test]
#[expect(clippy::print_stderr, reason = "shows the seed of a failure")]
fn server_and_backend_have_the_same_view_after_every_request() {
    let seeds: u64 = std::env::var("SCHEDULE_SEEDS").map_or(60, |it| it.parse().unwrap());
    let delayed = utc("@hourly").with_start_delay(Duration::from_secs(600)).with_self_repair(true);
    let schedules = [utc("@hourly"), delayed, utc("0 * * * *"), utc("30 */6 * * *")];
    let mut responses = BTreeSet::new();
    let mut accepted_marks = BTreeSet::new();
    for seed in 1..=seeds {
        eprintln!("seed {seed}");
        let (mut rng, mut stores, mut now_ms) = (Rng(seed), Stores::new(), MONDAY_MS);
        for _ in 0..CALLS {
            now_ms += rng.pick(&[0, 1_234, HOUR_MS / 3, HOUR_MS, HOUR_MS, 5 * HOUR_MS]);
            let response = stores.call(random_call(&schedules, now_ms, &mut rng));
            responses.insert(format!("{response:?}"));
            match rng.below(100) {
                0 => stores.forget(),
                1..10 => stores.restart(),
                10..15 => stores.resolve(!rng.one_in(3)),
                15..35 => {
                    let runs = *rng.pick(&MARKS);
                    if stores.mark(runs, &schedules[0], now_ms - rng.below(10 * HOUR_MS)) {
                        accepted_marks.insert(runs);
                    }
                }
                35..42 => {
                    // A backend would trim a range that ends in the pause's first millisecond.
                    let from_ms = now_ms + rng.pick(&[1, 1, HOUR_MS / 2, 3 * HOUR_MS]);
                    stores.pause(&schedules[0], Some(from_ms..from_ms + rng.below(8 * HOUR_MS)));
                }
                42..45 => {
                    stores.pause(&schedules[0], None);
                }
                _ => {}
            }
        }
    }
    assert!(responses.len() >= 8, "{responses:?}");
    assert!(responses.contains("Rejected(Paused)"), "{responses:?}");
    assert!(accepted_marks.len() >= 4, "{accepted_marks:?}");
}
