//! Wakes only the watchers and lock waiters whose keys have changed.
//!
//! Both are called readers here. A reader that has caught up with the key history is parked in an
//! index under its key range. One task follows the history and looks up the prefixes of each
//! changed key in the index. The index stores no events. A woken reader gets its events from the
//! history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lockkeeper_core::{KeyPlace, KeyRange, Keys};
use lockkeeper_node::NodeHandle;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The number of readers that one lookup compares with changed keys. After that, a change wakes all
/// readers of its prefixes, so the cost is never the product of changes and readers.
const COMPARISONS_MAX: usize = if cfg!(test) { 100 } else { 500_000 };

/// The parked readers of one server.
#[derive(Clone, Default)]
pub(crate) struct Wakeups(Arc<Mutex<Index>>);

#[derive(Default)]
struct Index {
    /// The latest revision whose changes have been matched against the readers.
    seen: i64,
    /// The parked readers. Each is indexed by the common prefix of its key range: first by the
    /// length of the prefix, then by the prefix itself, and then by a unique ID.
    readers: BTreeMap<usize, BTreeMap<Bytes, BTreeMap<u64, Reader>>>,
    newest_number: u64,
}

struct Reader {
    start: Bytes,
    end: Bytes,
    /// The first revision that may contain a change for this reader.
    next: i64,
    /// The inbox to notify, or `None` once the reader has been woken.
    inbox: Option<Arc<Inbox>>,
    tag: i64,
}

/// Collects the tags that identify which of a task's readers have been woken.
#[derive(Default)]
pub(crate) struct Inbox {
    tags: Mutex<Vec<i64>>,
    filled: Notify,
}

impl Inbox {
    /// Waits until readers have been woken, and returns their tags. This method is cancel-safe.
    pub(crate) async fn woken(&self) -> Vec<i64> {
        self.filled.notified().await;
        std::mem::take(&mut *self.tags.lock())
    }
}

/// A reader's entry in the index. Dropping it removes the entry.
pub(crate) struct Parked {
    wakeups: Wakeups,
    prefix: Bytes,
    number: u64,
}

impl Wakeups {
    /// Follows a node's key changes and wakes the matching readers.
    pub(crate) async fn follow(&self, node: &NodeHandle) {
        let mut key_state = node.key_news();
        key_state.mark_changed();
        while key_state.changed().await.is_ok() {
            node.query(|state, _| self.look_up(state.keys()));
        }
    }

    /// Parks a reader until a key in `range` changes at revision `next` or later. The reader may
    /// also be woken spuriously.
    pub(crate) fn park(
        &self,
        range: (Bytes, Bytes),
        next: i64,
        inbox: &Arc<Inbox>,
        tag: i64,
    ) -> Parked {
        let (start, end) = range;
        let prefix = start.slice(..shared_len(&start, &end));
        let mut reader = Reader { start, end, next, inbox: Some(Arc::clone(inbox)), tag };
        let index = &mut *self.0.lock();
        if next <= index.seen {
            reader.wake(next);
        }
        index.newest_number += 1;
        let number = index.newest_number;
        let of_length = index.readers.entry(prefix.len()).or_default();
        of_length.entry(prefix.clone()).or_default().insert(number, reader);
        Parked { wakeups: self.clone(), prefix, number }
    }

    /// Waits until a key of `range` may have changed after `revision`.
    pub(crate) async fn changed(&self, range: KeyRange<'_>, revision: i64) {
        let range = (Bytes::copy_from_slice(range.start), Bytes::copy_from_slice(range.end));
        let inbox = Arc::default();
        let _parked = self.park(range, revision + 1, &inbox, 0);
        inbox.woken().await;
    }

    /// Wakes every reader whose keys have changed since the last call.
    pub(crate) fn look_up(&self, keys: &Keys) {
        let Index { seen, readers, .. } = &mut *self.0.lock();
        let first = *seen + 1;
        *seen = keys.revision().max(*seen);
        if first < keys.compacted() {
            // Changes were compacted before they were matched, so any reader may have missed one.
            let all = readers.values_mut().flat_map(BTreeMap::values_mut);
            return all.flat_map(BTreeMap::values_mut).for_each(|reader| reader.wake(first));
        }
        if readers.is_empty() {
            return;
        }
        let (mut comparisons, mut all_woken) = (0, BTreeSet::new());
        for change in keys.changes(KeyPlace::first_of(first)) {
            let (key, revision) = (&*change.key, change.place.revision);
            for (len, prefixes) in readers.range_mut(..=key.len()) {
                let Some(of_prefix) = prefixes.get_mut(&key[..*len]) else { continue };
                if comparisons < COMPARISONS_MAX {
                    comparisons += of_prefix.len();
                    let matching = of_prefix.values_mut().filter(|it| it.awaits(key, revision));
                    matching.for_each(|reader| reader.wake(revision));
                } else if all_woken.insert(&key[..*len]) {
                    of_prefix.values_mut().for_each(|reader| reader.wake(revision));
                }
            }
        }
    }
}

impl Reader {
    fn awaits(&self, key: &[u8], revision: i64) -> bool {
        let range = KeyRange { start: &self.start, end: &self.end };
        self.inbox.is_some() && self.next <= revision && range.contains(key)
    }

    /// Wakes the reader. None of its keys changed before `revision`, so it can resume from there.
    fn wake(&mut self, revision: i64) {
        let Some(inbox) = self.inbox.take() else { return };
        self.next = self.next.max(revision);
        inbox.tags.lock().push(self.tag);
        inbox.filled.notify_one();
    }
}

impl Parked {
    /// Returns the revision from which the reader must resume.
    pub(crate) fn next(&self) -> i64 {
        let index = self.wakeups.0.lock();
        let reader = &index.readers[&self.prefix.len()][&self.prefix][&self.number];
        if reader.inbox.is_some() { reader.next.max(index.seen + 1) } else { reader.next }
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        let readers = &mut self.wakeups.0.lock().readers;
        let Some(prefixes) = readers.get_mut(&self.prefix.len()) else { return };
        let Some(of_prefix) = prefixes.get_mut(&self.prefix) else { return };
        of_prefix.remove(&self.number);
        if of_prefix.is_empty() {
            prefixes.remove(&self.prefix);
        }
        if prefixes.is_empty() {
            readers.remove(&self.prefix.len());
        }
    }
}

/// Returns the length of a prefix that is shared by all keys in the range from `start` to `end`.
fn shared_len(start: &[u8], end: &[u8]) -> usize {
    match end {
        b"" => start.len(),
        KeyRange::OPEN => 0,
        _ => {
            let common = start.iter().zip(end).take_while(|(one, other)| one == other).count();
            // A prefix range ends at the prefix with its last byte incremented.
            let raised = start.get(common).and_then(|byte| byte.checked_add(1));
            common + usize::from(raised.is_some_and(|raised| end[common..] == [raised]))
        }
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Command, KeyOp, KeyPut, KeyTxn, SessionId, Stamp, StateMachine};

    use super::*;

    fn put(state: &mut StateMachine, key: &[u8]) {
        let put =
            KeyPut { key, value: Some(b""), lease: Some(SessionId(0)), wants_previous: false };
        let txn = KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() };
        state.apply(Stamp(1), &Command::Keys(txn), &mut Vec::new());
    }

    #[test]
    fn key_change_wakes_only_matching_readers() {
        let keys: [&[u8]; 10] =
            [b"\0", b"\0a", b"a", b"a/", b"a/1", b"a0", b"a0x", b"a\xff", b"b", b"\xff"];
        let (mut state, wakeups) = (StateMachine::default(), Wakeups::default());
        let ends = || keys.into_iter().chain([&b""[..]]);
        for (start, end) in keys.into_iter().flat_map(|start| ends().map(move |end| (start, end))) {
            for key in keys {
                let (inbox, next) = (Arc::default(), state.keys().revision() + 1);
                let parked = wakeups.park((start.into(), end.into()), next, &inbox, 7);
                put(&mut state, key);
                wakeups.look_up(state.keys());
                let is_its = KeyRange { start, end }.contains(key);
                assert_eq!(*inbox.tags.lock() == [7], is_its, "{start:?} {end:?} {key:?}");
                assert_eq!(parked.next(), next + i64::from(!is_its));
            }
        }
        assert!(wakeups.0.lock().readers.is_empty());
    }

    #[test]
    fn watch_reader_is_woken_if_it_may_have_missed_a_change() {
        let (mut state, wakeups) = (StateMachine::default(), Wakeups::default());
        let inbox = Arc::default();
        let park = |next, tag| wakeups.park(("a".into(), Bytes::new()), next, &inbox, tag);
        let compacted = park(2, 1);
        (0..3).for_each(|_| put(&mut state, b"b"));
        state.apply(Stamp(1), &Command::CompactKeys { revision: 4 }, &mut Vec::new());
        wakeups.look_up(state.keys());
        let late = park(4, 2);
        assert_eq!((compacted.next(), late.next()), (2, 4));
        assert_eq!(*inbox.tags.lock(), [1, 2]);
    }

    #[test]
    fn lookup_of_many_changes_stops_comparing_and_skips_no_change() {
        let (mut state, wakeups) = (StateMachine::default(), Wakeups::default());
        let inbox = Arc::default();
        let exact = wakeups.park(("a".into(), Bytes::new()), 2, &inbox, 1);
        let _unrelated = wakeups.park(("b".into(), Bytes::new()), 2, &inbox, 2);
        (0..2 * COMPARISONS_MAX).for_each(|_| put(&mut state, b"ab"));
        put(&mut state, b"a");
        wakeups.look_up(state.keys());
        assert_eq!(usize::try_from(exact.next()), Ok(2 + COMPARISONS_MAX));
        assert_eq!(*inbox.tags.lock(), [1]);
    }
}
