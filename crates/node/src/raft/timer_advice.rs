//! Warns if the election timeout is too short for the round-trip times between servers.
//!
//! Heartbeat responses and votes must arrive well within the timeout. Otherwise leaders change
//! needlessly, or none is elected, with no other indication of the cause.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::raft::consensus::Consensus;
use crate::{NodeId, Timers};

/// The interval between round-trip time checks.
const INTERVAL: Duration = Duration::from_secs(10);

/// The number of consecutive checks that must find slow round trips before a warning is logged. One
/// check is not enough, because any server may be briefly busy.
const CHECKS_MIN: u32 = 3;

/// The minimum election timeout must span at least this many round trips.
const ROUND_TRIPS_MIN: u32 = 3;

/// Checks the round trips until the node stops.
pub(crate) async fn run(consensus: Arc<Consensus>) {
    let mut long = 0;
    loop {
        sleep(INTERVAL).await;
        let farthest = {
            let round_trips = consensus.round_trips.lock();
            round_trips.iter().map(|(&peer, &time)| (time, peer)).max()
        };
        let advice =
            farthest.and_then(|farthest| advise(farthest, consensus.context.config.timers));
        long = if advice.is_some() { long + 1 } else { 0 };
        if long == CHECKS_MIN
            && let Some(Advice { peer, round_trip, shortest, longest }) = advice
        {
            let text = |time| humantime::format_duration(time).to_string().replace(' ', "");
            tracing::warn!(
                peer,
                round_trip_ms = round_trip.as_millis(),
                "the election timeout is too short for this peer's round-trip time, so elections \
                 may repeat or fail. Restart the servers one at a time with election_timeout = \
                 \"{},{}\"",
                text(shortest),
                text(longest)
            );
        }
    }
}

/// Recommended election timeouts for the round-trip time to the most distant peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Advice {
    peer: NodeId,
    round_trip: Duration,
    shortest: Duration,
    longest: Duration,
}

/// Returns recommended timeouts, or `None` if the configured timers are sufficient.
fn advise((round_trip, peer): (Duration, NodeId), timers: Timers) -> Option<Advice> {
    if ROUND_TRIPS_MIN * round_trip <= timers.election_min {
        return None;
    }
    let least = (ROUND_TRIPS_MIN + 1) * round_trip;
    let step_ms = if least < Duration::from_secs(2) { 100 } else { 1_000 };
    let shortest_ms = least.as_millis().next_multiple_of(step_ms);
    let shortest = Duration::from_millis(u64::try_from(shortest_ms).unwrap_or(u64::MAX));
    Some(Advice { peer, round_trip, shortest, longest: 2 * shortest })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_election_timeout_is_recommended_for_slow_links() {
        let advise = |ms, timers| {
            let advice = advise((Duration::from_millis(ms), 3), timers)?;
            Some((advice.shortest.as_millis(), advice.longest.as_millis()))
        };
        assert_eq!(advise(300, Timers::LAN), None);
        assert_eq!(advise(150, Timers::RELAXED), Some((600, 1_200)));
        assert_eq!(advise(80, Timers::WAN), None);
        assert_eq!(advise(2_200, Timers::WAN), Some((9_000, 18_000)));
        assert_eq!(advise(5_000, Timers::WAN), Some((20_000, 40_000)));
    }
}
