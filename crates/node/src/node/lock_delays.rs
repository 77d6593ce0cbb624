//! Ends the lock-delays of the Consul API.
//!
//! The leader measures each delay on its monotonic clock, from the moment at which it sees the
//! delay. A new leader starts again, so a delay can be longer than requested, but never shorter.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{Command, ConsulCommand};
use tokio::time::sleep;

use crate::Monotonic;
use crate::commands::RETRY;
use crate::node::Node;

/// The maximum number of delays that one log entry ends.
const DELAYS_PER_ENTRY_MAX: usize = 32;

/// Proposes the end of each lock-delay while this node is the leader.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut term, mut seen) = (None, 0);
    let mut deadlines = BinaryHeap::<Reverse<(Monotonic, u64)>>::new();
    loop {
        let current = node.tracker.expiry.term();
        if std::mem::replace(&mut term, current) != current {
            (seen, deadlines) = (0, BinaryHeap::new());
        }
        let Some(term) = term else {
            node.lock_delays.notified().await;
            continue;
        };
        let new: Vec<_> = node.consensus.replica.lock().state.consul().delays_after(seen).collect();
        let now = node.context.now();
        for (index, ms) in new {
            seen = index;
            deadlines.push(Reverse((now.plus(Duration::from_millis(ms.into())), index)));
        }
        let mut due = Vec::new();
        while due.len() < DELAYS_PER_ENTRY_MAX
            && let Some(&Reverse((_, index))) = deadlines.peek().filter(|next| next.0.0 <= now)
        {
            deadlines.pop();
            due.push(index);
        }
        if due.is_empty() {
            let next = async {
                match deadlines.peek() {
                    Some(Reverse((at, _))) => sleep(at.since(now)).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = node.lock_delays.notified() => {}
                () = next => {}
            }
            continue;
        }
        let end = Command::Consul(ConsulCommand::EndDelays(due.clone()));
        if !node.proposer.propose_and_wait(term, &end).await {
            deadlines.extend(due.into_iter().map(|index| Reverse((now.plus(RETRY), index))));
        }
    }
}
