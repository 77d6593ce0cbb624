//! Compaction of the etcd key history.
//!
//! A compaction records the oldest readable revision and removes the first batch of unreachable
//! versions. Later commands remove the rest in batches.

use std::sync::Arc;

use super::{KeyError, KeyPlace, KeyVersion, Keys, at, key_order, size};

/// The maximum number of key versions that one command examines. A batch of this size takes a few
/// milliseconds.
const SWEEP_BATCH_MAX: usize = 2_000;

impl Keys {
    /// Discards the history before `revision`.
    ///
    /// # Errors
    ///
    /// Returns [`KeyError::Compacted`] if the revision is already compacted, and
    /// [`KeyError::Future`] if it does not exist yet.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), KeyError> {
        if revision <= self.compacted {
            return Err(KeyError::Compacted);
        }
        if revision > self.revision {
            return Err(KeyError::Future);
        }
        // Revisit the previous compaction revision, whose tombstones had to remain visible until
        // now.
        let last = KeyPlace::first_of(self.compacted.max(0));
        self.unswept = self.unswept.min(last);
        self.compacted = revision;
        self.sweep();
        Ok(())
    }

    /// Returns whether any compacted key versions have not been removed yet.
    #[must_use]
    pub fn is_to_sweep(&self) -> bool {
        self.unswept().is_some()
    }

    fn unswept(&self) -> Option<&Arc<KeyVersion>> {
        let next = self.changes(self.unswept).next();
        next.filter(|version| version.place.revision <= self.compacted)
    }

    /// Removes one batch of versions that are no longer readable.
    pub(super) fn sweep(&mut self) {
        for _ in 0..SWEEP_BATCH_MAX {
            let Some(version) = self.unswept().cloned() else { return };
            let position = version.place;
            self.unswept = position.next();
            if let Some(previous) = version.previous {
                self.forget(previous);
            }
            if version.is_deleted() && position.revision < self.compacted {
                self.forget(position);
                let newest = self.deleted.get(key_order(&version.key));
                if newest.is_some_and(|(_, newest)| newest.place == position) {
                    self.deleted.remove(key_order(&version.key));
                }
            }
        }
    }

    fn forget(&mut self, position: KeyPlace) {
        if let Some((_, version)) = self.history.remove(at(position)) {
            self.bytes -= size(&version);
            self.charges.remove(&position);
        }
    }
}
