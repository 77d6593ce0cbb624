//! Stores this server's name and client URLs in the replicated state, so that the member list
//! includes them even while the server is down. Native clients discover servers from the same data.

use lockkeeper_core::Command;
use tokio::time::sleep;

use super::Etcd;

/// Writes this server's profile (its name and client URLs) to the replicated state whenever it is
/// missing there. A server without a profile deletes the one that it published earlier.
pub(super) async fn publish(etcd: &Etcd) {
    let (node, server) = (&etcd.node, etcd.id);
    let (mut key_state, mut readiness) = (node.key_news(), node.readiness());
    let command = Command::SetKeyServer { server, profile: etcd.profile.clone() };
    let is_wanted = etcd.profile.is_some();
    while key_state.wait_for(|it| it.is_open && (is_wanted || it.is_listed)).await.is_ok()
        && readiness.wait_for(|now| now.is_ready).await.is_ok()
        && !node.is_removed()
    {
        if !etcd.execute_as_root(&command).await {
            sleep(etcd.leader_loss_timeout).await;
        } else if key_state.wait_for(|it| it.is_listed != is_wanted).await.is_err() {
            return;
        }
    }
}

/// Deletes the profiles of removed members, so that a server that rejoins with the same ID is shown
/// as "unstarted". If the deletion fails, the only effect is that such a server is listed with a
/// name before it has started.
pub(super) async fn forget_removed(etcd: &Etcd) {
    let known: Vec<u64> =
        etcd.node.query(|state, _| state.keys().servers().keys().copied().collect());
    let members = etcd.node.status().members;
    for server in known.into_iter().filter(|id| members.iter().all(|it| it.member.id != *id)) {
        etcd.execute_as_root(&Command::SetKeyServer { server, profile: None }).await;
    }
}
