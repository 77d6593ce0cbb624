//! The table of all run-once records, with its indexes and its size.
//!
//! Records are stored in encoded form, because a store can have millions of them.

use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::capacity::{Priority, Reservation, forgotten_size_bytes, record_size_bytes};
use super::stored::{self, Stored, Summary};
use super::{OnceRecord, Origin, RestoreGap};
use crate::access::{Charges, OverQuota, Payer};
use crate::collections::{Appender, PackedMap, SPARE, Shards};
use crate::machine::Locks;
use crate::{
    FeatureLevel, Limit, LockName, Number, ONCE_BYTES_MAX, ONCE_LIMIT_BYTES_MAX,
    ONCE_LIMIT_BYTES_MIN, Refusal, SessionId, Stamp, Token,
};

/// The records of all run-once keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct OnceTable {
    /// Each value is a [`Stored`] record.
    records: PackedMap<Summary>,
    /// An index of the keys that operators monitor. A key is included if it has an unfinished run
    /// or if its job is periodic. The value is whether it has an unfinished run.
    pub(super) monitored: Shards<LockName, bool, 256>,
    /// The fencing tokens of the attempts that hold their lock and have reported no outcome.
    running: Shards<LockName, Token, 64>,
    /// For each key, the latest unresolved attempt that lost its lock without an outcome.
    pub(crate) origins: Shards<LockName, Origin, 256>,
    /// The keys whose records an operator has deleted since the last restore. Their jobs are
    /// assumed not to have run between the backup and the restore.
    pub(super) forgotten: Shards<LockName, (), 256>,
    /// The estimated size in bytes of the records and of the keys in `forgotten`.
    bytes: u64,
    /// The limit that an operator has set, if any.
    pub(crate) limit: Option<u64>,
    /// Whether the rules of [`FeatureLevel::ONCE_CAPACITY`] apply.
    has_headroom: bool,
    /// The records that count towards byte quotas.
    pub(crate) charges: Charges<LockName>,
    pub(crate) head: OnceHead,
    /// The restore gap after an operator has closed it. An old cluster that returns reopens it.
    pub(crate) trusted_gap: Option<RestoreGap>,
}

/// The state shared by all run-once keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OnceHead {
    /// The clock that controls record retention. Its value is the total elapsed time that the
    /// cluster's leaders have measured, in milliseconds.
    pub(super) time_ms: u64,
    /// The last key that was checked for expiry. The next batch continues from there.
    pub(super) swept: Option<LockName>,
    /// The period between a backup and its restore. A restore sets this field, because the backup
    /// has no record of any job that ran in that period.
    pub(super) doubt: Option<RestoreGap>,
}

impl OnceTable {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.limit.unwrap_or(ONCE_BYTES_MAX as u64)
    }

    pub(crate) fn get(&self, name: &str) -> Option<OnceRecord> {
        self.stored(name).map(Stored::decode)
    }

    fn stored(&self, name: &str) -> Option<Stored<'_>> {
        self.records.get(name).map(Stored)
    }

    fn size_of(&self, name: &str) -> u64 {
        self.stored(name).map_or(0, |stored| stored.summary().bytes)
    }

    /// Iterates over the records in the order of a snapshot.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, Stored<'_>)> {
        self.records.iter().map(|(name, bytes)| (name, Stored(bytes)))
    }

    /// Iterates over the records in name order.
    pub(super) fn iter_from<'a>(
        &'a self,
        start: Bound<&str>,
    ) -> impl Iterator<Item = (&'a str, Stored<'a>)> + use<'a> {
        self.records.iter_from(start).map(|(name, bytes)| (name, Stored(bytes)))
    }

    /// Iterates over the keys whose records the retention rules may change now, from the position
    /// of the sweep. The order is that of a snapshot.
    pub(super) fn due_keys(&self) -> impl Iterator<Item = &str> {
        self.records.due_keys(self.head.swept.as_deref(), self.head.time_ms)
    }

    /// Iterates over the shards, each with its keys that have spare output.
    pub(super) fn spare_keys(
        &self,
        rotation: u64,
    ) -> impl Iterator<Item = impl Iterator<Item = &str>> {
        self.records.spare_keys(rotation)
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.len() == 0 && self.head == OnceHead::default()
    }

    /// Returns whether the key's latest attempt still holds its lock and has not failed.
    pub(super) fn is_running(&self, name: &str) -> bool {
        self.running.get(name).is_some()
    }

    fn reservation(&self, is_running: bool) -> Reservation {
        match (self.has_headroom, is_running) {
            (false, _) => Reservation::EachOpenRun,
            (true, true) => Reservation::Running,
            (true, false) => Reservation::None,
        }
    }

    fn summary(&self, name: &str, record: &OnceRecord) -> Summary {
        let bytes = record_size_bytes(name, record, self.reservation(self.is_running(name)));
        let spare = || record.has_spare_output().then_some(SPARE);
        Summary { bytes, next_change_ms: record.next_change_ms().or_else(spare) }
    }

    /// Replaces the record of a key. An empty record deletes the key.
    pub(crate) fn put(&mut self, name: &LockName, record: &OnceRecord) {
        if self.running.get(name).is_some_and(|token| record.pending_token() != Some(*token)) {
            self.running.remove(name);
        }
        if self.origins.get(name).is_some_and(|origin| !record.is_unresolved(origin.token)) {
            self.origins.remove(name);
        }
        let monitored = record.is_monitored().then_some(!record.open.is_empty());
        if self.monitored.get(name).copied() != monitored {
            match monitored {
                Some(is_open) => _ = self.monitored.insert(name.clone(), is_open),
                None => _ = self.monitored.remove(name),
            }
        }
        let encoded = if record.current().is_some() {
            let (summary, mut encoded) = (self.summary(name, record), Vec::with_capacity(256));
            self.bytes += summary.bytes;
            self.charges.resize(name, summary.bytes);
            stored::encode(&summary, record, &mut encoded);
            Some(encoded)
        } else {
            self.charges.remove(name);
            None
        };
        let replaced = |old: &[u8]| self.bytes -= Stored(old).summary().bytes;
        self.records.replace(name, encoded.as_deref(), replaced);
    }

    /// Stores a record that the holder of `token` has changed, if there is space for it and for the
    /// result of the holder's attempt.
    pub(super) fn put_begun(
        &mut self,
        (name, token): (&LockName, Token),
        record: &OnceRecord,
        priority: Priority,
        payer: Option<&Payer>,
    ) -> Result<(), Refusal> {
        let is_running = record.pending_token() == Some(token);
        let bytes = record_size_bytes(name, record, self.reservation(is_running));
        self.admit_record(name, bytes, priority, payer)?;
        if is_running {
            self.running.insert(name.clone(), token);
        }
        self.put(name, record);
        self.charges.set(name, bytes, payer);
        Ok(())
    }

    /// Stores a record that an operator has changed, if there is space for it. The record of an
    /// operator without a quota keeps its charge.
    pub(super) fn put_resolved(
        &mut self,
        name: &LockName,
        record: &OnceRecord,
        payer: Option<&Payer>,
    ) -> Result<(), Refusal> {
        let bytes = record_size_bytes(name, record, self.reservation(false));
        self.admit_record(name, bytes, Priority::of(record), payer)?;
        self.put(name, record);
        if payer.is_some() {
            self.charges.set(name, bytes, payer);
        }
        Ok(())
    }

    /// Checks that the store and the quotas of `payer` have space for a record of `bytes`.
    fn admit_record(
        &self,
        name: &LockName,
        bytes: u64,
        priority: Priority,
        payer: Option<&Payer>,
    ) -> Result<(), Refusal> {
        self.admit(self.size_of(name), bytes, priority)?;
        let headroom = |max| self.headroom(max, priority);
        let admitted = self.charges.admit_with_headroom(name, bytes, payer, headroom);
        admitted.map_err(|OverQuota { max }| Refusal::LimitReached { limit: Limit::ByteQuota, max })
    }

    /// Checks that an item of the store may change its size from `before` to `after` bytes.
    pub(super) fn admit(&self, before: u64, after: u64, priority: Priority) -> Result<(), Refusal> {
        let max = self.bytes_max();
        let fits = self.bytes - before + after <= max + self.headroom(max, priority);
        if fits || (self.has_headroom && after <= before) {
            return Ok(());
        }
        Err(Refusal::LimitReached { limit: Limit::OnceBytes, max })
    }

    fn headroom(&self, limit: u64, priority: Priority) -> u64 {
        if self.has_headroom { priority.headroom(limit) } else { 0 }
    }

    /// Frees the reservation of the attempt that ran under a hold that has ended, if there is one.
    /// `request` is the session and the sequence number of the hold's acquire request.
    pub(crate) fn end_hold(
        &mut self,
        name: &str,
        token: Token,
        request: Option<(SessionId, Number)>,
    ) {
        if self.running.get(name) == Some(&token) {
            let name = LockName::from(name);
            self.running.remove(&name);
            self.recount(&name);
            if let Some((session, acquire)) = request.filter(|_| self.has_headroom) {
                self.origins.insert(name, Origin { token, session, acquire });
            }
        }
    }

    /// Applies the rules of a new feature level. At lower levels, at most 32,768 keys can have an
    /// unfinished run.
    pub(crate) fn set_level(&mut self, level: FeatureLevel) {
        let has_headroom = level >= FeatureLevel::ONCE_CAPACITY;
        if std::mem::replace(&mut self.has_headroom, has_headroom) != has_headroom {
            self.unfinished().iter().for_each(|name| self.recount(name));
        }
    }

    /// Finds the running attempts after a snapshot has been read.
    pub(crate) fn find_running(&mut self, locks: &Locks) {
        for name in self.unfinished() {
            if let Some(token) = self.get(&name).and_then(|it| running_token(&name, &it, locks)) {
                self.running.insert(name.clone(), token);
                self.recount(&name);
            }
        }
    }

    fn unfinished(&self) -> Vec<LockName> {
        let open = self.monitored.iter().filter(|(_, is_open)| **is_open);
        open.map(|(name, _)| name.clone()).collect()
    }

    fn recount(&mut self, name: &LockName) {
        self.put(name, &self.get(name).unwrap_or_default());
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
        self.bytes -= self.iter_forgotten().map(|name| forgotten_size_bytes(name)).sum::<u64>();
        self.forgotten = Shards::default();
    }

    /// Returns the records as they should be after a restore. `since` is the last timestamp in the
    /// backup, and `now` is the time of the restore.
    pub(crate) fn restored(&self, since: Stamp, now: Stamp) -> Self {
        let mut restored = self.clone();
        self.running.iter().for_each(|(name, token)| restored.end_hold(name, *token, None));
        let since = self.head.doubt.map_or(since, |doubt| doubt.since.min(since));
        restored.open_gap(RestoreGap { since, until: now });
        restored
    }

    /// Returns the end of the latest restore gap, whether it is open or closed.
    pub(crate) fn gap_end(&self) -> Option<Stamp> {
        self.head.doubt.or(self.trusted_gap).map(|gap| gap.until.max(gap.since))
    }

    /// Reopens the restore gap, and extends it to `now`. Its start is unknown if an operator closed
    /// it below [`FeatureLevel::SUCCESSION`].
    pub(crate) fn extend_gap(&mut self, now: Stamp) {
        let unknown = RestoreGap { since: Stamp(0), until: now };
        let gap = self.head.doubt.or(self.trusted_gap).unwrap_or(unknown);
        self.open_gap(RestoreGap { until: gap.until.max(now), ..gap });
    }

    /// Discards every declaration that a job did not run, because none of them covers `gap`.
    fn open_gap(&mut self, gap: RestoreGap) {
        self.clear_forgotten();
        for (name, _) in self.monitored.clone().iter() {
            if let Some(mut record) = self.get(name)
                && record.restore(gap.until)
            {
                self.put(name, &record);
            }
        }
        (self.head.doubt, self.trusted_gap) = (Some(gap), None);
    }

    /// Checks the invariants of the run-once records.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub(crate) fn check(&self, locks: &Locks, level: FeatureLevel) -> Result<(), String> {
        let (mut bytes, mut monitored, mut running) = (0, 0, 0);
        for (name, stored) in self.records.iter() {
            let (record, summary) = (Stored(stored).decode(), Stored(stored).summary());
            let token = running_token(name, &record, locks);
            let is_open = record.is_monitored().then_some(!record.open.is_empty());
            let is_valid = record.current().is_some()
                && (self.has_headroom || record.tracking.is_none())
                && (level >= FeatureLevel::LASTING_RECORDS || record.repairs.is_none())
                && (level >= FeatureLevel::STEADY_JOBS || record.pauses.is_empty())
                && record.pauses.is_valid()
                && record.is_in_order()
                && self.monitored.get(name).copied() == is_open
                && self.running.get(name).copied() == token
                && summary == self.summary(name, &record);
            if !is_valid {
                return Err(format!("the run-once record of {name:?} is inconsistent"));
            }
            bytes += summary.bytes;
            monitored += usize::from(is_open.is_some());
            running += usize::from(token.is_some());
        }
        bytes += self.iter_forgotten().map(|name| forgotten_size_bytes(name)).sum::<u64>();
        if self.head.doubt.is_none() && self.forgotten.len() > 0 {
            return Err(
                "run-once keys are exempt from a restore gap that does not exist".to_owned()
            );
        }
        if !self.charges.is_consistent(|name, bytes| self.size_of(name) == bytes) {
            return Err("a charge for a run-once record is wrong".to_owned());
        }
        if (bytes, monitored, running) != (self.bytes, self.monitored.len(), self.running.len()) {
            return Err("the size or index of the run-once records is wrong".to_owned());
        }
        let is_origin = |(name, origin): (&LockName, &Origin)| {
            self.has_headroom && self.get(name).is_some_and(|it| it.is_unresolved(origin.token))
        };
        if !self.origins.iter().all(is_origin) {
            return Err("an origin belongs to no unresolved run-once attempt".to_owned());
        }
        let is_limit = |max| (ONCE_LIMIT_BYTES_MIN..=ONCE_LIMIT_BYTES_MAX).contains(&max);
        if self.has_headroom != (level >= FeatureLevel::ONCE_CAPACITY)
            || self.limit.is_some_and(|max| !self.has_headroom || !is_limit(max))
        {
            return Err("the limit of the run-once store is invalid".to_owned());
        }
        Ok(())
    }
}

/// Adds the records of a snapshot to a table, which must not be used until [`OnceLoader::flush`]
/// has been called.
#[derive(Default)]
pub(crate) struct OnceLoader {
    appender: Appender,
    encoded: Vec<u8>,
}

impl OnceLoader {
    /// Like [`OnceTable::put`], but much faster for completed one-time jobs in snapshot order.
    pub(crate) fn put(&mut self, table: &mut OnceTable, name: &str, record: &OnceRecord) {
        if record.has_runs() && !record.is_monitored() {
            let summary = table.summary(name, record);
            self.encoded.clear();
            stored::encode(&summary, record, &mut self.encoded);
            if self.appender.push(&mut table.records, name, &self.encoded) {
                table.bytes += summary.bytes;
                return;
            }
        }
        self.flush(table);
        table.put(&name.into(), record);
    }

    pub(crate) fn flush(&mut self, table: &mut OnceTable) {
        self.appender.flush(&mut table.records);
    }
}

/// Returns the fencing token of the key's latest attempt, if that attempt is running.
fn running_token(name: &str, record: &OnceRecord, locks: &Locks) -> Option<Token> {
    record
        .pending_token()
        .filter(|token| locks.get(name).is_some_and(|it| it.hold(*token).is_some()))
}
