//! The operators' view of a cluster: problems, locks, history, sessions and revocations. The HTTP
//! API, the console and the `problems` metric use only this module.
//!
//! Every result is limited to the names that the caller may read. Without a quorum, results come
//! from the server's last known state and are marked as such. Searches run on other threads. Those
//! of the state use a short-lived copy, and run one at a time for each kind of [`Scan`].
//! `history_queues` schedules those of the history.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{Access, EVERY_NAME, Right, Stamp};
use lockkeeper_node::{Clock, NodeHandle, Start};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub(crate) use self::actions::revocation;
use self::cache::Cache;
pub(crate) use self::error::{Error, Result};
use self::facts::Facts;
use self::history_queues::HistoryQueues;
pub(crate) use self::job_series::JobMetrics;
pub(crate) use self::lists::{Filter, Window};
pub(crate) use self::metrics::ProblemMetrics;
pub(crate) use self::past::Selection;
use crate::auth::{Caller, Enforcement, Need, Principal, UNVERIFIED};
use crate::config::ServerConfig;
use crate::config::etcd::EtcdSettings;
use crate::history::{History, Record};
use crate::lock_stream::Queues;
use crate::lock_view::Locks;
use crate::net::tls::ClusterTls;
use crate::scans::ScanQueue;

mod actions;
mod cache;
mod error;
mod explain;
mod facts;
mod graph;
mod history_queues;
mod job_log;
mod job_metrics;
mod job_series;
mod jobs;
mod lists;
mod metrics;
mod past;
mod problems;
mod search;
mod servers;

/// How long a request waits for the leader before it uses the local state.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long a request may wait for other servers in all. Clients abandon a query after 3 s.
const PEERS_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Answers operators' questions.
pub(crate) struct Inspector {
    node: NodeHandle,
    clock: Arc<dyn Clock>,
    queues: Arc<Mutex<Queues>>,
    history: Option<Arc<History>>,
    pub(crate) long_holds_expected: Vec<String>,
    /// The capacity of the etcd key space, or `None` if the etcd API is disabled.
    key_bytes_max: Option<u64>,
    /// One queue for each kind of [`Scan`].
    state_scans: [ScanQueue; 6],
    history_scans: HistoryQueues,
    facts: Cache<Facts>,
    incidents: Cache<Vec<Record>>,
    tls: Option<Arc<ClusterTls>>,
    /// Whether clients on other machines must use TLS.
    requires_tls: bool,
    /// Whether this server would start a new cluster if its data directory were empty.
    bootstraps_alone: bool,
}

/// The lock queues, the history and the certificates of a server.
type Sources = (Arc<Mutex<Queues>>, Option<Arc<History>>, Option<Arc<ClusterTls>>);

/// A kind of search of the state. A search waits only for others of its kind.
#[derive(Clone, Copy)]
enum Scan {
    /// One lock or session.
    Lookup,
    Diagnosis,
    ShortList,
    /// A large page, or a text search of all locks.
    LongList,
    JobLog,
    JobMetrics,
}

/// One authorized request.
#[derive(Clone)]
pub(crate) struct Scope {
    inspector: Arc<Inspector>,
    pub(crate) caller: Arc<Caller>,
    /// The access rules and the client, unless the client may read all names.
    filter: Option<(Access, Arc<Principal>)>,
    /// Whether the state includes everything that was committed before the request.
    pub(crate) is_current: bool,
    pub(crate) revision: u64,
    /// How old a shared analysis may be.
    pub(crate) age_max: Duration,
    started: Instant,
}

impl Inspector {
    pub(crate) fn new(
        node: &NodeHandle,
        clock: &Arc<dyn Clock>,
        (queues, history, tls): Sources,
        config: &ServerConfig,
    ) -> Self {
        Self {
            node: node.clone(),
            clock: Arc::clone(clock),
            queues,
            history,
            long_holds_expected: config.long_holds_expected.clone(),
            key_bytes_max: config.etcd.as_ref().map(EtcdSettings::quota),
            state_scans: Default::default(),
            history_scans: HistoryQueues::default(),
            facts: Cache::default(),
            incidents: Cache::default(),
            tls,
            requires_tls: config.enforcement() == Enforcement::On,
            bootstraps_alone: config.node.id == 1 && matches!(config.node.start, Start::Single),
        }
    }

    pub(crate) const fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// Waits briefly for a linearizable read, and returns whether it succeeded.
    pub(crate) async fn catch_up(&self) -> bool {
        let read = timeout(LEADER_TIMEOUT, self.node.read_index());
        matches!(read.await, Ok(Ok(())))
    }

    /// Starts a request of a client that has some permission.
    pub(crate) async fn scope(self: &Arc<Self>, caller: Arc<Caller>) -> Result<Scope> {
        let started = Instant::now();
        let is_current = self.catch_up().await;
        let is_denied = || self.node.query(|state, _| caller.check(state, Need::AnyRight).is_err());
        if !is_current && caller.is_checked() && caller.principal().name().is_some() && is_denied()
        {
            return Err(Error::unavailable(UNVERIFIED));
        }
        let scope = Scope { started, ..self.local_scope(caller, is_current) };
        scope.require(Need::AnyRight)?;
        Ok(scope)
    }

    fn local_scope(self: &Arc<Self>, caller: Arc<Caller>, is_current: bool) -> Scope {
        let (filter, revision) = self.node.query(|state, _| {
            let is_limited = !caller.may_see_all(state);
            (is_limited.then(|| (state.access().clone(), caller.principal())), state.revision().0)
        });
        let inspector = Arc::clone(self);
        let (age_max, started) = (Duration::ZERO, Instant::now());
        Scope { inspector, caller, filter, is_current, revision, age_max, started }
    }

    /// Returns the time up to which durations are measured. The log may be idle, and the local
    /// clock may be behind the leader's.
    fn now(&self) -> Stamp {
        self.node.query(|_, newest| newest).max(Stamp(self.clock.wall_ms()))
    }

    /// Runs `work` on another thread, with a copy of the state.
    async fn scan<T: Send + 'static>(
        &self,
        kind: Scan,
        work: impl FnOnce(Locks<'_>) -> T + Send + 'static,
    ) -> Result<T> {
        let turn = self.state_scans[kind as usize].turn().await;
        let (state, now) = (self.node.query(|state, _| state.clone()), self.now());
        let work = move || (work(Locks { state: &state, now }), drop(turn)).0;
        Ok(self.node.run_blocking(work).await?)
    }
}

impl Scope {
    /// Fails unless the client has a permission.
    pub(crate) fn require(&self, need: Need<'_>) -> Result<()> {
        let checked = self.inspector.node.query(|state, _| self.caller.authorize(state, need));
        checked.map_err(|denial| Error::denied(&self.caller, denial))
    }

    fn may_see(&self, name: &str) -> bool {
        let filter = self.filter.as_ref();
        filter.is_none_or(|(access, client)| client.has(access, Need::On(Right::Read, name)))
    }

    pub(crate) const fn may_see_all(&self) -> bool {
        self.filter.is_none()
    }

    /// Returns whether the client may revoke the lock `name`, or end sessions if there is no name.
    pub(crate) fn may_operate(&self, name: Option<&str>) -> bool {
        let need = Need::On(Right::Operate, name.unwrap_or(EVERY_NAME));
        let has = |access: &Access| self.caller.principal().has(access, need);
        !self.caller.is_checked() || self.inspector.node.query(|state, _| has(state.access()))
    }

    /// Returns how much longer this request may wait for other servers.
    fn time_left(&self) -> Duration {
        PEERS_TIMEOUT.saturating_sub(self.started.elapsed())
    }

    /// Returns the age of the last change that this server knows.
    pub(crate) fn state_age_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.inspector.node.query(|_, newest| newest).0)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.inspector.now().0
    }

    pub(crate) fn server(&self) -> u64 {
        self.inspector.node.status().id
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::test_node::with_node;

    #[tokio::test]
    async fn only_long_lists_wait_for_long_lists() {
        with_node(async |node, config, environment| {
            let inspector = Inspector::new(node, &environment.clock, Default::default(), config);
            let scope = Arc::new(inspector).scope(Arc::default()).await.unwrap();
            let busy = scope.inspector.state_scans[Scan::LongList as usize].turn().await;
            let page = |count_max| scope.locks(Filter { count_max, ..Filter::default() });
            let mut long = Box::pin(page(400));
            assert!(long.as_mut().now_or_never().is_none());
            scope.explain_all(0).await.unwrap();
            scope.explain("a").await.unwrap();
            page(100).await.unwrap();
            assert!(long.as_mut().now_or_never().is_none());
            drop(busy);
            long.await.unwrap();
        })
        .await;
    }
}
