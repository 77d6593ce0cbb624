//! Notifies tasks when the vote, the server state or the membership changes.
//!
//! openraft's own channel also changes with every message from the leader. Tasks that waited on it
//! directly would all run for each append.

use std::sync::Arc;

use openraft::async_runtime::{WatchReceiver, WatchSender};
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::WatchReceiverOf;

use crate::raft::Types;
use crate::raft::consensus::Consensus;

/// openraft's server metrics, whose time of the last leader contact is outdated.
pub(crate) type Roles = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Starts forwarding the changes. The channel closes when openraft stops.
pub(crate) fn forward(consensus: &Arc<Consensus>) {
    let mut all = consensus.raft().server_metrics();
    let (sender, receiver) = Types::watch_channel(all.borrow_watched().clone());
    let _ = consensus.roles.set(receiver);
    consensus.context.spawn(async move {
        while all.changed().await.is_ok() {
            let now = all.borrow_watched();
            sender.send_if_modified(|known| {
                let is_changed = summary(known) != summary(&now);
                if is_changed {
                    known.clone_from(&now);
                }
                is_changed
            });
        }
    });
}

fn summary(metrics: &RaftServerMetrics<Types>) -> impl PartialEq + use<> {
    let members = [&metrics.membership_config, &metrics.committed_membership_config];
    (metrics.vote, metrics.state, metrics.current_leader, members.map(|it| *it.log_id()))
}

impl Consensus {
    /// Subscribes to changes of the vote, the server state and the membership.
    pub(crate) fn roles(&self) -> Roles {
        self.roles.get().expect("the channel is set before any task starts").clone()
    }
}
