//! Publishes whether this node is ready, as a watch channel.
//!
//! The task wakes whenever an input may have changed: the leader, the membership, the route to the
//! leader, partition detection, a peer's reachability, or the restore grace period.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::commands::link::Route;
use crate::sessions::SessionTracker;

/// The value published by [`NodeHandle::readiness`](crate::NodeHandle::readiness).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Whether the node can serve requests. See [`Status::is_ready`](crate::Status::is_ready).
    pub is_ready: bool,
    /// Whether the restore grace period is active, during which no locks are granted.
    pub is_silent: bool,
    /// The log index of the latest membership change.
    pub members_since: u64,
}

/// Updates the channel until the node stops.
pub(crate) async fn run(tracker: Arc<SessionTracker>) {
    let mut metrics = tracker.consensus.roles();
    let mut route = tracker.proposer.route.subscribe();
    let mut cut_off = tracker.cut_off.subscribe();
    loop {
        route.mark_unchanged();
        cut_off.mark_unchanged();
        let members = metrics.borrow_watched().membership_config.log_id().map(|id| id.index);
        // Read this first, so that a peer that times out in between is not missed.
        let next_timeout = tracker.next_timeout();
        let now = Readiness {
            is_ready: tracker.is_served(),
            is_silent: tracker.consensus.replica.lock().state.is_silent(),
            members_since: members.unwrap_or(0),
        };
        {
            let mut since = tracker.context.outage_since.lock();
            *since = (!now.is_ready).then(|| since.unwrap_or_else(|| tracker.context.now()));
        }
        tracker.readiness.send_if_modified(|last| std::mem::replace(last, now) != now);
        let timeout = async {
            match next_timeout {
                Some(after) => sleep(after).await,
                None => pending().await,
            }
        };
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() {
                // openraft has stopped, so the node is stopping.
                return;
            },
            // The senders live as long as the node.
            _ = route.changed() => {}
            _ = cut_off.changed() => {}
            () = tracker.consensus.peer_reachable_again.notified() => {}
            () = tracker.restore_grace_changed.notified() => {}
            () = timeout => {}
        }
    }
}

impl SessionTracker {
    /// Whether this node can reach a leader that has a quorum; the leader may be this node.
    pub(crate) fn is_served(&self) -> bool {
        *self.proposer.route.borrow() != Route::Unknown
            && self.consensus.active_leader().is_some()
            && !*self.cut_off.borrow()
    }

    /// Returns the time until the next reachable peer would time out.
    fn next_timeout(&self) -> Option<Duration> {
        let (now, peer_timeout) = (self.context.now(), self.context.peer_timeout());
        let last_contacts = self.consensus.presence.last_contacts();
        let led = self
            .consensus
            .leadership()
            .leader
            .and_then(|leader| self.consensus.presence.last_followed(leader));
        let ages = last_contacts.values().copied().chain(led).map(|last| now.since(last));
        ages.filter_map(|age| peer_timeout.checked_sub(age)).filter(|left| !left.is_zero()).min()
    }
}
