//! The cluster's wall clock: the median of the voters' clocks, so that a minority cannot move it.
//!
//! A sample of another voter's clock advances with this server's monotonic clock. It stays valid
//! while the voter is down, and then still decides between two clocks that disagree.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Clock, Monotonic, NodeId};

/// A server uses its own clock while that is this close to the median, because samples are inexact.
const TOLERANCE_MS: u64 = 1_000;

/// A [`Clock`] whose wall time is agreed with the other voters.
pub(crate) struct ClusterClock {
    local: Arc<dyn Clock>,
    samples: Mutex<Samples>,
}

#[derive(Default)]
struct Samples {
    /// For each other voter, its wall time minus this server's monotonic time, in milliseconds.
    offsets: BTreeMap<NodeId, i64>,
    /// The same offsets in ascending order.
    sorted: Vec<i64>,
    /// The latest timestamp in the log.
    logged_ms: u64,
}

impl Samples {
    fn sort(&mut self) {
        self.sorted = self.offsets.values().copied().collect();
        self.sorted.sort_unstable();
    }

    /// Returns the clock at position `at` if `own_ms` were inserted into the sorted clocks.
    fn nth_ms(&self, at: usize, own_ms: u64, now: Monotonic) -> u64 {
        let other = |at: usize| Some(ms(now).saturating_add_signed(*self.sorted.get(at)?));
        let below = at.checked_sub(1).and_then(other).unwrap_or(0);
        own_ms.max(below).min(other(at).unwrap_or(u64::MAX))
    }

    fn majority_limit_ms(&self, voters: usize, own_ms: u64, now: Monotonic) -> Option<u64> {
        (voters / 2 <= self.sorted.len()).then(|| self.nth_ms(voters / 2, own_ms, now))
    }

    fn agreed_ms(&self, own_ms: u64, now: Monotonic) -> u64 {
        let nth = |at| self.nth_ms(at, own_ms, now);
        let (early, late) = (nth(self.sorted.len() / 2), nth(self.sorted.len().div_ceil(2)));
        // Only a majority can set time back, so a tie goes to the earlier clock unless the log
        // contradicts only that one.
        let is_refuted = |time: u64| time.saturating_add(TOLERANCE_MS) < self.logged_ms;
        let median = if is_refuted(early) && !is_refuted(late) { late } else { early };
        if own_ms.abs_diff(median) <= TOLERANCE_MS { own_ms } else { median }
    }
}

const fn ms(time: Monotonic) -> u64 {
    time.0 / 1_000_000
}

const fn difference(one: u64, other: u64) -> i64 {
    one.wrapping_sub(other).cast_signed()
}

impl ClusterClock {
    pub(crate) fn new(local: Arc<dyn Clock>) -> Self {
        Self { local, samples: Mutex::default() }
    }

    /// Records that the clock of `voter` showed `wall_ms` at the time `at`.
    pub(crate) fn record(&self, voter: NodeId, wall_ms: u64, at: Monotonic, logged_ms: u64) {
        let mut samples = self.samples.lock();
        samples.offsets.insert(voter, difference(wall_ms, ms(at)));
        samples.logged_ms = logged_ms;
        samples.sort();
    }

    /// Forgets the clocks of all servers other than `voters`.
    pub(crate) fn retain(&self, voters: &[NodeId]) {
        let mut samples = self.samples.lock();
        samples.offsets.retain(|voter, _| voters.contains(voter));
        samples.sort();
    }

    /// Returns a time that the clocks of a majority of `voters` servers have not passed, or `None`
    /// if too few clocks are known.
    pub(crate) fn majority_limit_ms(&self, voters: usize) -> Option<u64> {
        self.samples.lock().majority_limit_ms(voters, self.local.wall_ms(), self.monotonic())
    }

    /// Returns how far this server's clock is ahead of the cluster's.
    pub(crate) fn own_skew_ms(&self) -> i64 {
        let (own_ms, now) = (self.local.wall_ms(), self.monotonic());
        difference(own_ms, self.samples.lock().agreed_ms(own_ms, now))
    }

    /// Returns how far the clock of `voter` is ahead of the cluster's, if it is known.
    pub(crate) fn skew_ms(&self, voter: NodeId) -> Option<i64> {
        let offset = *self.samples.lock().offsets.get(&voter)?;
        Some(difference(ms(self.monotonic()).saturating_add_signed(offset), self.wall_ms()))
    }
}

impl Clock for ClusterClock {
    fn monotonic(&self) -> Monotonic {
        self.local.monotonic()
    }

    fn wall_ms(&self) -> u64 {
        self.samples.lock().agreed_ms(self.local.wall_ms(), self.monotonic())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    /// The first clock is the server's own.
    fn agreed(clocks: &[u64], logged_ms: u64) -> u64 {
        let now = Monotonic(7_000_000_000);
        let offsets = (2..).zip(clocks[1..].iter().map(|it| difference(*it, ms(now)))).collect();
        let mut samples = Samples { offsets, logged_ms, ..Samples::default() };
        samples.sort();
        samples.agreed_ms(clocks[0], now)
    }

    #[test]
    fn no_minority_of_wrong_clocks_moves_the_time() {
        let times = [NOW, 0, NOW - 45_000, NOW + 45_000, NOW + 30 * DAY];
        for size in 1..=5 {
            for choice in 0..5_usize.pow(size) {
                let clocks: Vec<_> =
                    (0..size).map(|n| times[choice / 5_usize.pow(n) % 5]).collect();
                if 2 * clocks.iter().filter(|it| **it == NOW).count() > clocks.len() {
                    assert_eq!(times.map(|logged| agreed(&clocks, logged)), [NOW; 5], "{clocks:?}");
                }
            }
        }
    }

    #[test]
    fn slow_minority_does_not_lower_the_majority_limit() {
        let limit = |voters, own_ms, others: &[u64]| {
            let sorted = others.iter().map(|it| it.cast_signed()).collect();
            Samples { sorted, ..Samples::default() }.majority_limit_ms(voters, own_ms, Monotonic(0))
        };
        assert_eq!([limit(3, 0, &[]), limit(5, 0, &[0]), limit(2, 0, &[])], [None; 3]);
        assert_eq!([limit(3, 0, &[NOW]), limit(5, NOW, &[0, 0])], [Some(NOW); 2]);
        assert_eq!([limit(1, NOW, &[]), limit(3, NOW + DAY, &[NOW, NOW])], [Some(NOW); 2]);
    }

    #[test]
    fn log_decides_between_two_clocks() {
        for wrong in [0, NOW - DAY, NOW + DAY] {
            assert_eq!(agreed(&[NOW, wrong], NOW - 5_000), NOW);
            assert_eq!(agreed(&[wrong, NOW], NOW - 5_000), NOW);
        }
    }

    #[test]
    fn own_clock_is_used_within_the_tolerance() {
        assert_eq!(agreed(&[NOW + 900, NOW, NOW], 0), NOW + 900);
    }
}
