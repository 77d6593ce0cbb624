//! Retention of run-once records. A record expires based on how much time has passed since its run
//! completed, as measured by the cluster's leaders.

use std::ops::Bound;

use super::OnceTable;
use crate::{FeatureLevel, LockName, StateMachine};

/// The maximum number of records that one command examines without an index.
const SWEPT_MAX: usize = 10_000;

/// The maximum number of records that one command changes from [`FeatureLevel::ONCE_CAPACITY`],
/// which takes about 10 ms.
const CHANGED_MAX: usize = 2_000;

impl StateMachine {
    /// Returns whether any run-once records exist. If so, the leader must advance the retention
    /// clock.
    #[must_use]
    pub fn has_once_records(&self) -> bool {
        self.once.len() > 0
    }

    /// Returns whether the latest check for expired records stopped before the last record.
    #[must_use]
    pub fn is_sweeping_once_records(&self) -> bool {
        self.once.head.swept.is_some() && self.has_once_records()
    }

    /// Advances the retention clock by `passed_ms`, and checks one batch of records for expiry. The
    /// next call continues with the following batch.
    pub(crate) fn pass_time(&mut self, passed_ms: u64) {
        let once = &mut self.once;
        let time_ms = once.head.time_ms.saturating_add(passed_ms);
        once.head.time_ms = time_ms;
        let (due, swept) = if self.feature_level >= FeatureLevel::ONCE_CAPACITY {
            indexed_batch(once)
        } else {
            scanned_batch(once)
        };
        once.head.swept = swept;
        let rules = self.job_rules();
        for name in due {
            let mut record = self.once.get(&name).unwrap_or_default().kept(time_ms, rules);
            if record.has_spare_output() && self.is_short_of_space(&name) {
                record.drop_spare_output();
            }
            self.once.put(&name, &record);
        }
        if self.once.head.swept.is_none() {
            self.drop_spare_outputs();
        }
    }

    /// Returns whether the store, or a quota that the key is charged to, is over half full.
    fn is_short_of_space(&self, name: &str) -> bool {
        is_over_half(self.once.bytes(), self.once.bytes_max())
            || self.quotas_of_once(name).any(|it| is_over_half(it.bytes, it.bytes_max))
    }

    /// Drops one batch of the outputs that became spare while there was enough space.
    ///
    /// A quota may stay over half full although other identities own all spare outputs. The search
    /// is therefore bounded, and each revision starts it in another shard.
    fn drop_spare_outputs(&mut self) {
        let is_any_short = is_over_half(self.once.bytes(), self.once.bytes_max())
            || self.once_quotas().any(|it| is_over_half(it.bytes, it.bytes_max));
        if !is_any_short {
            return;
        }
        let mut examined = 0;
        let mut found = Vec::new();
        for shard in self.once.spare_keys(self.revision.0) {
            let keys = shard.inspect(|_| examined += 1).filter(|name| self.is_short_of_space(name));
            found.extend(keys.take(CHANGED_MAX - found.len()).map(LockName::from));
            if examined >= SWEPT_MAX || found.len() == CHANGED_MAX {
                break;
            }
        }
        for name in found {
            if self.is_short_of_space(&name) {
                let mut record = self.once.get(&name).unwrap_or_default();
                record.drop_spare_output();
                self.once.put(&name, &record);
            }
        }
    }
}

const fn is_over_half(bytes: u64, bytes_max: u64) -> bool {
    bytes > bytes_max / 2
}

/// The keys that are due, and the position of the sweep unless it is complete.
type Batch = (Vec<LockName>, Option<LockName>);

fn indexed_batch(once: &OnceTable) -> Batch {
    let due: Vec<_> = once.due_keys().take(CHANGED_MAX).map(LockName::from).collect();
    let swept = due.get(CHANGED_MAX - 1).cloned();
    (due, swept)
}

/// Examines every record in name order, because all servers must select the same batch as 0.2.0.
fn scanned_batch(once: &OnceTable) -> Batch {
    let start = once.head.swept.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let (mut due, mut swept) = (Vec::new(), None);
    for (count, (name, stored)) in (1..=SWEPT_MAX).zip(once.iter_from(start)) {
        due.extend(stored.is_due(once.head.time_ms).then(|| LockName::from(name)));
        swept = (count == SWEPT_MAX).then(|| name.into());
    }
    (due, swept)
}
