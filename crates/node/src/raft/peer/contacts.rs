//! Tracks contact with servers that are not members yet.

use std::collections::BTreeMap;
use std::sync::Once;

use lockkeeper_core::ClusterId;
use parking_lot::Mutex;

use super::gate::Gate;
use crate::NodeId;

/// Peer contact state, used mainly before this server has joined a cluster.
pub(crate) struct Contacts {
    /// Decides whether this server accepts peers, votes and grants locks.
    pub(crate) gate: Gate,
    /// The directory IDs of servers that were contacted before they became members.
    candidates: Mutex<BTreeMap<NodeId, u128>>,
    rival_logged: Once,
    failed_retirement_logged: Once,
}

impl Contacts {
    pub(crate) fn new() -> Self {
        Self {
            gate: Gate::default(),
            candidates: Mutex::default(),
            rival_logged: Once::new(),
            failed_retirement_logged: Once::new(),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.gate.permissions().accepts_peers
    }

    /// Waits until the peer port accepts handshakes.
    pub(crate) async fn opened(&self) {
        self.gate.wait_until(|it| it.permissions().accepts_peers).await;
    }

    /// Records the directory ID of a server that is not a member yet.
    pub(crate) fn record_candidate(&self, node: NodeId, directory: u128) {
        self.candidates.lock().insert(node, directory);
    }

    /// Returns whether a member had this directory ID before it joined.
    pub(crate) fn was_candidate(&self, node: NodeId, directory: u128) -> bool {
        self.candidates.lock().get(&node) == Some(&directory)
    }

    /// Logs the first old address that responds, but with which this server cannot communicate.
    pub(crate) fn log_failed_retirement(&self, address: &str, error: &std::io::Error) {
        self.failed_retirement_logged.call_once(|| {
            tracing::error!(
                address,
                %error,
                "cannot retire the server at an address of the original cluster, so both clusters \
                 may grant the same locks. Stop that server, or use its TLS files here"
            );
        });
    }

    /// Logs the first contact from another cluster that treats this server as a member. The server
    /// keeps running, because a misconfigured outside machine must not be able to stop a cluster.
    pub(crate) fn log_rival(&self, peer: NodeId, cluster: ClusterId) {
        self.rival_logged.call_once(|| {
            tracing::error!(
                peer,
                %cluster,
                "another cluster lists this server as a member, and both clusters may grant the \
                 same locks. If this server has lost its data, stop it and add it to that cluster \
                 again with --join and an empty data directory"
            );
        });
    }
}
