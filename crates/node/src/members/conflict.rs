//! Tells the operator why a starting server is not admitted, and what to do.

use std::collections::BTreeSet;

use lockkeeper_core::ClusterId;

use crate::NodeId;
use crate::admission::Conflict;
use crate::members::{ClusterAdmin, old_clusters};

/// Describes a conflict of the server whose peer address is `address`.
pub(super) fn describe(admin: &ClusterAdmin, conflict: &Conflict, address: &str) -> String {
    let Conflict::Cluster { cluster, servers, is_successor } = conflict else {
        return format!(
            "another process at {address} is already running as server {} with a copy of this data \
             directory: stop that process, or delete this copy",
            admin.context.config.id
        );
    };
    let ours = admin.storage.identity.cluster().map(|ours| ours.to_string()).unwrap_or_default();
    let what = format!(
        "the data directory belongs to cluster {ours}, but {} in cluster {cluster}",
        named(servers)
    );
    with_advice(admin, *cluster, *is_successor, &what)
}

/// Adds advice to the description of a conflict.
fn with_advice(admin: &ClusterAdmin, cluster: ClusterId, is_successor: bool, what: &str) -> String {
    let id = admin.context.config.id;
    let rejoin = format!(
        "empty the data directory, and add the server again (`lockkeeper cluster add \
         {id}=HOST:PORT`)"
    );
    if is_successor {
        return format!(
            "{what}, which was restored from it. To join the restored cluster, stop this server, \
             {rejoin}. To discard the restored cluster instead, stop its servers and then restart \
             this server"
        );
    }
    let old_clusters = old_clusters::all(admin);
    if old_clusters.iter().any(|old| old.cluster == cluster) {
        return format!(
            "{what}, from which it was restored. Stop those servers permanently. Do not empty this \
             directory, which has the changes since the restore"
        );
    }
    // Two restores of the same backup have no record of each other.
    let warning = if old_clusters.is_empty() {
        ""
    } else {
        " This cluster was restored from a backup, so first check which cluster has the newer data."
    };
    format!(
        "{what}.{warning} To join that cluster, remove this server from it (`lockkeeper cluster \
         remove {id}`), {rejoin}. To keep the current cluster, remove the other servers from the \
         `cluster` setting, or stop them"
    )
}

/// Formats a list of server IDs followed by "is" or "are", such as `servers 2 and 3 are`.
fn named(servers: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = servers.iter().map(ToString::to_string).collect();
    match &ids[..] {
        [one] => format!("server {one} is"),
        [first @ .., last] => format!("servers {} and {last} are", first.join(", ")),
        [] => "no server is".to_owned(),
    }
}
