//! Carries commands from the front ends to the log, and implements linearizable reads.
//!
//! [`batcher`] groups this node's commands into batches, with per-connection fairness from
//! [`fair_queue`]. [`link`] routes them to the leader, which may be this node. On the leader,
//! [`group_commit`] proposes the batches of all nodes.

pub(crate) mod batcher;
pub(crate) mod fair_queue;
pub(crate) mod group_commit;
mod light_connections;
pub(crate) mod link;
pub(crate) mod proposed_batches;
pub(crate) mod reads;
pub(crate) mod rounds;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use lockkeeper_core::{Command, StateMachine};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use self::batcher::Batcher;
use self::group_commit::GroupCommit;
use self::link::{Link, LocalLeader, Route};
use self::proposed_batches::ProposedBatches;
use self::reads::Reads;
use crate::context::Context;
use crate::raft::consensus::Consensus;
use crate::raft::entry::{self, BatchId};

/// The delay before the leader retries an internal command that was rejected.
pub(crate) const RETRY: Duration = Duration::from_millis(100);

/// Proposes commands and routes requests to the leader.
pub(crate) struct Proposer {
    pub(crate) context: Arc<Context>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) batcher: Batcher,
    pub(crate) group_commit: Arc<GroupCommit>,
    /// The current route to the leader for commands, heartbeat reports and requests.
    pub(crate) route: watch::Sender<Route>,
    pub(crate) link: Link,
    /// The handler for leader requests while this node is the leader. Set once during startup.
    pub(crate) local_leader: OnceLock<LocalLeader>,
    pub(crate) proposed_batches: Mutex<ProposedBatches>,
    pub(crate) reads: Reads,
}

impl Proposer {
    pub(crate) fn new(consensus: Arc<Consensus>, batcher: Batcher) -> Self {
        Self {
            context: Arc::clone(&consensus.context),
            consensus,
            batcher,
            group_commit: Arc::default(),
            route: watch::Sender::new(Route::Unknown),
            link: Link::default(),
            local_leader: OnceLock::new(),
            proposed_batches: Mutex::default(),
            reads: Reads::default(),
        }
    }

    /// Returns whether clients are served in `state`. Until then, their commands and reads wait.
    ///
    /// The entry that assigns the cluster ID also raises the revision, so an earlier grant would
    /// have a lower fencing token than the grants of a previous cluster. The front ends rely on the
    /// feature level.
    pub(crate) fn is_open(&self, state: &StateMachine) -> bool {
        state.cluster().is_some()
            && state.feature_level() >= *self.context.config.feature_levels.start()
    }

    /// Waits until the applied state [is open](Self::is_open).
    pub(crate) async fn opened(&self) {
        self.consensus.await_state(|state| self.is_open(state)).await;
    }

    /// Returns the next batch for the leader of `term`, if commands are queued and the in-flight
    /// limits allow it.
    pub(crate) fn next_batch(&self, term: u64) -> Option<Bytes> {
        let may_grant = self.consensus.contacts.gate.permissions().may_grant;
        let replica = self.consensus.replica.lock();
        if !self.is_open(&replica.state) {
            return self.batcher.take_prepared(term, self.context.now());
        }
        if !may_grant {
            return None;
        }
        let items = |session| replica.state.lease(session).map_or(0, |lease| lease.item_count);
        self.batcher.take(term, items, self.context.now())
    }

    /// Proposes internal leader commands in one entry and discards their replies.
    pub(crate) fn propose_internal(
        &self,
        term: u64,
        commands: &[Command<'_>],
        refused: impl FnOnce() + Send + 'static,
    ) {
        let mut batch = entry::begin();
        commands.iter().for_each(|command| command.encode(&mut batch));
        let batch = entry::seal(batch, BatchId::INTERNAL);
        self.group_commit.push(term, batch, |_| refused());
    }

    /// Proposes an internal leader command. Returns `true` once the proposal completes, or `false`
    /// after waiting [`RETRY`] if it was rejected.
    pub(crate) async fn propose_and_wait(&self, term: u64, command: &Command<'_>) -> bool {
        let (refused, outcome) = oneshot::channel();
        self.propose_internal(term, std::slice::from_ref(command), move || _ = refused.send(()));
        // The sender is dropped without sending unless the proposal is rejected.
        let is_refused = outcome.await.is_ok();
        if is_refused {
            sleep(RETRY).await;
        }
        !is_refused
    }
}
