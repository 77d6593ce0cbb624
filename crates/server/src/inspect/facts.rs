//! Collects what a diagnosis needs. The facts do not depend on the client, so requests share them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use lockkeeper_api::jobs::LONG_MS_MIN;
use lockkeeper_api::{Cause, RestorePeriod, WAITS_FOR_ANY_LABEL};
use lockkeeper_core::{RunOutcome, SessionId, Stamp, StateMachine};
use lockkeeper_wire::native::{self as wire, lock::Kind};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::jobs::JobFinding;
use super::{LEADER_TIMEOUT, Result, Scan, Scope};
use crate::lock_stream::Queues;
use crate::lock_view::convert::saturated;
use crate::lock_view::same_name::{base, candidates};
use crate::lock_view::{KINDS, Locks, keys};

/// The maximum number of locks with waiters, of run-once keys and of name collisions to examine.
const ITEMS_MAX: usize = 10_000;

/// The maximum number of holders of one lock to examine, oldest first.
pub(super) const HOLDERS_MAX: usize = 16;

/// The maximum number of waits of one session to follow, longest first.
const WAITS_MAX: usize = 8;

/// The number of waiters of each lock that are shown.
pub(super) const WAITERS_SHOWN: usize = 5;

/// The maximum depth of nested `lockkeeper lock` commands.
const NESTING_MAX: usize = 16;

/// The label with which a process names the session of the `lockkeeper` command that encloses it.
const PARENT_LABEL: &str = "parent";

/// The locks with waiters, and everything else that may be a problem.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) locks: Vec<Examined>,
    pub(super) index: HashMap<(Kind, String), usize>,
    /// What each session waits for, itself or through a nested command.
    pub(super) waits: HashMap<SessionId, Vec<Wait>>,
    /// The run-once keys that need attention, with the recurring jobs first.
    pub(super) jobs: Vec<JobFinding>,
    /// The number of overdue jobs, even if `jobs` is truncated.
    pub(super) overdue_count: u64,
    /// The names of `locks` whose holder is running a recurring job.
    pub(super) running_jobs: HashSet<String>,
    pub(super) restore: Option<RestorePeriod>,
    /// The groups of held locks that have one name in different protocols.
    pub(super) collisions: Vec<Vec<wire::Lock>>,
    pub(super) is_truncated: bool,
    /// The age of the snapshot that the server loaded. A hold whose start is unknown is older.
    pub(super) unknown_hold_ms: u64,
}

/// A lock in use.
#[derive(Clone)]
pub(super) struct Examined {
    pub(super) lock: wire::Lock,
    /// The median duration of recent holds. The outer `None` means that it was not looked up.
    pub(super) usual_ms: Option<Option<u64>>,
}

/// A session's wait for a lock.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    /// An index into [`Facts::locks`].
    pub(super) lock: usize,
    /// The time in the queue, or `u64::MAX` if it is unknown.
    pub(super) waited_ms: u64,
    /// Whether a nested command waits, rather than the session itself.
    pub(super) is_nested: bool,
}

impl Scope {
    /// Collects the facts, which are the same for every client. `previous` saves searches of the
    /// history.
    pub(super) async fn collect(&self, previous: Option<Arc<Facts>>) -> Result<Facts> {
        let this = Arc::clone(&self.inspector);
        let collect =
            move |locks: Locks<'_>| Facts::of(locks, &this.queues, &this.long_holds_expected);
        let mut facts = self.inspector.scan(Scan::Diagnosis, collect).await?;
        self.add_leases(facts.locks.iter_mut().flat_map(|it| &mut it.lock.holds).collect()).await;
        for examined in &mut facts.locks {
            let key = (examined.lock.kind(), examined.lock.name.clone());
            let known = previous.as_ref().and_then(|it| Some(&it.locks[*it.index.get(&key)?]));
            let token = |it: &Examined| it.lock.holds.first().map(|hold| hold.token);
            examined.usual_ms =
                known.filter(|it| token(it) == token(examined)).and_then(|it| it.usual_ms);
        }
        self.inspector.add_usual_durations(facts.locks.iter_mut().collect(), LONG_MS_MIN).await;
        Ok(facts)
    }

    /// Adds the remaining lease times, if the leader responds.
    pub(super) async fn add_leases(&self, mut holds: Vec<&mut wire::Hold>) {
        // A Consul session may have no TTL.
        holds.retain(|hold| hold.ttl_ms > 0);
        let left = self.leases_left(holds.iter().map(|hold| hold.session).collect()).await;
        for hold in holds {
            hold.lease_left_ms = left.get(&hold.session).copied().map(saturated);
        }
    }

    pub(super) async fn leases_left(&self, sessions: BTreeSet<u64>) -> BTreeMap<u64, u64> {
        let sessions: Vec<_> = sessions.into_iter().take(ITEMS_MAX).map(SessionId).collect();
        if sessions.is_empty() || !self.is_current {
            return BTreeMap::new();
        }
        let left = timeout(LEADER_TIMEOUT, self.inspector.node.leases_left(&sessions)).await;
        let left = sessions.iter().zip(left.unwrap_or_default());
        left.filter_map(|(session, left)| Some((session.0, left?))).collect()
    }
}

impl Facts {
    pub(super) fn of(
        locks: Locks<'_>,
        queues: &Mutex<Queues>,
        long_runs_expected: &[String],
    ) -> Self {
        let (mut facts, state) = (Self::default(), locks.state);
        facts.unknown_hold_ms = locks.now.0.saturating_sub(queues.lock().loaded_at().0);
        for (kind, name) in contended(state) {
            if facts.locks.len() == ITEMS_MAX {
                facts.is_truncated = true;
                break;
            }
            let lock = locks.get(kind, name, HOLDERS_MAX).filter(|lock| lock.waiter_count > 0);
            let Some(mut lock) = lock else { continue };
            lock.waiters.truncate(WAITERS_SHOWN);
            queues.lock().add_times(&mut lock, locks.now);
            for (session, since) in locks.waiters(kind, name) {
                facts.add_wait(locks, session, since);
            }
            if kind == Kind::Native && runs_recurring_job(state, name) {
                facts.running_jobs.insert(name.to_owned());
            }
            facts.index.insert((kind, name.to_owned()), facts.locks.len());
            facts.locks.push(Examined { lock, usual_ms: None });
        }
        facts.restore = restore_period(state);
        facts.add_jobs(locks, long_runs_expected);
        facts.collisions = collisions(locks);
        for lock in facts.collisions.iter_mut().flatten() {
            queues.lock().add_times(lock, locks.now);
        }
        facts.is_truncated |= facts.collisions.len() == ITEMS_MAX;
        facts
    }

    /// Examines every monitored key. Nothing displaces the current problem of a recurring job.
    fn add_jobs(&mut self, locks: Locks<'_>, long_runs_expected: &[String]) {
        let (mut one_time, mut unrepaired) = (Vec::new(), Vec::new());
        for view in locks.state.monitored_onces(None) {
            let is_recurring = view.every_ms > 0;
            let (findings, is_overdue) = JobFinding::of_scanned(locks, view, long_runs_expected);
            self.overdue_count += u64::from(is_overdue);
            for found in findings {
                let list = match found.cause {
                    Cause::Unrepaired => &mut unrepaired,
                    _ if is_recurring => &mut self.jobs,
                    _ => &mut one_time,
                };
                match list.len() {
                    ITEMS_MAX => self.is_truncated = true,
                    _ => list.push(found),
                }
            }
        }
        self.jobs.extend(one_time.into_iter().chain(unrepaired));
    }

    /// Notes that a session, and thereby each command that encloses it, waits for the next lock.
    fn add_wait(
        &mut self,
        Locks { state, now }: Locks<'_>,
        session: SessionId,
        since: Option<Stamp>,
    ) {
        // The holder of any other lock of the set can end this wait.
        let mut labels = state.owner(session).into_iter().flat_map(|owner| &owner.labels);
        if labels.any(|(key, value)| (&**key, &**value) == WAITS_FOR_ANY_LABEL) {
            return;
        }
        let waited_ms = since.map_or(u64::MAX, |since| now.0.saturating_sub(since.0));
        let family = std::iter::successors(Some(session), |child| parent(state, *child));
        for member in family.take(NESTING_MAX) {
            let wait = Wait { lock: self.locks.len(), waited_ms, is_nested: member != session };
            let waits = self.waits.entry(member).or_default();
            if !waits.iter().any(|it| (it.lock, it.is_nested) == (wait.lock, wait.is_nested)) {
                waits.insert(waits.partition_point(|it| it.waited_ms >= waited_ms), wait);
                waits.truncate(WAITS_MAX);
            }
        }
    }
}

/// Returns the period that a restore has lost, until an operator runs `once trust`.
pub(super) fn restore_period(state: &StateMachine) -> Option<RestorePeriod> {
    state.once_doubt().map(|(since, until)| (since.0, until.0).into())
}

/// Returns whether a lock's holder is making a run of a recurring job, including a catch-up run.
fn runs_recurring_job(state: &StateMachine, name: &str) -> bool {
    state.once(name).is_some_and(|job| job.every_ms > 0)
        && state.once_history(name).iter().any(|run| run.outcome == RunOutcome::Running)
}

/// Returns the session of the enclosing command. A client cannot claim another identity's session.
fn parent(state: &StateMachine, child: SessionId) -> Option<SessionId> {
    let (_, id) = state.owner(child)?.labels.iter().find(|(key, _)| key == PARENT_LABEL)?;
    let parent = SessionId(u64::from_str_radix(id, 16).ok()?);
    (state.proved_id(parent) == state.proved_id(child)).then_some(parent)
}

/// Returns the locks that may have waiters.
fn contended(state: &StateMachine) -> BTreeSet<(Kind, &str)> {
    let native = state.awaited_locks().map(|name| (Kind::Native, &**name));
    let queues = state.tree().lines("").filter(|(_, length)| *length > 1);
    let mut seen = BTreeSet::new();
    let keys = state.keys().leased().filter_map(|(lease, key)| keys::lock_of(key, lease));
    let keys = keys.filter(|name| !seen.insert(*name)).map(|name| (Kind::Etcd, name));
    native.chain(queues.map(|(path, _)| (Kind::Zookeeper, &**path))).chain(keys).collect()
}

/// Finds the names that are held through several protocols.
fn collisions(locks: Locks<'_>) -> Vec<Vec<wire::Lock>> {
    let mut protocols = BTreeMap::<&str, BTreeSet<Kind>>::new();
    for kind in KINDS.into_iter().filter(|kind| *kind != Kind::Native) {
        for name in locks.names(kind, "", None) {
            protocols.entry(base(name)).or_default().insert(kind);
        }
    }
    let names = protocols.into_iter();
    let names =
        names.filter(|(name, kinds)| kinds.len() > 1 || locks.state.lock(name, 0).is_some());
    let group = |(name, _): (&str, _)| {
        let all = candidates(name).into_iter().filter_map(|(kind, it)| locks.get(kind, &it, 0));
        all.filter(|lock| lock.hold_count > 0).collect()
    };
    names.map(group).take(ITEMS_MAX).collect()
}
