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

/// Maximum number of changes or keys that a watcher examines without waiting for a turn.
const SHORT_SCAN_MAX: usize = 256;

pub(crate) struct Watcher {
    create: wire::WatchCreateRequest,
    /// The first revision that has not been sent to the client.
    pub(crate) next: i64,
    /// Whether the watcher has sent events since the last progress check.
    pub(crate) has_sent_events: bool,
    /// Set while the watcher waits for a change to its keys. `next` does not advance meanwhile.
    parked: Option<Parked>,
    /// Whether the watcher has too many keys and unsent changes to look them up by key.
    is_wide: bool,
    /// Counts the watcher toward the client memory limit.
    _charge: Charge,
}

impl Watcher {
    /// Creates a watcher that starts at revision `next`.
    pub(crate) const fn new(create: wire::WatchCreateRequest, next: i64, charge: Charge) -> Self {
        Self { create, next, has_sent_events: false, parked: None, is_wide: false, _charge: charge }
    }

    pub(crate) fn range(&self) -> KeyRange<'_> {
        convert::range(&self.create.key, &self.create.range_end)
    }

    /// Parks the watcher. When one of its keys changes, `id` is delivered to `inbox`.
    pub(crate) fn park(&mut self, wakeups: &Wakeups, inbox: &Arc<Inbox>, id: i64) {
        let range = (self.create.key.clone(), self.create.range_end.clone());
        self.is_wide = false;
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
    /// last revision scanned. Returns `None` if that is a long scan and `has_turn` is false.
    pub(crate) fn take(
        &mut self,
        keys: &Keys,
        up_to: i64,
        has_turn: bool,
    ) -> Option<Vec<wire::Event>> {
        let history = || keys.changes(KeyPlace::first_of(self.next));
        let (events, next) = if history().nth(SHORT_SCAN_MAX).is_none() {
            self.batch(keys, history(), up_to)
        } else if !self.is_wide
            && let steps_max = if has_turn { SCANNED_MAX } else { SHORT_SCAN_MAX }
            && let Some(changes) = keys.changes_in(self.range(), self.next, steps_max)
        {
            self.batch(keys, changes.into_iter(), up_to)
        } else if has_turn {
            self.is_wide = true;
            self.batch(keys, keys.changes(KeyPlace::first_of(self.next)), up_to)
        } else {
            return None;
        };
        self.next = next;
        Some(events)
    }

    /// Returns a batch of events from `changes`, and the revision at which the next batch starts.
    fn batch<'a>(
        &self,
        keys: &Keys,
        changes: impl Iterator<Item = &'a Arc<KeyVersion>>,
        up_to: i64,
    ) -> (Vec<wire::Event>, i64) {
        let range = self.range();
        let (mut events, mut bytes, mut scanned) = (Vec::new(), 0, 0);
        let mut last = self.next - 1;
        let bytes_max = match self.wants_fragments() {
            true => FRAGMENTED_BYTES_MAX,
            false => BATCH_BYTES_MAX,
        };
        let is_full = |events: usize, bytes: usize, scanned: usize| {
            events >= EVENTS_MAX || bytes >= bytes_max || scanned >= SCANNED_MAX
        };
        for change in changes.take_while(|change| change.place.revision <= up_to) {
            if change.place.revision > last && is_full(events.len(), bytes, scanned) {
                return (events, change.place.revision);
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
        (events, self.next.max(keys.revision().min(up_to) + 1))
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

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Command, KeyOp, KeyPut, KeyTxn, SessionId, Stamp, StateMachine};

    use super::*;
    use crate::net::call_memory::{ConnectionMemory, Urgency};

    /// Writes the keys `a/0` to `a/11999` in 12 revisions, starting at revision 2.
    fn filled() -> StateMachine {
        let mut state = StateMachine::default();
        let keys: Vec<_> = (0..12_000).map(|number| format!("a/{number}")).collect();
        for keys in keys.chunks(1_000) {
            let (value, lease) = (Some(&b""[..]), Some(SessionId(0)));
            let put = |key| KeyOp::Put(KeyPut { key, value, lease, wants_previous: false });
            let then = keys.iter().map(|key| put(key.as_bytes())).collect();
            let txn = Command::Keys(KeyTxn { then, ..KeyTxn::default() });
            state.apply(Stamp(1), &txn, &mut Vec::new());
        }
        state
    }

    fn watcher(key: &'static str, range_end: &'static str) -> Watcher {
        let memory = ConnectionMemory::new(&Arc::default()).open(0, Urgency::Normal).unwrap();
        let (key, range_end) = (key.into(), range_end.into());
        let create = wire::WatchCreateRequest { key, range_end, ..Default::default() };
        Watcher::new(create, 2, memory.charge())
    }

    #[test]
    fn narrow_watcher_skips_a_long_history_without_a_turn() {
        let state = filled();
        let mut watcher = watcher("a/11999", "");
        assert_eq!((watcher.take(state.keys(), 12, false).unwrap().len(), watcher.next), (0, 13));
        assert_eq!((watcher.take(state.keys(), 13, false).unwrap().len(), watcher.next), (1, 14));
    }

    #[test]
    fn wide_watcher_needs_a_turn_for_each_batch_and_receives_every_event_in_order() {
        let state = filled();
        for (start, end, count) in [("a/", "a0", 12_000), ("a/1", "a/2", 3_111)] {
            let (mut watcher, mut revisions) = (watcher(start, end), Vec::new());
            assert_eq!((watcher.take(state.keys(), i64::MAX, false), watcher.next), (None, 2));
            while watcher.next <= state.keys().revision() {
                let events = watcher.take(state.keys(), i64::MAX, true).unwrap();
                assert!(events.len() < 2 * EVENTS_MAX);
                revisions.extend(events.into_iter().map(|it| it.kv.unwrap().mod_revision));
            }
            assert!(revisions.is_sorted() && revisions.len() == count, "{}", revisions.len());
        }
    }
}
