//! Derives fencing tokens from the wall clock. Each new leader raises the revision to match the
//! current time.
//!
//! A newly bootstrapped cluster does not know which fencing tokens an earlier cluster issued, but
//! the protected resources remember them. Deriving tokens from the clock makes the new tokens
//! higher than the old ones.

use std::sync::Arc;

use lockkeeper_core::{Command, Revision, Stamp};

use crate::node::Node;
use crate::raft::peer::health;

/// The revision is not raised if it is less than this many milliseconds behind the wall clock. Such
/// a small lag means that it was raised very recently.
const LAG_MIN_MS: u64 = 1_000;

/// Raises the revision to match the wall clock. Runs on the leader of `term`.
pub(crate) async fn raise(node: Arc<Node>, term: u64) {
    health::await_first_poll(&node.consensus).await;
    node.proposer.opened().await;
    while is_behind(&node) && node.tracker.expiry.term() == Some(term) {
        if node.proposer.propose_and_wait(term, &raise_command(&node)).await {
            return;
        }
    }
}

/// Returns the command that raises the revision to match the wall clock.
pub(crate) fn raise_command(node: &Node) -> Command<'static> {
    Command::RaiseRevision { to: Revision::of_clock(Stamp(node.context.wall_ms())) }
}

fn is_behind(node: &Node) -> bool {
    let now = node.context.wall_ms();
    let before = Stamp(now.saturating_sub(LAG_MIN_MS));
    node.consensus.replica.lock().state.revision() < Revision::of_clock(before)
}
