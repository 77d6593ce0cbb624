//! `explain`: the problems of one lock, or of the whole cluster.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use lockkeeper_api::text::{Printable, count};
use lockkeeper_api::{Cause, Explanation, Link, Problem};
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::facts::{Examined, Facts, HOLDERS_MAX};
use super::graph::{Finding, Graph};
use super::jobs::{self, JobFinding};
use super::{Result, Scan, Scope, Window, problems};
use crate::lock_view::same_name::base;

/// The maximum number of problems in a response.
const PROBLEMS_MAX: usize = 50;

/// The maximum size of the problems after the first, so that long names cannot overflow a response.
const PROBLEMS_BYTES_MAX: usize = 256 << 10;

/// A problem that has not been described yet. Most of a long list is never shown.
enum Found<'a> {
    Cluster(Cause, Box<Problem>),
    Chain(Finding<'a>),
    Collision(Vec<&'a wire::Lock>),
    Job(&'a JobFinding),
    LongWait(&'a Examined),
}

impl Found<'_> {
    fn cause(&self) -> Cause {
        match self {
            Self::Cluster(cause, _) => *cause,
            Self::Chain(finding) => finding.cause,
            Self::Collision(_) => Cause::NameCollision,
            Self::Job(job) => job.cause,
            Self::LongWait(_) => Cause::LongWait,
        }
    }

    /// Sorts the cluster first, then what needs action, then what blocks the most waiters.
    fn rank(&self) -> impl Ord + use<> {
        let blocked = if let Self::Chain(finding) = self { finding.blocked_count() } else { 0 };
        let cause = self.cause();
        (!matches!(self, Self::Cluster(..)), !cause.needs_action(), Reverse(blocked), cause)
    }

    fn describe(self) -> Problem {
        match self {
            Self::Cluster(_, problem) => *problem,
            Self::Chain(finding) => problems::of_finding(&finding),
            Self::Collision(locks) => problems::of_collision(&locks),
            Self::Job(job) => job.describe(),
            Self::LongWait(examined) => problems::of_long_wait(examined),
        }
    }
}

impl From<(Cause, Problem)> for Found<'_> {
    fn from((cause, problem): (Cause, Problem)) -> Self {
        Self::Cluster(cause, Box::new(problem))
    }
}

/// The problems of a cluster, as the metrics report them.
#[derive(Clone, Default)]
pub(super) struct Tally {
    pub(super) causes: Vec<Cause>,
    pub(super) overdue_count: u64,
    pub(super) is_truncated: bool,
}

impl Scope {
    async fn facts(&self) -> Result<Arc<Facts>> {
        self.inspector.facts.get(self.age_max, |previous| self.collect(previous)).await
    }

    /// Runs `work` on another thread, because the facts may have thousands of locks.
    async fn diagnose<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &Facts) -> T + Send + 'static,
    ) -> Result<T> {
        let (this, facts) = (self.clone(), self.facts().await?);
        let turn = self.inspector.state_scans[Scan::Diagnosis as usize].turn().await;
        Ok(self.inspector.node.run_blocking(move || (work(&this, &facts), drop(turn)).0).await?)
    }

    fn graph<'a>(&'a self, facts: &'a Facts, further: &'a [Examined]) -> Graph<'a> {
        let expected = &self.inspector.long_holds_expected;
        Graph::new(facts, further, |name| self.may_see(name), expected)
    }

    /// Returns the cluster's problems, and the collisions of the names that `is_wanted` selects.
    fn other_problems<'a>(
        &self,
        facts: &'a Facts,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<Found<'a>> {
        let is_shown = |name: &str| is_wanted(name) && self.may_see(name);
        let cluster = problems::of_cluster(&self.inspector.node, self.is_current);
        // A key without a record may also have run, so a restore concerns every name.
        let restore = facts.restore.map(|it| (Cause::RestoreGap, problems::of_restore(it)));
        let stores = problems::of_stores(&self.inspector.node, self.inspector.key_bytes_max);
        let stores =
            stores.filter(|_| self.may_see_all()).map(|problem| (Cause::StoreFilling, problem));
        let cluster = cluster.into_iter().chain(stores).chain(restore).map(Found::from);
        let groups = facts.collisions.iter();
        let groups = groups.map(|group| group.iter().filter(|it| is_shown(&it.name)).collect());
        let collides = |group: &Vec<&wire::Lock>| group.iter().any(|it| it.kind != group[0].kind);
        cluster.chain(groups.filter(collides).map(Found::Collision)).collect()
    }

    /// Adds the problems of jobs. A long run with waiters is already reported as a long hold.
    fn add_jobs<'a>(&self, found: &mut Vec<Found<'a>>, jobs: &'a [JobFinding]) {
        let roots = found.iter().filter_map(|it| match it {
            Found::Chain(it) if it.cause == Cause::LongHold => it.chain.last(),
            _ => None,
        });
        let roots: HashSet<_> = roots.map(|(examined, _)| examined.lock.name.clone()).collect();
        let is_new = |it: &&JobFinding| it.cause != Cause::LongRun || !roots.contains(it.key());
        found
            .extend(jobs.iter().filter(|it| self.may_see(it.key())).filter(is_new).map(Found::Job));
    }

    fn all_problems<'a>(
        &'a self,
        facts: &'a Facts,
        of_servers: Vec<(Cause, Problem)>,
    ) -> Vec<Found<'a>> {
        let (mut found, graph) = (self.other_problems(facts, |_| true), self.graph(facts, &[]));
        let findings = graph.findings();
        found.extend(of_servers.into_iter().map(Found::from));
        found.extend(graph.long_waits(&findings).into_iter().map(Found::LongWait));
        found.extend(findings.into_iter().map(Found::Chain));
        self.add_jobs(&mut found, &facts.jobs);
        found
    }

    fn explanation(
        &self,
        is_truncated: bool,
        mut found: Vec<Found<'_>>,
        skip: usize,
    ) -> Explanation {
        found.sort_by_cached_key(Found::rank);
        let action_count = found.iter().filter(|it| it.cause().needs_action()).count();
        let (problem_count, mut bytes) = (found.len(), 0);
        let mut all = found.into_iter().skip(skip).take(PROBLEMS_MAX).map(Found::describe);
        let fits = |problem: &Problem| {
            bytes += serde_json::to_vec(problem).map_or(0, |json| json.len());
            bytes <= PROBLEMS_BYTES_MAX
        };
        Explanation {
            lock: None,
            summary: Explanation::summarize(action_count, is_truncated),
            problem_count,
            action_count,
            problems: all.next().into_iter().chain(all.take_while(fits)).collect(),
            is_partial: is_truncated || !self.may_see_all(),
            is_truncated,
        }
    }

    /// Lists the problems after the first `skip`.
    pub(crate) async fn explain_all(&self, skip: usize) -> Result<Explanation> {
        let of_servers = self.server_problems(true).await;
        self.diagnose(move |this, facts| {
            this.explanation(facts.is_truncated, this.all_problems(facts, of_servers), skip)
        })
        .await
    }

    /// Lists the problems that only this server can know.
    pub(crate) fn explain_server(&self) -> Explanation {
        let own = self.inspector.own_problems().into_iter().filter(|_| self.may_see_all());
        self.explanation(false, own.map(Found::from).collect(), 0)
    }

    /// Counts the problems, without connecting to other servers.
    pub(super) async fn tally(&self) -> Result<Tally> {
        let of_servers = self.server_problems(false).await;
        self.diagnose(|this, facts| Tally {
            causes: this.all_problems(facts, of_servers).iter().map(Found::cause).collect(),
            overdue_count: facts.overdue_count,
            is_truncated: facts.is_truncated,
        })
        .await
    }

    /// Lists and counts the locks that have waiters, with the longest queue first.
    pub(crate) async fn longest_queues(&self, window: Window) -> Result<(Vec<Link>, usize)> {
        self.diagnose(move |this, facts| {
            let shown = facts.locks.iter().filter(|it| this.may_see(&it.lock.name));
            let mut queues: Vec<_> = shown.collect();
            queues.sort_by_key(|it| Reverse(it.lock.waiter_count));
            (window.of(&queues).filter_map(|it| first_link(it)).collect(), queues.len())
        })
        .await
    }

    /// Explains the locks and the job that have this name in any protocol.
    pub(crate) async fn explain(&self, name: &str) -> Result<Explanation> {
        let locks = self.locks_named(name, HOLDERS_MAX).await?;
        let mut own: Vec<_> =
            locks.into_iter().map(|lock| Examined { lock, usual_ms: None }).collect();
        let facts = self.facts().await?;
        for examined in &mut own {
            let known = facts.index.get(&(examined.lock.kind(), examined.lock.name.clone()));
            examined.usual_ms = known.and_then(|at| facts.locks[*at].usual_ms);
        }
        self.inspector.add_usual_durations(own.iter_mut().collect(), 0).await;
        let is_delayed = |it: &(Kind, String)| {
            let is_delayed = self.inspector.node.query(|state, _| state.consul().is_delayed(&it.1));
            is_delayed && self.may_see(&it.1)
        };
        let is_delayed = crate::lock_view::same_name::candidates(name).iter().any(is_delayed);
        let job = self.job_named(name).await?;
        let problems: Vec<_> = job.iter().flat_map(JobFinding::all).collect();
        let (this, name) = (self.clone(), name.to_owned());
        let explain = move || {
            let graph = this.graph(&facts, &own);
            let mut found = this.other_problems(&facts, |other| base(other) == base(&name));
            for (further, Examined { lock, .. }) in (facts.locks.len()..).zip(&own) {
                let known = facts.index.get(&(lock.kind(), lock.name.clone()));
                // The shared facts may be older than `own`.
                let token =
                    |lock: &wire::Lock| lock.holds.first().map(|it| (it.token, it.is_revoked));
                let known = known.filter(|at| token(&facts.locks[**at].lock) == token(lock));
                found.extend(graph.follow(known.copied().unwrap_or(further)).map(Found::Chain));
            }
            let is_explained =
                found.iter().any(|it| matches!(it, Found::Chain(it) if it.cause.needs_action()));
            let waits = own.iter().filter(|it| !is_explained && graph.has_long_wait(it));
            found.extend(waits.map(Found::LongWait));
            this.add_jobs(&mut found, &problems);
            let summary = match job.filter(|_| own.is_empty()) {
                Some(job) => jobs::summary(&job),
                None => summary(&name, &own, is_delayed),
            };
            let is_truncated = facts.is_truncated && !own.is_empty();
            Explanation { summary, lock: Some(name), ..this.explanation(is_truncated, found, 0) }
        };
        let turn = self.inspector.state_scans[Scan::Diagnosis as usize].turn().await;
        Ok(self.inspector.node.run_blocking(move || (explain(), drop(turn)).0).await?)
    }
}

fn first_link(Examined { lock, usual_ms }: &Examined) -> Option<Link> {
    Some(problems::link(lock, lock.holds.first()?, usual_ms.flatten()))
}

/// Describes the state of the first of the locks that have a name.
fn summary(name: &str, locks: &[Examined], is_delayed: bool) -> String {
    let Some(examined) = locks.first() else {
        let state = match is_delayed {
            true => "is in the lock-delay that follows the end of a Consul session",
            false => "is free and has no waiters, and no job is recorded under this name",
        };
        return format!("{} {state}", Printable(name));
    };
    let (name, lock) = (Printable(&examined.lock.name), &examined.lock);
    let waiters = count(lock.waiter_count.into(), "waiter");
    let Some(link) = first_link(examined) else { return format!("{name}: no holder; {waiters}") };
    let others = (lock.hold_count > 1).then(|| count((lock.hold_count - 1).into(), "other"));
    let others = others.map(|others| format!(" and {others}")).unwrap_or_default();
    let waiters = if lock.kind() == Kind::Consul { String::new() } else { format!("; {waiters}") };
    format!("{name}: {}, by {}{others}{waiters}", problems::held(&link), link.holder.client())
}
