//! The scheduled times that failed or were missed, and have not been repaired.
//!
//! The history has only 20 runs, so a time moves here when a later one starts. It leaves when a run
//! for it completes, or an operator acknowledges it. The store cannot evaluate a schedule, so it
//! keeps ranges, and splits them with the neighbouring times that each call supplies.
//!
//! Everything here requires [`Rules::Lasting`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Calendar, Call, Failure, PastRun, Pauses, Record, Rules, Run, ScheduledTimes, Stamp};

/// The number of ranges beyond which the oldest are merged into the summary.
const RANGES_MAX: usize = 100;

/// The further ranges that repairs may split off, so that a repair does not lose its own range.
const SPLITS_MAX: usize = 10;

/// Consecutive scheduled times that need a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeRange {
    /// The first time, or an earlier moment after the time before it.
    pub first: Stamp,
    /// The last time, or a later moment before the time after it.
    pub last: Stamp,
    /// Whether work may have been done for these times. Otherwise, they were missed.
    pub was_started: bool,
    /// Whether these are times of the key's present schedule, so that they can be caught up.
    pub is_retriable: bool,
}

/// Ranges that were merged, because there were too many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The start of the oldest range.
    pub first: Stamp,
    /// The end of the newest range.
    pub last: Stamp,
    /// The number of ranges.
    pub count: u64,
}

/// The unrepaired times of a key. External backends store the field names too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The ranges, oldest first.
    pub ranges: Vec<TimeRange>,
    /// The older ranges.
    pub summary: Option<Summary>,
    /// A time before this moment that has no run is already in a range, or needs no repair.
    pub examined_until: Stamp,
    /// The latest time that an operator or a self-repairing run has acknowledged.
    pub acknowledged: Stamp,
    /// Whether the job has declared that a completed run repairs all earlier times.
    pub is_self_repairing: bool,
}

/// What a key remembers about its unrepaired times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repairs {
    /// The times.
    pub backlog: Backlog,
    /// The latest of them that has failed, with its output.
    pub failure: Option<(Stamp, Failure)>,
}

impl TimeRange {
    const fn started(at: Stamp) -> Self {
        Self { first: at, last: at, was_started: true, is_retriable: true }
    }

    fn has_retriable(&self, at: Stamp) -> bool {
        self.is_retriable && (self.first..=self.last).contains(&at)
    }
}

impl Backlog {
    /// Returns the range from which `at` can be caught up.
    pub(crate) fn find(&self, at: Stamp) -> Option<&TimeRange> {
        self.ranges.iter().find(|range| range.has_retriable(at))
    }

    /// Adds a range. It joins a range of the same kind that ends at `previous`.
    fn insert(&mut self, range: TimeRange, previous: Option<Stamp>) {
        let index = self.ranges.partition_point(|it| it.first <= range.first);
        let is_joined = |it: &&mut TimeRange| {
            Some(it.last) == previous && it.is_retriable && it.was_started == range.was_started
        };
        match self.ranges[..index].last_mut().filter(is_joined) {
            Some(earlier) => earlier.last = range.last,
            None => self.ranges.insert(index, range),
        }
    }

    /// Removes the time `times.at`, and splits its range if necessary.
    fn remove(&mut self, times: &ScheduledTimes) {
        let Some(index) = self.ranges.iter().position(|it| it.has_retriable(times.at)) else {
            return;
        };
        let range = self.ranges[index];
        let parts =
            [TimeRange { last: times.previous, ..range }, TimeRange { first: times.next, ..range }];
        self.ranges.splice(index..=index, parts.into_iter().filter(|it| it.first <= it.last));
        self.limit_to(RANGES_MAX + SPLITS_MAX);
    }

    fn limit_to(&mut self, count: usize) {
        let surplus = self.ranges.len().saturating_sub(count);
        for TimeRange { first, last, .. } in self.ranges.drain(..surplus) {
            let summary = self.summary.get_or_insert(Summary { first, last, count: 0 });
            summary.first = summary.first.min(first);
            summary.last = summary.last.max(last);
            summary.count += 1;
        }
    }

    /// Returns the moment from which the times of the `stored` schedule are neither run nor noted.
    fn unexamined_since(&self, stored: &ScheduledTimes) -> Stamp {
        stored.next.max(self.examined_until).max(after(self.acknowledged))
    }

    /// Adds the times of a period that are not skipped.
    fn insert_missed(&mut self, stored: &Stored<'_>, last: Stamp, is_retriable: bool) {
        let first = self.unexamined_since(&stored.calendar.times);
        for (first, last) in stored.pauses.outside(first, last, Some(&stored.calendar)) {
            let was_started = first < stored.known_since;
            self.insert(TimeRange { first, last, was_started, is_retriable }, None);
        }
    }

    /// Notes the times between the `stored` run and `own.at` as missed.
    fn note_missed(&mut self, stored: &Stored<'_>, own: &ScheduledTimes) {
        self.insert_missed(stored, own.previous, true);
        self.examined_until = self.examined_until.max(own.at);
    }

    /// Removes the skipped times from the missed ones. `schedule` is the present schedule.
    pub(crate) fn remove_skipped(&mut self, pauses: &Pauses, schedule: Option<&Calendar>) {
        let parts_of = |range: TimeRange| {
            let schedule = schedule.filter(|_| range.is_retriable);
            let parts = match range.was_started {
                true => vec![(range.first, range.last)],
                false => pauses.outside(range.first, range.last, schedule),
            };
            parts.into_iter().map(move |(first, last)| TimeRange { first, last, ..range })
        };
        self.ranges = self.ranges.iter().copied().flat_map(parts_of).collect();
    }

    /// Ends the `stored` schedule at `now`. `due` is the first time of the new one. If it has
    /// passed, it takes the place of a single missed time that is near to it.
    fn end_schedule(&mut self, stored: &Stored<'_>, due: Stamp, now: Stamp, rules: Rules) {
        let pending = stored.pauses.pending_after(&stored.calendar);
        let overdue_after = match stored.pauses.covers(pending.next) {
            true => stored.pauses.overdue_after(&stored.calendar, stored.start_delay_ms),
            false => pending.overdue_after(stored.start_delay_ms),
        };
        let is_steady = rules >= Rules::Steady;
        let stands_for_later_time =
            is_steady && due.0 > pending.next.0.midpoint(pending.after_next.0);
        let is_replaced = due <= now && now < pending.after_next && !stands_for_later_time;
        if now <= overdue_after || is_replaced {
            return;
        }

        // Of the later times, the store knows only that they are not after `now`.
        let last = if now < pending.after_next { pending.next } else { now };
        self.insert_missed(stored, last, false);
    }
}

/// What decides which times after the latest run were missed.
struct Stored<'a> {
    calendar: Arc<Calendar>,
    pauses: &'a Pauses,
    /// An earlier time may have run before a restore.
    known_since: Stamp,
    start_delay_ms: u64,
}

impl Repairs {
    fn acknowledge(&mut self, until: Stamp) {
        let backlog = &mut self.backlog;
        backlog.ranges.retain(|range| range.last > until);
        backlog.ranges.iter_mut().for_each(|range| range.first = range.first.max(after(until)));
        backlog.summary.take_if(|summary| summary.last <= until);
        backlog.acknowledged = backlog.acknowledged.max(until);
        self.failure.take_if(|(at, _)| *at <= until);
    }

    /// Notes that an unfinished run is followed by a run for a later time.
    fn note_unfinished(&mut self, times: &ScheduledTimes, failure: Option<Failure>) {
        self.backlog.remove(times);
        self.backlog.insert(TimeRange::started(times.at), Some(times.previous));
        if let Some(failure) = failure {
            self.failure = Some((times.at, failure));
        }
    }

    /// Notes that any time may have been repaired after the backup was taken.
    pub(crate) fn restore(&mut self) {
        self.backlog.ranges.iter_mut().for_each(|range| range.was_started = true);
    }
}

impl Record {
    /// Declares that no failed or missed time up to `until` needs a repair. This does not resolve
    /// the latest run. Returns `false` if the key has never had a schedule.
    pub fn acknowledge(&mut self, until: Stamp) -> bool {
        let has_times = self.tracking.is_some();
        if has_times {
            self.repairs_mut().acknowledge(until);
        }
        has_times
    }

    /// Moves the times that a call leaves behind to the backlog, before the call changes the
    /// record. `is_due` tells whether it starts a new run.
    pub(crate) fn update_backlog(&mut self, call: &Call<'_>, is_due: bool, rules: Rules) {
        if rules < Rules::Lasting || (self.tracking.is_none() && call.calendar.is_none()) {
            return;
        }
        let open = self.open.last().filter(|_| is_due);
        let unfinished = open.and_then(|it| Some((own_times(&it.run)?, it.failure.clone())));
        let pauses = self.pauses.clone();
        let stored = self.stored(&pauses).filter(|_| self.tracking.is_some());
        let is_kept = call.calendar.is_none_or(|own| self.keeps_schedule(own, call.options.check));

        let repairs = self.repairs_mut();
        if let Some((times, failure)) = unfinished {
            repairs.note_unfinished(&times, failure);
        }
        let backlog = &mut repairs.backlog;
        if let Some((stored, own)) = stored.zip(call.calendar.map(|it| it.times)) {
            if !is_kept {
                let due = if is_due { own.at } else { own.next };
                backlog.end_schedule(&stored, due, call.begin.schedule.now, rules);
            } else if is_due {
                backlog.note_missed(&stored, &own);
            }
        }
        if !is_kept {
            backlog.ranges.iter_mut().for_each(|range| range.is_retriable = false);
            backlog.examined_until = Stamp(0);
        }
        if let Some(is_declared) = call.options.is_self_repairing {
            backlog.is_self_repairing = is_declared;
        }
        backlog.limit_to(RANGES_MAX);
    }

    /// Notes the missed times up to and including that of a catch-up run, and returns its range.
    pub(crate) fn range_to_catch_up(&mut self, own: &ScheduledTimes) -> Option<TimeRange> {
        let pauses = self.pauses.clone();
        let stored = self.stored(&pauses)?;
        let backlog = &mut self.repairs_mut().backlog;
        let including = ScheduledTimes { previous: own.at, at: own.next, ..*own };
        backlog.note_missed(&stored, &including);
        backlog.find(own.at).copied()
    }

    /// Gives the time of a catch-up run a range of its own, which its completion removes.
    pub(crate) fn note_catch_up(&mut self, own: &ScheduledTimes) {
        let backlog = &mut self.repairs_mut().backlog;
        backlog.remove(own);
        backlog.insert(TimeRange::started(own.at), None);
    }

    /// Removes the time of a completed catch-up run.
    pub(crate) fn note_caught_up(&mut self, at: Stamp) {
        if let Some(repairs) = &mut self.repairs {
            repairs.backlog.ranges.retain(|range| *range != TimeRange::started(at));
            repairs.failure.take_if(|(failed, _)| *failed == at);
        }
    }

    /// Removes the time of a completed run, which a later run that was undone may have added.
    pub(crate) fn note_completed(&mut self, run: &Run) {
        let Some((repairs, times)) = self.repairs.as_mut().zip(own_times(run)) else { return };
        repairs.backlog.remove(&times);
        repairs.failure.take_if(|(failed, _)| *failed == times.at);
        if repairs.backlog.is_self_repairing {
            repairs.acknowledge(times.at);
        }
    }

    fn stored<'a>(&self, pauses: &'a Pauses) -> Option<Stored<'a>> {
        Some(Stored {
            calendar: Arc::clone(self.calendar()?),
            pauses,
            known_since: self.known_since(),
            start_delay_ms: self.start_delay_ms(),
        })
    }

    fn known_since(&self) -> Stamp {
        self.tracking.as_ref().map_or(Stamp(0), |tracking| tracking.known_since)
    }

    /// A record from earlier rules starts with the failures that its history shows. The store
    /// cannot tell which times were missed between those runs.
    fn repairs_mut(&mut self) -> &mut Repairs {
        if self.repairs.is_none() {
            let caught_up = self.tracking.as_ref().map_or(Stamp(0), |it| after(it.caught_up));
            let known_since = self.known_since();
            let examined_until = known_since.max(caught_up);
            let mut backlog = Backlog { examined_until, ..Backlog::default() };
            let is_done = |run: &PastRun| run.outcome.is_completed(Rules::Lasting);
            let times = self.history.iter().filter_map(|run| run.scheduled);
            for at in times.filter(|at| self.tracking.is_some() && *at >= known_since) {
                if backlog.find(at).is_none() && !self.attempts_for(at).iter().any(is_done) {
                    backlog.insert(TimeRange::started(at), None);
                }
            }
            self.repairs = Some(Repairs { backlog, failure: None });
        }
        self.repairs.get_or_insert_default()
    }
}

/// Returns a run's scheduled time and its neighbours. A run that was given its schedule later has
/// none.
fn own_times(run: &Run) -> Option<ScheduledTimes> {
    run.calendar.as_ref().map(|calendar| calendar.times).filter(|times| times.at == run.asked)
}

const fn after(time: Stamp) -> Stamp {
    Stamp(time.0.saturating_add(1))
}
