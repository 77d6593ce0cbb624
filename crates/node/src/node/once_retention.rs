//! Advances the replicated clock that determines when the records of run-once jobs expire.
//!
//! Each leader counts only the time of its own term. Time that is not counted, such as downtime or
//! the end of a term, only makes records expire later.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::Command;
use tokio::time::sleep;

use crate::node::Node;

/// The interval before a term's first tick. It doubles with each tick, so that records expire even
/// if no term lasts for [`TICK_MAX`].
const TICK_MIN: Duration = Duration::from_secs(2);

/// The interval between ticks under a stable leader.
const TICK_MAX: Duration = Duration::from_secs(60);

/// The pause between the log entries of one sweep, in which client requests are served.
const SWEEP_PAUSE: Duration = Duration::from_millis(25);

/// Periodically writes the elapsed time to the Raft log, for as long as this node is the leader of
/// `term`. Each entry handles a limited number of records, so a tick continues with further
/// entries until the sweep is complete.
pub(crate) async fn run(node: Arc<Node>, term: u64) {
    let mut counted_until = node.context.now();
    let mut tick = TICK_MIN;
    loop {
        if node.consensus.replica.lock().state.is_sweeping_once_records() {
            sleep(SWEEP_PAUSE).await;
        } else {
            sleep(tick).await;
            tick = (tick * 2).min(TICK_MAX);
        }
        if node.tracker.expiry.term() != Some(term) {
            return;
        }
        // Every entry has the current time, because it starts the retention of new records.
        let now = node.context.now();
        let passed = now.since(std::mem::replace(&mut counted_until, now));
        if node.consensus.replica.lock().state.has_once_records() {
            let passed_ms = u64::try_from(passed.as_millis()).unwrap_or(0);
            // Never propose the same time again: a failed proposal may still be committed.
            node.proposer.propose_and_wait(term, &Command::PassTime { passed_ms }).await;
        }
    }
}
