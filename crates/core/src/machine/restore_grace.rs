//! The restore grace period. No locks are granted while a client of the old cluster may still hold
//! a lock that is missing from the backup.
//!
//! The leader measures the period on its own clock and records the progress in the log, so that the
//! next leader can continue it. The period restarts if the old cluster is still running, because
//! both clusters would otherwise grant the same locks.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{ClusterId, Stamp, StateMachine};

/// The progress of the restore grace period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// The elapsed time in milliseconds.
    pub passed_ms: u64,
    /// The remaining time in milliseconds. `None` means that the leader uses its maximum session
    /// TTL.
    pub left_ms: Option<u64>,
    /// The longest session TTL in the backup, in milliseconds.
    pub lease_ms_max: u32,
    /// The time at which the period ends, on the leader's wall clock. It is used only for display,
    /// and is `None` until a leader has recorded progress.
    pub until: Option<Stamp>,
    /// Whether the period was restarted because the old cluster is running. Locks granted before
    /// the restart remain held.
    pub is_renewed: bool,
}

impl Silence {
    /// Returns whether the period is paused because the old cluster is still granting locks.
    #[must_use]
    pub fn is_rivalled(&self) -> bool {
        self.is_renewed && self.until.is_none()
    }
}

/// A previous cluster. The current cluster was restored from a backup of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldCluster {
    /// The ID of the old cluster.
    pub cluster: ClusterId,
    /// The IDs and peer addresses of the old cluster's voters.
    pub voters: Vec<(u64, String)>,
    /// The longest TTL of the old cluster's clients in milliseconds, if known.
    pub lease_ms: Option<u64>,
}

/// The maximum number of old clusters that are remembered after repeated restores. Beyond this
/// limit, the oldest clusters are forgotten.
const OLD_CLUSTERS_MAX: usize = 8;

impl StateMachine {
    /// Returns the state of the restore grace period, or `None` if none is in effect.
    /// [`Command::EndSilence`](crate::Command::EndSilence) ends the period.
    #[must_use]
    pub fn silence(&self) -> Option<&Silence> {
        self.restore_grace.as_ref()
    }

    /// Returns whether the restore grace period is in effect.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.restore_grace.is_some()
    }

    /// Returns whether a client of the old cluster may still hold a lock. The client's TTL is
    /// assumed to be at most `lease_ms` or the longest TTL in the backup, whichever is greater.
    #[must_use]
    pub fn is_silent_for(&self, lease_ms: u64) -> bool {
        let lasts = |grace: &Silence| grace.passed_ms < lease_ms.max(grace.lease_ms_max.into());
        self.restore_grace.as_ref().is_some_and(lasts)
    }

    /// Returns the longest session TTL in milliseconds, or 0 if there are no sessions. During the
    /// restore grace period, the backup's sessions are included. Leases that only expire run-once
    /// records are excluded. Takes time linear in the number of sessions.
    #[must_use]
    pub fn lease_ms_max(&self) -> u32 {
        let before = self.restore_grace.map_or(0, |grace| grace.lease_ms_max);
        let before = before.max(self.consul.protection_ms_max());
        let sessions = self.sessions.iter().filter(|(id, _)| !self.keys.is_retention_lease(**id));
        sessions.map(|(_, session)| session.ttl_ms).max().unwrap_or(0).max(before)
    }

    /// Returns the clusters that this cluster was restored from, oldest first.
    #[must_use]
    pub fn old_clusters(&self) -> &Arc<[OldCluster]> {
        &self.old_clusters
    }

    /// Records the cluster from whose backup this state was restored.
    pub fn add_old_cluster(&mut self, old: OldCluster) {
        let known = self.old_clusters.iter().cloned().chain([old]);
        let surplus = (self.old_clusters.len() + 1).saturating_sub(OLD_CLUSTERS_MAX);
        self.old_clusters = known.skip(surplus).collect();
    }

    /// Records the progress of the restore grace period. The elapsed time never decreases.
    pub(crate) fn record_grace_progress(&mut self, passed_ms: u64, left_ms: u64, at: Stamp) {
        if let Some(grace) = &mut self.restore_grace {
            grace.passed_ms = grace.passed_ms.max(passed_ms);
            grace.left_ms = Some(left_ms);
            grace.until = Some(Stamp(at.0.saturating_add(left_ms)));
        }
    }

    /// Restarts the restore grace period because the old cluster is still running.
    pub(crate) fn renew_restore_grace(&mut self, left_ms: Option<u64>) {
        let lease_ms_max = self.restore_grace.map_or(0, |grace| grace.lease_ms_max);
        let begun = Silence { left_ms, lease_ms_max, is_renewed: true, ..Silence::default() };
        self.restore_grace = Some(begun);
    }
}
