//! Repeats a split election without waiting for another election timeout.
//!
//! A vote splits if two servers campaign at once, or if a candidate dies after it has collected
//! some votes. The retry starts with a pre-vote, so it cannot depose a winner that the voters have
//! heard from.

use std::time::Duration;

use openraft::raft::VoteResponse;
use tokio::time::sleep;

use crate::raft::Types;
use crate::raft::consensus::Consensus;

/// The minimum time that the other candidate has to win.
const DELAY_MIN: Duration = Duration::from_millis(100);

/// Records the response to this node's request for a vote or pre-vote in `term`.
pub(crate) fn record_response(consensus: &Consensus, term: u64, response: &VoteResponse<Types>) {
    let candidate = &response.vote.leader_id;
    if !response.vote_granted
        && !response.vote.committed
        && candidate.term >= term
        && candidate.voted_for != consensus.context.config.id
    {
        consensus.split_term.send_modify(|latest| *latest = candidate.term.max(*latest));
    }
}

/// Campaigns once more if the vote in `term` splits. The caller cancels this when a leader is
/// elected or the term changes.
pub(crate) async fn retry(consensus: &Consensus, term: u64) {
    // The sender lives as long as the node.
    let _ = consensus.split_term.subscribe().wait_for(|split| *split >= term.max(1)).await;
    let round_trip = consensus.round_trip_max(&consensus.other_voters());
    let delay = DELAY_MIN.max(2 * round_trip + 2 * *consensus.vote_time.lock());
    let jitter = u32::try_from(consensus.context.environment.random.next_u64() % 1_024);
    sleep(delay + 2 * delay * jitter.unwrap_or_default() / 1_024).await;
    if consensus.may_campaign() {
        // openraft only fails if the node stops.
        let _ = consensus.raft().trigger().elect(true).await;
    }
}
