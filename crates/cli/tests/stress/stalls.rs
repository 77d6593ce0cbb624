//! Reports the longest stall of any server's Raft thread during a phase.
//!
//! A stall includes the time in which the thread waited for a core, so it never fails a test.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use lockkeeper_test_support::cluster::Cluster;

const TARGET: Duration = Duration::from_millis(50);

/// The stall metrics of all servers at one time.
#[derive(Default)]
pub(crate) struct Stalls {
    /// The number of stalls up to each duration.
    counts: BTreeMap<Duration, u64>,
    /// The longest stall of the last minute.
    longest: Duration,
}

impl Stalls {
    pub(crate) fn read(cluster: &Cluster) -> Result<Self> {
        let duration = |text: &str| {
            anyhow::Ok(Duration::try_from_secs_f64(text.parse()?).unwrap_or(Duration::MAX))
        };
        let mut stalls = Self::default();
        for id in 1..=3 {
            let text = cluster.get(id, "/metrics").context("a server serves no metrics")?;
            let values = |prefix| text.lines().filter_map(move |it| it.strip_prefix(prefix));
            let longest = values("lockkeeper_longest_stall_seconds ").next();
            stalls.longest = stalls.longest.max(duration(longest.context("no stall metric")?)?);
            for bucket in values("lockkeeper_stall_seconds_bucket{le=\"") {
                let (bound, count) = bucket.split_once("\"} ").context("invalid bucket")?;
                *stalls.counts.entry(duration(bound)?).or_default() += count.parse::<u64>()?;
            }
        }
        Ok(stalls)
    }

    /// Returns an upper bound for the stalls since `earlier`.
    pub(crate) fn longest_since(&self, earlier: &Self) -> Duration {
        let added = |bound: &Duration| self.counts[bound] - earlier.counts[bound];
        let bound = self.counts.keys().find(|bound| added(bound) == added(&Duration::MAX));
        bound.map_or(self.longest, |bound| self.longest.min(*bound))
    }
}

pub(crate) fn describe(stall: Duration) -> String {
    let remark = (stall > TARGET).then(|| format!(" (above the target of {TARGET:?})"));
    format!("stalls up to {stall:.0?}{}", remark.unwrap_or_default())
}
