//! Adds members before they are started, as in etcd's `member add` workflow.
//!
//! Such a member starts as a learner, so a wrong address cannot cause a loss of quorum. The log
//! records whether the member should become a voter. If so, the current leader promotes it once it
//! has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::NodeId;
use crate::members::membership::{ChangeStop, commit};
use crate::members::{ClusterAdmin, joining};
use crate::raft::member::MemberRecord;
use crate::raft::peer::message::ChangeError;

/// Adds a learner without contacting it, or changes a learner's address. Runs on the leader.
pub(super) async fn add(
    admin: &Arc<ClusterAdmin>,
    id: NodeId,
    address: String,
    votes: bool,
) -> Result<NodeId, ChangeStop> {
    let (members, seen_at) = admin.consensus.members();
    if members.voter_ids().any(|voter| voter == id) {
        // This is a retry or a voter's address change. A voter must respond at its new address.
        return joining::add(admin, id, address, true).await;
    }
    if id == 0 {
        return Err(ChangeError::Refused("the server ID must be 1 or more".to_owned()).into());
    }
    let node = if votes { MemberRecord::expected_at(address) } else { MemberRecord::at(address) };
    commit(admin, ChangeMembers::SetNodes(BTreeMap::from([(id, node)])), seen_at).await?;
    Ok(id)
}

/// Promotes pending learners to voters while this node is the leader.
pub(crate) async fn promote_pending(admin: Arc<ClusterAdmin>) {
    let mut changes = admin.consensus.roles();
    let mut logged = None;
    while changes.changed().await.is_ok() {
        while admin.consensus.leading().is_some() && !awaited(&admin).is_empty() {
            let reachable =
                awaited(&admin).into_iter().find(|(id, _)| admin.consensus.is_reachable(*id));
            if let Some((id, address)) = reachable
                && let Err(ChangeStop::Error(error)) = joining::add(&admin, id, address, true).await
                && logged.replace(error.clone()).as_ref() != Some(&error)
            {
                tracing::warn!(server = id, ?error, "cannot promote the new member to voter yet");
            }
            sleep(admin.context.config.timers.election_min).await;
        }
    }
}

/// Returns the IDs and addresses of the learners that are waiting for promotion.
fn awaited(admin: &ClusterAdmin) -> Vec<(NodeId, String)> {
    let (members, _) = admin.consensus.members();
    let learners =
        members.non_write_voter_ids().filter_map(|id| Some((id, members.get_node(&id)?)));
    let expected = learners.filter(|(_, node)| node.is_expected());
    expected.map(|(id, node)| (id, node.peer_address.clone())).collect()
}
