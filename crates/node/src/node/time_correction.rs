//! Sets the replicated time back if a majority of the clocks agrees that it is in the future.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::Command;
use tokio::time::sleep;

use crate::node::Node;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The clocks catch up with a smaller lead by themselves.
const LEAD_MS_MIN: u64 = 10_000;

/// Runs for as long as this node is the leader of `term`.
pub(super) async fn run(node: Arc<Node>, term: u64) {
    node.proposer.opened().await;
    while node.tracker.expiry.term() == Some(term) {
        if let Some(ahead_ms) = lead_ms(&node).filter(|ms| *ms >= LEAD_MS_MIN)
            && node.proposer.propose_and_wait(term, &Command::RewindTime).await
        {
            tracing::warn!(ahead_ms, "cluster time was ahead of the servers' clocks: set it back");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn lead_ms(node: &Node) -> Option<u64> {
    let logged = node.consensus.replica.lock().state.stamp();
    let voters = node.consensus.other_voters().len() + 1;
    logged.0.checked_sub(node.context.cluster_clock.majority_limit_ms(voters)?)
}
