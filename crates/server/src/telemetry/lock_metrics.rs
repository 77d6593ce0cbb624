//! Lock metrics, labelled by class.
//!
//! A lock's class is the first segment of its name. Only the first [`CLASSES_MAX`] classes get
//! their own label. Events are counted on the node's thread while a mutex is held. Only scrapes
//! compete for that mutex, and they hold it briefly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{EndReason, Event, LossReason, Stamp, StateMachine};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::histogram::{COMMITS, Histogram, LEASES, WAITS};
use super::job_runs::JobRuns;
use super::last_backup::LastBackup;
use crate::lock_view::convert::loss_reason;
use crate::net::client_memory::ClientMemory;
use crate::net::limits::{CLASSES_MAX, CLIENT_BYTES_MAX};
use crate::net::watch_pacer::WatchPacer;

/// The label shared by all classes after the first [`CLASSES_MAX`].
const OTHER: &str = "other";

/// The lock metrics of one server.
pub(crate) struct LockMetrics {
    table: Mutex<Table>,
    acquire_seconds: Family<AcquireLabels, Histogram, fn() -> Histogram>,
    hold_seconds: Family<ClassLabel, Histogram, fn() -> Histogram>,
    handover_seconds: Family<HandoverLabels, Histogram, fn() -> Histogram>,
    lost: Family<LossLabels, Counter>,
    refused: Family<RejectionLabels, Counter>,
    name_collisions: Counter,
    commit_seconds: Histogram,
    ttl_seconds: Histogram,
    pub(super) job_runs: Arc<JobRuns>,
    pub(crate) last_backup: LastBackup,
    /// The total memory limit for all clients.
    pub(crate) memory: Arc<ClientMemory>,
    /// Rate-limits the socket writes that carry watch events.
    pub(crate) watch_pacer: WatchPacer,
}

#[derive(Default)]
struct Table {
    /// So few that a linear search is faster than hashing the name.
    classes: Vec<Class>,
    /// A counter that is incremented whenever the queues are recounted. It allows counts from an
    /// earlier state to be recognized and ignored.
    epoch: u64,
    batch: Batch,
}

/// The metrics of one lock class. They are cached so that recording an event does not have to build
/// labels.
struct Class {
    name: String,
    acquire_seconds: [Option<Histogram>; 4],
    hold_seconds: Option<Histogram>,
    handover_seconds: [Option<Histogram>; 4],
    queues: Queues,
}

/// The number of waiters in one class, by enqueue timestamp. A count can be temporarily negative if
/// a waiter leaves before it has been counted.
#[derive(Default)]
struct Queues {
    since: BTreeMap<u64, i64>,
    length: i64,
}

/// The batch whose events are being counted.
#[derive(Default)]
struct Batch {
    /// The time since this node proposed the batch, or `None` if another node proposed it.
    took: Option<Duration>,
    /// Why the most recent hold ended. The next grant is attributed to this cause.
    cause: Option<Cause>,
}

/// The outcome of an acquire.
#[derive(Clone, Copy)]
enum Outcome {
    Granted,
    /// The client cancelled the request, usually after a timeout.
    Cancelled,
    /// The session ended while the request was queued.
    Ended,
    /// A non-blocking request found the lock held.
    Busy,
}

/// Why the previous holder gave up or lost the lock before it was granted again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Release,
    /// The client ended its session.
    Disconnect,
    Expiry,
    Revoke,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AcquireLabels {
    class: String,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClassLabel {
    class: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HandoverLabels {
    class: String,
    cause: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LossLabels {
    class: String,
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectionLabels {
    code: &'static str,
}

/// A snapshot of the wait queues of one lock class, taken for a scrape.
pub(crate) struct ClassQueues {
    pub(crate) class: String,
    pub(crate) length: u64,
    /// The time at which the oldest waiter joined its queue.
    pub(crate) oldest: Option<Stamp>,
}

impl Default for LockMetrics {
    fn default() -> Self {
        Self::new(CLIENT_BYTES_MAX)
    }
}

impl LockMetrics {
    /// Creates the metrics. `client_bytes_max` is the total memory limit for all clients.
    pub(crate) fn new(client_bytes_max: usize) -> Self {
        Self {
            table: Mutex::default(),
            acquire_seconds: Family::new_with_constructor(waits),
            hold_seconds: Family::new_with_constructor(waits),
            handover_seconds: Family::new_with_constructor(commits),
            lost: Family::default(),
            refused: Family::default(),
            name_collisions: Counter::default(),
            commit_seconds: commits(),
            ttl_seconds: Histogram::new(LEASES),
            job_runs: Arc::default(),
            last_backup: LastBackup::default(),
            memory: Arc::new(ClientMemory::new(client_bytes_max)),
            watch_pacer: WatchPacer::default(),
        }
    }
}

fn waits() -> Histogram {
    Histogram::new(WAITS)
}

fn commits() -> Histogram {
    Histogram::new(COMMITS)
}

impl LockMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "acquire_seconds",
            "Time from an acquire request to its outcome, by log timestamps",
            self.acquire_seconds.clone(),
        );
        registry.register(
            "hold_seconds",
            "Time from a grant to its release or loss, by log timestamps",
            self.hold_seconds.clone(),
        );
        registry.register(
            "handover_seconds",
            "Time from the end of a hold to the next grant; each is counted on one node",
            self.handover_seconds.clone(),
        );
        registry.register("lost", "Holds that ended without a release", self.lost.clone());
        registry.register(
            "name_collisions",
            "Grants of a lock whose name was also held through another protocol",
            self.name_collisions.clone(),
        );
        registry.register("refused", "Requests rejected by this node", self.refused.clone());
        registry.register(
            "raft_commit_seconds",
            "Time from a batch's first command until this node applies the batch",
            self.commit_seconds.clone(),
        );
        registry.register("ttl_seconds", "Requested session TTLs", self.ttl_seconds.clone());
        self.last_backup.register(registry);
    }

    /// Marks the start of a batch, before its events are counted.
    pub(crate) fn batch(&self, took: Option<Duration>) {
        if let Some(took) = took {
            self.commit_seconds.observe(took);
        }
        self.table.lock().batch = Batch { took, cause: None };
    }

    /// Counts one event. `state` is the state at time `now`, after the command that caused the
    /// event was applied. On the leader, `took_leader` returns the age of a command that the leader
    /// itself proposed.
    pub(crate) fn count(
        &self,
        event: &Event,
        state: &StateMachine,
        now: Stamp,
        took_leader: impl FnOnce() -> Option<Duration>,
    ) {
        let table = &mut *self.table.lock();
        match event {
            Event::Queued { lock, .. } => self.class(table, lock).queues.add(now.0, 1),
            Event::Granted { lock, waited_ms, .. } => {
                let cause = table.batch.cause;
                let took = table.batch.took.or_else(|| {
                    let may_be_leaders_own = cause.is_some_and(Cause::may_be_leaders_own);
                    if may_be_leaders_own { took_leader() } else { None }
                });
                let class = self.class(table, lock);
                self.observe_acquire(class, Outcome::Granted, waited_ms.unwrap_or(0));
                let Some(waited_ms) = waited_ms else { return };
                class.queues.add(now.0.saturating_sub(*waited_ms), -1);
                if let (Some(cause), Some(took)) = (cause, took) {
                    self.observe_handover(class, cause, took);
                }
            }
            Event::Cancelled { lock, waited_ms, ended, .. } => {
                table.batch.cause = None;
                let class = self.class(table, lock);
                class.queues.add(now.0.saturating_sub(*waited_ms), -1);
                let is_own = ended.is_none();
                let outcome = if is_own { Outcome::Cancelled } else { Outcome::Ended };
                self.observe_acquire(class, outcome, *waited_ms);
            }
            Event::Released { lock, held_ms, .. } => {
                table.batch.cause = Some(Cause::Release);
                self.observe_hold(self.class(table, lock), *held_ms);
            }
            Event::Lost { lock, held_ms, reason, .. } => {
                table.batch.cause = Some(Cause::of(*reason));
                let class = self.class(table, lock);
                self.observe_hold(class, *held_ms);
                let labels = LossLabels { class: class.name.clone(), reason: loss_reason(*reason) };
                self.lost.get_or_create(&labels).inc();
            }
            Event::SessionOpened { session } => {
                if let Some(lease) = state.lease(*session) {
                    self.ttl_seconds.observe(Duration::from_millis(lease.ttl_ms));
                }
            }
            Event::Revoked { .. }
            | Event::SessionEnded { .. }
            | Event::SessionRevoked { .. }
            | Event::SessionMoved { .. }
            | Event::Node { .. } => {}
        }
    }

    /// Counts a lost hold of a ZooKeeper, etcd or Consul lock.
    pub(crate) fn count_loss(&self, lock: &str, reason: &'static str) {
        let class = self.class(&mut self.table.lock(), lock.trim_start_matches('/')).name.clone();
        self.lost.get_or_create(&LossLabels { class, reason }).inc();
    }

    pub(crate) fn count_collision(&self) {
        self.name_collisions.inc();
    }

    /// Counts a rejected request. `code` is a native protocol error code.
    pub(crate) fn count_rejection(&self, code: &'static str) {
        self.refused.get_or_create(&RejectionLabels { code }).inc();
    }

    /// Counts a non-blocking acquire request that failed because the lock was held.
    pub(crate) fn count_busy(&self, lock: &str) {
        let table = &mut *self.table.lock();
        self.observe_acquire(self.class(table, lock), Outcome::Busy, 0);
    }

    /// Clears the queue counts before switching to a new state. Returns the epoch to pass to
    /// [`LockMetrics::add_queues`].
    pub(crate) fn reset_queues(&self) -> u64 {
        let table = &mut *self.table.lock();
        table.classes.iter_mut().for_each(|class| class.queues = Queues::default());
        table.epoch += 1;
        table.epoch
    }

    /// Counts the waiters in `state`, which must have been copied when
    /// [`LockMetrics::reset_queues`] was called. The work is done in small steps so that it does
    /// not block the node's thread.
    pub(crate) fn add_queues(&self, epoch: u64, state: &StateMachine) {
        const PAGE: usize = 1_000;

        let mut after: Option<String> = None;
        let mut left = state.counts().waiters;
        while left > 0 {
            let page = state.locks("", after.as_deref(), PAGE);
            let Some(last) = page.last() else { return };
            for view in page.iter().filter(|view| view.waiter_count > 0) {
                let Some(view) = state.lock(&view.name, usize::MAX) else { continue };
                left = left.saturating_sub(view.waiters.len());
                for waiters in view.waiters.chunks(PAGE) {
                    let table = &mut *self.table.lock();
                    if table.epoch != epoch {
                        return;
                    }
                    let queues = &mut self.class(table, &view.name).queues;
                    waiters.iter().for_each(|waiter| queues.add(waiter.since.0, 1));
                }
            }
            after = Some(last.name.to_string());
        }
    }

    /// Returns the wait queue statistics of each lock class.
    pub(crate) fn queues(&self) -> Vec<ClassQueues> {
        let table = self.table.lock();
        let mut queues: Vec<ClassQueues> = table
            .classes
            .iter()
            .map(|class| ClassQueues {
                class: class.name.clone(),
                length: u64::try_from(class.queues.length).unwrap_or(0),
                oldest: class.queues.oldest(),
            })
            .collect();
        drop(table);
        // Sorted by class, which is unique here.
        queues.sort_unstable_by(|one, other| one.class.cmp(&other.class));
        queues
    }

    fn class<'a>(&self, table: &'a mut Table, lock: &str) -> &'a mut Class {
        let Table { classes, .. } = table;
        let name = lock.bytes().position(|byte| byte == b'/').map_or(lock, |end| &lock[..end]);
        let find = |name: &str| classes.iter().position(|class| class.name == name);
        let (name, index) = match find(name) {
            None if classes.len() >= CLASSES_MAX => (OTHER, find(OTHER)),
            index => (name, index),
        };
        let index = index.unwrap_or(classes.len());
        if index == classes.len() {
            classes.push(Class::new(name));
            // Prometheus sees no increase in the first value of a series.
            for reason in ["expired", "revoked", "forced"] {
                drop(self.lost.get_or_create(&LossLabels { class: name.to_owned(), reason }));
            }
        }
        &mut classes[index]
    }

    fn observe_acquire(&self, class: &mut Class, outcome: Outcome, waited_ms: u64) {
        let name = &class.name;
        let histogram = class.acquire_seconds[outcome as usize].get_or_insert_with(|| {
            let labels = AcquireLabels { class: name.clone(), outcome: outcome.label() };
            self.acquire_seconds.get_or_create_owned(&labels)
        });
        histogram.observe(Duration::from_millis(waited_ms));
    }

    fn observe_hold(&self, class: &mut Class, held_ms: u64) {
        let name = &class.name;
        let histogram = class.hold_seconds.get_or_insert_with(|| {
            self.hold_seconds.get_or_create_owned(&ClassLabel { class: name.clone() })
        });
        histogram.observe(Duration::from_millis(held_ms));
    }

    fn observe_handover(&self, class: &mut Class, cause: Cause, took: Duration) {
        let name = &class.name;
        let histogram = class.handover_seconds[cause as usize].get_or_insert_with(|| {
            let labels = HandoverLabels { class: name.clone(), cause: cause.label() };
            self.handover_seconds.get_or_create_owned(&labels)
        });
        histogram.observe(took);
    }
}

impl Class {
    fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            acquire_seconds: [const { None }; 4],
            hold_seconds: None,
            handover_seconds: [const { None }; 4],
            queues: Queues::default(),
        }
    }
}

impl Queues {
    fn add(&mut self, since: u64, count: i64) {
        let waiting = self.since.entry(since).or_default();
        *waiting += count;
        if *waiting == 0 {
            self.since.remove(&since);
        }
        self.length += count;
    }

    fn oldest(&self) -> Option<Stamp> {
        let mut waiting = self.since.iter().filter(|(_, count)| **count > 0);
        waiting.next().map(|(&since, _)| Stamp(since))
    }
}

impl Outcome {
    fn label(self) -> &'static str {
        match self {
            Self::Granted => "granted",
            Self::Cancelled => "cancelled",
            Self::Ended => "ended",
            Self::Busy => "busy",
        }
    }
}

impl Cause {
    fn of(reason: LossReason) -> Self {
        match reason {
            LossReason::SessionEnded(EndReason::Closed | EndReason::Rebooted) => Self::Disconnect,
            LossReason::SessionEnded(EndReason::Expired) => Self::Expiry,
            LossReason::SessionEnded(EndReason::Revoked | EndReason::Forced)
            | LossReason::Forced => Self::Revoke,
        }
    }

    /// Whether the leader may have proposed the command itself, without a client request.
    fn may_be_leaders_own(self) -> bool {
        matches!(self, Self::Expiry | Self::Revoke)
    }

    fn label(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Disconnect => "disconnect",
            Self::Expiry => "expiry",
            Self::Revoke => "revoke",
        }
    }
}
