//! Follows wait chains to their roots.
//!
//! The nodes are locks. A lock depends on another if one of its holders waits for that other lock.
//! A waiter waits for all holders, because queues are FIFO. A semaphore with several holders
//! depends on nothing, because any of them can free a permit. Nothing depends on a lock whose long
//! holds are expected: a standby of a leader election keeps working while it waits.

use lockkeeper_api::jobs::long_ms;
use lockkeeper_api::{Cause, DETACHED_LABEL};
use lockkeeper_core::SessionId;
use lockkeeper_wire::native::{self as wire, lock::Kind, mode};

use super::facts::{Examined, Facts};

/// A hold of a lock without a history is long after this many milliseconds.
const LONG_MS_DEFAULT: u64 = 600_000;

/// A wait is long after this many milliseconds, unless such holds are usual for its lock.
const LONG_WAIT_MS: u64 = 1_800_000;

/// A cycle is a deadlock once all its holds and waits have lasted this many milliseconds. A session
/// that serves several tasks is often part of a brief, harmless cycle.
pub(super) const DEADLOCK_MS: u64 = 3_000;

/// The dependency of a lock on another.
#[derive(Clone, Copy)]
struct Edge {
    /// The position of the waiting holder among the lock's holders.
    holder: usize,
    /// The other lock, or `None` if the client may not read it.
    to: Option<usize>,
    is_old: bool,
}

/// The locks that one client may read, with their dependencies.
pub(super) struct Graph<'a> {
    /// The locks of the facts, and then any further locks. Hidden locks are `None`.
    locks: Vec<Option<&'a Examined>>,
    /// The one dependency of each lock that the diagnosis follows.
    next: Vec<Option<Edge>>,
    /// Whether a lock leads to a deadlock.
    is_stuck: Vec<bool>,
    long_holds_expected: &'a [String],
    facts: &'a Facts,
}

/// A wait chain and its root cause.
pub(super) struct Finding<'a> {
    pub(super) cause: Cause,
    /// Each lock with the holder that matters.
    pub(super) chain: Vec<(&'a Examined, &'a wire::Hold)>,
    /// The position in `chain` of the lock for which the last holder waits, if there is a cycle.
    pub(super) cycle_from: Option<usize>,
    /// Whether the last holder waits for a lock that the client may not read.
    pub(super) is_cut: bool,
    /// The other locks that wait for the chain.
    pub(super) blocked: Vec<(&'a Examined, &'a wire::Hold)>,
}

impl Finding<'_> {
    pub(super) fn blocked_count(&self) -> u32 {
        self.chain.iter().chain(&self.blocked).map(|(it, _)| it.lock.waiter_count).sum()
    }
}

/// Returns whether more than half of a holder's lease has passed without a renewal. A detached
/// holder need not renew at all.
pub(super) fn is_unresponsive(hold: &wire::Hold) -> bool {
    let mut labels = hold.owner.iter().flat_map(|owner| &owner.labels);
    hold.lease_left_ms.is_some_and(|left| left < hold.ttl_ms / 2)
        && !labels.any(|label| label.key == DETACHED_LABEL)
}

/// Returns whether a hold will end without its client's help.
fn is_ending(hold: &wire::Hold) -> bool {
    hold.is_revoked || is_unresponsive(hold)
}

/// Returns whether a lock is a semaphore that may have several holders. The holders of a ZooKeeper
/// semaphore are not all known.
pub(super) fn is_semaphore(lock: &wire::Lock) -> bool {
    let kind = lock.holds.first().and_then(|hold| hold.mode?.kind);
    matches!(kind, Some(mode::Kind::Permits(_)))
        && (lock.hold_count > 1 || lock.kind() == Kind::Zookeeper)
}

/// Returns whether an etcd key without a lease heads a queue, which blocks it forever.
pub(super) fn has_no_lease(lock: &wire::Lock, hold: &wire::Hold) -> bool {
    lock.kind() == Kind::Etcd && hold.session == 0
}

/// Returns whether a znode is named as lock recipes name theirs. Service registries and leader
/// latches also consist of sequential ephemeral znodes, and keep them indefinitely.
fn is_lock_recipe(znode: &str) -> bool {
    let znode = znode.to_ascii_lowercase();
    ["lock", "__read__", "__writ__", "-lease-"].iter().any(|part| znode.contains(part))
}

fn expects_long_holds(lock: &wire::Lock, prefixes: &[String]) -> bool {
    let is_registry = lock.kind() == Kind::Zookeeper
        && lock.holds.first().is_some_and(|hold| !is_lock_recipe(&hold.znode));
    is_registry || prefixes.iter().any(|prefix| lock.name.starts_with(prefix))
}

impl<'a> Graph<'a> {
    /// `further` are locks to examine even though they have no waiters.
    pub(super) fn new(
        facts: &'a Facts,
        further: &'a [Examined],
        is_shown: impl Fn(&str) -> bool,
        long_holds_expected: &'a [String],
    ) -> Self {
        let all = facts.locks.iter().chain(further);
        let locks: Vec<_> = all.map(|it| is_shown(&it.lock.name).then_some(it)).collect();
        let is_standby: Vec<_> = facts
            .locks
            .iter()
            .map(|it| expects_long_holds(&it.lock, long_holds_expected))
            .collect();
        let edges_of = |(own, examined): (usize, &Option<&Examined>)| {
            let lock = examined.map(|it| &it.lock).filter(|lock| !is_semaphore(lock));
            let holds = lock.iter().flat_map(|lock| lock.holds.iter().enumerate());
            let mut edges = Vec::new();
            for (holder, hold) in holds.filter(|(_, hold)| !is_ending(hold)) {
                let waits = facts.waits.get(&SessionId(hold.session)).into_iter().flatten();
                let waits = waits.filter(|wait| !is_standby[wait.lock]);
                // The tasks of one session often queue behind each other.
                edges.extend(waits.filter(|it| it.lock != own || it.is_nested).map(|wait| Edge {
                    holder,
                    to: locks[wait.lock].map(|_| wait.lock),
                    is_old: wait.waited_ms >= DEADLOCK_MS
                        && (hold.held_ms >= DEADLOCK_MS || hold.since_stamp_ms == 0),
                }));
            }
            edges
        };
        let edges: Vec<Vec<Edge>> = locks.iter().enumerate().map(edges_of).collect();
        let is_stuck = stuck(&edges);
        let choose = |edges: &Vec<Edge>| {
            let into_deadlock = |it: &&Edge| it.is_old && it.to.is_some_and(|to| is_stuck[to]);
            let visible = || edges.iter().find(|edge| edge.to.is_some());
            edges.iter().find(into_deadlock).or_else(visible).or_else(|| edges.first()).copied()
        };
        let next = edges.iter().map(choose).collect();
        Self { locks, next, is_stuck, long_holds_expected, facts }
    }

    fn successor(&self, lock: usize) -> Option<usize> {
        self.next[lock]?.to
    }

    fn is_long(&self, examined: &Examined, hold: &wire::Hold) -> bool {
        // The first run of a recurring job may take any time until the next run is overdue.
        let default_ms = if self.runs_recurring_job(examined) { u64::MAX } else { LONG_MS_DEFAULT };
        let long_ms = examined.usual_ms.flatten().map_or(default_ms, long_ms);
        let held_ms =
            if hold.since_stamp_ms == 0 { self.facts.unknown_hold_ms } else { hold.held_ms };
        has_no_lease(&examined.lock, hold)
            || held_ms >= long_ms && !expects_long_holds(&examined.lock, self.long_holds_expected)
    }

    fn runs_recurring_job(&self, Examined { lock, .. }: &Examined) -> bool {
        lock.kind() == Kind::Native && self.facts.running_jobs.contains(&lock.name)
    }

    /// Returns whether the first waiter has waited unusually long. The other hosts of a recurring
    /// job wait for its whole run.
    pub(super) fn has_long_wait(&self, examined: &Examined) -> bool {
        let long_ms = examined.usual_ms.flatten().map_or(0, long_ms).max(LONG_WAIT_MS);
        examined.lock.waiters.first().is_some_and(|first| first.waited_ms >= long_ms)
            && !self.runs_recurring_job(examined)
            && !expects_long_holds(&examined.lock, self.long_holds_expected)
    }

    /// Returns the locks with a long wait that none of `findings` explains.
    pub(super) fn long_waits(&self, findings: &[Finding<'a>]) -> Vec<&'a Examined> {
        let explained = findings.iter().filter(|finding| finding.cause.needs_action());
        let explained = explained.flat_map(|finding| finding.chain.iter().chain(&finding.blocked));
        let explained: std::collections::HashSet<_> =
            explained.map(|(it, _)| std::ptr::from_ref(*it)).collect();
        let locks = self.locks.iter().flatten().copied().filter(|it| self.has_long_wait(it));
        locks.filter(|it| !explained.contains(&std::ptr::from_ref(*it))).collect()
    }

    /// Returns a lock with the holder that matters, and the problem of that holder if it waits for
    /// nothing. Returns `None` if the lock is hidden or has no holder.
    fn step(&self, lock: usize) -> Option<((&'a Examined, &'a wire::Hold), Option<Cause>)> {
        let examined = self.locks[lock]?;
        let holds = &examined.lock.holds;
        if let Some(edge) = self.next[lock] {
            return Some(((examined, &holds[edge.holder]), None));
        }
        // A server cannot see who waits for a Consul lock.
        let is_wanted = examined.lock.waiter_count > 0 || examined.lock.kind() == Kind::Consul;
        let is_long = |hold: &&wire::Hold| !is_ending(hold) && self.is_long(examined, hold);
        let may_be_long =
            is_wanted && (!is_semaphore(&examined.lock) || holds.iter().all(|it| is_long(&it)));
        let found = [
            (holds.iter().find(is_long).filter(|_| may_be_long), Some(Cause::LongHold)),
            (holds.iter().find(|it| it.is_revoked), Some(Cause::Revoked)),
            (holds.iter().find(|it| is_unresponsive(it)), Some(Cause::Unresponsive)),
            (holds.first(), None),
        ];
        found.into_iter().find_map(|(hold, cause)| Some(((examined, hold?), cause)))
    }

    /// Follows the chain from one lock. Returns `None` if its holder neither waits nor is a
    /// problem.
    pub(super) fn follow(&self, start: usize) -> Option<Finding<'a>> {
        let (mut positions, mut chain) = (std::collections::HashMap::new(), Vec::new());
        let (mut last, mut cause, mut cycle_from) = (start, None, None);
        for lock in std::iter::successors(Some(start), |lock| self.successor(*lock)) {
            if let Some(&position) = positions.get(&lock) {
                cycle_from = Some(position);
                cause = self.is_stuck[lock].then_some(Cause::Deadlock);
                break;
            }
            let Some((link, own)) = self.step(lock) else { break };
            positions.insert(lock, chain.len());
            chain.push(link);
            (last, cause) = (lock, own);
        }
        let is_cut = self.next[last].is_some_and(|edge| edge.to.is_none());
        let waits = chain.len() > 1 || is_cut || cycle_from.is_some();
        let cause = cause.or_else(|| waits.then_some(Cause::Blocked))?;
        Some(Finding { cause, chain, cycle_from, is_cut, blocked: Vec::new() })
    }

    /// Returns one finding for each root that is a problem.
    pub(super) fn findings(&self) -> Vec<Finding<'a>> {
        let mut groups = vec![Vec::new(); self.locks.len()];
        self.roots().into_iter().enumerate().for_each(|(lock, root)| groups[root].push(lock));
        let finding = |(root, group): (usize, Vec<usize>)| {
            let is_late = |lock: &&usize| {
                let link = self.next[**lock].and_then(|_| self.step(**lock));
                link.is_some_and(|((examined, hold), _)| self.is_long(examined, hold))
            };
            // A chain with a healthy root matters only if it makes some hold unusually long.
            let own = group.first().and_then(|_| self.follow(root));
            let own = own.filter(|finding| finding.cause != Cause::Blocked);
            let mut finding = own.or_else(|| self.follow(*group.iter().find(is_late)?))?;
            let in_chain: std::collections::HashSet<_> =
                finding.chain.iter().map(|(it, _)| std::ptr::from_ref(*it)).collect();
            let others = group.iter().filter_map(|lock| Some(self.step(*lock)?.0));
            finding.blocked =
                others.filter(|(it, _)| !in_chain.contains(&std::ptr::from_ref(*it))).collect();
            Some(finding)
        };
        groups.into_iter().enumerate().filter_map(finding).collect()
    }

    /// Returns for each lock the end of its chain, or one fixed lock of the cycle that it leads to.
    fn roots(&self) -> Vec<usize> {
        let mut roots = vec![None; self.locks.len()];
        let mut visited_from = vec![usize::MAX; self.locks.len()];
        for start in 0..self.locks.len() {
            let (mut path, mut lock) = (Vec::new(), start);
            while roots[lock].is_none() && visited_from[lock] != start {
                visited_from[lock] = start;
                path.push(lock);
                lock = self.successor(lock).unwrap_or(lock);
            }
            let root = roots[lock].unwrap_or(lock);
            path.into_iter().for_each(|lock| roots[lock] = Some(root));
        }
        roots.into_iter().flatten().collect()
    }
}

/// Returns which locks lead to a cycle of old edges, by removing those that do not.
fn stuck(edges: &[Vec<Edge>]) -> Vec<bool> {
    let (mut remaining, mut dependents) = (vec![0; edges.len()], vec![Vec::new(); edges.len()]);
    for (from, own) in edges.iter().enumerate() {
        for to in own.iter().filter(|edge| edge.is_old).filter_map(|edge| edge.to) {
            remaining[from] += 1;
            dependents[to].push(from);
        }
    }
    let mut free: Vec<_> = (0..edges.len()).filter(|lock| remaining[*lock] == 0).collect();
    while let Some(lock) = free.pop() {
        for &from in &dependents[lock] {
            remaining[from] -= 1;
            free.extend((remaining[from] == 0).then_some(from));
        }
    }
    remaining.into_iter().map(|count: usize| count > 0).collect()
}

#[cfg(test)]
#[path = "graph_tests.rs"]
mod tests;
