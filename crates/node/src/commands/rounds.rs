//! Overlaps the requests to a distant leader, so that callers do not wait for the previous one.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The most rounds in flight. The leader stops reading a follower's heartbeats while that follower
/// has too many requests.
pub const ROUNDS_MAX: usize = 4;

/// Within a data centre, a round ends in less time, and the callers that arrive meanwhile share
/// the next one.
const OVERLAP_AFTER: Duration = Duration::from_millis(1);

/// Starts a round after each notification. It must serve the callers that wait at its start.
pub(crate) async fn run<F: Future<Output = ()>>(requested: &Notify, round: impl Fn() -> F) {
    let mut running = FuturesUnordered::new();
    let mut is_requested = false;
    loop {
        let may_start = is_requested && running.len() < ROUNDS_MAX;
        let is_due = match may_start && running.is_empty() {
            true => true,
            false => tokio::select! {
                biased;
                Some(()) = running.next() => false,
                () = requested.notified(), if !is_requested => {
                    is_requested = true;
                    false
                }
                () = async { sleep(OVERLAP_AFTER).await }, if may_start => true,
            },
        };

        if is_due {
            is_requested = false;
            running.push(round());
        }
    }
}
