//! A year of calls from two sites, with clock skew, manual runs, failures and outages.

use std::collections::BTreeMap;

use lockkeeper_types::schedule::times_around;

use super::stores::{Call, Ending, Response, Stores};
use super::{Code, Command, DAY_MS, HOUR_MS, MONDAY_MS, Schedule};

const ZONES: [&str; 5] =
    ["UTC", "Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Lord_Howe"];
const EXPRESSIONS: [&str; 6] =
    ["30 2 * * *", "@daily", "0 8,17 * * *", "0 3 * * 1-5", "30 */2 * * 0", "0 1 1,15 * 5"];

pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 24) % limit
    }

    pub(super) fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[usize::try_from(self.below(items.len() as u64)).unwrap()]
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

/// A call, when it reaches the cluster, and the scheduled time that its user means.
struct Planned<'a> {
    arrives_ms: u64,
    meant_ms: u64,
    forgets: bool,
    call: Call<'a>,
}

/// Plans the calls for the scheduled time `at_ms`.
fn plan<'a>(schedule: &'a Schedule, at_ms: u64, next_ms: u64, rng: &mut Rng) -> Vec<Planned<'a>> {
    let mut planned = Vec::new();
    for is_manual in [false, false, true] {
        // A site is down, or no operator makes a call.
        if rng.one_in(if is_manual { 2 } else { 8 }) {
            continue;
        }
        // The scheduler may be early or late by its own clock.
        let latest_ms = if is_manual { next_ms - at_ms - 1 } else { 60_000 };
        let started_ms = at_ms - 30_000 + rng.below(latest_ms);
        let skew_ms = i64::try_from(rng.below(240_000)).unwrap() - 120_000;
        // The cluster is unavailable, possibly beyond the next scheduled times.
        let waited_ms = if rng.one_in(10) { rng.below(30 * HOUR_MS) } else { 0 };
        let ending = match rng.below(12) {
            0 => Ending::Fails,
            1 => Ending::Crashes,
            2 => Ending::DoesNotStart,
            _ => Ending::Succeeds,
        };
        let (again, force) = (is_manual && rng.one_in(2), is_manual && rng.one_in(5));
        let call = Call { schedule: Some(schedule), ..Call::default() };
        planned.push(Planned {
            arrives_ms: (started_ms + waited_ms).saturating_add_signed(skew_ms),
            meant_ms: at_ms,
            forgets: is_manual && rng.one_in(10),
            call: Call { started_ms, waited_ms, skew_ms, again, force, ending, ..call },
        });
    }
    planned
}

fn run_year(schedule: &Schedule, rng: &mut Rng) -> BTreeMap<String, u32> {
    let (mut planned, mut at_ms) =
        (Vec::new(), times_around(schedule, MONDAY_MS).unwrap().next_stamp_ms);
    while at_ms < MONDAY_MS + 366 * DAY_MS {
        let next_ms = times_around(schedule, at_ms).unwrap().next_stamp_ms;
        planned.extend(plan(schedule, at_ms, next_ms, rng));
        at_ms = next_ms;
    }
    planned.sort_by_key(|it| it.arrives_ms);
    let (mut stores, mut counts, mut last_ms) = (Stores::new(), BTreeMap::new(), MONDAY_MS);
    // The newest scheduled time that has started, and whether it has succeeded.
    let mut newest: Option<(u64, bool)> = None;
    for Planned { arrives_ms, meant_ms, forgets, call } in planned {
        stores.apply(&Command::PassTime { passed_ms: arrives_ms.saturating_sub(last_ms) });
        last_ms = arrives_ms;
        if rng.one_in(20) {
            stores.restart();
        }
        if forgets {
            stores.forget();
            newest = None;
        }
        let runs = match newest {
            Some((_, false)) => Response::RanAfterInterruption,
            _ => Response::Ran,
        };
        let expected = match newest {
            _ if call.force => runs,
            Some((at_ms, _)) if at_ms > meant_ms => Response::Rejected(Code::Superseded),
            Some((at_ms, true)) if at_ms == meant_ms => Response::Replayed,
            Some((at_ms, false)) if at_ms == meant_ms && !call.again => Response::Interrupted,
            _ => runs,
        };
        let response = match stores.call(call) {
            // A later time can seem to be in the future to a slow clock. The call does not run.
            Response::Rejected(Code::ClocksDiffer) => Response::Rejected(Code::Superseded),
            response => response,
        };
        assert_eq!(response, expected, "{schedule}: call for {meant_ms} at {arrives_ms}");
        if response == runs && !call.force && call.ending != Ending::DoesNotStart {
            newest = Some((meant_ms, call.ending == Ending::Succeeds));
        }
        *counts.entry(format!("{response:?}")).or_default() += 1;
    }
    counts
}

#[test]
fn each_scheduled_time_of_a_year_runs_once() {
    let seed = std::env::var("SCHEDULE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut rng, mut totals) = (Rng(seed), BTreeMap::<String, u32>::new());
    for zone in ZONES {
        for expression in EXPRESSIONS {
            let schedule = Schedule::in_zone(expression, zone).unwrap();
            for (response, count) in run_year(&schedule, &mut rng) {
                *totals.entry(response).or_default() += count;
            }
        }
    }
    assert!(totals.len() == 5 && totals.values().all(|count| *count > 100), "{totals:?}");
}
