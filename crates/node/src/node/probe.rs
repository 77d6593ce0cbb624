//! Checks on demand which members this node can reach.
//!
//! Followers exchange no messages with each other, so only a new connection shows whether another
//! member is running. This also works without a leader.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::node::NodeHandle;
use crate::raft::peer::handshake::{self, Purpose};
use crate::{Monotonic, NodeId};

/// The minimum time for which a member may take to accept a connection.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The completion time and the result of the latest probe. Concurrent callers share one probe.
pub(crate) type LatestProbe = Mutex<Option<(Monotonic, Vec<NodeId>)>>;

impl NodeHandle {
    /// Connects to all other members, and returns those that did not respond within an election
    /// timeout. That limit is at most `time_max`, but at least 1 s.
    pub async fn unreachable_members(&self, time_max: Duration) -> Vec<NodeId> {
        let (context, consensus) = (&self.node.context, &self.node.consensus);
        let requested_at = context.now();
        let mut latest = self.node.latest_probe.lock().await;
        if let Some((_, unreachable)) = latest.as_ref().filter(|(at, _)| *at > requested_at) {
            return unreachable.clone();
        }
        let limit = context.config.timers.election_max.min(time_max).max(TIMEOUT_MIN);
        let members = consensus.members().0;
        let others = members.nodes().filter(|(id, _)| **id != context.config.id);
        let mut probes = Vec::new();
        for (&id, node) in others {
            let connected = handshake::connect(consensus, id, &node.peer_address, Purpose::Call);
            probes.push(async move {
                (!matches!(timeout(limit, connected).await, Ok(Ok(_)))).then_some(id)
            });
        }
        let unreachable: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        *latest = Some((context.now(), unreachable.clone()));
        unreachable
    }
}
