//! Maintains member listings. A *listing* is the set of addresses that ZooKeeper clients see for
//! one member. The leader stores the listings, and each node keeps its own listing up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockkeeper_core::Listing;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;

use crate::NodeId;
use crate::members::ClusterAdmin;
use crate::members::ensemble::{outcome, seen};
use crate::members::membership::{self, ChangeResult};
use crate::raft::Membership;
use crate::raft::peer::message::{ChangeError, LeaderRequest};

/// The settings that determine which addresses ZooKeeper clients see for this node.
#[derive(Clone, Debug)]
pub(crate) struct OwnListing {
    /// The configured `host:port` to advertise to clients.
    pub(crate) advertised: Option<String>,
    /// Whether clients may change the cluster membership.
    pub(crate) reconfig: bool,
}

/// Updates the addresses that ZooKeeper clients see for a member. Runs on the leader.
pub(crate) async fn list(admin: &Arc<ClusterAdmin>, id: NodeId, listing: &str) -> ChangeResult {
    let guard = Arc::new(Arc::clone(&admin.membership_lock).lock_owned().await);
    let (_, membership, seen_at) = seen(admin);
    let Some(listing) = Listing::parse(listing) else {
        return Some(Err(ChangeError::Refused(format!(
            "invalid ZooKeeper server entry `{listing}` for server {id}"
        ))));
    };
    let Some(node) = membership.get_node(&id) else {
        // The member may be in the log but not yet applied.
        let is_known = admin.consensus.address_of(id).is_some();
        let refused = ChangeError::Refused(format!("server {id} is not a member"));
        return (!is_known).then_some(Err(refused));
    };
    let listed = node.with_listing(Some(listing));
    if *node == listed {
        return Some(Ok(id));
    }
    let change = ChangeMembers::SetNodes(BTreeMap::from([(id, listed)]));
    match membership::commit_in(admin, &guard, change, seen_at).await {
        Ok(_) => Some(Ok(id)),
        // Retry if another change is in progress.
        Err(stop) => outcome(stop, true),
    }
}

/// Keeps the addresses that ZooKeeper clients see for this node consistent with the settings in
/// `own`. Runs until the node stops.
pub(crate) async fn keep_listed(admin: Arc<ClusterAdmin>, own: OwnListing) {
    let mut metrics = admin.consensus.roles();
    loop {
        // Mark the metrics as seen before checking, so that no change is missed.
        let wanted_listing = {
            let metrics = metrics.borrow_watched();
            wanted_listing(&admin, metrics.membership_config.membership(), &own)
        };
        if let Some(listing) = wanted_listing {
            tokio::select! {
                changed = metrics.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
                () = await_ready(&admin) => {}
            }
            let request =
                LeaderRequest::List { id: admin.context.config.id, listing: listing.to_string() };
            // A rejection is final for this membership: re-adding a removed node would be another
            // membership change.
            if membership::try_request_change(&admin, request).await.is_err() {
                continue;
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Waits until this node can reach a leader that has a quorum.
async fn await_ready(admin: &ClusterAdmin) {
    let mut readiness = admin.tracker.readiness.subscribe();
    // The sender lives as long as the node.
    drop(readiness.wait_for(|readiness| readiness.is_ready).await);
}

/// Returns the addresses that ZooKeeper clients should see for this node, or `None` if no update is
/// needed.
fn wanted_listing(
    admin: &ClusterAdmin,
    membership: &Membership,
    own: &OwnListing,
) -> Option<Listing> {
    let id = admin.context.config.id;
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let node = membership.get_node(&id)?;
    let peer = &node.peer_address;
    if !voters.contains(&id) || peer.is_empty() || (voters.len() < 2 && !own.reconfig) {
        return None;
    }
    own.wanted_listing(peer, node.listing().cloned())
}

impl OwnListing {
    /// Returns the addresses that ZooKeeper clients should see for this node, or `None` if no
    /// update is needed. `peer` is the node's peer address, and `now` is what clients currently
    /// see.
    ///
    /// The client address is left empty unless one is configured to be advertised. Clients switch
    /// to any published address, even one that only servers can reach. Curator before 5.6 also
    /// drops its chroot when it switches, and would then lock different paths.
    fn wanted_listing(&self, peer: &str, now: Option<Listing>) -> Option<Listing> {
        let Some(now) = now else {
            return Some(Listing::of(peer, self.advertised.clone().unwrap_or_default()));
        };
        let client = match &self.advertised {
            Some(advertised) => advertised.clone(),
            None if self.reconfig => return None,
            None => String::new(),
        };
        (now.client != client).then_some(Listing { client, ..now })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_address_is_listed_only_if_explicitly_configured() {
        let listed = |client: &str| Listing { election_port: 3888, client: client.to_owned() };
        let own = |advertised: Option<&str>, reconfig| OwnListing {
            advertised: advertised.map(ToOwned::to_owned),
            reconfig,
        };
        let wanted_listing =
            |own: OwnListing, now: Option<&str>| own.wanted_listing("a:3887", now.map(listed));
        for reconfig in [false, true] {
            assert_eq!(wanted_listing(own(None, reconfig), None), Some(listed("")));
            assert_eq!(wanted_listing(own(None, reconfig), Some("")), None);
            assert_eq!(
                wanted_listing(own(Some("zk1:2181"), reconfig), None),
                Some(listed("zk1:2181"))
            );
            let changed = wanted_listing(own(Some("zk1:2181"), reconfig), Some("10.0.0.1:2181"));
            assert_eq!(changed, Some(listed("zk1:2181")));
            assert_eq!(wanted_listing(own(Some("zk1:2181"), reconfig), Some("zk1:2181")), None);
        }
        // Earlier releases listed their bind address.
        assert_eq!(wanted_listing(own(None, false), Some("0.0.0.0:2181")), Some(listed("")));
        assert_eq!(wanted_listing(own(None, true), Some("zk1:2181")), None, "set by a client");
    }
}
