//! Adds a server to the cluster: first as a learner, then, once it has caught up, as a voter.
//!
//! # Guarantees
//!
//! - A server is promoted only after it has caught up with the leader's log. Until then it does not
//!   count towards any quorum.
//! - The initial replication may take any amount of time, but is aborted if it stalls.
//! - A failed addition leaves the membership unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::members::membership::{ChangeStop, commit};
use crate::members::{
    ClusterAdmin, ensemble, feature_level, membership, own_address, quorum_check,
};
use crate::raft::member::{MemberRecord, Role};
use crate::raft::peer::handshake::{self, Purpose};
use crate::raft::peer::message::{ChangeError, LeaderRequest};
use crate::storage::snapshots::{SnapshotProgress, install_timeout};
use crate::{Ensemble, Member, MembershipError, NodeId, ReconfigureError};

/// Replication to a new server is considered stalled if no entry or snapshot chunk is transferred
/// for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a starting server may take to respond to its peers.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of catch-up rounds before a new server is rejected as too slow.
const ROUNDS_MAX: u32 = 10;

/// The maximum number of attempts to promote a group of servers while other membership changes are
/// in progress.
const TRIES_MAX: u32 = 50;

/// Adds a server or updates a member's address. If `votes` is set, the server is promoted to voter
/// once it has caught up. Runs on the leader.
pub(crate) async fn add(
    admin: &Arc<ClusterAdmin>,
    id: NodeId,
    address: String,
    votes: bool,
) -> Result<NodeId, ChangeStop> {
    if id == 0 {
        return Err(ChangeError::Refused("the server ID must be 1 or more".to_owned()).into());
    }
    let (members_now, _) = admin.consensus.members();
    let known = members_now.get_node(&id).filter(|node| !node.is_removed()).cloned();
    let is_voter = members_now.voter_ids().any(|voter| voter == id);
    let is_there = known.as_ref().is_some_and(|node| node.peer_address == address);
    if is_there && (is_voter || !votes) {
        return check_data(admin, id, &address).await.map(|()| id);
    }
    let is_other = |(other, node): &(&NodeId, &MemberRecord)| {
        **other != id && node.peer_address == address && !node.is_removed()
    };
    // Members may swap addresses, but a new member must not take over a dead voter's address.
    if let Some((other, _)) = members_now.nodes().find(is_other).filter(|_| known.is_none()) {
        return Err(ChangeError::Refused(format!(
            "{address} is the address of server {other}: if that server no longer exists, run \
             `lockkeeper cluster remove {other}` first"
        ))
        .into());
    }
    reach(admin, id, &address).await?;
    own_address::check(admin, id, &address).await.map_err(ChangeError::Refused)?;
    if !is_there {
        let node = MemberRecord::at(&*address)
            .with_listing(known.as_ref().and_then(|node| node.listing().cloned()));
        let change = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
        commit(admin, change, admin.consensus.members().1).await?;
    }
    if is_voter {
        return Ok(id);
    }
    if let Err(stop) = catch_up(admin, id).await {
        if known.is_none() && matches!(stop, ChangeStop::Error(_)) {
            forget(admin, id).await;
        }
        return Err(stop);
    }
    if votes {
        let (members, seen_at) = admin.consensus.members();
        if members.get_node(&id).is_none_or(MemberRecord::is_removed) {
            return Err(ChangeError::Refused(format!(
                "server {id} was removed while it was being added"
            ))
            .into());
        }
        let voters: BTreeSet<NodeId> = members.voter_ids().chain([id]).collect();
        quorum_check::check(admin, &voters, &format!("cannot promote server {id} to voter"))
            .await?;
        commit(admin, ChangeMembers::AddVoterIds([id].into()), seen_at).await?;
    }
    Ok(id)
}

/// Rejects an attempt to add an existing member that has lost its data. The member must be removed
/// first.
async fn check_data(
    admin: &Arc<ClusterAdmin>,
    id: NodeId,
    address: &str,
) -> Result<(), ChangeStop> {
    if id == admin.context.config.id {
        return Ok(());
    }
    match handshake::connect(&admin.consensus, id, address, Purpose::Probe).await {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(ChangeError::Refused(error.to_string()).into())
        }
        // An unreachable member is still a member.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Adds several servers and promotes them to voters in one step. Can be called on any node.
///
/// # Errors
///
/// Returns a [`MembershipError`]. Servers that were already added remain learners.
pub(crate) async fn add_together(
    admin: &Arc<ClusterAdmin>,
    new: Vec<Member>,
) -> Result<(), MembershipError> {
    for Member { id, peer_address } in &new {
        if let Err(ChangeStop::Error(error)) = reach(admin, *id, peer_address).await {
            return Err(error.into());
        }
    }
    let ids: BTreeSet<NodeId> = new.iter().map(|member| member.id).collect();
    for Member { id, peer_address } in new {
        membership::request_change(admin, LeaderRequest::AddLearner { id, peer_address }).await?;
    }
    for _ in 0..TRIES_MAX {
        // This node may not have applied all additions yet, and the new servers may still change
        // their listings.
        let Ensemble { version, mut members } = ensemble::applied(admin);
        let mut known = 0;
        for member in members.iter_mut().filter(|member| ids.contains(&member.id)) {
            member.role = Role::Voter;
            known += 1;
        }
        if known == ids.len() {
            match ensemble::request_reconfigure(admin, version, &members).await {
                Ok(()) => return Ok(()),
                Err(ReconfigureError::Moved | ReconfigureError::InProgress) => {}
                Err(ReconfigureError::Unknown) => return Err(MembershipError::Unknown),
                Err(error) => return Err(MembershipError::Refused(error.to_string())),
            }
        }
        sleep(admin.context.config.timers.heartbeat).await;
    }
    Err(MembershipError::Refused(
        "the servers were added as learners, but concurrent membership changes prevented their \
         promotion to voters: try again"
            .into(),
    ))
}

/// Checks that server `id` is reachable at `address` and supports the cluster feature level.
pub(crate) async fn reach(
    admin: &ClusterAdmin,
    id: NodeId,
    address: &str,
) -> Result<(), ChangeStop> {
    let begun = admin.context.now();
    let reached = loop {
        match handshake::connect(&admin.consensus, id, address, Purpose::Probe).await {
            // The server is still starting.
            Err(error)
                if error.kind() == io::ErrorKind::UnexpectedEof
                    && admin.context.now().since(begun) < START_TIMEOUT =>
            {
                sleep(admin.context.config.timers.heartbeat).await;
            }
            reached => break reached,
        }
    };
    match reached {
        Ok(_) => Ok(feature_level::check_joiner(admin, id, address).await?),
        Err(error) => {
            let reason = match error.kind() {
                io::ErrorKind::InvalidData => "the address is not a peer port (--listen-peer); \
                                               check that it is not the client port"
                    .to_owned(),
                _ => error.to_string(),
            };
            let address = address.to_owned();
            Err(ChangeError::Unreachable { node: id, address, reason }.into())
        }
    }
}

/// Waits until a learner has caught up with the leader's log. Each round ends when the learner has
/// the entries that existed at the start of the round. Once a round is shorter than the election
/// timeout, the remaining lag cannot delay commits.
pub(crate) async fn catch_up(admin: &ClusterAdmin, id: NodeId) -> Result<(), ChangeStop> {
    for _ in 0..ROUNDS_MAX {
        let begun = admin.context.now();
        let end = admin.consensus.raft().metrics().borrow_watched().last_log_index.unwrap_or(0);
        store_up_to(admin, id, end).await?;
        if admin.context.now().since(begun) < admin.context.config.timers.election_max {
            return Ok(());
        }
    }
    let why = format!("server {id} cannot keep up with log replication");
    Err(ChangeError::Refused(why).into())
}

async fn store_up_to(admin: &ClusterAdmin, id: NodeId, end: u64) -> Result<(), ChangeStop> {
    let (mut best, mut since) = (Progress::default(), admin.context.now());
    let mut limit = STALL_TIMEOUT;
    loop {
        if admin.consensus.leading().is_none() {
            return Err(ChangeStop::NotLeading);
        }
        let now = Progress::of(admin, id);
        if now.stored >= end {
            return Ok(());
        }
        let sending = admin.storage.snapshots.progress(id);
        limit = stall_timeout(if now > best { STALL_TIMEOUT } else { limit }, sending.as_ref());
        if now > best {
            (best, since) = (now, admin.context.now());
        } else if admin.context.now().since(since) >= limit {
            let failure = sending.and_then(|sending| sending.failure);
            let why = failure.map_or_else(String::new, |failure| format!(" ({failure})"));
            return Err(ChangeError::Refused(format!(
                "replication to server {id} has stalled at entry {} of {end}: no progress for {} \
                 s{why}",
                now.stored,
                limit.as_secs(),
            ))
            .into());
        }
        sleep(admin.context.config.timers.heartbeat).await;
    }
}

/// Returns how long a server may make no progress. The time for an installation still applies after
/// the transfer has ended, because the leader learns the server's new position only afterwards.
fn stall_timeout(previous: Duration, sending: Option<&SnapshotProgress>) -> Duration {
    match sending {
        Some(SnapshotProgress { failure: Some(_), .. }) => STALL_TIMEOUT,
        Some(&SnapshotProgress { sent, len, .. }) if sent == len => {
            STALL_TIMEOUT + install_timeout(len)
        }
        _ => previous,
    }
}

/// A server's replication progress. A greater value means more progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Progress {
    /// The index of the last entry that the server has stored.
    stored: u64,
    /// The number of snapshot bytes sent to the server.
    sent: u64,
}

impl Progress {
    fn of(admin: &ClusterAdmin, id: NodeId) -> Self {
        let metrics = admin.consensus.raft().metrics();
        let metrics = metrics.borrow_watched();
        let stored = metrics.replication.as_ref().and_then(|stored| stored.get(&id)?.as_ref());
        let sent = admin.storage.snapshots.progress(id).map_or(0, |sending| sending.sent);
        Self { stored: stored.map_or(0, |stored| stored.index), sent }
    }
}

/// Removes a learner after a failed attempt to add it.
async fn forget(admin: &Arc<ClusterAdmin>, id: NodeId) {
    let change = ChangeMembers::RemoveNodes([id].into());
    if commit(admin, change, admin.consensus.members().1).await.is_err() {
        tracing::warn!(
            server = id,
            "failed to add the server, which remains a learner: remove it with `lockkeeper cluster \
             remove`"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_installation_is_no_stall_when_its_transfer_ends() {
        let mut sending = SnapshotProgress { sent: 4 << 30, len: 4 << 30, failure: None };
        let installing = stall_timeout(STALL_TIMEOUT, Some(&sending));
        assert!(installing > Duration::from_secs(1_000));
        assert_eq!(stall_timeout(installing, None), installing);
        sending.failure = Some("timed out".to_owned());
        assert_eq!(stall_timeout(installing, Some(&sending)), STALL_TIMEOUT);
    }
}
