//! Drives a record with random calls and repairs, and compares its timeline with a model that
//! remembers what became of every scheduled time.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use lockkeeper_jobs::timeline::{Job, Problem, RunId, TimeState, Timeline, Times};
use lockkeeper_jobs::{
    Again, BadPause, Begin, Begun, Calendar, Call, End, Error, Holder, Mark, Operator, Output,
    PauseChange, Query, Record, RestoreGap, Rules, RunKind, Schedule, ScheduleCheck, ScheduledTime,
    ScheduledTimes, Stamp, Store, Token,
};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const START: u64 = 1_000 * HOUR;
const RULES: Rules = Rules::LATEST;
const OUTPUT: Output<'_> = Output { result: b"", errors: b"" };

/// A run of an hourly job is late after 10% of an hour.
const TOLERANCE: u64 = 6 * MINUTE;

/// The number of attempts that a record's history holds.
const HISTORY_MAX: usize = 20;

/// The ways in which an attempt ends, weighted by repetition.
const OUTCOMES: [TimeState; 6] = [
    TimeState::Completed,
    TimeState::Completed,
    TimeState::Marked,
    TimeState::Failed,
    TimeState::Failed,
    TimeState::Interrupted,
];

struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

/// An hourly schedule, which counts the times that it returns.
#[derive(Clone, Default)]
struct Hourly {
    offset: u64,
    listed: Cell<usize>,
}

impl Hourly {
    fn time_of(&self, now: u64) -> u64 {
        (now - self.offset) / HOUR * HOUR + self.offset
    }

    fn calendar(&self, at: u64) -> Arc<Calendar> {
        let [previous, at, next, after_next] = [0, 1, 2, 3].map(|it| Stamp(at + it * HOUR - HOUR));
        Arc::new(Calendar {
            expression: format!("{} * * * *", self.offset / MINUTE).into(),
            zone: "UTC".into(),
            times: ScheduledTimes { previous, at, next, after_next },
        })
    }

    fn between(&self, from: Stamp, until: Stamp) -> impl DoubleEndedIterator<Item = Stamp> {
        let hours = (from.0 - self.offset).div_ceil(HOUR)..=(until.0 - self.offset) / HOUR;
        let times = hours.map(|hour| Stamp(hour * HOUR + self.offset));
        times.inspect(|_| self.listed.set(self.listed.get() + 1))
    }
}

impl Times for Hourly {
    fn first(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp> {
        self.between(from, until).take(count).collect()
    }

    fn last(&self, from: Stamp, until: Stamp, count: usize) -> Vec<Stamp> {
        let mut times: Vec<_> = self.between(from, until).rev().take(count).collect();
        times.reverse();
        times
    }
}

/// A store with one key.
#[derive(Clone, Default)]
struct Key {
    record: Record,
    schedule: Hourly,
    now: u64,
    /// The fencing token of the latest call.
    token: u64,
    is_held: bool,
    /// Whether only the job's own client can evaluate the schedule.
    is_opaque: bool,
}

impl Key {
    fn new() -> Self {
        Self { now: START, ..Self::default() }
    }

    /// Makes a call, and returns whether it has started an attempt.
    fn begin(&mut self, kind: Option<&RunKind>, every_ms: u64) -> Result<bool, Error> {
        self.token += 1;
        let now = Stamp(self.now);
        let schedule = Schedule { asked: now, now, every_ms };
        let begin = Begin { input: b"", schedule, keep_ms: 0, again: Again::Repeat };
        let holder = Holder { token: Token(self.token), host: "", pid: 0, at: now };
        let store = Store { rules: RULES, leader_time: Some(now), gap: None };

        let mut record = self.record.clone();
        let decision = record.begin(&Call::new(begin, kind, RULES)?, &holder, &store)?;
        if decision.must_store {
            self.record = record;
        }
        self.is_held = matches!(decision.begun, Begun::Now { .. });
        Ok(self.is_held)
    }

    fn begin_regular(&mut self, is_self_repairing: bool) -> Result<bool, Error> {
        let calendar = self.schedule.calendar(self.schedule.time_of(self.now));
        let kind = RunKind::scheduled(calendar, ScheduleCheck::Same, 0, is_self_repairing);
        self.begin(Some(&kind), 0)
    }

    fn end(&mut self, outcome: TimeState) {
        self.is_held = false;
        let end = match outcome {
            TimeState::Completed => End::Done(OUTPUT),
            TimeState::Marked => End::Marked(OUTPUT),
            TimeState::Failed => End::Failed { code: 3, output: OUTPUT },
            _ => return,
        };
        self.record.end(&end, Token(self.token), Stamp(self.now), RULES).unwrap();
    }

    /// Marks the time `at`, or all times up to it.
    fn resolve(&mut self, at: u64, is_until: bool) -> Result<(), Error> {
        let calendar = self.schedule.calendar(at);
        let Calendar { expression, zone, times } = &*calendar;
        let time = ScheduledTime { expression, zone, times: *times };
        let mark = match is_until {
            true => Mark::Until(Stamp(at), Some(time)),
            false => Mark::At(time, Token(self.token)),
        };

        self.token += 1;
        let operator = Operator { token: Token(self.token), at: Stamp(self.now), holder: None };
        let store = Store { rules: RULES, leader_time: Some(operator.at), gap: None };
        let mut record = self.record.clone();
        record.resolve(mark, OUTPUT, operator, &store)?;
        self.record = record;
        Ok(())
    }

    /// Pauses the job in a period, or resumes it. With `has_times`, the client knows the schedule.
    fn pause(&mut self, period: Option<(u64, u64)>, has_times: bool) -> Result<(), Error> {
        let (start, end) = period.unwrap_or((self.now, self.now));
        let calendars =
            [start, end].map(|it| self.schedule.calendar(self.schedule.time_of(it - 1)));
        let [previous, last] = calendars.each_ref().map(|calendar| {
            let Calendar { expression, zone, times } = &**calendar;
            has_times.then_some(ScheduledTime { expression, zone, times: *times })
        });

        let change = period.map_or(PauseChange::Resume(last), |(from, until)| PauseChange::Add {
            from: Some(Stamp(from)),
            until: Stamp(until),
            reason: "",
            previous,
            last,
        });
        self.record.change_pauses(change, Stamp(self.now), RULES)
    }

    fn set_schedule(&mut self, offset: u64) {
        self.schedule.offset = offset;
        let calendar = self.schedule.calendar(self.schedule.time_of(self.now));
        let check = ScheduleCheck::Replace;
        let kind = RunKind::SetSchedule { calendar, check, start_delay_ms: 0 };
        assert_eq!(self.begin(Some(&kind), 0), Ok(false));
    }

    fn read<T>(&self, restore: Option<RestoreGap>, read: impl FnOnce(&Timeline<'_>) -> T) -> T {
        let held = self.is_held.then_some(Token(self.token));
        let is_running = held.is_some() && self.record.pending_token() == held;
        let query = Query { rules: RULES, is_running, time_ms: 0, has_output: false };
        let view = self.record.view("job", query).unwrap();

        read(&Timeline::new(Job {
            view: &view,
            history: &self.record.clone().into_history(RULES, |token| Some(token) == held),
            times: (view.calendar.is_some() && !self.is_opaque).then_some(&self.schedule),
            restore,
            now: Stamp(self.now),
            expects_long_runs: true,
        }))
    }

    fn problems(&self) -> Vec<Problem> {
        self.read(None, |timeline| timeline.problems())
    }
}

/// What has happened to one scheduled time.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// The state of its last attempt.
    attempt: Option<TimeState>,
    is_acknowledged: bool,
}

/// A job with a schedule, and the model of its times.
#[derive(Clone, Default)]
struct Model {
    key: Key,
    is_self_repairing: bool,
    /// The times of the present schedule that have passed.
    slots: BTreeMap<u64, Slot>,
    /// The unrepaired times of earlier schedules.
    foreign: BTreeSet<u64>,
    /// The time of the latest regular run.
    latest: u64,
    /// The time of the attempt in progress.
    running: Option<u64>,
    /// The time of the last regular attempt that has ended.
    last_ended: u64,
    /// The time of the latest completed run of a self-repairing job.
    superseded_until: u64,
    restored_at: u64,
    pauses: Vec<Range<u64>>,
    attempt_count: usize,
}

impl Model {
    fn new(is_self_repairing: bool) -> Self {
        let mut model = Self { key: Key::new(), is_self_repairing, ..Self::default() };
        model.slots.insert(START, Slot::default());
        model.call();
        model
    }

    fn advance_to(&mut self, now: u64) {
        let passed = self.key.schedule.first(Stamp(self.key.now + 1), Stamp(now), usize::MAX);
        self.slots.extend(passed.into_iter().map(|at| (at.0, Slot::default())));
        self.key.now = now;
    }

    fn present_time(&self) -> u64 {
        self.key.schedule.time_of(self.key.now)
    }

    fn call(&mut self) {
        let at = self.present_time();
        let slot = self.slots.get(&at);
        let is_due = slot.is_some_and(|slot| !slot.attempt.is_some_and(TimeState::is_resolved));
        if (is_due || at > self.latest) && (self.is_paused(at) || self.is_paused(self.key.now)) {
            let refused = self.key.begin_regular(self.is_self_repairing);
            return assert!(matches!(refused, Err(Error::Paused { .. })), "{refused:?}");
        }

        assert_eq!(self.key.begin_regular(self.is_self_repairing), Ok(is_due));
        if is_due {
            self.note_start(at);
        }
    }

    fn is_paused(&self, at: u64) -> bool {
        self.pauses.iter().any(|pause| pause.contains(&at))
    }

    fn pause(&mut self, from: u64, length: u64) {
        self.key.pause(Some((from, from + length)), true).unwrap();
        self.pauses.push(from..from + length);
    }

    fn resume(&mut self) {
        self.key.pause(None, true).unwrap();
        self.pauses.iter_mut().for_each(|pause| pause.end = pause.end.min(self.key.now));
    }

    /// Starts a catch-up run, or marks its time.
    fn repair(&mut self, at: u64, is_mark: bool) {
        let slot = self.slots[&at];
        // The store lets a time that is still due run, even if it is acknowledged.
        if at <= self.superseded_until || (slot.is_acknowledged && at == self.present_time()) {
            return;
        }

        let kind = RunKind::CatchUp(self.key.schedule.calendar(at), ScheduleCheck::Same);
        let is_started = match is_mark {
            true => self.key.resolve(at, false).is_ok(),
            false => self.key.begin(Some(&kind), 0) == Ok(true),
        };
        let is_wanted = self.state_of(at) == TimeState::Skipped && !slot.is_acknowledged;
        if self.is_repaired(at) && !is_wanted {
            assert!(!is_started, "{at} runs again");
        } else if is_started && is_mark {
            self.note_marked(at);
        } else if is_started {
            self.note_start(at);
        } else {
            assert!(self.may_be_unknown(at), "{at} cannot be caught up");
        }
    }

    fn note_start(&mut self, at: u64) {
        if at == self.present_time() && !self.is_paused(at) {
            self.latest = at;
        }
        self.slots.insert(at, Slot { attempt: Some(TimeState::Running), is_acknowledged: false });
        self.running = Some(at);
        self.attempt_count += 1;
    }

    fn end(&mut self, outcome: TimeState) {
        if self.running.is_some() {
            self.key.end(outcome);
            self.note_end(outcome);
        }
    }

    fn note_marked(&mut self, at: u64) {
        self.note_start(at);
        self.note_end(TimeState::Marked);
    }

    fn mark_until(&mut self, until: u64) {
        if until <= self.superseded_until {
            return;
        }
        let slot = self.slots[&until];
        let is_pending = until > self.latest
            && !slot.attempt.is_some_and(TimeState::is_resolved)
            && !self.is_paused(until);
        let is_late = self.key.now > until + TOLERANCE;
        assert_eq!(self.key.resolve(until, true), Ok(()));

        if self.latest <= until && self.failed_time() == Some(self.latest) {
            self.note_marked(self.latest);
        }
        if is_pending && is_late && (!slot.is_acknowledged || until == self.present_time()) {
            self.note_marked(until);
        }
        self.note_acknowledged(until - u64::from(is_pending && !is_late));
    }

    fn note_end(&mut self, outcome: TimeState) {
        let at = self.running.take().unwrap();
        self.slots.insert(at, Slot { attempt: Some(outcome), is_acknowledged: false });

        if at == self.latest {
            self.last_ended = at;
        }
        if self.is_self_repairing && outcome == TimeState::Completed {
            self.superseded_until = self.superseded_until.max(at);
            self.foreign.clear();
        }
        if self.is_self_repairing && outcome.is_resolved() && at == self.latest {
            self.note_acknowledged(at);
        }
    }

    fn acknowledge(&mut self, until: u64) {
        if self.running.is_none_or(|at| at == self.latest) {
            assert!(self.key.record.acknowledge(Stamp(until)));
            self.note_acknowledged(until);
        }
    }

    fn note_acknowledged(&mut self, until: u64) {
        self.foreign.retain(|at| *at > until);
        for (at, slot) in self.slots.range_mut(..=until) {
            slot.is_acknowledged |= *at != self.latest;
        }
    }

    /// Moves the schedule by half an hour, if the present time has completed.
    fn change_schedule(&mut self) {
        let is_completed = self.slots.contains_key(&self.latest) && self.is_repaired(self.latest);
        if self.latest != self.present_time() || !is_completed {
            return;
        }

        let unrepaired = self.unrepaired_times();
        self.foreign.extend(unrepaired);
        self.slots.clear();
        self.key.set_schedule(HOUR / 2 - self.key.schedule.offset);
        self.latest = self.present_time();
    }

    /// Returns to a backup, checks the job's doubt, and trusts the restored record.
    fn restore(&mut self, mut backup: Self) {
        let gap = RestoreGap { since: Stamp(backup.key.now), until: Stamp(self.key.now) };
        backup.end(TimeState::Interrupted);
        backup.advance_to(self.key.now);
        backup.key.token = self.key.token;
        backup.key.record.restore(gap.until);
        *self = Self { restored_at: gap.until.0, ..backup };

        let may_have_run = self.failed_time().is_some() || self.latest < self.present_time();
        let problems = self.key.read(Some(gap), |timeline| timeline.problems());
        assert_eq!(matches!(problems[..], [Problem::Unknown(_), ..]), may_have_run);
    }

    fn step(&mut self, rng: &mut Rng, backup: &mut Self) {
        let time = rng.pick(&Vec::from_iter(self.slots.keys().copied().chain([START])));
        match rng.below(26) {
            0..6 => {
                let at = self.present_time() + rng.pick(&[0, 1, 1, 1, 2, 5]) * HOUR;
                self.advance_to(self.key.now.max(at + rng.pick(&[2, 2, 20]) * MINUTE));
            }
            6 => self.acknowledge(time),
            7 => *backup = self.clone(),
            8 if rng.below(3) == 0 => self.restore(backup.clone()),
            24 if rng.below(3) == 0 => self.resume(),
            25 => {
                let from = self.key.now + rng.pick(&[0, 0, 50, 130]) * MINUTE;
                self.pause(from, rng.pick(&[15, 40, 58, 200]) * MINUTE);
            }
            _ if self.running.is_some() => self.end(rng.pick(&OUTCOMES)),
            9 => self.change_schedule(),
            10..14 if self.slots.contains_key(&time) => self.repair(time, false),
            14..16 if self.slots.contains_key(&time) => self.repair(time, true),
            16 if self.slots.contains_key(&time) => self.mark_until(time),
            _ => self.call(),
        }
    }

    fn state_of(&self, at: u64) -> TimeState {
        let Slot { attempt, is_acknowledged } = self.slots[&at];
        match attempt {
            Some(state) if state.is_resolved() || at <= self.superseded_until => state,
            None if self.is_paused(at) => TimeState::Skipped,
            None if at <= self.superseded_until => TimeState::Superseded,
            _ if is_acknowledged => TimeState::Marked,
            Some(state) => state,
            None if self.key.now <= at + TOLERANCE => TimeState::Due,
            None => TimeState::Missed,
        }
    }

    fn is_repaired(&self, at: u64) -> bool {
        self.state_of(at).is_resolved() || (at <= self.superseded_until && at != self.latest)
    }

    fn may_be_unknown(&self, at: u64) -> bool {
        at <= self.restored_at || self.attempt_count > HISTORY_MAX
    }

    /// Returns the time of the last regular attempt that has ended, unless it is repaired.
    fn failed_time(&self) -> Option<u64> {
        Some(self.last_ended).filter(|at| self.slots.contains_key(at) && !self.is_repaired(*at))
    }

    /// Returns the times that are late or have failed. A retry in progress repairs nothing.
    fn unrepaired_times(&self) -> BTreeSet<u64> {
        let is_first_attempt = |at| at == self.latest && at != self.last_ended;
        let times = self.slots.keys().copied().filter(|at| !self.is_repaired(*at));
        times.filter(|at| self.state_of(*at) != TimeState::Due && !is_first_attempt(*at)).collect()
    }

    fn check_states(&self, timeline: &Timeline<'_>) {
        for (&at, slot) in &self.slots {
            let state = timeline.state_of(Stamp(at));
            // The history can lose a completed catch-up run before the failure that it repaired.
            let is_forgotten = match state {
                TimeState::Unknown => self.may_be_unknown(at),
                TimeState::Marked => slot.is_acknowledged && self.attempt_count > HISTORY_MAX,
                _ => false,
            };
            if !is_forgotten {
                assert_eq!(state, self.state_of(at), "the state of {at}");
            }
        }
        for entry in timeline.recent(5).iter().filter(|it| self.slots.contains_key(&it.at.0)) {
            assert_eq!(entry.state, timeline.state_of(entry.at));
        }
    }

    fn check_problems(&self, timeline: &Timeline<'_>) {
        let problems = timeline.problems();
        let failed = problems.iter().find(|it| matches!(it, Problem::Interrupted(_)));
        let expected = self.failed_time().map(|at| RunId::At(Stamp(at)));
        assert_eq!(failed.and_then(|problem| problem.run()), expected);

        let is_overdue = problems.iter().any(|it| matches!(it, Problem::Overdue(_)));
        assert_eq!(is_overdue, timeline.is_overdue());

        let unrepaired = timeline.unrepaired(Stamp(0), 1_000);
        assert_eq!(unrepaired.ranges.is_empty(), self.foreign.is_empty());

        // Until the next regular run, the times that a restore has lost are one problem.
        let expected = self.unrepaired_times();
        let is_healthy = expected.is_empty() && self.foreign.is_empty();
        if self.latest + HOUR <= self.restored_at {
            assert!(is_healthy || !problems.is_empty(), "{expected:?} raise no problem");
            return;
        }
        assert_eq!(problems.is_empty(), is_healthy, "{problems:?}");

        let current = problems.iter().filter_map(|problem| match problem.run()? {
            RunId::At(at) => Some(at.0),
            RunId::Token(_) => None,
        });
        let listed = unrepaired.times.iter().map(|(at, _)| at.0);
        assert_eq!(current.chain(listed).collect::<BTreeSet<_>>(), expected);

        let mut later = expected.range(self.latest + 1..);
        assert_eq!(is_overdue, later.any(|at| self.slots[at].attempt.is_none()));
    }
}

/// Names the case in the output of a failed test.
struct Case(u64, usize);

impl Drop for Case {
    #[expect(clippy::print_stderr, reason = "the test harness shows it after a failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}, step {}", self.0, self.1);
        }
    }
}

#[test]
fn timeline_of_a_schedule_agrees_with_the_model() {
    for seed in 0..150 {
        let mut rng = Rng(seed);
        let mut model = Model::new(seed % 3 == 0);
        let mut backup = model.clone();
        for step in 0..100 {
            let _case = Case(seed, step);
            model.step(&mut rng, &mut backup);
            model.key.read(None, |timeline| {
                model.check_states(timeline);
                model.check_problems(timeline);
            });
        }
    }
}

#[test]
fn failure_without_a_schedule_lasts_until_a_run_completes() {
    for seed in 0..100 {
        let (mut rng, mut key) = (Rng(seed), Key::new());
        let every_ms = if seed % 2 == 0 { HOUR } else { 0 };
        let mut failure = None;
        for step in 0..40 {
            let _case = Case(seed, step);
            key.now += rng.pick(&[0, HOUR]);
            if !key.begin(None, every_ms).unwrap() {
                continue;
            }
            assert_eq!(key.problems(), Vec::from_iter(failure));

            let outcome = rng.pick(&OUTCOMES);
            key.end(outcome);
            let run = RunId::Token(Token(key.token));
            failure = (!outcome.is_resolved()).then_some(Problem::Interrupted(run));
            assert_eq!(key.problems(), Vec::from_iter(failure));
        }
    }
}

#[test]
fn run_in_the_future_is_a_problem_while_it_blocks_calls() {
    for has_schedule in [false, true] {
        let call = |key: &mut Key| match has_schedule {
            true => key.begin_regular(false),
            false => key.begin(None, HOUR),
        };
        let mut key = Key::new();
        call(&mut key).unwrap();
        key.end(TimeState::Completed);

        for early in [720 * HOUR, HOUR / 2] {
            key.now = START - early;
            assert!(matches!(call(&mut key), Err(Error::ClocksDiffer { .. })));
            assert_eq!(key.problems(), [Problem::Future(Stamp(START))]);
        }
        key.now = START - 1_000;
        assert_eq!(key.problems(), []);
    }
}

#[test]
fn problems_of_a_long_outage_need_only_a_few_times() {
    let mut key = Key::new();
    key.begin_regular(false).unwrap();
    key.end(TimeState::Completed);
    let last = START + 10_000 * HOUR;
    key.now = last + HOUR / 2;

    let overdue = Problem::Overdue(Some(RunId::At(Stamp(last))));
    assert_eq!(key.problems(), [overdue, Problem::Unrepaired(Stamp(last - HOUR))]);
    assert!(key.schedule.listed.take() <= 4);

    key.begin_regular(false).unwrap();
    assert_eq!(key.problems(), [Problem::Unrepaired(Stamp(last - HOUR))]);
    assert!(key.schedule.listed.take() <= 6);
}

fn completed_job(every_ms: u64) -> Key {
    let mut key = Key::new();
    let started = if every_ms == 0 { key.begin_regular(false) } else { key.begin(None, every_ms) };
    assert_eq!(started, Ok(true));
    key.end(TimeState::Completed);
    key
}

#[test]
fn retry_under_the_same_hold_does_not_hide_the_failure() {
    for every_ms in [None, Some(0), Some(HOUR)] {
        let mut key = Key::new();
        let begin = |key: &mut Key| match every_ms {
            None => key.begin_regular(false),
            Some(every_ms) => key.begin(None, every_ms),
        };
        assert_eq!(begin(&mut key), Ok(true));
        key.end(TimeState::Failed);
        let failure = key.problems();
        assert!(matches!(failure[..], [Problem::Interrupted(_)]));

        key.token -= 1;
        assert_eq!(begin(&mut key), Ok(true));
        assert_eq!(key.problems(), failure);

        key.end(TimeState::Completed);
        assert_eq!(key.problems(), []);
    }
}

#[test]
fn time_that_a_hold_has_completed_is_not_missed_after_its_next_run() {
    for outcome in OUTCOMES {
        let mut key = completed_job(0);
        key.token -= 1;
        key.now += HOUR;
        assert_eq!(key.begin_regular(false), Ok(true));
        assert_eq!(key.problems(), []);
        key.end(outcome);

        let state = key.read(None, |timeline| timeline.state_of(Stamp(START)));
        assert!(matches!(state, TimeState::Completed | TimeState::Unknown), "{state:?}");
        let kind = RunKind::CatchUp(key.schedule.calendar(START), ScheduleCheck::Same);
        assert_ne!(key.begin(Some(&kind), 0), Ok(true), "{outcome:?}");
    }
}

#[test]
fn old_range_is_not_offered_for_a_mark_until_the_new_time_inside_it_has_completed() {
    let mut key = completed_job(0);
    let first = START + 5 * HOUR + 20 * MINUTE;
    key.now = first + MINUTE;
    key.schedule.offset = 20 * MINUTE;
    let calendar = key.schedule.calendar(first - HOUR);
    let kind = RunKind::SetSchedule { calendar, check: ScheduleCheck::Replace, start_delay_ms: 0 };
    assert_eq!(key.begin(Some(&kind), 0), Ok(false));
    let covered = |key: &Key| key.read(None, |timeline| timeline.time_inside_old_range());

    assert_eq!(covered(&key), Some(Stamp(first)), "due");
    key.now += TOLERANCE;
    assert_eq!(covered(&key), Some(Stamp(first)), "overdue");
    assert_eq!(key.begin_regular(false), Ok(true));
    assert_eq!(covered(&key), Some(Stamp(first)), "running");
    key.end(TimeState::Failed);
    assert_eq!(covered(&key), Some(Stamp(first)), "failed");

    assert_eq!(key.begin_regular(false), Ok(true));
    key.end(TimeState::Completed);
    assert_eq!(covered(&key), None);
}

#[test]
fn host_without_the_schedule_takes_the_next_time_from_the_pause() {
    // The hourly job rests from its third time until its 60th.
    let (last, next) = (START + 2 * HOUR, START + 60 * HOUR);
    let Calendar { expression, zone, mut times } =
        Calendar::clone(&Hourly::default().calendar(last));
    (times.next, times.after_next) = (Stamp(next), Stamp(next + HOUR));

    for (from, is_missed) in [(START + MINUTE, false), (START + 90 * MINUTE, true)] {
        let mut key = Key { is_opaque: true, ..completed_job(0) };
        let pause = PauseChange::Add {
            from: Some(Stamp(from)),
            until: Stamp(START + 10 * HOUR),
            reason: "",
            previous: None,
            last: Some(ScheduledTime { expression: &expression, zone: &zone, times }),
        };
        key.record.change_pauses(pause, Stamp(key.now), RULES).unwrap();

        for now in [START + 10 * HOUR, START + 12 * HOUR, next - 1, next + HOUR] {
            key.now = now;
            assert_eq!(key.problems().is_empty(), !is_missed);
        }
        key.now += 1;
        let first_absent = Stamp(if is_missed { START + HOUR } else { next });
        assert_eq!(key.problems(), [Problem::Overdue(Some(RunId::At(first_absent)))]);
        assert_eq!(key.read(None, |timeline| timeline.next_run()), first_absent);
    }
}

#[test]
fn schedule_change_during_or_after_pauses_reports_no_missed_time() {
    // No scheduled time lies between the two pauses, or in the 20 minutes after them.
    let pauses = [(50, 70), (110, 190)].map(|(from, until)| (from * MINUTE, until * MINUTE));
    for (changed, has_times) in
        [65, 100, 185, 210].into_iter().flat_map(|it| [(it, true), (it, false)])
    {
        let mut key = completed_job(0);
        for (from, until) in pauses {
            key.pause(Some((START + from, START + until)), has_times).unwrap();
        }

        key.now = START + changed * MINUTE;
        key.set_schedule(key.now % HOUR - MINUTE);
        assert_eq!(key.problems(), [], "changed after {changed} minutes");
    }
}

#[test]
fn interval_is_not_overdue_until_one_interval_after_its_pause() {
    let mut key = completed_job(HOUR);
    let until = START + 5 * HOUR;
    key.pause(Some((START + MINUTE, until)), false).unwrap();

    key.now = START + 30 * MINUTE;
    assert_eq!(key.begin(None, HOUR), Ok(false));
    key.now = until - 1;
    assert_eq!(key.begin(None, HOUR), Err(Error::Paused { until: Stamp(until) }));
    assert_eq!(key.read(None, |timeline| timeline.next_run()), Stamp(until));

    for (now, is_overdue) in [(until - 1, false), (until + HOUR, false), (until + 2 * HOUR, true)] {
        key.now = now;
        assert_eq!(key.problems().is_empty(), !is_overdue);
    }
    assert_eq!(key.begin(None, HOUR), Ok(true));
}

#[test]
fn interval_that_was_overdue_is_overdue_again_after_a_pause() {
    let mut key = completed_job(HOUR);
    key.now = START + 2 * HOUR;
    key.pause(Some((key.now, key.now + MINUTE)), false).unwrap();
    assert_eq!(key.problems(), []);

    key.now += MINUTE;
    assert_eq!(key.problems(), [Problem::Overdue(None)]);
}

#[test]
fn new_schedule_replaces_only_a_missed_time_that_is_near() {
    // The job has missed one time, or two. The new schedule's first time has just passed.
    for (due, last_missed) in [(70, None), (110, Some(HOUR)), (130, Some(131 * MINUTE))] {
        let mut key = completed_job(0);
        key.now = START + due * MINUTE;
        key.schedule.offset = key.now % HOUR;
        let calendar = key.schedule.calendar(key.now);
        let kind = RunKind::Scheduled(calendar, ScheduleCheck::Replace);

        key.now += MINUTE;
        assert_eq!(key.begin(Some(&kind), 0), Ok(true));
        let problem = last_missed.map(|ms| Problem::Unrepaired(Stamp(START + ms)));
        assert_eq!(key.problems(), Vec::from_iter(problem));
    }
}

#[test]
fn pause_stops_the_takeovers_of_a_failing_job_but_not_its_retry() {
    let mut key = Key::new();
    key.begin(None, HOUR).unwrap();
    key.end(TimeState::Failed);
    key.pause(Some((START, START + HOUR)), false).unwrap();

    assert!(matches!(key.begin(None, HOUR), Err(Error::Paused { .. })));
    assert_eq!(key.begin(None, 0), Ok(true));
}

#[test]
fn run_of_a_client_without_pauses_is_a_problem_and_its_gaps_are_not() {
    for every_ms in [0, HOUR] {
        let mut key = completed_job(every_ms);
        key.pause(Some((START + MINUTE, START + 9 * HOUR)), every_ms == 0).unwrap();

        let pauses = std::mem::take(&mut key.record.pauses);
        key.now = START + 4 * HOUR;
        let started = if every_ms == 0 { key.begin_regular(false) } else { key.begin(None, HOUR) };
        assert_eq!(started, Ok(true));
        key.end(TimeState::Completed);
        key.record.join_pauses(pauses);
        assert!(matches!(key.problems()[..], [Problem::PauseIgnored(_)]), "{:?}", key.problems());

        key.now += MINUTE;
        key.pause(None, every_ms == 0).unwrap();
        assert_eq!(key.problems(), []);
    }
}

#[test]
fn job_that_pauses_every_day_never_reaches_the_limit() {
    let mut key = completed_job(0);
    for hour in 1..24 * 40 {
        key.now = START + hour * HOUR;
        if hour % 24 == 1 {
            key.pause(Some((key.now + MINUTE, key.now + 3 * HOUR)), true).unwrap();
        }
        if key.begin_regular(false) == Ok(true) {
            key.end(TimeState::Completed);
        }
        assert_eq!(key.problems(), []);
    }
    assert!(key.record.pauses.periods.len() <= 2);
}

#[test]
fn invalid_pause_is_refused() {
    let mut key = completed_job(0);
    let mut refusal = |from, until| match key.pause(Some((from, until)), false) {
        Err(Error::BadPause(why)) => Some(why),
        other => other.map(|()| None).unwrap(),
    };

    assert_eq!(refusal(START - 2 * MINUTE, START + HOUR), Some(BadPause::PastStart));
    assert_eq!(refusal(START - MINUTE, START), Some(BadPause::EarlyEnd));
    assert_eq!(refusal(START + HOUR, START + HOUR), Some(BadPause::EarlyEnd));
    assert_eq!(refusal(START, START + 401 * 24 * HOUR), Some(BadPause::LateEnd));
    for hour in (0..32).chain(0..32) {
        assert_eq!(refusal(START + hour * HOUR, START + hour * HOUR + MINUTE), None);
    }
    assert_eq!(refusal(START, START + 99 * HOUR), Some(BadPause::TooMany));
}
