//! Leadership transfer and successor selection.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::timeout;

use crate::members::ClusterAdmin;
use crate::raft::peer::message::{ChangeError, LeaderRequest};
use crate::{LEADER_PRIORITY_DEFAULT, NodeId};

/// The time limit for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the target of a transfer may take to respond, in addition to two round trips.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the target of a transfer may take to store the entries that it lacks.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds a request for the current leader to transfer leadership.
pub(crate) fn transfer_request(admin: &ClusterAdmin, to: Option<NodeId>) -> LeaderRequest {
    LeaderRequest::TransferLeadership { to, term: admin.consensus.leadership().term }
}

/// Returns the leader's term. A server that has just started may only know an earlier term.
pub(super) async fn current_term(admin: &ClusterAdmin) -> u64 {
    if admin.consensus.leading().is_none() {
        // A transfer can succeed even if this server cannot catch up.
        let _ = timeout(RESPONSE_TIMEOUT, admin.proposer.reads.wait()).await;
    }
    admin.consensus.leadership().term
}

/// Transfers leadership, and waits until another node leads.
pub(crate) async fn transfer(
    admin: &Arc<ClusterAdmin>,
    to: Option<NodeId>,
) -> Result<NodeId, ChangeError> {
    if to == Some(admin.context.config.id) {
        return Ok(admin.context.config.id);
    }
    let term = admin.consensus.leadership().term;
    let mut rejection = None;
    for to in to.map_or_else(|| successors(admin), |to| vec![to]) {
        match check_target(admin, to, false).await {
            Ok(()) => return hand_over(admin, to, term).await,
            Err(why) => rejection = rejection.or(Some(why)),
        }
    }
    let none = || "no other voter is reachable and may lead".to_owned();
    Err(ChangeError::Refused(rejection.unwrap_or_else(none)))
}

/// Like [`transfer`], for a voter that has just reached a majority with working disks. The voter
/// may be a witness.
pub(crate) async fn transfer_to_tested(
    admin: &ClusterAdmin,
    to: NodeId,
) -> Result<NodeId, ChangeError> {
    let term = admin.consensus.leadership().term;
    check_target(admin, to, true).await.map_err(ChangeError::Refused)?;
    hand_over(admin, to, term).await
}

/// Checks that `to` can take over now. A leader serves no requests during a transfer, so a transfer
/// that fails is an outage.
async fn check_target(admin: &ClusterAdmin, to: NodeId, is_tested: bool) -> Result<(), String> {
    let (consensus, begun) = (&admin.consensus, admin.context.now());
    let reject = |why: &str| format!("cannot transfer leadership to server {to}: {why}");
    if !consensus.other_voters().contains(&to) {
        return Err(format!("server {to} is not a voter"));
    }
    if !is_tested && admin.priorities.lock().get(&to) == Some(&0) {
        return Err(reject("its leader_priority is 0"));
    }
    let space = &admin.storage.disk_space;
    if !is_tested && space.is_low(to) && !space.is_refusing() {
        return Err(reject("its disk is nearly full"));
    }
    let mut metrics = consensus.raft().metrics();
    let (committed, last) = {
        let metrics = metrics.borrow_watched();
        (metrics.cluster_committed, metrics.last_log_index)
    };
    let before = consensus.acknowledgements.next_id(&consensus.vote());
    let responded = async {
        // openraft fails only if the node stops.
        let _ = consensus.raft().trigger().heartbeat().await;
        consensus.acknowledgements.await_later(to, before).await;
    };
    let limit = RESPONSE_TIMEOUT + 2 * consensus.round_trip_max(&[to]);
    timeout(limit, responded).await.map_err(|_| reject("it does not respond"))?;
    let is_busy = |voter| consensus.had_busy_disk(voter, begun);
    let mut obstacle = "";
    let ready = async {
        loop {
            let (matched, now_committed) = {
                let metrics = metrics.borrow_watched();
                let matched = metrics.replication.as_ref().and_then(|all| *all.get(&to)?);
                (matched, metrics.cluster_committed.map(|id| id.index))
            };
            obstacle = if matched < committed || (matched.map(|id| id.index) < last && is_busy(to))
            {
                "it has not caught up with the log, or its disk is slow"
            } else if !is_tested && now_committed < last && has_busy_disk(admin) {
                "too many disks are stalled to store the votes"
            } else {
                return;
            };
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    timeout(CATCH_UP_TIMEOUT.max(limit), ready).await.map_err(|_| reject(obstacle))
}

/// Returns whether this node or, recently, a peer was waiting for its disk.
fn has_busy_disk(admin: &ClusterAdmin) -> bool {
    let is_recent = |&at| admin.context.now().since(at) < admin.context.peer_timeout();
    !admin.storage.sync_age().is_zero() || admin.consensus.busy_disks.lock().values().any(is_recent)
}

/// Starts the transfer, and waits for the leader of a term after `term`.
async fn hand_over(admin: &ClusterAdmin, to: NodeId, term: u64) -> Result<NodeId, ChangeError> {
    let consensus = &admin.consensus;
    let mut metrics = consensus.raft().server_metrics();
    let elected = async {
        consensus.raft().trigger().transfer_leader(to).await.ok()?;
        loop {
            let now = consensus.leadership();
            if now.leader.is_some_and(|leader| now.term > term || leader != admin.context.config.id)
            {
                return now.leader;
            }
            metrics.changed().await.ok()?;
        }
    };
    match timeout(TRANSFER_TIMEOUT, elected).await {
        Ok(Some(leader)) if leader != admin.context.config.id => Ok(leader),
        Ok(Some(leader)) => Err(ChangeError::Refused(format!(
            "server {to} did not take over, so server {leader} remains the leader"
        ))),
        Ok(None) | Err(_) => Err(ChangeError::Unknown),
    }
}

/// Returns the reachable voters other than witnesses, with the best successor first.
fn successors(admin: &ClusterAdmin) -> Vec<NodeId> {
    let mut ranked = ranked_voters(admin);
    ranked.retain(|voter| admin.priorities.lock().get(voter) != Some(&0));
    ranked
}

/// Returns the other reachable voters, with the best successor first and witnesses last.
pub(crate) fn ranked_voters(admin: &ClusterAdmin) -> Vec<NodeId> {
    let mut ranked = Vec::new();
    while let Some(next) = successor(admin, |voter| !ranked.contains(&voter)) {
        ranked.push(next);
    }
    ranked
}

/// Returns whether a voter is reachable and has every entry that this leader knows is committed.
pub(crate) fn has_all_entries(admin: &ClusterAdmin, voter: NodeId) -> bool {
    let metrics = admin.consensus.raft().metrics();
    let metrics = metrics.borrow_watched();
    let matched = metrics.replication.as_ref().and_then(|matched| *matched.get(&voter)?);
    admin.consensus.is_reachable(voter) && matched >= metrics.cluster_committed
}

/// Chooses the next leader among the reachable voters that satisfy `is_fit`. Voters that have all
/// committed entries are ranked by priority and then by round-trip time. If no voter has them all,
/// the voter with the longest log is chosen. A voter with priority 0 is always the last choice.
pub(crate) fn successor(admin: &ClusterAdmin, is_fit: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let metrics = admin.consensus.raft().metrics();
    let metrics = metrics.borrow_watched();
    let matched = |voter| metrics.replication.as_ref()?.get(&voter)?.as_ref().map(|id| id.index);
    let round_trips = admin.consensus.round_trips.lock();
    let priorities = admin.priorities.lock();
    let members = metrics.membership_config.membership();
    let candidates = members.voter_ids().filter(|&voter| {
        voter != admin.context.config.id && admin.consensus.is_reachable(voter) && is_fit(voter)
    });
    let candidates = candidates.map(|voter| Candidate {
        voter,
        matched: matched(voter),
        round_trip: round_trips.get(&voter).copied(),
        priority: priorities.get(&voter).copied().unwrap_or(LEADER_PRIORITY_DEFAULT),
    });
    best(candidates, metrics.cluster_committed.map(|id| id.index))
}

/// The current leader's view of a possible successor.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    voter: NodeId,
    /// The index of the last entry known to be replicated to the voter.
    matched: Option<u64>,
    /// The round-trip time of the latest heartbeat. A voter near the current leader is likely to be
    /// near the rest of the quorum too.
    round_trip: Option<Duration>,
    priority: u32,
}

fn best(candidates: impl Iterator<Item = Candidate>, committed: Option<u64>) -> Option<NodeId> {
    let rank = |candidate: &Candidate| {
        let is_behind = candidate.matched < committed;
        let missing = is_behind.then_some(Reverse(candidate.matched));
        let (priority, round_trip) = (candidate.priority, candidate.round_trip);
        let round_trip = round_trip.unwrap_or(Duration::MAX);
        (priority == 0, missing, Reverse(priority), round_trip, candidate.voter)
    };
    candidates.min_by_key(rank).map(|candidate| candidate.voter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_transfer_chooses_the_nearest_up_to_date_voter() {
        let voter = |voter, matched, round_trip: u64| Candidate {
            voter,
            matched,
            round_trip: Some(Duration::from_millis(round_trip)).filter(|time| !time.is_zero()),
            priority: 1,
        };
        let best = |candidates: &[Candidate]| best(candidates.iter().copied(), Some(100));
        assert_eq!(best(&[voter(2, Some(100), 12), voter(3, Some(100), 70)]), Some(2));
        assert_eq!(best(&[voter(2, Some(100), 70), voter(3, Some(104), 12)]), Some(3));
        assert_eq!(best(&[voter(2, Some(100), 12), voter(3, Some(104), 70)]), Some(2));
        // A nearby voter that lags, and a voter with an unknown round-trip time.
        assert_eq!(best(&[voter(2, Some(99), 12), voter(3, Some(100), 70)]), Some(3));
        assert_eq!(best(&[voter(2, None, 12), voter(3, Some(100), 0)]), Some(3));
        assert_eq!(best(&[voter(2, Some(100), 0), voter(3, Some(100), 70)]), Some(3));
        // No voter has all committed entries.
        assert_eq!(best(&[voter(2, Some(98), 12), voter(3, Some(99), 70)]), Some(3));
        assert_eq!(best(&[]), None);
        // A higher priority wins, and a witness is the last choice.
        let with = |candidate, priority| Candidate { priority, ..candidate };
        let (near, far) = (voter(2, Some(100), 12), voter(3, Some(100), 70));
        assert_eq!(best(&[near, with(far, 5)]), Some(3));
        assert_eq!(best(&[near, with(voter(3, Some(99), 70), 5)]), Some(2));
        assert_eq!(best(&[with(near, 0), voter(3, Some(99), 70)]), Some(3));
        assert_eq!(best(&[with(near, 0)]), Some(2));
    }
}
