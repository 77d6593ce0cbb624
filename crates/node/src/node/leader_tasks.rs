//! Tasks that a new leader starts once per term.

use std::sync::Arc;

use lockkeeper_core::Command;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use tokio::time::sleep;

use crate::commands::RETRY;
use crate::members::{ensemble, feature_level, own_address, restore_grace};
use crate::node::{Node, once_retention, time_correction, tokens};
use crate::raft::peer::health;
use crate::storage::cluster_id;

/// Starts the tasks that the leader runs once per term. These include assigning the cluster ID and,
/// in a single-node cluster, updating the node's peer address.
pub(super) async fn run(node: Arc<Node>) {
    let mut started_in = None;
    loop {
        node.became_leader.notified().await;
        let Some(term) = node.tracker.expiry.term() else { continue };
        // The previous leader may have left work unfinished.
        node.remaining_work.notify_one();
        assign_cluster_id(&node, term).await;
        #[cfg(feature = "mutations")]
        started_in.take_if(|_| mutated(Mutation::RestartLeaderTasks));
        // A rejected cluster ID proposal repeats this loop, but the tasks below retry on their own.
        if started_in.replace(term) == Some(term) {
            continue;
        }
        if let Some(observer) = &node.context.environment.observer {
            observer.reached("leader-tasks-started");
        }
        node.context.spawn(tokens::raise(Arc::clone(&node), term));
        node.context.spawn(feature_level::raise(Arc::clone(&node.admin), term));
        node.context.spawn(restore_grace::keep(Arc::clone(&node.admin), term));
        node.context.spawn(once_retention::run(Arc::clone(&node), term));
        node.context.spawn(time_correction::run(Arc::clone(&node), term));
        own_address::announce(&node.admin).await;
        node.context.spawn(ensemble::finish(Arc::clone(&node.admin), term));
    }
}

/// Proposes the cluster ID if the cluster has none. In a new cluster, which has a provisional ID,
/// the same entry raises the revision and sets the first feature level. If the proposal is
/// rejected, [`run`] calls this again after [`RETRY`].
async fn assign_cluster_id(node: &Arc<Node>, term: u64) {
    if node.consensus.replica.lock().state.cluster().is_some() {
        return;
    }
    health::await_first_poll(&node.consensus).await;
    let random = &node.context.environment.random;
    let provisional =
        node.storage.identity.cluster().filter(|cluster| !cluster_id::is_bootstrapped(*cluster));
    let cluster = cluster_id::final_id(provisional, random.next_u64(), random.next_u64());
    let mut commands = vec![Command::FoundCluster { cluster }];
    if provisional.is_some() {
        // Other members may run the previous release.
        let levels = &node.context.config.feature_levels;
        let is_alone = node.consensus.members().0.nodes().count() == 1;
        let to = *if is_alone { levels.end() } else { levels.start() };
        commands.extend([tokens::raise_command(node), Command::RaiseFeatureLevel { to }]);
    }
    let refusing = Arc::clone(node);
    let refused = move || {
        if let Some(observer) = &refusing.context.environment.observer {
            observer.reached("cluster-id-rejected");
        }
        let again = Arc::clone(&refusing);
        refusing.context.spawn(async move {
            #[cfg(feature = "mutations")]
            if mutated(Mutation::RetryClusterIdAtOnce) {
                // Simulated time must still advance.
                sleep(RETRY / 100).await;
                return again.became_leader.notify_one();
            }
            sleep(RETRY).await;
            again.became_leader.notify_one();
        });
    };
    node.proposer.propose_internal(term, &commands, refused);
}
