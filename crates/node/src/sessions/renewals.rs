//! On-demand lease renewals, for clients that wait for each response.
//!
//! A [heartbeat](super::heartbeats) is confirmed by the leader's next periodic message. A renewal
//! instead makes the leader start a quorum round immediately, and concurrent renewals share one
//! round. As for heartbeats, only messages sent after the leader recorded a renewal can confirm it.
//!
//! The requesting node responds from its own state, which could still have a lost lock, or an
//! earlier lease with the same ID. It therefore first applies the session's last change. It does
//! not wait for later entries, because a lagging follower would then cost its clients their leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use lockkeeper_core::SessionId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use crate::commands::link::{request_leader, witness};
use crate::commands::rounds;
use crate::raft::pair::{Attestation, Witness};
use crate::raft::peer::message::{LeaderRequest, LeaderResponse, RenewedIndexed};
use crate::raft::quorum::Round;
use crate::sessions::SessionTracker;
use crate::sessions::heartbeats::{self, REPORT_SESSIONS_MAX};

/// A renewal that a quorum has confirmed.
pub(crate) struct Confirmation {
    /// The index that the leader had applied.
    pub(crate) leader_index: u64,
    /// An index from which the session, its locks and the access rules are as at `leader_index`.
    pub(crate) session_index: u64,
}

/// The renewals that wait for the next request to the leader.
#[derive(Default)]
pub(crate) struct Renewals {
    waiting: Mutex<BTreeMap<SessionId, Vec<oneshot::Sender<Confirmation>>>>,
    requested: Notify,
}

impl Renewals {
    /// Renews a session. Returns `None` if the renewal was not confirmed.
    pub(crate) async fn renew(&self, session: SessionId) -> Option<Confirmation> {
        let (sender, confirmed) = oneshot::channel();
        self.waiting.lock().entry(session).or_default().push(sender);
        self.requested.notify_one();
        confirmed.await.ok()
    }
}

/// Sends renewals to the leader until the node stops.
pub(crate) async fn run(tracker: Arc<SessionTracker>) {
    rounds::run(&tracker.renewals.requested, || serve_waiting(&tracker)).await;
}

async fn serve_waiting(tracker: &SessionTracker) {
    // Let renewals from the same event loop iteration share the round.
    tokio::task::yield_now().await;
    let mut waiting = std::mem::take(&mut *tracker.renewals.waiting.lock());
    let sessions: Vec<_> = waiting.keys().copied().collect();
    let requests = sessions.chunks(REPORT_SESSIONS_MAX).map(|part| request(tracker, part));
    // Dropping a sender reports that its renewal is not confirmed.
    let Ok(responses) = timeout(tracker.context.request_timeout(), join_all(requests)).await else {
        return;
    };

    for RenewedIndexed { index: leader_index, confirmed } in responses {
        for (session, session_index) in confirmed {
            for waiter in waiting.remove(&session).into_iter().flatten() {
                // The receiver may have been dropped.
                let _ = waiter.send(Confirmation { leader_index, session_index });
            }
        }
    }
}

/// Retries until a leader has renewed `sessions`.
async fn request(tracker: &SessionTracker, sessions: &[SessionId]) -> RenewedIndexed {
    loop {
        let request = match witness(&tracker.proposer) {
            Some(witness) => LeaderRequest::WitnessedRenewal(witness, sessions.to_vec()),
            None => LeaderRequest::RenewIndexed(sessions.to_vec()),
        };
        match request_leader(&tracker.proposer, request).await {
            Some(LeaderResponse::RenewedIndexed(Some(renewed))) => return renewed,
            Some(LeaderResponse::AttestedRenewal { term, renewed })
                if tracker.consensus.accepts_attested(term) =>
            {
                return renewed;
            }
            _ => sleep(tracker.context.config.timers.heartbeat).await,
        }
    }
}

/// Renews `sessions` on the leader, and reports the last change of each. Returns `None` if this
/// node does not lead or has no quorum.
pub(crate) async fn handle(
    tracker: &SessionTracker,
    sessions: &[SessionId],
) -> Option<RenewedIndexed> {
    tracker.consensus.leading()?;
    tracker.expiry.renew(sessions, tracker.context.now());

    let except = heartbeats::confirm(tracker, sessions, Round::Immediate).await?;
    report(tracker, sessions, &except)
}

/// Like [`handle`], but without a quorum round if the follower can complete the confirmation.
pub(crate) async fn handle_witnessed(
    tracker: &SessionTracker,
    witness: Witness,
    sessions: &[SessionId],
) -> LeaderResponse {
    let Some(Attestation { term, index }) = tracker.consensus.attest(witness) else {
        return LeaderResponse::RenewedIndexed(handle(tracker, sessions).await);
    };
    tracker.expiry.renew(sessions, tracker.context.now());

    // Another node may already have applied a revocation.
    tracker.consensus.applied(index).await;
    match report(tracker, sessions, &[]) {
        Some(renewed) => LeaderResponse::AttestedRenewal { term, renewed },
        None => LeaderResponse::RenewedIndexed(None),
    }
}

/// Reports the last change of each session, unless it is in `except`, revoked or ending.
fn report(
    tracker: &SessionTracker,
    sessions: &[SessionId],
    except: &[SessionId],
) -> Option<RenewedIndexed> {
    let index = tracker.consensus.replica.lock().applied?.index;

    let except: BTreeSet<_> = except.iter().collect();
    let with_index = |&session| Some((session, tracker.expiry.confirmable_from(session)?));
    let confirmed = sessions.iter().filter(|session| !except.contains(session));
    Some(RenewedIndexed { index, confirmed: confirmed.filter_map(with_index).collect() })
}
