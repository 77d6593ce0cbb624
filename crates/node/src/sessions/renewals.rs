//! On-demand lease renewals, for clients that wait for each response.
//!
//! A [heartbeat](super::heartbeats) is confirmed by the leader's next periodic message. A renewal
//! instead makes the leader start a quorum round immediately, and concurrent renewals share one
//! round. As for heartbeats, only messages sent after the leader recorded a renewal can confirm it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use lockkeeper_core::SessionId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use crate::commands::link::request_leader;
use crate::raft::peer::message::{LeaderRequest, LeaderResponse, Renewed};
use crate::raft::quorum::Round;
use crate::sessions::SessionTracker;
use crate::sessions::heartbeats::{self, REPORT_SESSIONS_MAX};

/// The renewals that wait for the next request to the leader.
#[derive(Default)]
pub(crate) struct Renewals {
    waiting: Mutex<BTreeMap<SessionId, Vec<oneshot::Sender<u64>>>>,
    requested: Notify,
}

impl Renewals {
    /// Renews a session and returns the index that the leader had applied when a quorum confirmed
    /// the renewal. Returns `None` if the renewal was not confirmed.
    pub(crate) async fn renew(&self, session: SessionId) -> Option<u64> {
        let (sender, confirmed) = oneshot::channel();
        self.waiting.lock().entry(session).or_default().push(sender);
        self.requested.notify_one();
        confirmed.await.ok()
    }
}

/// Sends renewals to the leader, one round at a time, until the node stops.
pub(crate) async fn run(tracker: Arc<SessionTracker>) {
    loop {
        tracker.renewals.requested.notified().await;
        // Let renewals from the same event loop iteration share the round.
        tokio::task::yield_now().await;
        let mut waiting = std::mem::take(&mut *tracker.renewals.waiting.lock());
        let sessions: Vec<_> = waiting.keys().copied().collect();
        let requests = sessions.chunks(REPORT_SESSIONS_MAX).map(|part| request(&tracker, part));
        // Dropping a sender reports that its renewal is not confirmed.
        let Ok(responses) = timeout(tracker.context.request_timeout(), join_all(requests)).await
        else {
            continue;
        };
        let index = responses.iter().map(|renewed| renewed.index).max().unwrap_or(0);
        for session in responses.iter().flat_map(|renewed| &renewed.except) {
            waiting.remove(session);
        }
        for waiter in waiting.into_values().flatten() {
            // The receiver may have been dropped.
            let _ = waiter.send(index);
        }
    }
}

/// Retries until a leader has renewed `sessions`.
async fn request(tracker: &SessionTracker, sessions: &[SessionId]) -> Renewed {
    loop {
        let request = LeaderRequest::Renew(sessions.to_vec());
        if let Some(LeaderResponse::Renewed(Some(renewed))) =
            request_leader(&tracker.proposer, request).await
        {
            return renewed;
        }
        sleep(tracker.context.config.timers.heartbeat).await;
    }
}

/// Renews `sessions` on the leader. Returns `None` if this node does not lead or has no quorum.
pub(crate) async fn handle(tracker: &SessionTracker, sessions: &[SessionId]) -> Option<Renewed> {
    tracker.consensus.leading()?;
    tracker.expiry.renew(sessions, tracker.context.now());
    let except = heartbeats::confirm(tracker, sessions, Round::Immediate).await?;
    // Lease IDs can be reused, so the requester must not answer from an older state than this one.
    let index = tracker.consensus.replica.lock().applied?.index;
    Some(Renewed { index, except })
}
