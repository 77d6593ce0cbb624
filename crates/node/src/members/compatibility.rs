//! Checks that all members support the newer log entry types. A server that runs an earlier release
//! stops when it encounters such an entry, so these entries are written only after every member
//! confirms support.

use std::time::Duration;

use lockkeeper_core::FeatureLevel;
use openraft::async_runtime::WatchReceiver;
use tokio::time::timeout;

use crate::members::ClusterAdmin;
use crate::raft::LogId;
use crate::raft::peer::handshake;

/// The interval between checks doubles from `INTERVAL_MIN` to `INTERVAL_MAX`.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(600);

/// How long the result of a failed check for multi-part command support is reused.
const FAILURE_SHARED_FOR: Duration = Duration::from_millis(200);

/// Waits until all members support the newer entry types. Returns `false` if this node stops
/// leading `term`. Rechecks after membership changes and with exponential backoff.
pub(crate) async fn await_support(admin: &ClusterAdmin, term: u64) -> bool {
    let mut pause = INTERVAL_MIN;
    while admin.tracker.expiry.term() == Some(term) {
        let members = membership_id(admin);
        if do_all_support(admin).await && membership_id(admin) == members {
            return true;
        }
        let _ = timeout(pause, await_change(admin, members)).await;
        pause = (2 * pause).min(INTERVAL_MAX);
    }
    false
}

/// Returns whether all members support multi-part commands. The members are queried only if support
/// is not already known from the replicated state or from an earlier check of the same membership.
/// A member that supports these commands cannot be downgraded.
pub(crate) async fn are_parts_supported(admin: &ClusterAdmin) -> bool {
    if are_known_supported(admin) {
        return true;
    }
    // One check at a time, so that a burst of requests doesn't become a burst of connections.
    let mut failed_at = admin.parts_check_failed_at.lock().await;
    if are_known_supported(admin) {
        return true;
    }
    if failed_at.is_some_and(|at| admin.context.now().since(at) < FAILURE_SHARED_FOR) {
        return false;
    }
    let members = membership_id(admin);
    let are_supported = do_all_support(admin).await && membership_id(admin) == members;
    if are_supported {
        *admin.parts_supported_since.lock() = members;
    } else {
        *failed_at = Some(admin.context.now());
    }
    are_supported
}

fn are_known_supported(admin: &ClusterAdmin) -> bool {
    let members = membership_id(admin);
    let was_checked = members.is_some() && *admin.parts_supported_since.lock() == members;
    was_checked || is_level_raised(admin) || admin.consensus.replica.lock().state.has_had_parts()
}

/// Returns whether the cluster feature level is above the base level. Any release that supports
/// such a level also supports the newer entry types.
fn is_level_raised(admin: &ClusterAdmin) -> bool {
    admin.consensus.replica.lock().state.feature_level() > FeatureLevel::BASE
}

/// The log ID of the latest membership change.
fn membership_id(admin: &ClusterAdmin) -> Option<LogId> {
    let metrics = admin.consensus.raft().server_metrics();
    let metrics = metrics.borrow_watched();
    *metrics.membership_config.log_id()
}

/// Waits until the membership's log ID differs from `known`.
async fn await_change(admin: &ClusterAdmin, known: Option<LogId>) {
    let mut metrics = admin.consensus.roles();
    while membership_id(admin) == known {
        if metrics.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Returns whether all other members support the newer entry types. Learners are queried too,
/// because they apply the same entries as voters.
async fn do_all_support(admin: &ClusterAdmin) -> bool {
    if is_level_raised(admin) {
        return true;
    }
    let others: Vec<_> = {
        let metrics = admin.consensus.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        let others = members.filter(|(id, _)| **id != admin.context.config.id);
        others.map(|(id, node)| (*id, node.peer_address.clone())).collect()
    };
    for (id, address) in others {
        if !handshake::supports_all_entries(&admin.consensus, id, &address).await {
            tracing::debug!(
                member = id,
                "member has not confirmed support for newer log entry types"
            );
            return false;
        }
    }
    true
}
