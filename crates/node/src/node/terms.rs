//! Follows Raft term changes. In each term, the node either leads or connects to the leader.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::ForwardReason;

use crate::NodeId;
use crate::commands::link::Route;
use crate::leadership::Event;
use crate::node::{Node, follower};
use crate::raft::consensus::Leadership;
use crate::raft::entry;
use crate::raft::peer::dial::Backoff;

/// Sends this node's batches, heartbeats and requests to the leader, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let mut metrics = node.consensus.roles();
    loop {
        let leadership = node.consensus.leadership();
        let changed = async {
            while node.consensus.leadership() == leadership {
                if metrics.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };
        tokio::select! {
            () = changed => {}
            () = serve_term(&node, leadership) => {}
        }
        node.proposer.route.send_replace(Route::Unknown);
        node.proposer.link.close();
        node.tracker.heartbeats.resend();
        node.proposer.link.has_timed_out.store(false, Ordering::Relaxed);
        let now = node.consensus.leadership();
        if now.term != leadership.term && now.leader.is_some() {
            node.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn serve_term(node: &Arc<Node>, Leadership { leader, term }: Leadership) {
    match leader {
        None => std::future::pending().await,
        Some(leader) if leader == node.context.config.id => {
            tracing::info!(term, "became leader");
            node.consensus.leader_lease.reset();
            node.begin_leading();
            node.storage.disk_space.begin_leading(&|| node.consensus.voters());
            node.proposer.route.send_replace(Route::Local(term));
            propose(node, term).await;
        }
        Some(leader) => {
            tracing::info!(term, leader, "following a new leader");
            node.tracker.expiry.end_term();
            follow(node, leader, term).await;
        }
    }
}

/// Maintains the forwarding connection to the leader.
async fn follow(node: &Arc<Node>, leader: NodeId, term: u64) {
    let mut backoff = Backoff::new(leader);
    loop {
        if let Err(error) = follower::keep_link(node, leader, term, &mut backoff).await {
            tracing::debug!(leader, %error, "connection to the leader closed");
            if error.kind() == io::ErrorKind::ConnectionRefused {
                node.consensus.report(Event::LeaderRefused(term));
            }
        }
        node.proposer.route.send_replace(Route::Unknown);
        node.proposer.link.close();
        node.tracker.heartbeats.resend();
        backoff.begin(&node.consensus);
        backoff.end(&node.consensus).await;
    }
}

/// Proposes this node's batches while it is the leader of `term`.
async fn propose(node: &Arc<Node>, term: u64) {
    loop {
        node.consensus.await_quorum().await;
        let Some(batch) = node.proposer.next_batch(term) else {
            node.proposer.batcher.ready.notified().await;
            continue;
        };
        let refusing = Arc::clone(node);
        let number = entry::decode(&batch).map_or(0, |view| view.id.number);
        let refused = move |reason| refuse(&refusing, number, reason);
        node.proposer.group_commit.push(term, batch, refused);
    }
}

/// Handles a batch that the leader did not propose. If the leader has no quorum, the batch's
/// requests fail immediately. If the leader was deposed or is transferring leadership, the batch is
/// sent to the next leader.
pub(super) fn refuse(node: &Node, number: u64, reason: ForwardReason) {
    if reason == ForwardReason::LeaseExpired
        && let Some(waiters) = node.proposer.batcher.refused(number)
    {
        node.consensus.fail_all(&[waiters], &node.admin.no_quorum());
    }
}
