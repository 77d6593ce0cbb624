//! Takes a scheduled job through random steps with the command line, on each kind of store. After
//! every step, the exit code, the runs in a ledger file and every view must agree with a model of
//! the manual.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `JOB_MODEL_FROM`, `JOB_MODEL_SEEDS` | The first seed, and the number of seeds |
//! | `JOB_MODEL_STEPS` | The number of unbiased steps at the start of each walk |
//! | `LOCKKEEPER_BIN` | The binary under test |
//!
//! A walk then prefers the steps that reach something new, and ends when it has reached all of its
//! goals. The job is self-repairing if the seed is odd.

mod job;
mod model;
mod schedule;
mod site;
mod steps;
mod user;
mod views;

use std::collections::BTreeSet;

use lockkeeper_sim::Rng;

use self::model::{Effect, Model};
use self::schedule::{SCHEDULES, START, rfc3339};
use self::site::{Kind, Site};
use self::steps::{DELAYS, Outcome, Step};
use self::user::User;
use self::views::Views;

const KEY: &str = "job";

/// The steps, states and problems that the walk of an ordinary job must reach.
const GOALS: &str = "advance, call, replay, blocked call, skipped call, regular retry, catch-up, \
    refused retry, mark latest, mark at, mark until, mark while running, pause, planned pause, \
    resume, set schedule, backup, restore, state due, state running, state completed, \
    state marked, state skipped, state failed, state interrupted, state missed, \
    problem interrupted, problem overdue, problem unrepaired, problem hung";

/// The further goals on a Lockkeeper server.
const SERVER_GOALS: &str = "call in doubt, trust, state unknown, problem unknown";

/// The goals for a self-repairing job.
const SELF_REPAIR_GOALS: &str = "state superseded, state failed, problem overdue";

/// The number of steps from which a walk selects one that reaches a goal.
const CANDIDATES: usize = 12;

/// The number of plans from which a walk takes the shortest.
const PLANS: usize = 20;

/// The number of steps after which a plan that lacks goals is abandoned.
const GUIDED_STEPS_MAX: usize = 150;

#[test]
fn views_of_a_server_agree_with_the_model() {
    check_seeds(Kind::Server, 0, 2);
}

#[test]
fn views_of_etcd_agree_with_the_model() {
    check_seeds(Kind::Etcd, 2, 2);
}

#[test]
fn views_of_zookeeper_agree_with_the_model() {
    check_seeds(Kind::ZooKeeper, 4, 1);
}

fn check_seeds(kind: Kind, from: u64, count: u64) {
    let setting =
        |name: &str, default: u64| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let from = setting("JOB_MODEL_FROM", from);
    let seeds = from..from + setting("JOB_MODEL_SEEDS", count);
    let steps = setting("JOB_MODEL_STEPS", 0);

    // A failure does not hide those of later seeds.
    let has_failed = |seed: &u64| std::panic::catch_unwind(|| walk(kind, *seed, steps)).is_err();
    let failed: Vec<_> = seeds.filter(has_failed).collect();
    assert!(failed.is_empty(), "the seeds {failed:?} have failed with JOB_MODEL_STEPS={steps}");
}

/// A sequence of steps, which depends only on the model.
#[derive(Clone)]
struct Plan {
    model: Model,
    steps: Vec<Step>,
    /// The goals that the steps have not reached.
    goals: BTreeSet<&'static str>,
}

impl Plan {
    fn push(&mut self, step: Step) {
        let effect = self.model.apply(step);
        self.steps.push(step);
        self.goals.remove(effect.name);

        let job = &self.model.job;
        for at in job.slots.keys().rev().take(3) {
            self.goals.remove(&*format!("state {}", job.state_of(*at).name()));
        }
        for problem in job.problems().required {
            self.goals.remove(&*format!("problem {problem}"));
        }
    }

    /// Extends the plan until it has reached all goals, unless that takes `steps_max` in all.
    fn completed(mut self, rng: &mut Rng, steps_max: usize) -> Option<Self> {
        while !self.goals.is_empty() && self.steps.len() < steps_max {
            let candidates = (0..CANDIDATES).map(|_| {
                let mut plan = self.clone();
                plan.push(Step::draw(rng, &self.model));
                plan
            });
            self = candidates.min_by_key(|plan| plan.goals.len())?;
        }
        self.goals.is_empty().then_some(self)
    }
}

/// Returns the initial state and the steps of a seed.
fn plan(kind: Kind, seed: u64, unbiased_steps: u64) -> (Model, Vec<Step>) {
    let rng = &mut Rng::new(seed);
    let (is_self_repairing, is_server) = (seed % 2 == 1, kind == Kind::Server);
    let schedule = *rng.pick(&SCHEDULES);
    let now = schedule.time_of(START) + rng.pick(&DELAYS);
    let start = Model::new(now, schedule, is_self_repairing, is_server);
    let goals: &[_] = match (is_self_repairing, is_server) {
        (true, _) => &[SELF_REPAIR_GOALS],
        (false, true) => &[GOALS, SERVER_GOALS],
        (false, false) => &[GOALS],
    };
    let goals = goals.iter().flat_map(|list| list.split(", ")).collect();

    // Only a call declares that a job is self-repairing.
    let mut plan = Plan { model: start.clone(), steps: Vec::new(), goals };
    plan.push(match is_self_repairing || rng.one_in(2) {
        true => Step::Call { is_manual: true, outcome: Some(Outcome::Success) },
        false => Step::SetSchedule(schedule),
    });
    for _ in 0..unbiased_steps {
        plan.push(Step::draw(rng, &plan.model));
    }

    let mut shortest: Option<Plan> = None;
    for _ in 0..PLANS {
        let steps_max = shortest.as_ref().map(|it| it.steps.len());
        let steps_max = steps_max.unwrap_or(plan.steps.len() + GUIDED_STEPS_MAX);
        shortest = plan.clone().completed(rng, steps_max).or(shortest);
    }
    (start, shortest.expect("a plan reaches all goals").steps)
}

/// Prints the steps so far if the walk fails.
struct Walk {
    title: String,
    user: User,
}

impl Drop for Walk {
    fn drop(&mut self) {
        match std::thread::panicking() {
            true => eprintln!("--- {} has failed:\n{}", self.title, self.user.log.join("\n")),
            false => eprintln!("{} has passed", self.title),
        }
    }
}

fn walk(kind: Kind, seed: u64, unbiased_steps: u64) {
    let (mut model, steps) = plan(kind, seed, unbiased_steps);
    let title = format!("{kind:?}, seed {seed} ({} steps)", steps.len());
    let mut walk = Walk { title, user: User::new(Site::start(kind, model.job.now)) };
    let user = &mut walk.user;
    user.log.push(format!("clock={}", rfc3339(model.job.now)));

    for (index, &step) in steps.iter().enumerate() {
        let report = user.perform(step, &model.job);
        let Effect { name, exit_code } = model.apply(step);

        let ledger = Vec::from_iter(user.site.home.read("ledger").lines().map(str::to_owned));
        let expected = Vec::from_iter(model.ledger.iter().copied().map(rfc3339));
        assert_eq!(ledger, expected, "the ledger after `{name}`: {}", report.output);
        if exit_code.is_some() {
            assert_eq!(report.exit_code, exit_code, "`{name}`: {}", report.output);
        }

        let differences = Views::compare(&user.site, &model, index + 1 == steps.len());
        assert!(differences.is_empty(), "after `{name}`:\n  {}", differences.join("\n  "));
    }
}
