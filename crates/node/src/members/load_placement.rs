//! Finds the leader that minimizes the mean request latency.
//!
//! A request takes one round trip from its server to the leader, and one from the leader to the
//! nearest majority. The leader counts each server's requests, and the voters measure their
//! round-trip times. The busiest server is not always the best leader: if it is far from the rest,
//! its clients gain little and all other clients lose a lot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::NodeId;
use crate::members::{ClusterAdmin, leadership_transfer};
use crate::raft::peer::queries::{RoundTrips, measure_round_trips, query_round_trips};

/// The minimum number of requests in a sample.
const REQUESTS_MIN: u64 = 20;

/// The minimum latency reduction that justifies a leadership transfer. Servers within one data
/// centre never differ by this much.
const GAIN_MIN: Duration = Duration::from_millis(3);

/// The latency reduction must also be at least 1/`GAIN_DIVISOR` of the current latency.
const GAIN_DIVISOR: u32 = 10;

/// The leader's latest sample of requests per server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    /// The number of requests that each server received.
    requests: BTreeMap<NodeId, u64>,
    /// The voter that would serve the sampled requests significantly faster as leader.
    pub(crate) better_leader: Option<NodeId>,
}

impl Load {
    /// Returns a server's percentage of the requests, or `None` if no requests have been counted.
    pub(crate) fn percent(&self, server: NodeId) -> Option<u32> {
        let own = self.requests.get(&server).copied().unwrap_or(0);
        let all: u64 = self.requests.values().sum();
        u32::try_from((100 * own + all / 2).checked_div(all)?).ok()
    }
}

/// Samples the requests every `interval`. Returns a voter that would be a faster leader, once it
/// has remained both faster and reachable for the transfer delay. Runs on the leader.
pub(super) async fn await_better_leader(admin: &ClusterAdmin, interval: Duration) -> NodeId {
    admin.consensus.replica.lock().commands_by_origin.clear();
    *admin.load.lock() = Load::default();
    // When each voter became a better leader, keyed by its ID and reconnect count.
    let mut better_since = BTreeMap::new();
    loop {
        sleep(interval).await;
        let Some(requests) = take_count(admin) else { continue };
        let better = find_better_leaders(admin, &requests).await.unwrap_or_default();
        *admin.load.lock() = Load { requests, better_leader: better.first().copied() };
        let better: Vec<_> =
            better.into_iter().map(|id| (id, admin.consensus.presence.reconnects(id))).collect();
        better_since.retain(|voter, _| better.contains(voter));
        let now = admin.context.now();
        let lasted: Vec<_> = better
            .iter()
            .map(|voter| now.since(*better_since.entry(*voter).or_insert(now)))
            .collect();
        if let Some((best, _)) = better.first()
            && lasted[0] >= admin.consensus.with_policy(|policy| policy.transfer_delay())
            && leadership_transfer::has_all_entries(admin, *best)
        {
            return *best;
        }
    }
}

/// Returns and resets the request counts, if enough requests have arrived since the last sample.
fn take_count(admin: &ClusterAdmin) -> Option<BTreeMap<NodeId, u64>> {
    let counted = &mut admin.consensus.replica.lock().commands_by_origin;
    (counted.values().sum::<u64>() >= REQUESTS_MIN).then(|| std::mem::take(counted))
}

async fn find_better_leaders(
    admin: &ClusterAdmin,
    requests: &BTreeMap<NodeId, u64>,
) -> Option<Vec<NodeId>> {
    let (consensus, config) = (&admin.consensus, &admin.context.config);
    let is_far = |server| consensus.round_trips.lock().get(server) >= Some(&GAIN_MIN);
    if !requests.keys().any(is_far) {
        return None;
    }
    let mut equals = admin.priorities.lock().clone();
    equals
        .retain(|&id, priority| *priority == config.leader_priority && consensus.is_reachable(id));
    if equals.is_empty() {
        return None;
    }
    let queries = equals.into_keys().map(|voter| async move {
        let address = consensus.address_of(voter)?;
        Some((voter, query_round_trips(consensus, voter, &address).await?))
    });
    let (own, others) = tokio::join!(measure_round_trips(consensus), join_all(queries));
    let voters = consensus.voters()?.into_iter().collect();
    choose(requests, &voters, (config.id, &own), others.into_iter().flatten())
}

/// Returns the voters in `others` that would be significantly faster leaders, best first. `own`
/// holds the current leader's round-trip times.
fn choose(
    requests: &BTreeMap<NodeId, u64>,
    voters: &BTreeSet<NodeId>,
    (leader, own): (NodeId, &RoundTrips),
    others: impl Iterator<Item = (NodeId, RoundTrips)>,
) -> Option<Vec<NodeId>> {
    let now = mean_time(requests, voters, own)?;
    let reaches_as_many = |(_, its): &(_, RoundTrips)| own.keys().all(|id| its.contains_key(id));
    let time = |(voter, its): (NodeId, RoundTrips)| {
        // Both servers have measured the link between them, so any difference is an error. It may
        // affect both round trips of a request.
        let error = own.get(&voter)?.saturating_sub(*its.get(&leader)?);
        Some((mean_time(requests, voters, &its)?.saturating_add(2 * error), voter))
    };
    let times: BTreeSet<_> = others.filter(reaches_as_many).filter_map(time).collect();
    let limit = now.checked_sub(GAIN_MIN.max(now / GAIN_DIVISOR))?;
    Some(times.into_iter().filter(|(then, _)| *then <= limit).map(|(_, voter)| voter).collect())
}

/// Estimates the mean request latency under a leader with these round-trip times. Returns `None` if
/// that leader cannot reach a majority, or cannot reach one of the servers that received requests.
fn mean_time(
    requests: &BTreeMap<NodeId, u64>,
    voters: &BTreeSet<NodeId>,
    round_trips: &RoundTrips,
) -> Option<Duration> {
    let mut to_voters: Vec<_> = voters.iter().filter_map(|id| round_trips.get(id)).collect();
    to_voters.sort_unstable();
    let commit = **to_voters.get(voters.len() / 2)?;
    let weighted = |(id, count)| Some(round_trips.get(id)?.as_micros() * u128::from(count));
    let sum: Option<u128> = requests.iter().map(|(id, count)| weighted((id, *count))).sum();
    let mean = sum?.checked_div(requests.values().sum::<u64>().into())?;
    commit.checked_add(Duration::from_micros(u64::try_from(mean).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SITES: [[u64; 3]; 3] = [[0, 12, 70], [12, 0, 80], [70, 80, 0]];
    const CUT: u64 = u64::MAX;

    fn next_leader(sites: [[u64; 3]; 3], leader: NodeId, requests: [u64; 3]) -> Option<NodeId> {
        let of_site = |row: [u64; 3]| -> RoundTrips {
            let reached = (1..).zip(row).filter(|(_, ms)| *ms != CUT);
            reached.map(|(id, ms)| (id, Duration::from_millis(ms))).collect()
        };
        let mut others: BTreeMap<NodeId, _> = (1..).zip(sites.map(of_site)).collect();
        let own = others.remove(&leader).unwrap();
        let requests = (1..).zip(requests).filter(|(_, count)| *count > 0).collect();
        choose(&requests, &[1, 2, 3].into(), (leader, &own), others.into_iter())?.first().copied()
    }

    #[test]
    fn leadership_moves_to_the_site_with_most_requests() {
        assert_eq!(next_leader(SITES, 3, [90, 5, 5]), Some(1));
        assert_eq!(next_leader(SITES, 1, [10, 90, 0]), Some(2));
        assert_eq!(next_leader(SITES, 1, [0, 0, 100]), Some(3));
    }

    #[test]
    fn leader_is_unchanged_without_a_significant_latency_gain() {
        assert_eq!(next_leader(SITES, 1, [45, 55, 0]), None);
        assert_eq!(next_leader(SITES, 1, [40, 0, 60]), None, "54 ms would become 98");
        assert_eq!(next_leader([[0, 1, 1], [1, 0, 1], [1, 1, 0]], 1, [0, 100, 0]), None);
    }

    #[test]
    fn voter_that_measures_every_link_as_shorter_is_not_faster() {
        assert_eq!(next_leader([[0, 4, 20], [1, 0, 17], [20, 20, 0]], 1, [30, 30, 30]), None);
    }

    #[test]
    fn partially_connected_voter_is_not_chosen_as_leader() {
        assert_eq!(next_leader([[0, 12, 70], [12, 0, CUT], [70, CUT, 0]], 1, [0, 100, 0]), None);
    }
}
