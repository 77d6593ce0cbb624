//! Compares each view of a job with the model.
//!
//! The model leaves two things open: whether an old time is `unknown`, and the optional problems.
//! `once show` is checked against the model first, and every other view must make the same choice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockkeeper_test_support::wait::Poller;
use serde_json::{Value, json};

use super::KEY;
use super::job::{Job, State};
use super::model::Model;
use super::schedule::{Time, parse, rfc3339, seconds};
use super::site::Site;
use crate::home::TIMEOUT;

/// The number of times in `recent_times`, in the console, and in the repairs of one problem.
const TIMES_IN_JSON: usize = 20;
const TIMES_IN_CONSOLE: usize = 14;
const TIMES_IN_REPAIRS: usize = 5;

/// Scrapes share an analysis for up to 5 s.
const SCRAPES_MAX: usize = 35;
const SCRAPE_INTERVAL: Duration = Duration::from_millis(200);

/// The comparison of the views after one step.
pub(super) struct Views<'a> {
    site: &'a Site,
    model: &'a Model,
    /// The output of `once show`.
    shown: Value,
    /// The descriptions of the problems in `once check`.
    details: Vec<Value>,
    differences: Vec<String>,
}

impl<'a> Views<'a> {
    /// Returns the differences. With `is_last`, this also waits for the cluster's problem counts.
    pub(super) fn compare(site: &'a Site, model: &'a Model, is_last: bool) -> Vec<String> {
        let shown = json_of(site, &["once", "show", KEY]);
        let mut views = Self { site, model, shown, details: Vec::new(), differences: Vec::new() };

        views.compare_times();
        views.compare_record();
        views.compare_check();
        views.compare_repairs();
        views.compare_copy("once ls", &json_of(site, &["once", "ls", "--all"])["onces"][0]);

        // The backends have none of the other views.
        if model.is_server {
            views.compare_explanation("explain", &json_of(site, &["explain", KEY]));
            views.compare_api();
            views.compare_console();
            views.compare_metrics(is_last);
        }
        views.differences
    }

    fn expect(&mut self, what: &str, actual: &Value, expected: &Value) {
        if actual != expected {
            self.differences.push(format!("{what} is {actual} instead of {expected}"));
        }
    }

    fn problems(&self) -> Vec<&str> {
        list(&self.shown["problems"]).iter().map(text).collect()
    }

    fn compare_times(&mut self) {
        let job = &self.model.job;
        let shown: BTreeMap<_, _> = times(&self.shown).into_iter().collect();
        let oldest = shown.keys().next().copied().filter(|_| shown.len() == TIMES_IN_JSON);
        let all = shown.keys().chain(job.slots.keys()).filter(|at| Some(**at) >= oldest);

        for &at in BTreeSet::from_iter(all) {
            let expected = job.slots.get(&at).map(|_| job.state_of(at).name());
            let is_admitted = match (shown.get(&at), job.slots.get(&at)) {
                (Some(state), Some(_)) if state == "unknown" => job.may_be_unknown(at),
                (None, Some(slot)) => !is_listed(job, at, slot.is_foreign),
                (state, _) => state == expected.as_ref(),
            };
            if !is_admitted {
                let (time, state) = (rfc3339(at), shown.get(&at));
                self.differences.push(format!("{time} is {state:?} instead of {expected:?}"));
            }
        }
    }

    fn compare_record(&mut self) {
        let (job, shown) = (&self.model.job, self.shown.clone());
        let expected = job.problems();
        if !expected.admits(&self.problems()) {
            self.differences.push(format!("problems are {:?}: {expected:?}", self.problems()));
        }

        self.expect("is_paused", &shown["is_paused"], &job.is_paused(job.now).into());
        self.expect("next", &shown["schedule"]["next"], &rfc3339(job.next_run()).into());
        self.expect("doubt", &shown["doubt"].is_object().into(), &job.is_unknown().into());
        if !job.is_unknown() {
            let is_overdue = self.problems().contains(&"overdue");
            self.expect("is_overdue", &shown["is_overdue"], &is_overdue.into());
        }

        let ends = list(&shown["pauses"]).iter().map(|pause| parse(text(&pause["until"])));
        let expected = job.pauses.iter().map(|pause| pause.end).filter(|end| *end > job.now);
        let [ends, expected] = [ends.collect::<BTreeSet<_>>(), expected.collect()];
        self.expect("the ends of the pauses", &json!(ends), &json!(expected));
    }

    fn compare_check(&mut self) {
        let finished = self.site.run(&["once", "check", KEY, "-o", "json"]);
        let checked: Value = finished.stdout.parse().unwrap_or_else(|_| panic!("{finished:?}"));
        let first = self.shown["problems"][0].clone();
        let exit_code = if first.is_null() { 0 } else { 65 };
        self.expect("the check's exit code", &json!(finished.code), &exit_code.into());
        self.expect("the check's problem", &checked["jobs"][0]["problem"], &first);

        self.details = list(&checked["jobs"][0]["details"]).to_vec();
        let causes = Value::from_iter(self.details.iter().map(|it| it["cause"].clone()));
        let cause = |problem| match problem {
            "hung" => "long_run",
            "unknown" if self.shown["state"] == "interrupted" => "interrupted",
            "unknown" if self.shown["is_overdue"] == true => "overdue",
            "unknown" => "interrupted",
            problem => problem,
        };
        let expected = json!(Vec::from_iter(self.problems().into_iter().map(cause)));
        self.expect("the check's causes", &causes, &expected);
    }

    /// Checks that `once check` suggests a repair for the times that need one, and for no others.
    fn compare_repairs(&mut self) {
        let job = &self.model.job;
        let commands = self.details.iter().flat_map(|problem| list(&problem["repairs"]));
        let options = commands.flat_map(|command| list(command).windows(2));
        let named = options.filter(|words| words[0] == "--at").map(|words| parse(text(&words[1])));
        let named: BTreeSet<_> = named.collect();

        let mut expected = job.unrepaired_times();
        expected.retain(|at| !job.slots[at].is_foreign);
        let is_complete = expected.len() <= TIMES_IN_REPAIRS
            && !expected.iter().any(|at| job.slots[at].is_lost)
            && !(job.is_self_repairing || job.is_unknown() || job.running.is_some());

        // An unknown time needs a repair if the check names it. After `once trust`, that can
        // be a time that is still due, but no resolved one.
        let is_in_doubt = |at: &Time| {
            job.slots.get(at).is_some_and(|slot| slot.is_lost)
                && (job.is_unknown() || job.state_of(*at) == State::Due)
        };
        let surplus = named.iter().filter(|at| !expected.contains(at) && !is_in_doubt(at));
        let surplus = surplus.map(|at| format!("the check suggests a repair of {}", rfc3339(*at)));
        let omitted = expected.iter().filter(|at| is_complete && !named.contains(at));
        let omitted = omitted.map(|at| format!("the check omits a repair of {}", rfc3339(*at)));
        self.differences.extend(surplus.chain(omitted));
    }

    /// Compares another view's copy of the record.
    fn compare_copy(&mut self, view: &str, copy: &Value) {
        for field in ["state", "problems", "is_overdue", "is_paused", "pauses", "schedule"] {
            self.expect(&format!("{field} in {view}"), &copy[field], &self.shown[field].clone());
        }
    }

    fn compare_explanation(&mut self, view: &str, explanation: &Value) {
        let summarize = |it: &Value| json!([it["cause"], it["title"], it["repairs"]]).to_string();
        let problems = list(&explanation["problems"]);
        let own = problems.iter().filter(|problem| problem["lock"] == KEY);
        let own: BTreeSet<_> = own.map(summarize).collect();
        let expected: BTreeSet<_> = self.details.iter().map(summarize).collect();
        self.expect(view, &json!(own), &json!(expected));

        let has_gap = problems.iter().any(|problem| problem["cause"] == "restore_gap");
        let is_in_doubt = self.model.job.doubt_until.is_some();
        self.expect(&format!("restore_gap in {view}"), &has_gap.into(), &is_in_doubt.into());
    }

    fn compare_api(&mut self) {
        let site = self.site;
        let get = |route: &str| -> Value {
            site.get(&format!("/api/v1/{route}")).expect(route).parse().unwrap()
        };

        let job = get(&format!("job?name={KEY}"));
        self.compare_copy("/api/v1/job", &job);
        self.expect("times in /api/v1/job", &json!(times(&job)), &json!(times(&self.shown)));
        self.compare_copy("/api/v1/jobs", &get("jobs")["onces"][0]);
        self.compare_explanation("/api/v1/explain", &get("explain"));
    }

    /// The server renders the console's pages, so their HTML has everything that they show.
    fn compare_console(&mut self) {
        let mut expected = times(&self.shown);
        expected.drain(..expected.len().saturating_sub(TIMES_IN_CONSOLE));
        let summary = match self.problems().is_empty() {
            true => format!(r#"<span class="summary ">{}<"#, text(&self.shown["summary"])),
            false => format!(r#"<span class="summary bad">{}<"#, text(&self.shown["summary"])),
        };

        for path in ["/jobs".to_owned(), format!("/lock?name={KEY}")] {
            let page = self.site.get(&path).expect(&path).replace("&#39;", "'");
            let columns = page.split("<li data-state=\"").skip(1).map(|column| {
                let (_, time) = column.split_once("datetime=\"").unwrap();
                (parse(until_quote(time)), until_quote(column))
            });
            self.expect(&path, &json!(Vec::from_iter(columns)), &json!(expected));
            if !page.contains(&summary) {
                self.differences.push(format!("{path} lacks {summary}"));
            }

            if path != "/jobs" {
                let titles = page.split("<span class=\"bad\">").skip(1);
                let titles: BTreeSet<_> = titles.filter_map(|it| it.split('<').next()).collect();
                let expected =
                    BTreeSet::from_iter(self.details.iter().map(|it| text(&it["title"])));
                self.expect("the console's problems", &json!(titles), &json!(expected));
            }
        }
    }

    fn compare_metrics(&mut self, is_last: bool) {
        let expected = self.expected_metrics(is_last);
        let mut scrapes = 0;
        let scrape = || {
            let metrics = self.site.get("/metrics").unwrap();
            let compare = |(series, expected): &(String, i64)| {
                let value = value_of(&metrics, series);
                (value != *expected as f64).then(|| format!("{series} is {value}, not {expected}"))
            };
            let differences: Vec<_> = expected.iter().filter_map(compare).collect();

            scrapes += 1;
            (differences.is_empty() || scrapes == SCRAPES_MAX).then_some(differences)
        };

        let poller = Poller { timeout: TIMEOUT, interval: SCRAPE_INTERVAL };
        let differences = poller.until_some(|| "the metrics".to_owned(), scrape);
        self.differences.extend(differences);
    }

    fn expected_metrics(&self, is_last: bool) -> Vec<(String, i64)> {
        let Model { job, outcomes, .. } = self.model;
        let own = |name: &str, labels: &str| format!("{name}{{key=\"{KEY}\"{labels}}}");
        let mut series = vec![
            (own("job_next_run_timestamp_seconds", ""), seconds(job.next_run())),
            (own("job_paused", ""), job.is_paused(job.now).into()),
            ("once_needs_trust".to_owned(), job.doubt_until.is_some().into()),
        ];

        for state in [State::Completed, State::Failed, State::Interrupted] {
            let count = outcomes.iter().filter(|it| **it == state).count() as i64;
            series.push((own("job_runs_total", &format!(",outcome=\"{}\"", state.name())), count));
        }
        for cause in ["interrupted", "overdue", "long_run", "unrepaired"] {
            let count = self.details.iter().filter(|it| it["cause"] == cause).count() as i64;
            series.push((own("job_problems", &format!(",cause=\"{cause}\"")), count));
            series.extend(is_last.then(|| (format!("problems{{cause=\"{cause}\"}}"), count)));
        }

        let is_overdue = self.shown["is_overdue"] == true;
        series.extend(is_last.then(|| ("once_overdue".to_owned(), is_overdue.into())));
        series
    }
}

/// Returns whether a recent time must be listed. Of an earlier schedule, only the runs are. A
/// restore hides when the present schedule began, so its earlier times are listed only if they ran
/// or need a repair.
fn is_listed(job: &Job, at: Time, is_foreign: bool) -> bool {
    let slot = job.slots[&at];
    let is_hidden = slot.is_lost && at <= job.handled && !job.needs_repair(at);

    !job.is_forgotten(at) && (!(is_foreign || is_hidden) || slot.outcome.is_some())
}

fn json_of(site: &Site, line: &[&str]) -> Value {
    let finished = site.run(&[line, &["-o", "json"]].concat());
    finished.stdout.parse().unwrap_or_else(|_| panic!("{line:?} prints no JSON: {finished:?}"))
}

fn times(job: &Value) -> Vec<(Time, String)> {
    let entry = |it: &Value| (parse(text(&it["at"])), text(&it["state"]).to_owned());
    list(&job["recent_times"]).iter().map(entry).collect()
}

/// Returns the value of a series. An absent series counts as 0.
fn value_of(metrics: &str, series: &str) -> f64 {
    let start = format!("lockkeeper_{series} ");
    metrics.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok()).unwrap_or(0.0)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("{value} is not an array"))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

fn until_quote(text: &str) -> &str {
    text.split('"').next().unwrap()
}
