//! Predicts the effect of each step, according to the manual.

use std::collections::BTreeMap;

use super::job::{Attempt, Job, Slot, State};
use super::schedule::{Schedule, Time};
use super::steps::{Outcome, Step};

/// The number of minutes after its time from which a call is late.
const LATE: Time = 5;

/// The exit code of a call or a repair that does not fit the record.
const REFUSED: i32 = 65;

/// What a step should do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Effect {
    /// The name under which the walk counts the step.
    pub(super) name: &'static str,
    /// The exit code, if the command ends and the manual gives one.
    pub(super) exit_code: Option<i32>,
}

impl Effect {
    const fn exits(name: &'static str, code: i32) -> Self {
        Self { name, exit_code: Some(code) }
    }

    const fn named(name: &'static str) -> Self {
        Self { name, exit_code: None }
    }
}

/// A job, and the facts that a restore does not undo.
#[derive(Clone)]
pub(super) struct Model {
    pub(super) job: Job,
    pub(super) backup: Option<Job>,
    /// Whether the store is a Lockkeeper server, which knows that it was restored.
    pub(super) is_server: bool,
    /// The scheduled time of each attempt that has started.
    pub(super) ledger: Vec<Time>,
    /// The outcomes of the attempts since the store was started.
    pub(super) outcomes: Vec<State>,
}

impl Model {
    /// Models a key without a record. The first step must be a call or `set-schedule`.
    pub(super) fn new(
        now: Time,
        schedule: Schedule,
        is_self_repairing: bool,
        is_server: bool,
    ) -> Self {
        let mut job = Job {
            now,
            schedule,
            is_self_repairing,
            slots: BTreeMap::new(),
            handled: schedule.time_of(now),
            latest: None,
            last_ended: None,
            running: None,
            pauses: Vec::new(),
            history: Vec::new(),
            doubt_until: None,
            restored_at: 0,
            marked_until: 0,
        };
        job.adopt(schedule, false);
        Self { job, backup: None, is_server, ledger: Vec::new(), outcomes: Vec::new() }
    }

    pub(super) fn apply(&mut self, step: Step) -> Effect {
        let job = &mut self.job;
        match step {
            Step::Advance(now) => {
                job.advance(now);
                Effect::named("advance")
            }
            Step::Call { is_manual, outcome } => match job.refusal_of_call(is_manual) {
                Some(refusal) => refusal,
                None => self.run("call", self.job.present_time(), true, outcome),
            },
            Step::Retry { at, outcome } => match (job.is_repairable(at), job.is_regular(at)) {
                (false, _) => Effect::exits("refused retry", REFUSED),
                (true, true) => self.run("regular retry", at, true, outcome),
                (true, false) => self.run("catch-up", at, false, outcome),
            },
            Step::End(outcome) => self.end("end", outcome),
            Step::MarkLatest => job.mark_latest(),
            Step::MarkAt(at) => job.mark_at(at),
            Step::MarkUntil(until) => job.mark_until(until),
            Step::Pause { from, until } => {
                job.pauses.push(from.unwrap_or(job.now)..until);
                Effect::exits(if from.is_some() { "planned pause" } else { "pause" }, 0)
            }
            Step::Resume => {
                let name = if job.is_paused(job.now) { "resume" } else { "idle resume" };
                job.pauses.iter_mut().for_each(|pause| pause.end = pause.end.min(job.now));
                Effect::exits(name, 0)
            }
            Step::SetSchedule(schedule) => job.set_schedule(schedule),
            Step::Backup => {
                self.backup = Some(job.clone());
                Effect::named("backup")
            }
            Step::Restore => self.restore(),
            Step::Trust => {
                let was_in_doubt = job.doubt_until.take().is_some();
                Effect::exits(if was_in_doubt { "trust" } else { "idle trust" }, 0)
            }
        }
    }

    fn run(
        &mut self,
        name: &'static str,
        at: Time,
        is_regular: bool,
        outcome: Option<Outcome>,
    ) -> Effect {
        self.ledger.push(at);
        self.job.start(at, is_regular);
        match outcome {
            Some(outcome) => self.end(name, outcome),
            None => Effect::named(name),
        }
    }

    fn end(&mut self, name: &'static str, outcome: Outcome) -> Effect {
        let (state, exit_code) = match outcome {
            Outcome::Success => (State::Completed, Some(0)),
            Outcome::Failure => (State::Failed, Some(3)),
            Outcome::Killed => (State::Interrupted, None),
        };
        self.job.end(state);
        self.outcomes.push(state);
        Effect { name, exit_code }
    }

    /// A backend only returns to its old records, so jobs that ran since the backup run again.
    fn restore(&mut self) -> Effect {
        let mut job = self.backup.clone().unwrap();
        if job.running.is_some() {
            job.end(State::Interrupted);
        }
        job.advance(self.job.now);

        if self.is_server {
            job.doubt_until = Some(job.now);
            job.restored_at = job.now;
            for slot in job.slots.values_mut() {
                slot.is_lost = !matches!(slot.outcome, Some(State::Completed | State::Marked));
            }
        }
        let has_lost_runs = job.history != self.job.history;
        self.job = job;
        self.outcomes.clear();
        Effect::named(if has_lost_runs { "restore" } else { "idle restore" })
    }
}

impl Job {
    fn advance(&mut self, now: Time) {
        let times = (self.now + 1..=now).filter(|at| self.schedule.time_of(*at) == *at);
        self.slots.extend(times.map(|at| (at, Slot::default())));
        self.running.iter_mut().for_each(|attempt| attempt.is_hung = true);
        self.now = now;
    }

    /// Returns the effect of a call that runs nothing.
    fn refusal_of_call(&self, is_manual: bool) -> Option<Effect> {
        let at = self.present_time();
        let delay = if is_manual { 0 } else { self.now - at };
        let is_paused = self.is_paused(at) || self.is_paused(self.now);
        if self.latest == Some(at) && self.needs_repair(at) {
            return match is_manual {
                true => is_paused.then_some(Effect::exits("skipped call", 0)),
                false => Some(Effect::exits("blocked call", REFUSED)),
            };
        }
        if at <= self.handled && self.latest.is_some() {
            return Some(Effect::exits("replay", if delay > LATE { REFUSED } else { 0 }));
        }

        let is_in_doubt = self.doubt_until.is_some_and(|until| at <= until) && !is_manual;
        match (is_paused, delay > self.schedule.period / 2) {
            (true, true) => Some(Effect::named("late call")),
            (true, false) => Some(Effect::exits("skipped call", 0)),
            (false, true) => Some(Effect::exits("late call", REFUSED)),
            (false, false) => is_in_doubt.then_some(Effect::exits("call in doubt", REFUSED)),
        }
    }

    /// Returns whether `--at` can run or mark a time.
    fn is_repairable(&self, at: Time) -> bool {
        let slot = self.slots[&at];
        match self.trusted_state_of(at) {
            State::Due => true,
            State::Skipped => !slot.is_acknowledged && !slot.is_superseded && !slot.is_lost,
            _ => self.needs_repair(at),
        }
    }

    /// Returns whether a repair of this time is a regular run, rather than a catch-up run.
    fn is_regular(&self, at: Time) -> bool {
        self.latest == Some(at) || (at == self.present_time() && !self.is_paused(at))
    }

    fn start(&mut self, at: Time, is_regular: bool) {
        if is_regular {
            self.latest = Some(at);
            self.handled = at;
        }
        let outcome = self.slots.get(&at).and_then(|slot| slot.outcome);
        self.slots.insert(at, Slot { outcome, ..Slot::default() });
        self.running = Some(Attempt { at, is_hung: false });
        self.history.push(at);
    }

    fn end(&mut self, state: State) {
        let at = self.running.take().unwrap().at;
        self.slots.insert(at, Slot { outcome: Some(state), ..Slot::default() });
        let is_regular = self.latest == Some(at);
        if is_regular {
            self.last_ended = Some(at);
        }
        if !self.is_self_repairing {
            return;
        }

        let earlier = self.slots.iter_mut().filter(|(time, slot)| **time < at || slot.is_foreign);
        for (time, slot) in earlier {
            slot.is_superseded |= state == State::Completed;
            slot.is_acknowledged |= state == State::Marked && is_regular && *time < at;
        }
    }

    fn mark(&mut self, at: Time) {
        self.start(at, self.is_regular(at));
        self.end(State::Marked);
    }

    fn mark_latest(&mut self) -> Effect {
        match self.failed_time() {
            _ if self.running.is_some() => Effect::exits("mark while running", 75),
            Some(at) => {
                self.mark(at);
                Effect::exits("mark latest", 0)
            }
            None => Effect::named("idle mark"),
        }
    }

    fn mark_at(&mut self, at: Time) -> Effect {
        if self.running.is_some() {
            return Effect::exits("mark while running", 75);
        }
        if !self.is_repairable(at) {
            return Effect::exits("idle mark", 0);
        }

        self.mark(at);
        Effect::exits("mark at", 0)
    }

    fn mark_until(&mut self, until: Time) -> Effect {
        let is_healthy = self.problems().admits(&[]);
        let due = self.pending_times().rfind(|at| self.state_of(*at) == State::Due);
        if due.is_some_and(|due| due == until || (due < until && is_healthy)) {
            return Effect::exits("refused mark", 64);
        }
        if is_healthy && self.running.is_none() {
            return Effect::exits("idle mark", 0);
        }

        let is_effective = self.unrepaired_times().iter().any(|at| *at <= until);
        let passed = self.slots.range(..=until).map(|(at, _)| *at);
        let covered: Vec<_> = passed.filter(|at| self.state_of(*at) != State::Due).collect();

        // The mark takes the place of the latest run, and of the last one that is missing.
        let failed = self.failed_time().filter(|at| *at <= until);
        let last = self.pending_times().rfind(|at| *at <= until);
        let missing = last.filter(|at| covered.contains(at) && !self.is_paused(*at));
        for at in failed.into_iter().chain(missing) {
            let is_pending = self.slots[&at].outcome.is_none() && self.is_regular(at);
            if self.is_repairable(at) || self.slots[&at].is_superseded || is_pending {
                self.mark(at);
            }
        }

        self.marked_until = self.marked_until.max(until.min(due.map_or(until, |due| due - 1)));
        for at in covered {
            self.slots.get_mut(&at).unwrap().is_acknowledged = true;
        }
        Effect::exits(if is_effective { "mark until" } else { "idle mark" }, 0)
    }

    fn set_schedule(&mut self, schedule: Schedule) -> Effect {
        if schedule == self.schedule {
            return Effect::exits("same schedule", 0);
        }
        if self.failed_time().is_some() {
            return Effect::exits("refused schedule", REFUSED);
        }

        let is_absent =
            |at: &Time| matches!(self.trusted_state_of(*at), State::Due | State::Missed);
        let absent: Vec<_> = self.pending_times().filter(is_absent).collect();
        let recent = schedule.time_of(self.now);
        let (next, period) = (self.next_run(), self.schedule.period);
        let follows_skip = next > self.handled + period;
        let before = self.latest.filter(|_| !follows_skip).unwrap_or(next - period);
        let is_replacement = next <= self.now && recent >= before.midpoint(next);
        let has_several = next + period <= self.now;

        // A time that is not late yet ends with its schedule, and so does a replaced one.
        for &at in &absent {
            let is_replaced = is_replacement && recent <= at + period / 2 && !has_several;
            if self.state_of(at) == State::Due || is_replaced {
                self.slots.remove(&at);
            }
        }

        // After several times without a run, the unrepaired period lasts until the change.
        if has_several && !self.is_paused(self.present_time()) && !self.is_paused(self.now) {
            self.slots.entry(self.now).or_default().ends_schedule = true;
        }
        self.slots.values_mut().for_each(|slot| slot.is_foreign = true);
        self.adopt(schedule, is_replacement);
        Effect::exits("set schedule", 0)
    }

    /// Decides whether the most recent time of a new schedule is due.
    fn adopt(&mut self, schedule: Schedule, is_replacement: bool) {
        let recent = schedule.time_of(self.now);
        self.schedule = schedule;
        self.handled = recent;

        if (is_replacement || self.now - recent <= LATE) && self.latest < Some(recent) {
            self.handled -= schedule.period;
            let slot = self.slots.entry(recent).or_default();
            slot.is_foreign = false;
            slot.is_lost |= recent <= self.restored_at;
            slot.is_acknowledged |= recent <= self.marked_until;
        }
    }
}
