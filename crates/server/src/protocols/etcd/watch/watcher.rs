//! An etcd watcher: its event filter and its position in the key history.

use std::sync::Arc;

use lockkeeper_core::{KeyPlace, KeyRange, KeyVersion, Keys};
use lockkeeper_wire::etcd::{self as wire, event::EventType, watch_create_request::FilterType};

use super::wakeups::{Inbox, Parked, Wakeups};
use crate::net::call_memory::Charge;
use crate::protocols::etcd::convert;

/// Target number of events per batch. A batch that reaches this number ends after the current
/// revision.
const EVENTS_MAX: usize = 1_000;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The batch size limit in bytes for clients that accept fragmented responses.
const FRAGMENTED_BYTES_MAX: usize = 8 << 20;

/// Maximum number of changes scanned per batch. Scanning this many takes 1–2 ms.
const SCANNED_MAX: usize = 10_000;

pub(crate) struct Watcher {
    create: wire::WatchCreateRequest,
    /// The first revision that has not been sent to the client.
    pub(crate) next: i64,
    /// Whether the watcher has sent events since the last progress check.
    pub(crate) has_sent_events: bool,
    /// Set while the watcher waits for a change to its keys. `next` does not advance meanwhile.
    parked: Option<Parked>,
    /// Counts the watcher toward the client memory limit.
    _charge: Charge,
}

impl Watcher {
    /// Creates a watcher that starts at revision `next`.
    pub(crate) const fn new(create: wire::WatchCreateRequest, next: i64, charge: Charge) -> Self {
        Self { create, next, has_sent_events: false, parked: None, _charge: charge }
    }

    pub(crate) fn range(&self) -> KeyRange<'_> {
        convert::range(&self.create.key, &self.create.range_end)
    }

    /// Parks the watcher. When one of its keys changes, `id` is delivered to `inbox`.
    pub(crate) fn park(&mut self, wakeups: &Wakeups, inbox: &Arc<Inbox>, id: i64) {
        let range = (self.create.key.clone(), self.create.range_end.clone());
        self.parked = Some(wakeups.park(range, self.next, inbox, id));
    }

    /// Whether the watcher has sent all its events up to `revision`. This is false if the watcher
    /// starts at a future revision.
    pub(crate) fn is_up_to(&self, revision: i64) -> bool {
        let next = self.parked.as_ref().map_or(self.next, Parked::next);
        next > revision && self.create.start_revision <= revision + 1
    }

    /// Unparks the watcher, skipping revisions that did not change its keys.
    pub(crate) fn resume(&mut self) {
        if let Some(parked) = self.parked.take() {
            self.next = parked.next();
        }
    }

    pub(crate) const fn wants_progress(&self) -> bool {
        self.create.progress_notify
    }

    pub(crate) const fn wants_fragments(&self) -> bool {
        self.create.fragment
    }

    /// Returns the next batch of events without splitting a revision, and advances `next` past the
    /// last revision scanned.
    pub(crate) fn take(&mut self, keys: &Keys, up_to: i64) -> Vec<wire::Event> {
        let range = convert::range(&self.create.key, &self.create.range_end);
        let (mut events, mut bytes, mut scanned) = (Vec::new(), 0, 0);
        let mut last = self.next - 1;
        let bytes_max = match self.wants_fragments() {
            true => FRAGMENTED_BYTES_MAX,
            false => BATCH_BYTES_MAX,
        };
        let is_full = |events: usize, bytes: usize, scanned: usize| {
            events >= EVENTS_MAX || bytes >= bytes_max || scanned >= SCANNED_MAX
        };
        let changes = keys.changes(KeyPlace::first_of(self.next));
        for change in changes.take_while(|change| change.place.revision <= up_to) {
            if change.place.revision > last && is_full(events.len(), bytes, scanned) {
                self.next = change.place.revision;
                return events;
            }
            last = change.place.revision;
            scanned += 1;
            if self.wants(range, change) {
                bytes += change.key.len() + change.value.len();
                let event = self.event(keys, change);
                bytes += event.prev_kv.as_ref().map_or(0, |previous| previous.value.len());
                events.push(event);
            }
        }
        // Do not rewind a watcher that starts at a future revision.
        self.next = self.next.max(keys.revision().min(up_to) + 1);
        events
    }

    fn wants(&self, range: KeyRange<'_>, change: &KeyVersion) -> bool {
        let unwanted = if change.is_deleted() { FilterType::Nodelete } else { FilterType::Noput };
        range.contains(&change.key) && !self.create.filters().any(|filter| filter == unwanted)
    }

    fn event(&self, keys: &Keys, change: &KeyVersion) -> wire::Event {
        let kind = if change.is_deleted() { EventType::Delete } else { EventType::Put };
        // A newly created key has no previous value, even if the same transaction deleted it first.
        let has_previous = self.create.prev_kv && change.created != change.place.revision;
        let previous = keys.before(change).filter(|_| has_previous);
        wire::Event {
            r#type: kind.into(),
            kv: Some(convert::key_value(change)),
            prev_kv: previous.map(|previous| convert::key_value(previous)),
        }
    }
}
