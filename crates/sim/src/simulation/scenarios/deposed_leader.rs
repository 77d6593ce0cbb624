//! Scenarios in which a deposed leader receives old acknowledgements while a request is waiting for
//! a quorum. The acknowledgements were sent before the leader was partitioned. They prove that it
//! was the leader when it sent the entries, but not that it still is.

use std::sync::{Arc, OnceLock};

use lockkeeper_core::SessionId;
use lockkeeper_node::Sink;

use super::cluster::{Cluster, Confirmations};
use crate::simulation::delayed_acks::DelayedAcks;
use crate::simulation::network::MachineId;

const LONG_TTL_MS: u32 = 600_000;
const SHORT_TTL_MS: u32 = 1_500;

/// The session that is opened before the partition.
const HOLDER: SessionId = SessionId(1);
/// The session that the new leader opens.
const NEW_TERM: SessionId = SessionId(2);
/// The sessions that are opened just before the partition. The acknowledgements of their log
/// entries are delayed.
const IN_FLIGHT: [SessionId; 3] = [SessionId(3), SessionId(4), SessionId(5)];

/// A linearizable read that starts after the new leader has committed a write must either fail or
/// see that write.
pub(super) fn serves_no_stale_read(cluster: &mut Cluster) -> Result<(), String> {
    let leader = stable_leader(cluster)?;
    let (fault, _) = depose(cluster, leader)?;
    cluster.run_for(0, 2_000);

    let read = start_read(cluster, leader);
    deliver_acks(cluster, leader, &fault)?;
    if read.get() == Some(&Some(false)) {
        return Err("the deposed leader served a read that misses a committed write".to_owned());
    }

    fault.heal(&cluster.net);
    let has_caught_up = |cluster: &Cluster| cluster.has_session(leader, NEW_TERM).then_some(());
    cluster.wait_for("the old leader has caught up", has_caught_up)
}

/// The deposed leader must not confirm a heartbeat after a new leader has taken over. Otherwise,
/// the client would extend its deadline beyond the new leader's deadline for the session. It would
/// then keep using a lock that is granted to the next waiter.
pub(super) fn renews_no_expired_session(cluster: &mut Cluster) -> Result<(), String> {
    confirms_no_expired_session(cluster, send_heartbeat)
}

/// Like [`renews_no_expired_session`], for a renewal that starts its own quorum round.
pub(super) fn renews_no_expired_lease(cluster: &mut Cluster) -> Result<(), String> {
    confirms_no_expired_session(cluster, send_renewal)
}

fn confirms_no_expired_session(
    cluster: &mut Cluster,
    send: fn(&Cluster, MachineId, u64, &Arc<Confirmations>),
) -> Result<(), String> {
    let leader = stable_leader(cluster)?;
    cluster.commit_session(leader, HOLDER, SHORT_TTL_MS)?;
    let confirmations = Arc::new(Confirmations::default());
    send(cluster, leader, 1, &confirmations);
    cluster.wait_for("a heartbeat is confirmed", |_| confirmations.contains(1).then_some(()))?;

    let (fault, successor) = depose(cluster, leader)?;
    // These renew the session on the old leader only, which therefore never expires it.
    let mut heartbeat = 2;
    while cluster.has_session(successor, HOLDER) {
        if heartbeat > 100 {
            return Err("the successor did not expire the session".to_owned());
        }
        send_heartbeat(cluster, leader, heartbeat, &confirmations);
        cluster.run_for(100, 100);
        heartbeat += 1;
    }
    cluster.note("the successor has expired the session");

    send(cluster, leader, heartbeat, &confirmations);
    deliver_acks(cluster, leader, &fault)?;
    if (2..=heartbeat).any(|heartbeat| confirmations.contains(heartbeat)) {
        return Err("the deposed leader confirmed a heartbeat of an expired session".to_owned());
    }
    Ok(())
}

/// Waits for a leader that has finished bootstrapping the cluster.
pub(super) fn stable_leader(cluster: &mut Cluster) -> Result<MachineId, String> {
    cluster.wait_for("a leader is elected", |cluster| cluster.leader(None))?;
    cluster.run_for(1_500, 2_500);
    cluster.wait_for("the cluster is idle", |cluster| cluster.leader(None))
}

/// Partitions `leader` while some of its entries are unacknowledged. Then commits a write on the
/// new leader.
fn depose(cluster: &mut Cluster, leader: MachineId) -> Result<(DelayedAcks, MachineId), String> {
    let mut fault = DelayedAcks::hold(&cluster.net, leader, cluster.peers_of(leader));
    for session in IN_FLIGHT {
        cluster.open_session(leader, session, LONG_TTL_MS);
        cluster.run_for(5, 15);
    }
    // Long enough for a lost segment to be retransmitted.
    cluster.run_for(250, 300);
    fault.partition(&cluster.net, cluster.now);
    let successor =
        cluster.wait_for("a successor is elected", |cluster| cluster.leader(Some(leader)))?;
    cluster.commit_session(successor, NEW_TERM, LONG_TTL_MS)?;
    Ok((fault, successor))
}

/// Delivers the delayed acknowledgements, and gives the old leader time to act on them.
fn deliver_acks(
    cluster: &mut Cluster,
    leader: MachineId,
    fault: &DelayedAcks,
) -> Result<(), String> {
    cluster.run_for(25, 50);
    cluster.note("the delayed acknowledgements arrive");
    while fault.deliver_one(&cluster.net, &mut cluster.rng) {
        cluster.run_for(1, 4);
    }
    cluster.run_for(500, 500);
    if !cluster.has_session(leader, IN_FLIGHT[0]) || cluster.has_session(leader, NEW_TERM) {
        return Err("setup failed: the old leader did not receive just the old messages".to_owned());
    }
    Ok(())
}

/// Starts a linearizable read. The result says whether the read saw the new leader's write, or is
/// `None` if the read failed.
fn start_read(cluster: &Cluster, server: MachineId) -> Arc<OnceLock<Option<bool>>> {
    let result = Arc::new(OnceLock::new());
    let own = Arc::clone(&result);
    cluster.spawn(server, |node| async move {
        let read = node.read_index().await.ok();
        let is_seen = read.map(|()| node.query(|state, _| state.lease(NEW_TERM).is_some()));
        own.get_or_init(|| is_seen);
    });
    result
}

fn send_heartbeat(cluster: &Cluster, server: MachineId, id: u64, sink: &Arc<Confirmations>) {
    let sink = Arc::clone(sink) as Arc<dyn Sink>;
    cluster.spawn(server, |node| async move { node.heartbeat(HOLDER, id, &sink) });
}

fn send_renewal(cluster: &Cluster, server: MachineId, id: u64, sink: &Arc<Confirmations>) {
    let sink = Arc::clone(sink);
    cluster.spawn(server, |node| async move {
        if node.renew(HOLDER).await {
            sink.confirmed(id);
        }
    });
}
