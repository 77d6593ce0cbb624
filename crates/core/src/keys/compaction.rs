//! Forgets old versions.
//!
//! A compaction notes from which revision on the keys can be read, and is done. The versions that
//! no read can reach any more are removed by further commands, some thousand by each.

use std::sync::Arc;

use super::{KeyError, KeyPlace, KeyVersion, Keys, at, named, size};

/// Versions that one command looks at: some milliseconds.
const LOOKED_AT_MAX: usize = 2_000;

impl Keys {
    /// Forgets what was before `revision`.
    ///
    /// # Errors
    ///
    /// [`KeyError::Compacted`] if it was forgotten before, [`KeyError::Future`].
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), KeyError> {
        if revision <= self.compacted {
            return Err(KeyError::Compacted);
        }
        if revision > self.revision {
            return Err(KeyError::Future);
        }
        // Keys that were deleted at that very revision could still be seen to be.
        let last = KeyPlace::first_of(self.compacted.max(0));
        self.unswept = self.unswept.min(last);
        self.compacted = revision;
        self.sweep();
        Ok(())
    }

    /// Whether there is something to remove yet.
    #[must_use]
    pub fn is_to_sweep(&self) -> bool {
        self.unswept().is_some()
    }

    fn unswept(&self) -> Option<&Arc<KeyVersion>> {
        let next = self.changes(self.unswept).next();
        next.filter(|version| version.place.revision <= self.compacted)
    }

    /// Removes versions that no read can reach any more.
    pub(super) fn sweep(&mut self) {
        for _ in 0..LOOKED_AT_MAX {
            let Some(version) = self.unswept().cloned() else { return };
            let place = version.place;
            self.unswept = place.next();
            if let Some(previous) = version.previous {
                self.forget(previous);
            }
            if version.is_deleted() && place.revision < self.compacted {
                self.forget(place);
                let newest = self.deleted.get(named(&version.key));
                if newest.is_some_and(|(_, newest)| newest.place == place) {
                    self.deleted.remove(named(&version.key));
                }
            }
        }
    }

    fn forget(&mut self, place: KeyPlace) {
        if let Some((_, version)) = self.history.remove(at(place)) {
            self.bytes -= size(&version);
        }
    }
}
