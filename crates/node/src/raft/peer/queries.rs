//! Peer queries that are not part of Raft. Each uses a temporary connection.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::NodeId;
use crate::raft::codec;
use crate::raft::consensus::Consensus;
use crate::raft::peer::frame::{self, Connection};
use crate::raft::peer::handshake::{self, Purpose};
use crate::raft::peer::message::{Call, CallResponse};
use crate::raft::peer::network::put_call;

/// A server's round-trip times to all reachable members, including itself.
pub(crate) type RoundTrips = BTreeMap<NodeId, Duration>;

/// The number of round trips per measurement.
const SAMPLES: u32 = 5;

/// Queries whether a peer has an active leader. Returns `false` if the peer does not respond.
pub(crate) async fn has_active_leader(consensus: &Consensus, peer: NodeId, address: &str) -> bool {
    let response = call_once(consensus, peer, address, &Call::HearsLeader).await;
    matches!(response, Ok(CallResponse::HearsLeader(true)))
}

/// Queries a peer's leader priority. Returns `None` if the peer is unreachable.
pub(crate) async fn query_priority(
    consensus: &Consensus,
    peer: NodeId,
    address: &str,
) -> Option<u32> {
    match call_once(consensus, peer, address, &Call::Priority).await.ok()? {
        CallResponse::Priority(priority) => Some(priority),
        _ => None,
    }
}

/// Announces this server's address `own`. Returns the address that the peer uses for each member.
pub(crate) async fn announce_address(
    consensus: &Consensus,
    peer: NodeId,
    address: &str,
    own: &str,
) -> Option<BTreeMap<NodeId, String>> {
    match call_once(consensus, peer, address, &Call::Moved(own.to_owned())).await.ok()? {
        CallResponse::Addresses(addresses) => Some(addresses),
        _ => None,
    }
}

/// Requests a peer's round-trip times to the other members.
pub(crate) async fn query_round_trips(
    consensus: &Consensus,
    peer: NodeId,
    address: &str,
) -> Option<RoundTrips> {
    let query = call_once(consensus, peer, address, &Call::RoundTrips);
    match timeout(2 * measure_timeout(consensus), query).await.ok()?.ok()? {
        CallResponse::RoundTrips(round_trips) => Some(round_trips),
        _ => None,
    }
}

/// Measures this node's round-trip times to all reachable members.
pub(crate) async fn measure_round_trips(consensus: &Consensus) -> RoundTrips {
    let (members, own) = (consensus.members().0, consensus.context.config.id);
    let others = members.nodes().filter(|(id, _)| **id != own);
    let measured: Vec<_> =
        others.map(|(id, node)| measure(consensus, *id, &node.peer_address)).collect();
    join_all(measured).await.into_iter().flatten().chain([(own, Duration::ZERO)]).collect()
}

/// Measures several round trips and returns the fastest, to exclude delays caused by a busy server.
async fn measure(consensus: &Consensus, peer: NodeId, address: &str) -> Option<(NodeId, Duration)> {
    let measured = async {
        let mut connection =
            handshake::connect(consensus, peer, address, Purpose::Call).await.ok()?;
        let mut shortest = Duration::MAX;
        for _ in 0..SAMPLES {
            let sent = consensus.context.now();
            send_call(&mut connection, &Call::Priority).await.ok()?;
            shortest = shortest.min(consensus.context.now().since(sent));
        }
        Some((peer, shortest))
    };
    timeout(measure_timeout(consensus), measured).await.ok()?
}

fn measure_timeout(consensus: &Consensus) -> Duration {
    SAMPLES * consensus.context.config.timers.election_max
}

/// Makes one call on a new connection.
pub(super) async fn call_once(
    consensus: &Consensus,
    peer: NodeId,
    address: &str,
    call: &Call,
) -> io::Result<CallResponse> {
    let mut connection = handshake::connect(consensus, peer, address, Purpose::Call).await?;
    send_call(&mut connection, call).await
}

pub(super) async fn send_call(
    connection: &mut Connection,
    call: &Call,
) -> io::Result<CallResponse> {
    let mut out = Vec::new();
    frame::put(&mut out, |out| {
        out.extend_from_slice(&0_u64.to_le_bytes());
        put_call(call, out);
    });
    frame::send(&mut connection.writer, &out).await?;
    let frame = connection.reader.next().await?;
    let response = frame.get(size_of::<u64>()..).and_then(codec::decode);
    response.ok_or_else(|| frame::invalid("malformed response from peer"))
}
