//! Tests whether a server could replicate entries, before leadership is transferred to it.
//!
//! Heartbeats are small and need no disk, so they do not show this.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::message::{Call, CallResponse};
use super::queries::{call_once, send_call};
use super::spares::Kind;
use crate::NodeId;
use crate::raft::consensus::Consensus;

/// Larger than a jumbo frame, but within TCP's initial congestion window.
const PADDING_BYTES: usize = 10_000;

/// Returns whether `voter` could commit entries without this node. Returns `false` for an earlier
/// release, which does not support the query.
pub(crate) async fn can_take_over(consensus: &Consensus, voter: NodeId) -> bool {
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
    matches!(response, Ok(Ok(Some(CallResponse::Fit(true)))))
}

/// Returns whether `voter` receives large packets and reports no fault of its own. An earlier
/// release is assumed to have none.
pub(crate) async fn is_fit(consensus: &Consensus, voter: NodeId) -> bool {
    matches!(send_padding(consensus, voter).await, Some(None | Some(CallResponse::Fit(true))))
}

/// Handles [`Call::Padding`].
pub(super) fn has_no_fault(consensus: &Consensus) -> bool {
    !consensus.storage.is_stalled() && !consensus.loses_large_packets.load(Ordering::Relaxed)
}

/// Returns `None` if the padding did not arrive, and otherwise the response, if there was one.
async fn send_padding(consensus: &Consensus, voter: NodeId) -> Option<Option<CallResponse>> {
    let (address, call) = (consensus.address_of(voter)?, Call::Padding(vec![0; PADDING_BYTES]));
    timeout(time_limit(consensus), call_once(consensus, voter, &address, &call)).await.ok()?.ok()
}

/// Handles [`Call::CanTakeOver`] from `leader`.
pub(super) async fn can_replace(consensus: &Consensus, leader: NodeId) -> bool {
    let counts = |voter, is_fit| is_fit && voter != leader;
    quorum_accepts_padding(consensus, counts).await && !consensus.storage.is_stalled()
}

/// Returns whether full-sized packets from this node reach a majority of the voters.
pub(crate) async fn reaches_quorum(consensus: &Consensus) -> bool {
    quorum_accepts_padding(consensus, |_, _| true).await
}

/// Sends padding to the other voters. `counts` is called for each voter that received it, with
/// whether that voter reported no fault.
async fn quorum_accepts_padding(
    consensus: &Consensus,
    counts: impl Fn(NodeId, bool) -> bool,
) -> bool {
    let voters = consensus.voters().unwrap_or_default();
    let counts = &counts;
    let mut probes = FuturesUnordered::new();
    for voter in consensus.other_voters() {
        probes.push(async move {
            let Some(response) = send_padding(consensus, voter).await else { return false };
            counts(voter, matches!(response, None | Some(CallResponse::Fit(true))))
        });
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
