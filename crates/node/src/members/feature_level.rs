//! Raises the cluster feature level, and rejects new members that don't support it.
//!
//! # Guarantees
//!
//! - Above the [minimum](super::minimum_level), the level is raised only if every member at that
//!   log position, including learners, has just told the proposing leader that it supports the
//!   level. These reports are never cached.
//! - Raising the level and changing the membership both hold the membership lock until their log
//!   entry is applied. Both may be proposed only in the term in which they were checked.
//! - A server can bypass these checks if it was added before it started, or was downgraded. Such a
//!   server cannot decode the entry that raises the level or any later snapshot, so its state never
//!   diverges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper_core::{Command, FeatureLevel};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::NodeId;
use crate::members::ClusterAdmin;
use crate::members::membership::ChangeStop;
use crate::raft::member::MemberRecord;
use crate::raft::peer::handshake;
use crate::raft::peer::message::ChangeError;
use crate::raft::{LogId, Membership, term_of};

/// The minimum interval between rounds of queries.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The leader rechecks after this long even without a reconnect or membership change, because a
/// quick restart may go unnoticed.
const RECHECK_AFTER: Duration = Duration::from_secs(4);

/// How long a membership change waits for a new server, which may not be running yet.
const JOINER_TIMEOUT: Duration = Duration::from_secs(1);

fn current(admin: &ClusterAdmin) -> FeatureLevel {
    admin.consensus.replica.lock().state.feature_level()
}

/// Raises the feature level to the highest level that all members support. Runs on the leader after
/// it has applied an entry of `term`. Returns when the term ends or the cluster reaches the highest
/// level that this release supports.
pub(crate) async fn raise(admin: Arc<ClusterAdmin>, term: u64) {
    admin.proposer.opened().await;
    let consensus = &admin.consensus;
    let mut reconnects = consensus.presence.subscribe_reconnects();
    let mut metrics = consensus.roles();
    let mut logged = None;
    let highest = *admin.context.config.feature_levels.end();
    while consensus.leading() == Some(term) && current(&admin) < highest {
        let (members, seen_at) = consensus.members();
        // Replication reconnects to unreachable members; this task doesn't dial them.
        if members.nodes().all(|(id, _)| consensus.is_reachable(*id)) {
            match lowest_supported(&admin, &members).await {
                Some((level, _)) if level > current(&admin) => {
                    propose(&admin, term, level, seen_at).await;
                    sleep(admin.context.config.timers.heartbeat).await;
                    continue;
                }
                Some((level, server)) if logged != Some(server) => {
                    logged = Some(server);
                    tracing::info!(%level, server, "cannot raise the feature level until this \
                                                    server is upgraded");
                }
                Some(_) | None => {}
            }
            sleep(INTERVAL_MIN).await;
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() {
                return;
            },
            _ = reconnects.changed() => {}
            () = sleep(RECHECK_AFTER) => {}
        }
    }
}

/// Returns the highest level that all members support, and the member that prevents a higher level.
/// Returns `None` if a member does not respond.
async fn lowest_supported(
    admin: &ClusterAdmin,
    members: &Membership,
) -> Option<(FeatureLevel, NodeId)> {
    let own = admin.context.config.id;
    let others: Vec<_> = members.nodes().filter(|(id, _)| **id != own).collect();
    let mut queries = Vec::new();
    for (id, node) in &others {
        queries.push(handshake::supported_level(&admin.consensus, **id, &node.peer_address));
    }
    let mut lowest = (*admin.context.config.feature_levels.end(), own);
    for (level, (id, _)) in join_all(queries).await.into_iter().zip(others) {
        lowest = lowest.min((level.ok()?, *id));
    }
    Some(lowest)
}

/// Proposes the level if the membership's log ID is still `seen_at`, and waits for the outcome.
async fn propose(admin: &ClusterAdmin, term: u64, to: FeatureLevel, seen_at: Option<LogId>) {
    // After a longer wait the members' reports would be stale.
    let Ok(_guard) = timeout(INTERVAL_MIN, admin.membership_lock.lock()).await else { return };
    if *admin.consensus.replica.lock().membership.log_id() != seen_at {
        return;
    }
    admin.proposer.propose_and_wait(term, &Command::RaiseFeatureLevel { to }).await;
    if current(admin) >= to {
        tracing::info!(level = %to, "raised the cluster feature level");
    }
}

/// Checks that a running server supports the cluster feature level, as applied on this node.
///
/// # Errors
///
/// Returns [`ChangeError::Refused`] if the server's level is too low, or
/// [`ChangeError::Unreachable`] if it does not respond.
pub(super) async fn check_joiner(
    admin: &ClusterAdmin,
    id: NodeId,
    address: &str,
) -> Result<(), ChangeError> {
    let level = current(admin).max(*admin.context.config.feature_levels.start());
    if id == admin.context.config.id {
        return Ok(());
    }
    match handshake::supported_level(&admin.consensus, id, address).await {
        Ok(supported) if supported >= level => Ok(()),
        Ok(supported) => Err(ChangeError::Refused(format!(
            "server {id} at {address} supports feature level {supported}, but the cluster is at \
             level {level}: upgrade that server, then add it again"
        ))),
        Err(error) => {
            let (address, reason) = (address.to_owned(), error.to_string());
            Err(ChangeError::Unreachable { node: id, address, reason })
        }
    }
}

/// Checks the feature levels of the servers that `change` adds or promotes, and returns the only
/// term in which the change may be proposed. Must be called on the leader with the membership lock
/// held.
///
/// A server that does not respond passes the check, because etcd's `MemberAdd` and ZooKeeper's
/// `reconfig` add servers that have not started yet.
pub(super) async fn check_change(
    admin: &ClusterAdmin,
    change: &ChangeMembers<NodeId, MemberRecord>,
) -> Result<u64, ChangeStop> {
    // Until an entry of this term is applied, an earlier leader's entry may still raise the level.
    // Raft also requires such an entry before a membership change, and openraft doesn't check it.
    let applied = admin.consensus.replica.lock().applied.map(|id| term_of(&id));
    let term = admin.consensus.leading().filter(|term| applied == Some(*term));
    let term = term.ok_or(ChangeStop::NotLeading)?;
    let mut joiners = BTreeMap::new();
    collect_joiners(change, &admin.consensus.members().0, &mut joiners);
    let mut checks = Vec::new();
    for (id, address) in &joiners {
        checks.push(timeout(JOINER_TIMEOUT, check_joiner(admin, *id, address)));
    }
    for checked in join_all(checks).await {
        if let Ok(Err(error @ ChangeError::Refused(_))) = checked {
            return Err(error.into());
        }
    }
    Ok(term)
}

/// Collects the peer addresses of the servers that `change` adds, moves or promotes.
fn collect_joiners(
    change: &ChangeMembers<NodeId, MemberRecord>,
    members: &Membership,
    joiners: &mut BTreeMap<NodeId, String>,
) {
    match change {
        ChangeMembers::AddVoters(nodes)
        | ChangeMembers::AddNodes(nodes)
        | ChangeMembers::SetNodes(nodes)
        | ChangeMembers::ReplaceAllNodes(nodes) => {
            for (id, node) in nodes.iter().filter(|(_, node)| !node.is_removed()) {
                let known = members.get_node(id).filter(|known| !known.is_removed());
                if known.is_none_or(|known| known.peer_address != node.peer_address) {
                    joiners.insert(*id, node.peer_address.clone());
                }
            }
        }
        ChangeMembers::AddVoterIds(voters) | ChangeMembers::ReplaceAllVoters(voters) => {
            for id in members.non_write_voter_ids().filter(|id| voters.contains(id)) {
                if let Some(node) = members.get_node(&id) {
                    joiners.entry(id).or_insert_with(|| node.peer_address.clone());
                }
            }
        }
        ChangeMembers::Batch(changes) => {
            changes.iter().for_each(|change| collect_joiners(change, members, joiners));
        }
        ChangeMembers::RemoveVoters(_) | ChangeMembers::RemoveNodes(_) => {}
    }
}
