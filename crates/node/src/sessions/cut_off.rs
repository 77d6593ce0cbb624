//! Detects when this node cannot serve clients although other nodes can.
//!
//! The node then redirects its clients immediately. Otherwise they would notice only through a
//! timeout, after most of a short TTL has elapsed.
//!
//! If heartbeats stop or the forwarding connection is down for some time, this node queries whether
//! the other voters still have a leader. If none does, the leader has failed. Clients are not
//! redirected in that case, because no server can serve them and reconnecting would only add load.
//!
//! A node also cannot serve clients if it receives heartbeats but applies nothing, because its disk
//! has stalled or entries do not reach it. If all disks stall, nothing is committed, so no node is
//! behind.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::Monotonic;
use crate::commands::link::Route;
use crate::leadership::{Defect, Event};
use crate::raft::peer::queries::has_active_leader;
use crate::sessions::SessionTracker;

/// The interval between checks of the applied index.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Reports both defects to the leadership policy until the node stops.
pub(crate) async fn run(tracker: Arc<SessionTracker>) {
    tokio::join!(detect_partition(&tracker), detect_lag(&tracker));
}

async fn detect_lag(tracker: &SessionTracker) {
    let consensus = &tracker.consensus;
    // Count checks instead of measuring time, so that a pause of this process is not a lag.
    let (mut last, mut checks) = (None, 0_u32);
    // The leader's commit index at each check, for as long as this node has not reached it.
    let mut unapplied = VecDeque::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let applied = consensus.replica.lock().applied;
        let limit = 2 * consensus.leader_failure_timeout();
        let led_at = consensus.presence.led_at();
        let is_led = led_at.is_some_and(|at| tracker.context.now().since(at) < limit);
        unapplied.push_back(*consensus.leader_commit.lock());
        unapplied.retain(|committed| is_led && applied < *committed);
        let is_slow = CHECK_INTERVAL.mul_f64(unapplied.len() as f64) > 2 * limit;
        if is_slow {
            unapplied.pop_front();
        }
        let is_stuck = std::mem::replace(&mut last, applied) == applied && !unapplied.is_empty();
        checks = if is_stuck { checks.saturating_add(1) } else { 0 };
        let limit = if consensus.storage.is_stalled() { limit / 4 } else { limit };
        report(tracker, Defect::Behind, is_slow || checks * CHECK_INTERVAL >= limit);
    }
}

async fn detect_partition(tracker: &SessionTracker) {
    let mut route = tracker.proposer.route.subscribe();
    let (mut link_lost, mut followed) = (None, tracker.consensus.leadership());
    let mut followed_since = tracker.context.now();
    loop {
        let (now, leadership) = (tracker.context.now(), tracker.consensus.leadership());
        let limit = tracker.consensus.leader_failure_timeout();
        // Restart the timer after a leader change: time without a leader is not a partition.
        if std::mem::replace(&mut followed, leadership) != leadership {
            (link_lost, followed_since) = (None, now);
        }
        let is_down = *route.borrow_and_update() == Route::Unknown
            || tracker.proposer.link.has_timed_out.load(Ordering::Relaxed);
        link_lost = is_down.then(|| link_lost.unwrap_or(now));
        let lost_for = || {
            let since = tracker.leader_lost_since(followed_since, link_lost)?;
            Some(tracker.context.now().since(since))
        };
        let left = limit.saturating_sub(lost_for().unwrap_or_default());
        // The leader may come back or be replaced while the other voters are queried.
        let is_cut_off = left.is_zero()
            && is_leader_active_elsewhere(tracker).await
            && tracker.consensus.leadership() == leadership
            && lost_for().is_some_and(|lost| lost >= limit);
        report(tracker, Defect::Partitioned, is_cut_off);
        let next = if left.is_zero() { limit } else { left };
        tokio::select! {
            // The sender lives as long as the node.
            _ = route.changed() => {}
            () = sleep(next) => {}
        }
    }
}

fn report(tracker: &SessionTracker, defect: Defect, is_present: bool) {
    if tracker.consensus.fitness().has(defect) != is_present {
        tracker.consensus.report(Event::Detected(defect, is_present));
    }
}

/// Returns whether any other voting follower reports an active leader.
async fn is_leader_active_elsewhere(tracker: &SessionTracker) -> bool {
    let (consensus, own) = (&tracker.consensus, tracker.context.config.id);
    let leader = consensus.leadership().leader;
    let voters = consensus.voters().unwrap_or_default();
    let others = voters.into_iter().filter(|&voter| voter != own && Some(voter) != leader);
    let mut responses: FuturesUnordered<_> = others
        .filter_map(|voter| Some((voter, consensus.address_of(voter)?)))
        .map(|(voter, address)| async move {
            let query = has_active_leader(consensus, voter, &address);
            timeout(consensus.leader_failure_timeout(), query)
                .await
                .is_ok_and(|has_leader| has_leader)
        })
        .collect();
    while let Some(is_reachable) = responses.next().await {
        if is_reachable {
            return true;
        }
    }
    false
}

impl SessionTracker {
    /// Returns when this node lost contact with the leader, or `None` if it is the leader.
    /// `link_lost` is when the forwarding connection went down.
    fn leader_lost_since(
        &self,
        followed_since: Monotonic,
        link_lost: Option<Monotonic>,
    ) -> Option<Monotonic> {
        let leader = self.consensus.leadership().leader;
        if leader == Some(self.context.config.id) {
            return None;
        }
        // A node can learn of a leader from a response, and never receive a heartbeat.
        let heartbeat = leader.map(|leader| self.consensus.presence.last_followed(leader));
        let last_contact = heartbeat.map(|at| at.unwrap_or_default().max(followed_since));
        match (last_contact, link_lost) {
            (Some(last_contact), Some(lost)) => Some(last_contact.min(lost)),
            (last_contact, lost) => last_contact.or(lost),
        }
    }
}
