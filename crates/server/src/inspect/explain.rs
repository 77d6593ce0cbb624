//! `explain`: the problems of one lock, or of the whole cluster.

use std::cmp::Reverse;
use std::sync::Arc;

use lockkeeper_api::text::{Printable, count};
use lockkeeper_api::{Explanation, Link, Problem};
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::facts::{Examined, Facts, HOLDERS_MAX};
use super::graph::{Cause, Finding, Graph};
use super::{Result, Scan, Scope, problems};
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
    Job(&'a wire::Once),
}

impl Found<'_> {
    fn cause(&self) -> Cause {
        match self {
            Self::Cluster(cause, _) => *cause,
            Self::Chain(finding) => finding.cause,
            Self::Collision(_) => Cause::NameCollision,
            Self::Job(job) => problems::cause_of_job(job),
        }
    }

    /// Sorts the cluster first, then what needs action, then what blocks the most waiters.
    fn rank(&self) -> impl Ord + use<> {
        let blocked = if let Self::Chain(finding) = self { finding.blocked_count() } else { 0 };
        let cause = self.cause();
        let ends = matches!(cause, Cause::Blocked | Cause::Unresponsive | Cause::Revoked);
        (!matches!(self, Self::Cluster(..)), ends, Reverse(blocked), cause)
    }

    fn describe(self, facts: &Facts) -> Problem {
        match self {
            Self::Cluster(_, problem) => *problem,
            Self::Chain(finding) => problems::of_finding(&finding),
            Self::Collision(locks) => problems::of_collision(&locks),
            Self::Job(job) => problems::of_job(job, facts.restore),
        }
    }
}

impl Scope {
    async fn facts(&self) -> Result<Arc<Facts>> {
        let inspector = &self.inspector;
        inspector.facts.get(self.age_max, |previous| inspector.collect(previous)).await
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

    /// Returns the problems that are not wait chains, for the names that `is_wanted` selects.
    fn other_problems<'a>(
        &self,
        facts: &'a Facts,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<Found<'a>> {
        let is_shown = |name: &str| is_wanted(name) && self.may_see(name);
        let cluster = problems::of_cluster(&self.inspector.node, self.is_current);
        // A key without a record may also have run, so a restore concerns every name.
        let restore = facts.restore.map(|it| (Cause::RestoreGap, problems::of_restore(it)));
        let stores = problems::of_stores(&self.inspector.node).filter(|_| self.may_see_all());
        let stores = stores.map(|problem| (Cause::StoreFilling, problem));
        let cluster = cluster.into_iter().chain(stores).chain(restore);
        let cluster = cluster.map(|(cause, problem)| Found::Cluster(cause, Box::new(problem)));
        let groups = facts.collisions.iter();
        let groups = groups.map(|group| group.iter().filter(|it| is_shown(&it.name)).collect());
        let collides = |group: &Vec<&wire::Lock>| group.iter().any(|it| it.kind != group[0].kind);
        let jobs = facts.jobs.iter().filter(|job| is_shown(&job.name)).map(Found::Job);
        cluster.chain(groups.filter(collides).map(Found::Collision)).chain(jobs).collect()
    }

    fn all_problems<'a>(&'a self, facts: &'a Facts) -> Vec<Found<'a>> {
        let mut found = self.other_problems(facts, |_| true);
        found.extend(self.graph(facts, &[]).findings().into_iter().map(Found::Chain));
        found
    }

    fn explanation(&self, facts: &Facts, mut found: Vec<Found<'_>>) -> Explanation {
        found.sort_by_cached_key(Found::rank);
        let ending = [Cause::Blocked, Cause::Unresponsive, Cause::Revoked];
        let summary = match found.iter().filter(|it| !ending.contains(&it.cause())).count() {
            0 => "Nothing needs attention".to_owned(),
            1 => "1 problem needs attention".to_owned(),
            many => format!("{many} problems need attention"),
        };
        let (problem_count, mut bytes) = (found.len(), 0);
        let mut all = found.into_iter().take(PROBLEMS_MAX).map(|it| it.describe(facts));
        let fits = |problem: &Problem| {
            bytes += serde_json::to_vec(problem).map_or(0, |json| json.len());
            bytes <= PROBLEMS_BYTES_MAX
        };
        Explanation {
            lock: None,
            summary,
            problem_count,
            problems: all.next().into_iter().chain(all.take_while(fits)).collect(),
            is_partial: facts.is_truncated || !self.may_see_all(),
        }
    }

    /// Lists all problems.
    pub(crate) async fn explain_all(&self) -> Result<Explanation> {
        self.diagnose(|this, facts| this.explanation(facts, this.all_problems(facts))).await
    }

    /// Returns the cause of each problem.
    pub(super) async fn causes(&self) -> Result<Vec<Cause>> {
        self.diagnose(|this, facts| this.all_problems(facts).iter().map(Found::cause).collect())
            .await
    }

    /// Returns the `count_max` locks with the most waiters.
    pub(crate) async fn longest_queues(&self, count_max: usize) -> Result<Vec<Link>> {
        self.diagnose(move |this, facts| {
            let shown = facts.locks.iter().filter(|it| this.may_see(&it.lock.name));
            let mut queues: Vec<_> = shown.collect();
            queues.sort_by_key(|it| Reverse(it.lock.waiter_count));
            queues.into_iter().filter_map(first_link).take(count_max).collect()
        })
        .await
    }

    /// Explains the locks and the job that have this name in any protocol.
    pub(crate) async fn explain(&self, name: &str) -> Result<Explanation> {
        let locks = self.locks_named(name, HOLDERS_MAX).await?;
        self.explain_locks(name, locks).await
    }

    /// Like [`Self::explain`], for the result of [`Self::locks_named`].
    pub(crate) async fn explain_locks(
        &self,
        name: &str,
        locks: Vec<wire::Lock>,
    ) -> Result<Explanation> {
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
            let summary = summary(&name, &own, is_delayed);
            Explanation { summary, lock: Some(name), ..this.explanation(&facts, found) }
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
            false => "is free and has no waiters",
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
