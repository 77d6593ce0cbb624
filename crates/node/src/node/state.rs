//! The top-level node state, which ties all layers together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockkeeper_core::{Event, FeatureLevel, StateMachine};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::probe::LatestProbe;
use crate::commands::Proposer;
use crate::context::Context;
use crate::members::{ClusterAdmin, returned_cluster};
use crate::node::remaining_work;
use crate::raft::applier::ApplyHooks;
use crate::raft::consensus::Consensus;
use crate::raft::entry::BatchId;
use crate::sessions::SessionTracker;
use crate::sink::Waiters;
use crate::storage::Storage;
use crate::{Monotonic, NodeId};

/// The state of one node. Each layer references the layers below it. From lowest to highest, they
/// are storage, consensus, proposer, session tracker and cluster admin.
pub(crate) struct Node {
    pub(crate) context: Arc<Context>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) tracker: Arc<SessionTracker>,
    pub(crate) admin: Arc<ClusterAdmin>,
    /// Notified when this node leads and has applied an entry of its term.
    pub(crate) became_leader: Notify,
    /// Notified when the state machine has work left that didn't fit into one command.
    pub(crate) remaining_work: Notify,
    /// Notified when a Consul lock-delay may have begun, or when this node became the leader.
    pub(crate) lock_delays: Notify,
    pub(crate) leader_changes: AtomicU64,
    /// Whether the commands that waited for [`Proposer::is_open`] have been woken.
    has_opened: AtomicBool,
    pub(crate) key_news: watch::Sender<KeyNews>,
    /// The applied version of the access rules and access tokens.
    pub(crate) access_version: watch::Sender<u64>,
    pub(crate) latest_probe: LatestProbe,
    /// When each follower last sent a request or a ping on its forwarding connection.
    pub(crate) forwarded_at: Mutex<BTreeMap<NodeId, Monotonic>>,
}

/// The status of the etcd key-value store as applied on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyNews {
    /// The revision of the latest key change.
    pub revision: i64,
    /// The compaction revision, which is the oldest readable revision.
    pub compacted: i64,
    /// Whether all versions before the compaction revision have been deleted.
    pub is_swept: bool,
    /// Whether this node has applied the cluster ID and the minimum feature level. Until then,
    /// commands and linearizable reads wait.
    pub is_open: bool,
    /// Whether this server's name and URLs are published to etcd clients.
    pub is_listed: bool,
    /// The number of sessions, including etcd leases, that this node has seen end or be revoked.
    pub sessions_ended: u64,
    /// The cluster feature level.
    pub feature_level: FeatureLevel,
}

impl Node {
    pub(crate) fn new(admin: Arc<ClusterAdmin>) -> Self {
        Self {
            latest_probe: LatestProbe::default(),
            forwarded_at: Mutex::default(),
            context: Arc::clone(&admin.context),
            storage: Arc::clone(&admin.storage),
            consensus: Arc::clone(&admin.consensus),
            proposer: Arc::clone(&admin.proposer),
            tracker: Arc::clone(&admin.tracker),
            admin,
            became_leader: Notify::new(),
            remaining_work: Notify::new(),
            lock_delays: Notify::new(),
            leader_changes: AtomicU64::new(0),
            has_opened: AtomicBool::new(false),
            key_news: watch::Sender::default(),
            access_version: watch::Sender::default(),
        }
    }

    /// Starts the leader tasks if this node is the leader and has applied an entry of its term.
    ///
    /// The two conditions can become true in either order, so this is called after each.
    pub(crate) fn begin_leading(&self) {
        let Some(term) = self.consensus.leading() else { return };
        let replica = self.consensus.replica.lock();
        if let Some(applied) = replica.applied.filter(|id| crate::raft::term_of(id) == term) {
            self.tracker.expiry.begin_term(term, &replica.state, applied.index, self.context.now());
            self.became_leader.notify_one();
            self.lock_delays.notify_one();
            if let Some(observer) = &self.context.environment.observer {
                observer.leads(term);
            }
        }
    }
}

impl ApplyHooks for Node {
    fn take_waiters(&self, batch: BatchId, now: Monotonic) -> Option<(Waiters, Monotonic)> {
        self.proposer.batcher.applied(batch, now)
    }

    fn take_all_waiters(&self) -> Vec<Waiters> {
        self.proposer.batcher.take_in_flight()
    }

    fn on_events(&self, events: &[Event], state: &StateMachine, index: u64, now: Monotonic) {
        self.tracker.expiry.on_events(events, state, index, now);
        if events.iter().any(|event| matches!(event, Event::Granted { waited_ms: Some(_), .. })) {
            // There are no receivers on a follower.
            let _ = self.consensus.commit_awaited.send(());
        }
        let is_end = |event: &&Event| {
            matches!(event, Event::SessionEnded { .. } | Event::SessionRevoked { .. })
        };
        let ended = events.iter().filter(is_end).count() as u64;
        if ended > 0 {
            if state.consul().delays_after(0).next().is_some() {
                self.lock_delays.notify_one();
            }
            self.key_news.send_modify(|key_state| key_state.sessions_ended += ended);
        }
    }

    fn on_entry_applied(&self, state: &StateMachine, was_in_grace_period: bool) {
        let is_open = self.proposer.is_open(state);
        if is_open && !self.has_opened.swap(true, Ordering::Relaxed) {
            self.proposer.batcher.ready.notify_one();
        }
        if remaining_work::next(state).is_some() {
            self.remaining_work.notify_one();
        }
        let keys = state.keys();
        let (revision, compacted) = (keys.revision(), keys.compacted());
        let is_swept = !keys.is_to_sweep();
        let is_listed = keys.servers().contains_key(&self.context.config.id);
        self.key_news.send_if_modified(|key_state| {
            let now = KeyNews {
                revision,
                compacted,
                is_swept,
                is_open,
                is_listed,
                feature_level: state.feature_level(),
                ..*key_state
            };
            std::mem::replace(key_state, now) != now
        });
        let version = state.access().version();
        self.access_version.send_if_modified(|seen| std::mem::replace(seen, version) != version);
        returned_cluster::on_entry_applied(&self.admin, state);
        if state.is_silent() != was_in_grace_period {
            self.tracker.restore_grace_changed.notify_one();
        }
    }

    fn term_began(&self, term: u64) {
        self.proposer.batcher.allow_repropose(term);
        self.begin_leading();
    }
}
