//! Linearizable reads: concurrent reads share one read-index request to the leader.

use std::sync::Arc;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::commands::link::{request_leader, witness};
use crate::commands::{Proposer, rounds};
use crate::raft::peer::message::{LeaderRequest, LeaderResponse};
use crate::raft::quorum::Round;

/// Why a read index could not be obtained.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadError {
    /// No leader with a quorum responded in time.
    NoQuorum,
    Stopping,
}

/// Reads waiting for the next read-index request.
#[derive(Default)]
pub(crate) struct Reads {
    waiting: Mutex<Vec<oneshot::Sender<Result<(), ReadError>>>>,
    requested: Notify,
}

impl Reads {
    /// Waits for the next read-index request to complete. A request that is already in flight is
    /// not used, because it could return a stale index.
    pub(crate) async fn wait(&self) -> Result<(), ReadError> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.requested.notify_one();
        receiver.await.unwrap_or(Err(ReadError::Stopping))
    }
}

/// Sends read-index requests until the node stops.
pub(crate) async fn run(proposer: Arc<Proposer>) {
    rounds::run(&proposer.reads.requested, || serve_waiting(&proposer)).await;
}

async fn serve_waiting(proposer: &Arc<Proposer>) {
    // Let reads from the same event loop iteration share the request.
    tokio::task::yield_now().await;
    #[cfg(feature = "mutations")]
    if mutated(Mutation::JoinSentRead) {
        let _ = timeout(proposer.context.request_timeout(), round(proposer)).await.map(|()| {
            proposer.reads.waiting.lock().drain(..).for_each(|waiter| _ = waiter.send(Ok(())));
        });
        return;
    }
    let waiting = std::mem::take(&mut *proposer.reads.waiting.lock());
    if waiting.is_empty() {
        return;
    }

    let round = timeout(proposer.context.request_timeout(), round(proposer)).await;
    let outcome = round.map_err(|_| ReadError::NoQuorum);
    for waiter in waiting {
        // The receiver may have been dropped.
        let _ = waiter.send(outcome);
    }
}

/// Waits until this node is current, and serves clients.
async fn round(proposer: &Arc<Proposer>) {
    catch_up(proposer).await;
    proposer.opened().await;
}

/// Waits until this node has applied every entry that any node had applied before the call.
pub(crate) async fn catch_up(proposer: &Arc<Proposer>) {
    let consensus = &proposer.consensus;
    loop {
        let mut route = proposer.route.subscribe();
        let request =
            witness(proposer).map_or(LeaderRequest::ReadIndex, LeaderRequest::WitnessedRead);
        let index = match request_leader(proposer, request).await {
            Some(LeaderResponse::ReadIndex(index)) => index,
            Some(LeaderResponse::AttestedIndex { term, index }) => {
                consensus.accepts_attested(term).then_some(index)
            }
            _ => None,
        };
        if let Some(index) = index {
            return consensus.applied(index).await;
        }

        // The sender lives as long as the node.
        let _ = timeout(proposer.context.config.timers.heartbeat, route.changed()).await;
    }
}

/// Returns the read index after a quorum has confirmed this node's leadership.
pub(crate) async fn index(proposer: &Proposer) -> Option<u64> {
    #[cfg(feature = "mutations")]
    if mutated(Mutation::ReadWithoutQuorum) {
        return proposer
            .consensus
            .leading()
            .and(proposer.consensus.replica.lock().applied)
            .map(|id| id.index);
    }
    let limit = proposer.context.config.timers.election_max;
    proposer.consensus.confirm_leadership(Round::Immediate, limit).await
}
