//! Evaluates one round of a starting server's probes.

use std::collections::BTreeSet;

use lockkeeper_core::ClusterId;

use crate::NodeId;

/// The response of a server that belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    OwnCluster,
    /// `is_successor` means that `cluster` was restored from this server's cluster.
    OtherCluster {
        cluster: ClusterId,
        is_successor: bool,
    },
    /// The leader has replicated entries to this server that its log lacks.
    ReportsLostEntries(String),
}

/// The reason why a server with data is not admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// Another process is running with a copy of the data directory.
    Copy,
    /// More of the known servers belong to `cluster` than to this server's cluster.
    Cluster { cluster: ClusterId, servers: BTreeSet<NodeId>, is_successor: bool },
}

pub(super) fn find_lost_entries(peers: &[(NodeId, Peer)]) -> Option<&str> {
    peers.iter().find_map(|(_, peer)| match peer {
        Peer::ReportsLostEntries(why) => Some(&**why),
        _ => None,
    })
}

/// Returns the largest other cluster if it outnumbers this one. A server with two addresses counts
/// once.
pub(super) fn find_conflict(peers: &[(NodeId, Peer)], ignored: &[ClusterId]) -> Option<Conflict> {
    let others = peers.iter().filter_map(|(id, peer)| match *peer {
        Peer::OtherCluster { cluster, is_successor } if !ignored.contains(&cluster) => {
            Some((*id, cluster, is_successor))
        }
        _ => None,
    });
    let servers_of = |cluster| -> BTreeSet<NodeId> {
        others.clone().filter(|(_, theirs, _)| *theirs == cluster).map(|(id, ..)| id).collect()
    };
    let (_, cluster, is_successor) = others.clone().max_by_key(|&(_, cluster, is_successor)| {
        (servers_of(cluster).len(), is_successor, cluster.0)
    })?;
    let own = peers.iter().filter(|(_, peer)| *peer == Peer::OwnCluster);
    let (own, servers) = (own.map(|(id, _)| id).collect::<BTreeSet<_>>(), servers_of(cluster));
    (servers.len() > own.len()).then_some(Conflict::Cluster { cluster, servers, is_successor })
}
