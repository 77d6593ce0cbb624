//! Tests whether a server could commit entries, before leadership is transferred to it.
//!
//! Heartbeats are small and need no disk, so they do not show this. The proof is a padded message
//! that a fit server writes and syncs.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use tokio::time::timeout;

use super::health::Health;
use super::message::{Call, CallResponse};
use super::queries::{call_once, send_call};
use super::spares::Kind;
use crate::NodeId;
use crate::leadership::Defect;
use crate::raft::consensus::Consensus;
use crate::storage::SLOW_SYNC;

/// Larger than a jumbo frame, but within TCP's initial congestion window.
const PADDING_BYTES: usize = 10_000;

/// What the receiver does with padding. The value is the byte of which the padding consists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Padding {
    Discard = 0,
    Store = 1,
    /// Store it even if space is low, as a follower stores entries.
    StoreInReserve = 2,
    /// Store it on a majority, as a leader stores entries.
    Replicate = 3,
}

/// Returns the first of `voters` that could commit entries without this node.
pub(crate) async fn find_successor(consensus: &Consensus, voters: Vec<NodeId>) -> Option<NodeId> {
    let mut proofs = FuturesOrdered::new();
    for voter in voters {
        proofs.push_back(async move { can_take_over(consensus, voter).await.then_some(voter) });
    }
    loop {
        if let Some(voter) = proofs.next().await? {
            return Some(voter);
        }
    }
}

async fn can_take_over(consensus: &Consensus, voter: NodeId) -> bool {
    let Some(address) = consensus.address_of(voter) else { return false };
    let query = async {
        // A TLS handshake needs large packets, which this node may be unable to send.
        let Some(mut spare) = consensus.spares.take(consensus, voter, Kind::Call) else {
            return call_once(consensus, voter, &address, &Call::CanTakeOver).await;
        };
        let response = send_call(&mut spare, &Call::CanTakeOver).await?;
        consensus.spares.put(consensus, voter, Kind::Call, spare);
        Ok(response)
    };
    let response = timeout(2 * time_limit(consensus), query).await;
    matches!(response, Ok(Ok(CallResponse::Fit(true))))
}

/// Returns whether `voter` is fit, and can store a large message on a majority of the voters.
pub(crate) async fn is_fit(consensus: &Consensus, voter: NodeId) -> bool {
    accepts(consensus, voter, Padding::Replicate).await
}

/// Returns `false` if full-sized packets from this node to a majority of the voters are lost. Only
/// a timeout shows that, because a stopped server refuses the connection immediately.
pub(crate) async fn reaches_quorum(consensus: &Consensus) -> bool {
    let begun = consensus.context.now();
    quorum_accepts(consensus, Padding::Discard, None).await
        || consensus.context.now().since(begun) < time_limit(consensus) / 2
}

/// Handles [`Call::Padding`].
pub(super) async fn receive_padding(consensus: &Consensus, padding: &[u8]) -> bool {
    let kinds = [Padding::Store, Padding::StoreInReserve, Padding::Replicate];
    let kind = kinds.into_iter().find(|kind| padding.first() == Some(&(*kind as u8)));
    match kind.unwrap_or(Padding::Discard) {
        Padding::Discard => consensus.fitness().may_lead(),
        Padding::Store => consensus.fitness().may_lead() && can_store(consensus).await,
        Padding::StoreInReserve => can_store(consensus).await,
        Padding::Replicate => can_commit(consensus, Padding::StoreInReserve, None).await,
    }
}

/// Handles [`Call::CanTakeOver`] from `leader`.
pub(super) async fn can_replace(consensus: &Consensus, leader: NodeId) -> bool {
    can_commit(consensus, Padding::Store, Some(leader)).await
}

async fn can_commit(consensus: &Consensus, padding: Padding, leader: Option<NodeId>) -> bool {
    let others = quorum_accepts(consensus, padding, leader);
    consensus.fitness().may_lead() && tokio::join!(can_store(consensus), others) == (true, true)
}

async fn can_store(consensus: &Consensus) -> bool {
    matches!(timeout(SLOW_SYNC, consensus.storage.test_write(PADDING_BYTES)).await, Ok(Ok(())))
}

async fn accepts(consensus: &Consensus, voter: NodeId, padding: Padding) -> bool {
    let Some(address) = consensus.address_of(voter) else { return false };
    let call = Call::Padding(vec![padding as u8; PADDING_BYTES]);
    let hops = if padding == Padding::Replicate { 2 } else { 1 };
    match timeout(hops * time_limit(consensus), call_once(consensus, voter, &address, &call)).await
    {
        Ok(Ok(CallResponse::Fit(true))) => true,
        Ok(Ok(_)) => padding == Padding::Discard,
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Returns whether this node and the voters that accept its padding are a majority. A
/// `leader` that hands over counts only if it lacks nothing but space.
async fn quorum_accepts(consensus: &Consensus, padding: Padding, leader: Option<NodeId>) -> bool {
    let voters = consensus.voters().unwrap_or_default();
    let mut probes = FuturesUnordered::new();
    for voter in consensus.other_voters() {
        if Some(voter) != leader {
            probes.push(accepts(consensus, voter, padding));
        } else if consensus.peer_health.get(voter) == Health::Reported(Some(Defect::LowSpace)) {
            probes.push(accepts(consensus, voter, Padding::StoreInReserve));
        }
    }
    let mut count = 1;
    while 2 * count <= voters.len() {
        let Some(is_accepted) = probes.next().await else { return false };
        count += usize::from(is_accepted);
    }
    true
}

/// Allows for the TCP, TLS and peer handshakes and for one call.
fn time_limit(consensus: &Consensus) -> Duration {
    Duration::from_secs(1) + 4 * consensus.round_trip_median()
}
