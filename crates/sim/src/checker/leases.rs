//! Checks that etcd leases and Consul sessions expire neither early nor much too late.

use crate::checker::Violation;
use crate::checker::violations::{At, Violations};
use crate::key_history::{KeyHistory, KeyObservation, LeaseLife};
use crate::{History, Nanos, Observation};

const MILLI: Nanos = 1_000_000;

/// How late a lease may expire while the leader is stable.
const LATE_MAX: Nanos = 250 * MILLI;

/// How late a lease may expire if the servers are slow or a renewal was not acknowledged. The
/// cluster is also given this much time to settle after faults and elections.
const DEGRADED_LATE_MAX: Nanos = 5_000 * MILLI;

/// The time to commit an entry after the packet that delayed it has been retransmitted.
const COMMIT_MAX: Nanos = 20 * MILLI;

/// Checks the time at which each lease ended against the times at which it was renewed.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    [&history.keys, &history.consul].into_iter().flat_map(|it| check_store(history, it)).collect()
}

/// Returns the earliest time at which a lease may end, according to what its client observed.
pub(super) fn guaranteed_until(keys: &KeyHistory, id: i64) -> Nanos {
    let ttl = keys.leases.get(&id).map_or(0, |life| life.ttl);
    keys.observed.iter().fold(0, |until, entry| match entry.observed {
        // Allow for clock drift of up to 0.5%.
        KeyObservation::Renewed(lease) if lease == id => entry.requested_at + ttl - ttl / 100,
        KeyObservation::Revoking(lease) if lease == id => until.min(entry.at),
        _ => until,
    })
}

/// Moves a deadline past a retransmission that is in progress at that time. The network loses
/// packets even after it has healed, and without a spare voter, one loss stops all commits.
fn after_retransmission(keys: &KeyHistory, due: Nanos) -> Nanos {
    let begun = keys.retransmissions.iter().filter(|period| period.start <= due);
    begun.map(|period| period.end + COMMIT_MAX).fold(due, Nanos::max)
}

fn check_store(history: &History, keys: &KeyHistory) -> Vec<Violation> {
    let mut violations = Violations::of("leases");
    let time_of =
        |observed| history.observed.iter().find(|it| it.observed == observed).map(|it| it.at);
    let (healed_at, finished_at) = (time_of(Observation::Healed), time_of(Observation::Finished));
    for (&id, &LeaseLife { ttl, granted, ended }) in &keys.leases {
        let guaranteed_until = guaranteed_until(keys, id);
        let (mut renewed, mut unacknowledged) = (granted, 0_u32);
        for entry in &keys.observed {
            match entry.observed {
                KeyObservation::Renewing(lease) if lease == id => {
                    (renewed, unacknowledged) = (entry.at, unacknowledged + 1)
                }
                KeyObservation::Renewed(lease) if lease == id => {
                    (renewed, unacknowledged) = (entry.at, unacknowledged.saturating_sub(1));
                }
                _ => {}
            }
        }
        if let Some(ended) = ended.filter(|ended| *ended < guaranteed_until) {
            violations.add(|| {
                format!(
                    "lease {id:x} ended at {}, but was guaranteed until {}",
                    At(ended),
                    At(guaranteed_until)
                )
            });
        }
        let Some((healed_at, lived)) = healed_at.zip(ended.or(finished_at)) else { continue };
        // Each new leader restarts the full TTL.
        let elections = history.leaders.iter().map(|it| it.at).filter(|at| *at <= lived);
        let settled = elections.fold(healed_at, Nanos::max) + DEGRADED_LATE_MAX;
        let is_steady = unacknowledged == 0 && !history.keys.has_slow_servers;
        let due = renewed.max(settled) + ttl + if is_steady { LATE_MAX } else { DEGRADED_LATE_MAX };
        let due = after_retransmission(&history.keys, due);
        if lived > due {
            violations.add(|| {
                format!(
                    "lease {id:x} was still alive at {}, but should have expired by {}",
                    At(lived),
                    At(due)
                )
            });
        }
    }
    violations.into_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_history::KeyEntry;

    #[test]
    fn only_a_retransmission_at_the_deadline_moves_it() {
        for (lost_ms, due_ms) in [(700, 1_000), (790, 1_010), (900, 1_120), (1_001, 1_000)] {
            let mut keys = KeyHistory::default();
            keys.retransmissions.push(lost_ms * MILLI..(lost_ms + 200) * MILLI);
            assert_eq!(after_retransmission(&keys, 1_000 * MILLI), due_ms * MILLI);
        }
    }

    #[test]
    fn detects_early_and_late_lease_expiry() {
        let ends =
            [(Some(10_900), false), (Some(11_200), true), (Some(11_300), false), (None, false)];
        for (ended_ms, is_valid) in ends {
            let mut history = History::default();
            history.record(0, Observation::Healed);
            history.record(20_000 * MILLI, Observation::Finished);
            let (at, ended) = (10_000 * MILLI, ended_ms.map(|ms| ms * MILLI));
            history.keys.leases.insert(7, LeaseLife { ttl: 1_000 * MILLI, granted: at, ended });
            history.keys.observed.push(KeyEntry {
                requested_at: at,
                at,
                observed: KeyObservation::Renewed(7),
            });
            assert_eq!(check(&history).is_empty(), is_valid, "{ended_ms:?}");
        }
    }
}
