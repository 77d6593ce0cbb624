//! A scenario in which a ZooKeeper client resumes a session that the leader has decided to expire.

use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use lockkeeper_core::SessionId;
use lockkeeper_node::{LEADER_PRIORITY_DEFAULT, Timers};
use lockkeeper_wire::jute::{ConnectRequest, ConnectResponse, Hidden};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;
use crate::simulation::SECOND;
use crate::simulation::network::{MachineId, Stream};
use crate::simulation::server::{Settings, zookeeper_address};

const EXPIRING: SessionId = SessionId(1);
const ALIVE: SessionId = SessionId(2);

/// Stalled disks delay the commit of an expiry. Meanwhile, a server must not accept the session,
/// because the client would rely on it for most of another timeout.
pub(super) fn is_rejected_while_its_expiry_commits(cluster: &mut Cluster) -> Result<(), String> {
    cluster.replace(vec![Settings::production(Timers::LAN, LEADER_PRIORITY_DEFAULT); 3]);
    let leader = stable_leader(cluster)?;
    let server = *cluster.rng.pick(&[0, 1, 2]);
    cluster.commit_session(server, ALIVE, 60_000)?;
    cluster.commit_session(server, EXPIRING, 6_000)?;
    cluster.run_for(5_000, 5_500);
    cluster.freeze_disks(&[0, 1, 2], 8 * SECOND);
    cluster.run_for(2_000, 2_200);
    let [expiring, alive] = [EXPIRING, ALIVE].map(|session| resume(cluster, server, session));
    let is_resumed = cluster.wait_for("the live session is resumed", |_| alive.get().copied())?;
    if !is_resumed || !cluster.has_session(leader, EXPIRING) {
        return Err("the live session was not resumed during the stall".to_owned());
    }
    cluster
        .wait_for("the session expires", |it| (!it.has_session(leader, EXPIRING)).then_some(()))?;
    if cluster.wait_for("the other handshake ends", |_| expiring.get().copied())? {
        return Err("a server resumed a session that the leader had decided to expire".to_owned());
    }
    Ok(())
}

/// Starts a client that resumes `session`. The result is whether the server accepted it.
fn resume(cluster: &mut Cluster, server: MachineId, session: SessionId) -> Arc<OnceLock<bool>> {
    let (host, port) = zookeeper_address(cluster.servers[server].node);
    let result = Arc::new(OnceLock::new());
    let own = Arc::clone(&result);
    cluster.start_client(format!("client{session}"), |sockets, _, _| async move {
        let stream = sockets.connect(&host, port).await.expect("the server listens");
        let is_resumed = handshake(stream, session).await == Some(session);
        own.get_or_init(|| is_resumed);
    });
    result
}

/// Returns the session ID in the server's response, or `None` if the server disconnects.
async fn handshake(mut stream: Stream, session: SessionId) -> Option<SessionId> {
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: 5_000,
        session_id: session.0.cast_signed(),
        password: Hidden(Some(&[0; 16])),
        read_only: Some(false),
    };
    let mut frame = BytesMut::new();
    request.encode(&mut frame).ok()?;
    stream.write_all(&frame).await.ok()?;
    frame.resize(stream.read_u32().await.ok()? as usize, 0);
    stream.read_exact(&mut frame).await.ok()?;
    Some(SessionId(ConnectResponse::decode(&frame).ok()?.session_id.cast_unsigned()))
}
