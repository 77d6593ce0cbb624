//! The table of all run-once records, with its index and its size.

use serde::{Deserialize, Serialize};

use super::{OnceRecord, RECORD_BYTES};
use crate::access::{Charges, OverQuota, Payer};
use crate::collections::Shards;
use crate::{Limit, LockName, ONCE_BYTES_MAX, Refusal, Stamp};

/// The records of all run-once keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct OnceTable {
    pub(super) records: Shards<LockName, OnceRecord, 1_024>,
    /// An index of the keys that operators monitor. A key is included if it has an unfinished run
    /// or if its job is periodic.
    pub(super) monitored: Shards<LockName, (), 256>,
    /// The keys whose records an operator has deleted since the last restore. Their jobs are
    /// assumed not to have run between the backup and the restore.
    pub(super) forgotten: Shards<LockName, (), 256>,
    /// The estimated size in bytes of the records and of the keys in `forgotten`. It includes space
    /// that is reserved for the results of unfinished runs.
    pub(super) bytes: usize,
    /// The records that count towards byte quotas.
    pub(crate) charges: Charges<LockName>,
    pub(crate) head: OnceHead,
}

/// The state shared by all run-once keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OnceHead {
    /// The clock that controls record retention. Its value is the total elapsed time that the
    /// cluster's leaders have measured, in milliseconds.
    pub(super) time_ms: u64,
    /// The last key that was checked for expiry. The next batch starts after this key.
    pub(super) swept: Option<LockName>,
    /// The period between a backup and its restore. A restore sets this field, because the backup
    /// has no record of any job that ran in that period.
    pub(super) doubt: Option<RestoreGap>,
}

/// The period between a backup and its restore, during which jobs may have run without a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreGap {
    /// The last timestamp in the backup.
    pub(super) since: Stamp,
    /// The time of the restore.
    pub(super) until: Stamp,
}

impl OnceTable {
    pub(crate) fn get(&self, name: &str) -> Option<&OnceRecord> {
        self.records.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LockName, &OnceRecord)> {
        self.records.iter()
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.records.len() == 0 && self.head == OnceHead::default()
    }

    /// Replaces the record of a key. An empty record deletes the key.
    pub(crate) fn put(&mut self, name: &LockName, record: OnceRecord) {
        self.bytes -= self.records.get(name).map_or(0, |record| record.size_bytes(name));
        let is_kept = record.newest().is_some();
        if is_kept && record.is_monitored() {
            self.monitored.insert(name.clone(), ());
        } else {
            self.monitored.remove(name);
        }
        if is_kept {
            self.bytes += record.size_bytes(name);
            self.charges.resize(name, record.size_bytes(name) as u64);
            self.records.insert(name.clone(), record);
        } else {
            self.charges.remove(name);
            self.records.remove(name);
        }
    }

    /// Stores a record in which an attempt has begun, if there is space for it and its result.
    pub(super) fn put_begun(
        &mut self,
        name: &LockName,
        record: OnceRecord,
        payer: Option<&Payer>,
    ) -> Result<(), Refusal> {
        let before = self.get(name).map_or(0, |record| record.size_bytes(name));
        let bytes = record.size_bytes(name);
        if self.bytes - before + bytes > ONCE_BYTES_MAX {
            return Err(Refusal::limit(Limit::OnceBytes));
        }
        let admitted = self.charges.admit(name, bytes as u64, payer);
        admitted
            .map_err(|OverQuota { max }| Refusal::LimitReached { limit: Limit::ByteQuota, max })?;
        self.put(name, record);
        self.charges.set(name, bytes as u64, payer);
        Ok(())
    }

    /// Iterates over the keys whose records an operator has deleted since the last restore.
    pub(crate) fn iter_forgotten(&self) -> impl Iterator<Item = &LockName> {
        self.forgotten.iter().map(|(name, ())| name)
    }

    /// Records that a key's job is assumed not to have run between the backup and the restore.
    pub(crate) fn add_forgotten(&mut self, name: &LockName) {
        if self.forgotten.get(name).is_none() {
            self.bytes += forgotten_size_bytes(name);
            self.forgotten.insert(name.clone(), ());
        }
    }

    /// Clears the set of forgotten keys. This is called when an operator declares that no job ran
    /// between the backup and the restore, or when there is another restore.
    pub(super) fn clear_forgotten(&mut self) {
        self.bytes -= self.iter_forgotten().map(|name| forgotten_size_bytes(name)).sum::<usize>();
        self.forgotten = Shards::default();
    }

    /// Returns the records as they should be after a restore. `since` is the last timestamp in the
    /// backup, and `now` is the time of the restore.
    pub(crate) fn restored(&self, since: Stamp, now: Stamp) -> Self {
        let mut restored = self.clone();
        restored.clear_forgotten();
        let since = self.head.doubt.map_or(since, |doubt| doubt.since.min(since));
        restored.head.doubt = Some(RestoreGap { since, until: now });
        restored
    }

    /// Checks the invariants of the run-once records.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (mut bytes, mut monitored) = (0, 0);
        for (name, record) in self.records.iter() {
            let is_valid = record.newest().is_some()
                && record.is_in_order()
                && record.open.iter().all(|open| {
                    let attempts = &open.attempts;
                    !attempts.is_empty() && attempts.is_sorted_by(|one, next| one < next)
                });
            if !is_valid || self.monitored.get(name).is_some() != record.is_monitored() {
                return Err(format!("the run-once record of {name:?} is inconsistent"));
            }
            bytes += record.size_bytes(name);
            monitored += usize::from(record.is_monitored());
        }
        bytes += self.iter_forgotten().map(|name| forgotten_size_bytes(name)).sum::<usize>();
        if self.head.doubt.is_none() && self.forgotten.len() > 0 {
            return Err(
                "run-once keys are exempt from a restore gap that does not exist".to_owned()
            );
        }
        let has_size = |name: &LockName, bytes| {
            self.get(name).is_some_and(|record| record.size_bytes(name) as u64 == bytes)
        };
        if !self.charges.is_consistent(has_size) {
            return Err("a charge for a run-once record is wrong".to_owned());
        }
        if (bytes, monitored) != (self.bytes, self.monitored.len()) {
            return Err("the size or index of the run-once records is wrong".to_owned());
        }
        Ok(())
    }
}

/// Returns the estimated number of bytes needed to store `name` in the set of forgotten keys.
pub(super) fn forgotten_size_bytes(name: &str) -> usize {
    name.len() + RECORD_BYTES
}
