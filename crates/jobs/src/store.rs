//! What the rules need to know about the store that applies them.

use serde::{Deserialize, Serialize};

use crate::Stamp;

/// The behaviours that are enabled. Each variant includes the earlier ones.
///
/// All replicas must apply a log entry alike, so a cluster's feature level selects the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rules {
    /// One-time keys and intervals.
    Intervals,
    /// Calendar schedules, extra runs and the history.
    Schedules,
    /// Registered schedules, catch-up runs and start delays.
    Tracking,
    /// Marked runs. A schedule change keeps the record's retention.
    Repairs,
    /// Only a one-time key with an explicit retention expires. Failed and missed times stay in a
    /// backlog, and a failed run has a duration. A one-time call cannot replay a recurring job.
    Lasting,
    /// An early run of an interval counts for its due time. An interval cannot replace a schedule.
    /// Any time can be marked in one step, and a marked failure cannot be caught up. A recurring
    /// job can be paused. A new schedule replaces only a missed time that is near to its own.
    Steady,
}

impl Rules {
    /// The rules of an external backend, and of an upgraded cluster.
    pub const LATEST: Self = Self::Steady;
}

/// The store's rules, and its knowledge beyond the key's record.
#[derive(Clone, Copy, Debug)]
pub struct Store {
    /// The behaviours that are enabled.
    pub rules: Rules,
    /// The time to compare the caller's clock with. An external backend has none.
    pub leader_time: Option<Stamp>,
    /// The period in which the key may have run without a record. An external backend does not
    /// know of its restores.
    pub gap: Option<RestoreGap>,
}

/// The period between a backup and its restore, during which jobs may have run without a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreGap {
    /// The last timestamp in the backup.
    pub since: Stamp,
    /// The time of the restore, or the last time at which the old cluster may have been running.
    pub until: Stamp,
}
