//! Performs the [`Duty`] of a server that has seen an old cluster running.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{ClusterId, Silence, StateMachine};
use tokio::time::sleep;

use crate::Fault;
use crate::admission::{Admission, Duty, Event, Progress};
use crate::commands::RETRY;
use crate::commands::link::Route;
use crate::members::{ClusterAdmin, leadership_transfer, membership};
use crate::raft::peer::handshake::{self, Purpose};
use crate::storage::markers::SIGHTING;

/// How long a follower waits for a leader to act on its own sighting.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Reports every suspension of the grace period.
pub(crate) fn on_entry_applied(admin: &ClusterAdmin, state: &StateMachine) {
    if state.silence().is_some_and(Silence::is_rivalled) {
        admin.gate().handle(Event::GraceSuspended);
    }
}

/// Performs duties until the node stops.
pub(super) async fn run(admin: Arc<ClusterAdmin>) {
    loop {
        let (number, duty) = admin.gate().wait_for(Admission::duty).await;
        match perform(&admin, number, duty).await {
            Ok(progress) => admin.gate().handle(Event::Progressed(number, progress)),
            Err(error) => return admin.context.fail(Fault::Disk(format!("{SIGHTING}*: {error}"))),
        }
        // A suspension that is still in effect also counts, because its timer has not started.
        on_entry_applied(&admin, &admin.consensus.replica.lock().state);
        admin.proposer.batcher.ready.notify_one();
    }
}

async fn perform(admin: &Arc<ClusterAdmin>, number: u64, duty: Duty) -> io::Result<Progress> {
    let clusters = admin.gate().read(|it| it.sighted().to_vec());
    match duty {
        Duty::StoreMarkers => {
            for cluster in clusters {
                tracing::error!(
                    %cluster,
                    "the original cluster has run since the restore, so its clients may hold \
                     locks: the restore grace period will restart"
                );
                admin.storage.create_marker(&format!("{SIGHTING}{cluster}")).await?;
            }
        }
        Duty::CatchUp => while_current(admin, number, catch_up(admin)).await,
        Duty::AwaitRestart { .. } => {
            while_current(admin, number, follow_for_an_interval(admin)).await;
            return Ok(Progress::LeaderIsUnaware);
        }
        Duty::RequestLeadership { .. } => {
            let request =
                leadership_transfer::transfer_request(admin, Some(admin.context.config.id));
            // The next duty checks the result.
            if membership::request_change(admin, request).await.is_err() {
                while_current(admin, number, notify_leader(admin, &clusters)).await;
            }
        }
        Duty::RemoveMarkers { has_given_up } => {
            if has_given_up {
                tracing::error!(
                    "this server cannot become the leader to restart the restore grace period: \
                     stop the original cluster's servers and clients"
                );
            }
            for cluster in clusters {
                admin.storage.remove_marker(&format!("{SIGHTING}{cluster}")).await?;
            }
        }
    }
    Ok(Progress::Done)
}

/// Cancels `work` when duty `number` is replaced. The state machine then ignores its outcome.
async fn while_current(admin: &ClusterAdmin, number: u64, work: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = admin.gate().wait_until(|it| it.duty().is_none_or(|(next, _)| next != number)) => {}
        () = work => {}
    }
}

async fn notify_leader(admin: &ClusterAdmin, clusters: &[ClusterId]) {
    let (consensus, members) = (&admin.consensus, admin.consensus.members().0);
    let Some(leader) = consensus.active_leader() else { return };
    let Some(node) = members.get_node(&leader) else { return };
    for &old in clusters {
        // The duty is repeated if this fails.
        let _ =
            handshake::connect(consensus, leader, &node.peer_address, Purpose::Sighting(old)).await;
    }
}

async fn catch_up(admin: &ClusterAdmin) {
    admin.gate().wait_until(|it| it.permissions().may_vote).await;
    let mut route = admin.proposer.route.subscribe();
    loop {
        let has_leader = route.wait_for(|route| *route != Route::Unknown).await.is_ok();
        if has_leader && admin.proposer.reads.wait().await.is_ok() {
            return;
        }
        sleep(RETRY).await;
    }
}

/// Waits until another server has led for [`CHECK_INTERVAL`], and this one has applied its entries.
async fn follow_for_an_interval(admin: &ClusterAdmin) {
    let id = admin.context.config.id;
    let is_follower = || admin.consensus.active_leader().is_some_and(|leader| leader != id);
    loop {
        let was_follower = is_follower();
        sleep(CHECK_INTERVAL).await;
        if was_follower && admin.proposer.reads.wait().await.is_ok() && is_follower() {
            return;
        }
    }
}
