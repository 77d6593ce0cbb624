//! Announces this server's new peer address to the other members, without a leader.
//!
//! Each member responds with the addresses that it uses. The response therefore confirms the move,
//! and tells this server about other members that have moved.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::NodeId;
use crate::members::{ClusterAdmin, own_address};
use crate::raft::peer::{handshake, queries};

const INTERVAL: Duration = Duration::from_secs(1);

/// Announces a [new address](own_address::new_address) whenever this server is not ready.
pub(crate) async fn run(admin: Arc<ClusterAdmin>) {
    let mut readiness = admin.tracker.readiness.subscribe();
    admin.consensus.contacts.opened().await;
    loop {
        let is_ready = readiness.borrow_and_update().is_ready;
        let is_due =
            !is_ready && !own_address::is_listed(&admin) && own_address::removal(&admin).is_none();
        if is_due {
            announce(&admin).await;
            sleep(INTERVAL).await;
        } else if readiness.changed().await.is_err() {
            return;
        }
    }
}

async fn announce(admin: &ClusterAdmin) {
    let Some(own) = own_address::new_address(admin).await else { return };
    let (members, _) = admin.consensus.members();
    let others = members.nodes().filter(|(id, _)| **id != admin.context.config.id);
    join_all(others.map(|(&id, it)| announce_to(admin, id, &it.peer_address, &own))).await;
}

async fn announce_to(admin: &ClusterAdmin, peer: NodeId, address: &str, own: &str) {
    let consensus = &admin.consensus;
    // One connection to the peer, and two probes by the peer.
    let limit = 3 * handshake::probe_timeout(consensus);
    let announcing = queries::announce_address(consensus, peer, address, own);
    let Ok(Some(addresses)) = timeout(limit, announcing).await else { return };
    if addresses.get(&admin.context.config.id).is_some_and(|used| used == own) {
        admin.reachability.confirm_move();
    }
    join_all(addresses.iter().map(|(&id, address)| consensus.learn_address(id, address))).await;
}
