//! Membership changes. Any node forwards them to the leader, which executes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{sleep, timeout};

use crate::commands::link::{Route, request_leader};
use crate::members::{
    ClusterAdmin, ensemble, expected, feature_level, joining, leadership_transfer, listing,
    quorum_check,
};
use crate::raft::member::MemberRecord;
use crate::raft::peer::message::{ChangeError, LeaderRequest, LeaderResponse};
use crate::raft::{LogId, Types, committed_leader};
use crate::{MembershipError, NodeId, Unavailable};

/// The time limit for a membership change, other than adding a server.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for adding a server, which may copy a lot of data. The leader aborts much earlier
/// if replication stalls.
const ADD_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// The time limit for committing a membership entry.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a membership change waits for another change to finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between attempts while openraft has another change in progress.
const IN_PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Sends a membership change to the leader and waits for the result.
pub(crate) async fn request_change(
    admin: &Arc<ClusterAdmin>,
    request: LeaderRequest,
) -> Result<NodeId, MembershipError> {
    try_request_change(admin, request).await?.map_err(MembershipError::from)
}

/// Like [`request_change`], but returns the leader's `ChangeError` without converting it.
pub(crate) async fn try_request_change(
    admin: &Arc<ClusterAdmin>,
    mut request: LeaderRequest,
) -> Result<Result<NodeId, ChangeError>, Unavailable> {
    let limit = match &request {
        LeaderRequest::AddMember { .. } | LeaderRequest::AddLearner { .. } => ADD_TIMEOUT,
        _ => CHANGE_TIMEOUT,
    };
    let time_limit = admin.context.request_timeout();
    // Whether a leader may have received the request.
    let mut was_sent = false;
    let retrying = async {
        let mut route = admin.proposer.route.subscribe();
        // A leader without a majority keeps rejecting the request.
        let (pause, mut paused) = (admin.context.config.timers.heartbeat, Duration::ZERO);
        while paused < COMMIT_TIMEOUT.max(time_limit) {
            // The result holds a lock on the route, which must be released before the next await.
            let known = timeout(time_limit, route.wait_for(|route| *route != Route::Unknown));
            let is_known = known.await.is_ok();
            if !is_known {
                return None;
            }
            if !was_sent && let LeaderRequest::TransferLeadership { term, .. } = &mut request {
                *term = leadership_transfer::current_term(admin).await;
            }
            was_sent = true;
            match request_leader(&admin.proposer, request.clone()).await {
                Some(LeaderResponse::Change(Some(outcome))) => return Some(outcome),
                // The leader stepped down or the connection broke. Retry with the next leader.
                Some(LeaderResponse::Change(None)) | None => {
                    if let LeaderRequest::RemoveMember { again, .. }
                    | LeaderRequest::Reconfigure { again, .. } = &mut request
                    {
                        *again = true;
                    }
                    sleep(pause).await;
                    paused += pause;
                }
                Some(
                    LeaderResponse::ReadIndex(_)
                    | LeaderResponse::Leases(_)
                    | LeaderResponse::RenewedIndexed(_)
                    | LeaderResponse::AttestedIndex { .. }
                    | LeaderResponse::AttestedRenewal { .. },
                ) => {
                    return Some(Err(ChangeError::Refused(
                        "unexpected response from the leader".into(),
                    )));
                }
            }
        }
        None
    };
    match timeout(limit, retrying).await {
        Ok(Some(outcome)) => Ok(outcome),
        Ok(None) | Err(_) if was_sent => Ok(Err(ChangeError::Unknown)),
        Ok(None) | Err(_) => Err(admin.no_quorum()),
    }
}

/// Executes a membership change. Returns `None` if this node is no longer the leader.
pub(crate) async fn change(
    admin: &Arc<ClusterAdmin>,
    request: LeaderRequest,
) -> Option<Result<NodeId, ChangeError>> {
    let leading = admin.consensus.leading()?;
    match request {
        LeaderRequest::AddMember { id, peer_address } => {
            into_result(joining::add(admin, id, peer_address, true).await)
        }
        LeaderRequest::AddLearner { id, peer_address } => {
            into_result(joining::add(admin, id, peer_address, false).await)
        }
        LeaderRequest::Expect { id, peer_address, votes } => {
            into_result(expected::add(admin, id, peer_address, votes).await)
        }
        LeaderRequest::RemoveMember { id, again } => into_result(remove(admin, id, again).await),
        LeaderRequest::TransferLeadership { to, term }
            if leading > term && to.is_none_or(|to| to == admin.context.config.id) =>
        {
            Some(Ok(admin.context.config.id))
        }
        // A transfer interrupts the link that carries its response, so the request is retried. Two
        // requests with different targets would otherwise keep reversing each other.
        LeaderRequest::TransferLeadership { term, .. } if leading.saturating_sub(term) > 2 => {
            let why = "the leader has changed repeatedly, possibly because of another transfer";
            Some(Err(ChangeError::Refused(why.to_owned())))
        }
        LeaderRequest::TransferLeadership { to, .. } => {
            Some(leadership_transfer::transfer(admin, to).await)
        }
        LeaderRequest::Reconfigure { base, members, again } => {
            ensemble::reconfigure(admin, base, members, again).await
        }
        LeaderRequest::List { id, listing } => listing::list(admin, id, &listing).await,
        LeaderRequest::ReadIndex
        | LeaderRequest::Leases(_)
        | LeaderRequest::RenewIndexed(_)
        | LeaderRequest::WitnessedRead(_)
        | LeaderRequest::WitnessedRenewal(..) => None,
    }
}

/// The result of a membership change. `None` means that the caller should retry with the next
/// leader.
pub(crate) type ChangeResult = Option<Result<NodeId, ChangeError>>;

/// Why a membership change was aborted.
#[derive(Debug)]
pub(crate) enum ChangeStop {
    /// This node is no longer the leader, or the membership changed concurrently. The caller should
    /// retry.
    NotLeading,
    /// The change failed with this error.
    Error(ChangeError),
}

impl From<ChangeError> for ChangeStop {
    fn from(error: ChangeError) -> Self {
        Self::Error(error)
    }
}

fn into_result(outcome: Result<NodeId, ChangeStop>) -> ChangeResult {
    match outcome {
        Ok(id) => Some(Ok(id)),
        Err(ChangeStop::Error(error)) => Some(Err(error)),
        Err(ChangeStop::NotLeading) => None,
    }
}

fn refused(why: impl Into<String>) -> ChangeStop {
    ChangeError::Refused(why.into()).into()
}

/// Removes a member on the leader. `again` marks a retry after a lost response.
async fn remove(admin: &Arc<ClusterAdmin>, id: NodeId, again: bool) -> Result<NodeId, ChangeStop> {
    let (members_now, seen_at) = admin.consensus.members();
    let Some(node) = members_now.get_node(&id) else {
        return if again { Ok(id) } else { Err(refused(format!("server {id} is not a member"))) };
    };
    let mut voters: BTreeSet<NodeId> = members_now.voter_ids().collect();
    if voters.remove(&id) {
        let action = format!("cannot remove server {id}");
        if voters.is_empty() {
            return Err(refused(format!("{action}: it is the only voter")));
        }
        quorum_check::check(admin, &voters, &action).await?;
    }
    if id == admin.context.config.id {
        // The next leader removes this node.
        leadership_transfer::transfer(admin, None).await?;
        return Err(ChangeStop::NotLeading);
    }
    // First demote the member and mark it as removed, so that it learns of its removal. Then remove
    // it from the membership, which stops replication to it.
    let marked = ChangeMembers::SetNodes(BTreeMap::from([(id, node.removed())]));
    let change = ChangeMembers::Batch(vec![marked, ChangeMembers::ReplaceAllVoters(voters)]);
    let removed_at = commit(admin, change, seen_at).await?;
    await_stored_removal(admin, id, removed_at).await;
    commit(admin, ChangeMembers::RemoveNodes([id].into()), removed_at).await?;
    Ok(id)
}

/// Waits, with a timeout, until a removed server has stored the log entry that removes it.
async fn await_stored_removal(admin: &ClusterAdmin, id: NodeId, removed_at: Option<LogId>) {
    let mut metrics = admin.consensus.raft().data_metrics();
    let stored = async {
        loop {
            let has_stored = {
                let metrics = metrics.borrow_watched();
                let stored = metrics.replication.as_ref().and_then(|stored| *stored.get(&id)?);
                stored >= removed_at
            };
            if has_stored || metrics.changed().await.is_err() {
                return;
            }
        }
    };
    let _ = timeout(admin.context.peer_timeout(), stored).await;
}

/// Holds the membership lock until the last clone is dropped.
pub(crate) type ChangeGuard = Arc<OwnedMutexGuard<()>>;

/// Commits a membership change if the membership's log ID is still `seen_at`. Returns the log ID of
/// the change.
///
/// # Errors
///
/// See [`commit_in`]. Also returns [`ChangeError::InProgress`] if another change holds the
/// membership lock for too long.
pub(crate) async fn commit(
    admin: &Arc<ClusterAdmin>,
    change: ChangeMembers<NodeId, MemberRecord>,
    seen_at: Option<LogId>,
) -> Result<Option<LogId>, ChangeStop> {
    match timeout(LOCK_TIMEOUT, Arc::clone(&admin.membership_lock).lock_owned()).await {
        Ok(guard) => commit_in(admin, &Arc::new(guard), change, seen_at).await,
        Err(_) => Err(ChangeError::InProgress.into()),
    }
}

/// Like [`commit`], but the caller already holds the membership lock. Once the change is appended
/// to the log, it continues and keeps the lock even if the caller is cancelled.
///
/// # Errors
///
/// Returns [`ChangeError::Unknown`] if the change is in the log but is not committed in time.
/// Returns [`ChangeError::Refused`] if the change adds a server that does not support the cluster
/// feature level.
pub(crate) async fn commit_in(
    admin: &Arc<ClusterAdmin>,
    guard: &ChangeGuard,
    change: ChangeMembers<NodeId, MemberRecord>,
    seen_at: Option<LogId>,
) -> Result<Option<LogId>, ChangeStop> {
    let term = feature_level::check_change(admin, &change).await?;
    let (sender, receiver) = oneshot::channel();
    let (changing, guard) = (Arc::clone(admin), Arc::clone(guard));
    admin.context.spawn(async move {
        let begun = changing.context.now();
        let changed = loop {
            let seen = Precondition::LastMembershipLogId { last_membership_log_id: seen_at };
            let leads =
                Precondition::CommittedLeaderId { committed_leader_id: committed_leader(term) };
            let raft = changing.consensus.raft();
            let changed = raft.change_membership_if(change.clone(), true, [seen, leads]).await;
            // In a new cluster, the leader may still be updating its own address.
            if is_in_progress(&changed) && changing.context.now().since(begun) < LOCK_TIMEOUT {
                sleep(IN_PROGRESS_RETRY_DELAY).await;
            } else {
                break changed;
            }
        };
        drop(guard);
        // The receiver may have been dropped.
        let _ = sender.send(changed);
    });
    match timeout(COMMIT_TIMEOUT, receiver).await {
        Ok(Ok(Ok(response))) => Ok(Some(response.log_id)),
        Ok(Ok(Err(error))) => Err(stop_of(admin, error)),
        // The node is stopping.
        Ok(Err(_)) => Err(ChangeStop::NotLeading),
        Err(_) => Err(ChangeError::Unknown.into()),
    }
}

fn is_in_progress<T>(changed: &Result<T, RaftError<Types, ClientWriteError<Types>>>) -> bool {
    let Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(why))) = changed else {
        return false;
    };
    matches!(why, ChangeMembershipError::InProgress(_))
}

fn stop_of(admin: &ClusterAdmin, error: RaftError<Types, ClientWriteError<Types>>) -> ChangeStop {
    match error {
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(_)
            | ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::PreconditionFailed(_),
        ) => ChangeStop::NotLeading,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(why)) => match why {
            // The leader was just elected and has not committed an entry yet.
            ChangeMembershipError::UncommittedLeaderLog(_) => ChangeStop::NotLeading,
            ChangeMembershipError::InProgress(_) => ChangeError::InProgress.into(),
            ChangeMembershipError::EmptyMembership(_) => {
                refused("a cluster needs at least one voter")
            }
            ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_) => {
                refused(format!("invalid membership: {why}"))
            }
            ChangeMembershipError::LearnerNotFound(_)
            | ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::NodeMetadataChanged(_) => {
                refused(format!("the cluster membership was changed concurrently: {why}"))
            }
        },
        RaftError::Fatal(fatal) => {
            admin.consensus.fail_raft(&fatal);
            ChangeStop::NotLeading
        }
    }
}
