//! Handles an old cluster that is running when a restored server starts.
//!
//! The old cluster's clients may hold locks, but the restored cluster needs a leader to restart the
//! [restore grace period](super::restore_grace). Until then, the server pauses its clients'
//! commands. A marker preserves the pause across restarts, because the old servers may have stopped
//! by then.

use std::io;
use std::sync::Arc;

use lockkeeper_core::OldCluster;
use tokio::time::sleep;

use crate::Fault;
use crate::members::{ClusterAdmin, old_clusters};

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

/// Resumes once another server has led for long enough to have probed the old cluster.
async fn resume_as_follower(admin: Arc<ClusterAdmin>) {
    let followed_term = || {
        let leader = admin.consensus.active_leader()?;
        (leader != admin.context.config.id).then(|| admin.consensus.leadership().term)
    };
    while admin.returned_old_cluster.lock().is_some() {
        let before = followed_term();
        sleep(old_clusters::INTERVAL).await;
        if before.is_some() && before == followed_term() {
            resume(&admin).await;
        }
    }
}

fn marker(old: &OldCluster) -> String {
    format!("old-cluster-{}", old.cluster)
}

fn fail(admin: &ClusterAdmin, old: &OldCluster, error: &io::Error) {
    admin.context.fail(Fault::Disk(format!("{}: {error}", marker(old))));
}
