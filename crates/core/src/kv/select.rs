//! Range queries on current and historical revisions.

use std::cmp::Ordering;
use std::sync::Arc;

use super::{
    KeyError, KeyField, KeyOrder, KeyRange, KeySelect, KeyVersion, Keys, Selected, at, key_order,
};

impl Keys {
    /// Executes a range query. Takes time linear in the size of the range, because the response
    /// includes the total count.
    ///
    /// # Errors
    ///
    /// Returns [`KeyError::Compacted`] or [`KeyError::Future`] if the revision is not readable.
    pub fn select(&self, select: &KeySelect<'_>) -> Result<Selected, KeyError> {
        let revision = self.readable(select.revision)?;
        let is_filtered = select.modified != (0, 0) || select.created != (0, 0);
        let is_sorted = select.is_sorted();
        let wants_all = is_filtered || is_sorted || select.limit == 0;
        let listed_max = match (select.count_only, wants_all) {
            (true, _) => 0,
            (false, true) => usize::MAX,
            (false, false) => select.limit,
        };
        let (mut keys, mut count) = (Vec::new(), 0);
        for version in self.range(select.range, revision) {
            count += 1;
            if keys.len() < listed_max {
                keys.push(version);
            }
        }
        let mut has_more = !select.count_only && count > keys.len();
        if is_filtered {
            keys.retain(|version| select.wants(version));
        }
        if is_sorted {
            let is_descending = select.order == KeyOrder::Descending;
            let order = |one: &&Arc<KeyVersion>, other: &&Arc<KeyVersion>| {
                let order = compare(one, other, select.by);
                if is_descending { order.reverse() } else { order }
            };
            // Fast path for lock clients, which request only the first key of a long queue.
            if select.limit == 1 {
                has_more |= keys.len() > 1;
                keys = keys.into_iter().min_by(order).into_iter().collect();
            }
            keys.sort_by(order);
        }
        if select.limit > 0 && keys.len() > select.limit {
            has_more = true;
            keys.truncate(select.limit);
        }
        let keys = keys.into_iter().cloned().collect();
        let (revision, keys_only) = (self.revision, select.keys_only);
        Ok(Selected { revision, keys, keys_only, has_more, count })
    }

    /// Returns the changes to the keys in `range` at revision `first` or later, in history order.
    /// It follows each key's versions, so the cost does not depend on changes to other keys.
    /// Returns `None` if there are more than `steps_max` keys and changes in total.
    #[must_use]
    pub fn changes_in<'a>(
        &'a self,
        range: KeyRange<'a>,
        first: i64,
        steps_max: usize,
    ) -> Option<Vec<&'a Arc<KeyVersion>>> {
        let (mut changes, mut steps_left) = (Vec::new(), steps_max);
        for newest in self.newest_in(range, true) {
            steps_left = steps_left.checked_sub(1)?;
            let mut next = Some(newest).filter(|it| it.place.revision >= first);
            while let Some(version) = next {
                steps_left = steps_left.checked_sub(1)?;
                changes.push(version);
                let previous = version.previous.filter(|it| it.revision >= first);
                next = previous.and_then(|previous| Some(self.history.get(at(previous))?.1));
            }
        }
        changes.sort_unstable_by_key(|version| version.place);
        Some(changes)
    }

    /// Returns a hash of all uncompacted versions up to `revision`. Servers with the same data
    /// return the same hash.
    ///
    /// # Errors
    ///
    /// Returns [`KeyError::Compacted`] or [`KeyError::Future`] if the revision is not readable.
    pub fn hash(&self, revision: i64) -> Result<u32, KeyError> {
        let revision = self.readable(revision)?;
        let versions = self.newest_in(KeyRange { start: b"", end: KeyRange::OPEN }, true);
        let mut hash = 0;
        for newest in versions {
            let mut next = Some(newest);
            while let Some(version) = next {
                let KeyVersion { place, .. } = **version;
                let is_oldest = place.revision <= self.compacted;
                let is_forgotten = version.is_deleted() && place.revision < self.compacted;
                if place.revision <= revision && !is_forgotten {
                    hash = crc32c::crc32c_append(hash, &version.key);
                    for number in [place.revision, version.created, version.version] {
                        hash = crc32c::crc32c_append(hash, &number.to_le_bytes());
                    }
                    hash = crc32c::crc32c_append(hash, &version.value);
                }
                let previous = version.previous.filter(|_| !is_oldest);
                next = previous.and_then(|previous| Some(self.history.get(at(previous))?.1));
            }
        }
        Ok(hash)
    }

    /// Validates a requested revision and returns the revision to read. A result of `i64::MAX`
    /// stands for the latest revision.
    pub(super) fn readable(&self, requested: i64) -> Result<i64, KeyError> {
        match requested {
            0 => Ok(i64::MAX),
            requested if requested < self.compacted => Err(KeyError::Compacted),
            ..0 => Ok(i64::MAX),
            requested if requested > self.revision => Err(KeyError::Future),
            requested => Ok(requested),
        }
    }

    /// Iterates over the keys in `range` that existed at `revision`, in key order.
    pub(super) fn range<'a>(
        &'a self,
        range: KeyRange<'a>,
        revision: i64,
    ) -> impl Iterator<Item = &'a Arc<KeyVersion>> {
        let newest = self.newest_in(range, revision <= self.revision);
        newest.filter_map(move |newest| self.as_of(newest, revision))
    }

    /// Iterates over the latest versions of the keys in `range`, in key order.
    pub(super) fn newest_in<'a>(
        &'a self,
        range: KeyRange<'a>,
        with_deleted: bool,
    ) -> impl Iterator<Item = &'a Arc<KeyVersion>> {
        let mut live = self.live.iter_from(key_order(range.start)).peekable();
        let deleted = with_deleted.then(|| self.deleted.iter_from(key_order(range.start)));
        let mut deleted = deleted.into_iter().flatten().peekable();
        let merged = std::iter::from_fn(move || {
            let is_next = |(key, _): &(&Arc<[u8]>, _)| live.peek().is_none_or(|it| *key < it.0);
            deleted.next_if(is_next).or_else(|| live.next())
        });
        merged.take_while(move |(key, _)| !range.ends_before(key)).map(|(_, newest)| newest)
    }

    /// Returns the version of a key at `revision`, given its latest version `newest`.
    pub(super) fn as_of<'a>(
        &'a self,
        newest: &'a Arc<KeyVersion>,
        revision: i64,
    ) -> Option<&'a Arc<KeyVersion>> {
        let version = self.versions_until(newest, revision).last()?;
        (version.place.revision <= revision && !version.is_deleted()).then_some(version)
    }

    /// Follows the links from `newest` to the last version that was written up to `revision`.
    pub(super) fn versions_until<'a>(
        &'a self,
        newest: &'a Arc<KeyVersion>,
        revision: i64,
    ) -> impl Iterator<Item = &'a Arc<KeyVersion>> {
        std::iter::successors(Some(newest), move |version| {
            if version.place.revision <= revision {
                return None;
            }
            // A version that is newer than a readable revision is never compacted.
            let skips = version.skip.revision > revision;
            let next = if skips { version.skip.target() } else { version.previous? };
            Some(self.history.get(at(next))?.1)
        })
    }
}

fn compare(one: &KeyVersion, other: &KeyVersion, by: KeyField) -> Ordering {
    match by {
        KeyField::Key => one.key.cmp(&other.key),
        KeyField::Version => one.version.cmp(&other.version),
        KeyField::Created => one.created.cmp(&other.created),
        KeyField::Modified => one.place.revision.cmp(&other.place.revision),
        KeyField::Value => one.value.cmp(&other.value),
    }
}
