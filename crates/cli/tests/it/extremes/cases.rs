//! Combines scripts of valid requests with the extreme values of their fields.

use std::collections::BTreeMap;
use std::fmt;

use lockkeeper_sim::Rng;
use lockkeeper_types::schedule::{Schedule, last_times, times_around};
use serde_json::{Value, json};

use super::{Variables, now_ms};

/// A frequent and a rare schedule, with their zones.
const SCHEDULES: [(&str, &str); 2] = [("* * * * *", "UTC"), ("@yearly", "Europe/Berlin")];

/// The last millisecond that has a date, in the year 9999.
const LAST_DATE_MS: u64 = 253_402_207_200_999;

pub(super) const EXTREMES_64: &[u64] = &[0, 1, LAST_DATE_MS, i64::MAX.unsigned_abs(), u64::MAX];

/// The number of cases for each request and schedule in which a random set of fields is extreme.
const COMBINATIONS: usize = 4;

/// A numeric field of a request.
pub(super) struct Field {
    pub(super) request: String,
    /// The JSON pointer to the field's object within the request.
    pub(super) parent: String,
    pub(super) name: String,
    pub(super) extremes: Vec<Value>,
    /// Whether the field excludes others, so that only a request that has it can carry it.
    pub(super) is_alternative: bool,
}

/// Valid requests, each with its name and its body.
pub(super) struct Script {
    steps: Vec<(&'static str, Value)>,
    /// A last request that is never changed, and undoes an effect on other cases.
    cleanup: Option<(&'static str, Value)>,
    pub(super) variables: Variables,
}

/// A script in which one step has other values.
pub(super) struct Case<'a> {
    pub(super) script: &'a Script,
    step: usize,
    changes: Vec<(&'a Field, Value)>,
}

impl Script {
    pub(super) fn new(steps: impl Into<Vec<(&'static str, Value)>>) -> Self {
        Self { steps: steps.into(), cleanup: None, variables: Variables::new() }
    }

    /// Returns a script that changes a setting of the cluster, and then restores it.
    pub(super) fn of_setting(step: (&'static str, Value)) -> Self {
        Self { cleanup: Some(step.clone()), ..Self::new([step]) }
    }

    /// Returns the script for each schedule. It can use `$schedule`, `$zone`, and consecutive
    /// times from `$t0` to `$t5`, of which `$t3` is the latest past one.
    pub(super) fn scheduled(steps: &[(&'static str, Value)]) -> [Self; 2] {
        SCHEDULES.map(|(expression, zone)| {
            let schedule = Schedule::in_zone(expression, zone).expect("a valid schedule");
            let latest = last_times(&schedule, (0, now_ms()), 1)[0];
            let around = times_around(&schedule, latest).expect("scheduled times");
            let times = last_times(&schedule, (0, around.after_next_stamp_ms), 6);
            let times = times.iter().enumerate().map(|(at, ms)| (format!("$t{at}"), json!(ms)));
            let names = [("$schedule", expression), ("$zone", zone)];
            let names = names.map(|(name, value)| (name.to_owned(), json!(value)));
            Self { variables: times.chain(names).collect(), ..Self::new(steps) }
        })
    }
}

impl Field {
    fn is_in(&self, (request, body): &(&str, Value)) -> bool {
        let fits = |parent: &Value| !self.is_alternative || parent.get(&self.name).is_some();
        *request == self.request && body.pointer(&self.parent).is_some_and(fits)
    }
}

impl Case<'_> {
    pub(super) const fn is_valid(&self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn steps(&self) -> Vec<(&'static str, Value)> {
        let mut steps = self.script.steps.clone();
        for (field, value) in &self.changes {
            let parent = steps[self.step].1.pointer_mut(&field.parent).expect("the step has it");
            parent[&field.name] = value.clone();
        }
        steps.extend(self.script.cleanup.clone());
        steps
    }
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (request, body) = &self.steps()[self.step];
        let schedule = self.script.variables.get("$schedule").unwrap_or(&Value::Null);
        write!(f, "schedule {schedule}, step {}: {request} {body}", self.step)
    }
}

/// Returns the unchanged scripts, each extreme of each field, and combinations of extremes.
pub(super) fn generate<'a>(
    fields: &'a [Field],
    scripts: &'a [Script],
    rng: &mut Rng,
) -> Vec<Case<'a>> {
    let unchanged = |script| Case { script, step: 0, changes: Vec::new() };
    let mut cases: Vec<_> = scripts.iter().map(unchanged).collect();
    for field in fields {
        let groups = steps_with(field, scripts);
        let Field { request, parent, name, extremes, .. } = field;
        assert!(!groups.is_empty(), "add a script with {request} for the field {parent}/{name}");
        for (steps, value) in groups.iter().flat_map(|it| extremes.iter().map(move |one| (it, one)))
        {
            let &(script, step) = rng.pick(steps);
            cases.push(Case { script, step, changes: vec![(field, value.clone())] });
        }
    }
    for of_request in fields.chunk_by(|one, other| one.request == other.request) {
        for steps in steps_with(&of_request[0], scripts) {
            let &(script, step) = rng.pick(&steps);
            let own: Vec<_> =
                of_request.iter().filter(|it| it.is_in(&script.steps[step])).collect();
            let combined = combinations(&own, rng).into_iter().filter(|changes| changes.len() > 1);
            cases.extend(combined.map(|changes| Case { script, step, changes }));
        }
    }
    cases
}

/// Returns the steps that can carry `field`, grouped by the schedule that they send, if any.
fn steps_with<'a>(field: &Field, scripts: &'a [Script]) -> Vec<Vec<(&'a Script, usize)>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for script in scripts {
        for (index, step) in script.steps.iter().enumerate().filter(|(_, it)| field.is_in(it)) {
            let schedule = step.1.get("schedule").and_then(|_| script.variables.get("$schedule"));
            groups.entry(schedule.and_then(Value::as_str)).or_default().push((script, index));
        }
    }
    groups.into_values().collect()
}

/// Returns random sets of extremes, and sets in which the timestamps of an object move together.
/// Those stay in ascending order, because the server rejects other orders at once.
fn combinations<'a>(fields: &[&'a Field], rng: &mut Rng) -> Vec<Vec<(&'a Field, Value)>> {
    let mut random =
        |field: &&'a Field| rng.one_in(3).then(|| (*field, rng.pick(&field.extremes).clone()));
    let mut all: Vec<Vec<_>> =
        (0..COMBINATIONS).map(|_| fields.iter().filter_map(&mut random).collect()).collect();
    let is_timestamp = |it: &&Field| it.name.ends_with("_stamp_ms") || it.name.ends_with("_at_ms");
    let timestamps: Vec<_> = fields.iter().copied().filter(is_timestamp).collect();
    for group in timestamps.chunk_by(|one, other| one.parent == other.parent) {
        for extreme in EXTREMES_64 {
            let first = extreme.saturating_sub(group.len() as u64 - 1);
            let values = (first..=u64::MAX).map(Value::from);
            all.push(group.iter().copied().zip(values).collect());
        }
    }
    all
}
