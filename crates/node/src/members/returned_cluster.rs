//! Handles an old cluster that is running when a restored server starts.
//!
//! The old cluster's clients may hold locks, but the restored cluster needs a leader to restart the
//! [restore grace period](super::restore_grace). Until then, the server pauses its clients'
//! commands. A marker preserves the pause across restarts, because the old servers may have stopped
//! by then. For the same reason, another leader may never find them, so a follower with a marker
//! requests the leadership.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockkeeper_core::{OldCluster, Silence};
use tokio::time::sleep;

use crate::Fault;
use crate::commands::RETRY;
use crate::commands::link::Route;
use crate::members::{ClusterAdmin, leadership_transfer, membership, old_clusters};

/// How often a follower checks whether the leader has restarted the grace period.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How many times a follower requests the leadership. A learner or a witness never receives it.
const TRANSFER_ATTEMPTS: u32 = 5;

/// Pauses client commands if an old cluster is running, or was running before a restart. Must
/// complete before this server takes part in an election.
pub(super) async fn detect(admin: &Arc<ClusterAdmin>) {
    for old in old_clusters::all(admin).iter() {
        match admin.storage.has_marker(&marker(old)).await {
            Ok(false) => {}
            Ok(true) => return pause(admin, old).await,
            Err(error) => return fail(admin, old, &error),
        }
    }
    if let Some(old) = old_clusters::find_running(admin).await {
        pause(admin, &old).await;
    }
}

/// Pauses client commands until [`resume`] is called.
pub(super) async fn pause(admin: &Arc<ClusterAdmin>, old: &OldCluster) {
    if admin.returned_old_cluster.lock().is_some() {
        return;
    }
    *admin.returned_old_cluster.lock() = Some(old.clone());
    admin.proposer.set_paused(true);
    tracing::error!(
        cluster = %old.cluster,
        "the original cluster has run since the restore, so its clients may hold locks: the \
         restore grace period will restart"
    );
    if let Err(error) = admin.storage.create_marker(&marker(old)).await {
        return fail(admin, old, &error);
    }
    admin.context.spawn(resume_as_follower(Arc::clone(admin)));
}

pub(super) async fn resume(admin: &ClusterAdmin) {
    let Some(old) = admin.returned_old_cluster.lock().take() else { return };
    match admin.storage.remove_marker(&marker(&old)).await {
        Ok(()) => admin.proposer.set_paused(false),
        Err(error) => fail(admin, &old, &error),
    }
}

/// Resumes if another leader has restarted the grace period, and otherwise replaces that leader.
async fn resume_as_follower(admin: Arc<ClusterAdmin>) {
    let id = admin.context.config.id;
    let is_follower = || admin.consensus.active_leader().is_some_and(|leader| leader != id);
    let mut attempts = 0;
    ignore_earlier_restarts(&admin).await;
    while admin.returned_old_cluster.lock().is_some() {
        // Allow a new leader one interval to act on its own marker.
        let was_follower = is_follower();
        sleep(CHECK_INTERVAL).await;
        if !was_follower || admin.proposer.reads.wait().await.is_err() || !is_follower() {
            continue;
        }
        // An operator may already have ended the restarted period.
        if admin.has_grace_restarted.load(Ordering::Relaxed) {
            return resume(&admin).await;
        }
        if attempts == TRANSFER_ATTEMPTS {
            tracing::error!(
                "this server cannot become the leader to restart the restore grace period: stop \
                 the original cluster's servers and clients"
            );
            return resume(&admin).await;
        }
        attempts += 1;
        let request = leadership_transfer::transfer_request(&admin, Some(id));
        // The next round checks the result.
        let _ = membership::request_change(&admin, request).await;
    }
}

/// Catches up with the leader, and forgets the restarts in the entries that this server had missed.
/// They may precede the marker, unless their timer has not started yet.
async fn ignore_earlier_restarts(admin: &ClusterAdmin) {
    let mut route = admin.proposer.route.subscribe();
    loop {
        let has_leader = route.wait_for(|route| *route != Route::Unknown).await.is_ok();
        if has_leader && admin.proposer.reads.wait().await.is_ok() {
            break;
        }
        sleep(RETRY).await;
    }
    // The lock prevents another entry from being applied before the flag is written.
    let replica = admin.consensus.replica.lock();
    let is_suspended = replica.state.silence().is_some_and(Silence::is_rivalled);
    admin.has_grace_restarted.store(is_suspended, Ordering::Relaxed);
}

fn marker(old: &OldCluster) -> String {
    format!("old-cluster-{}", old.cluster)
}

fn fail(admin: &ClusterAdmin, old: &OldCluster, error: &io::Error) {
    admin.context.fail(Fault::Disk(format!("{}: {error}", marker(old))));
}
