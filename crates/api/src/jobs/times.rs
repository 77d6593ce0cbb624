//! What became of a recurring job's recent scheduled times, including those that have no run.

use std::collections::BTreeMap;

use lockkeeper_types::once::{EARLY_MS_MAX, late_ms_max};
use lockkeeper_types::schedule::{Schedule, last_times};
use lockkeeper_types::views::{self, OnceSchedule, OnceState, PastRun};
use serde::Serialize;

use super::record::took_ms;
use crate::{RestorePeriod, RunState, Time, ms};

/// One scheduled time of a job, or one run of a job with an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecentTime {
    /// The scheduled time, or the start of the run if the job has an interval.
    pub at: Time,
    /// One of `completed`, `running`, `failed`, `interrupted`, `due`, `missed`, `unknown` and
    /// `repaired`. A repaired time has no run, but an operator or a later run has made up for it.
    #[cfg_attr(test, schemars(with = "String"))]
    pub state: RunState,
    /// How long its run took, or has been running. Null if that is unknown.
    pub took_ms: Option<u64>,
}

/// Returns up to `count` times of a recurring key, oldest first. `key` must have its history.
pub(super) fn recent_times(
    key: &views::Once,
    restore: Option<RestorePeriod>,
    now_ms: u64,
    count: usize,
) -> Vec<RecentTime> {
    let restored_ms = restore.map(|restore| restore.until_ms);
    let state_of = |run: &PastRun| match run.state {
        OnceState::Interrupted if Some(run.begun_stamp_ms) <= restored_ms => RunState::Unknown,
        state => RunState::of(state, run.failed),
    };
    let mut times = BTreeMap::new();
    for run in key.history.iter().filter(|run| !run.is_forced) {
        let at = run.scheduled_stamp_ms.unwrap_or(run.begun_stamp_ms);
        if !matches!(times.get(&at), Some((RunState::Completed, _))) {
            times.insert(at, (state_of(run), took_ms(key, run)));
        }
    }
    let unrecorded = match (&key.schedule, key.every) {
        (Some(schedule), _) => without_run(key, schedule, restored_ms, (now_ms, count)),
        (None, Some(every)) if key.is_overdue => {
            let is_unknown = restore.is_some_and(|restore| restore.may_hide_run_of(key));
            vec![(
                key.asked_stamp_ms + ms(every),
                if is_unknown { RunState::Unknown } else { RunState::Missed },
            )]
        }
        (None, _) => Vec::new(),
    };
    for (at, state) in unrecorded {
        let is_repaired = state == RunState::Missed && at <= key.backlog.acknowledged_stamp_ms;
        times.entry(at).or_insert((if is_repaired { RunState::Repaired } else { state }, None));
    }
    let skipped = times.len().saturating_sub(count);
    let time = |(at, (state, took_ms))| RecentTime { at: Time(at), state, took_ms };
    times.into_iter().skip(skipped).map(time).collect()
}

/// Parses a key's schedule. Returns `None` if this host lacks its zone, or has other rules for it.
#[must_use]
pub fn stored_schedule(stored: &OnceSchedule) -> Option<Schedule> {
    let parsed = match &*stored.zone {
        // The job's host has a zone file without a name, which this host may share.
        "local" => Schedule::new(&stored.expression),
        zone => Schedule::in_zone(&stored.expression, zone),
    };
    let schedule = parsed
        .ok()?
        .with_start_delay(stored.start_delay)
        .with_self_repair(stored.is_self_repairing);
    has_time(&schedule, stored.next_stamp_ms).then_some(schedule)
}

fn has_time(schedule: &Schedule, at_ms: u64) -> bool {
    !last_times(schedule, (at_ms, at_ms), 1).is_empty()
}

/// Returns the recent times of a schedule, each with the state that it has if the history lists no
/// run for it.
fn without_run(
    key: &views::Once,
    stored: &OnceSchedule,
    restored_ms: Option<u64>,
    (now_ms, count): (u64, usize),
) -> Vec<(u64, RunState)> {
    let next_ms = stored.next_stamp_ms;
    let Some(schedule) = stored_schedule(stored) else {
        let is_missed = key.is_overdue && restored_ms.is_none();
        let state = if is_missed { RunState::Missed } else { RunState::Unknown };
        return Vec::from_iter((next_ms <= now_ms).then_some((next_ms, state)));
    };
    let recorded = || key.history.iter().filter_map(|run| run.scheduled_stamp_ms);
    let known_ms = stored.history_start_stamp_ms.unwrap_or(next_ms);
    // The times before a change of the schedule were never due.
    let was_changed = recorded().any(|at| at < known_ms && !has_time(&schedule, at));
    let oldest_ms = recorded().min().filter(|_| !was_changed).unwrap_or(known_ms);
    let times = last_times(&schedule, (oldest_ms.min(known_ms).min(next_ms), now_ms), count + 1);
    let previous_ms = times.len().checked_sub(2).map_or(key.asked_stamp_ms, |at| times[at]);
    let state = |at: u64| {
        let tolerance_ms = late_ms_max(at.saturating_sub(previous_ms));
        let is_in_time = now_ms <= (at + tolerance_ms).saturating_add(ms(stored.start_delay));
        let is_due = at >= next_ms && times.last() == Some(&at) && (is_in_time || !key.is_overdue);
        match restored_ms.is_some_and(|restored_ms| at <= restored_ms + EARLY_MS_MAX) {
            _ if key.state != OnceState::Registered && at == key.asked_stamp_ms => {
                RunState::of(key.state, key.failed)
            }
            false if is_due => RunState::Due,
            false if at >= known_ms => RunState::Missed,
            _ => RunState::Unknown,
        }
    };
    times.iter().map(|at| (*at, state(*at))).collect()
}
