//! Translates the latest revision of the etcd key space into lock events for native watches. Keys
//! have no timestamps, so the events carry no wait or hold durations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockkeeper_core::{Event, KeyPlace, KeyVersion, Keys, LossReason, StateMachine};
use lockkeeper_wire::native as wire;

use super::keys::{lock_of, queue};
use crate::protocols::native::convert;

/// The keys in a lock's queue, ordered by creation revision.
type Queue = BTreeSet<(i64, Arc<[u8]>)>;

/// The queues of the watched etcd locks. A queue is read from the key space when it first changes,
/// and is then updated incrementally, so that an event takes logarithmic time.
#[derive(Default)]
pub(crate) struct KeyQueues {
    /// The revision that `queues` reflects.
    revision: i64,
    /// Empty queues are omitted.
    queues: BTreeMap<String, Queue>,
}

/// The keys that left and joined one queue in one revision.
#[derive(Default)]
struct Changes<'a> {
    gone: Vec<&'a KeyVersion>,
    come: BTreeSet<&'a [u8]>,
}

impl KeyQueues {
    /// Returns the lock events of the latest revision, for the locks that match `is_watched`.
    /// `caused` contains the state machine events that the command produced.
    pub(crate) fn advance(
        &mut self,
        state: &StateMachine,
        caused: &[Event],
        is_watched: impl Fn(&str) -> bool,
    ) -> Vec<wire::WatchEvent> {
        let keys = state.keys();
        self.update(keys);
        let mut changed = BTreeMap::<&str, Changes<'_>>::new();
        for change in keys.changes(KeyPlace::first_of(keys.revision())).filter(|it| it.version <= 1)
        {
            let key = keys.before(change).filter(|_| change.is_deleted()).unwrap_or(change);
            if let Some(lock) =
                lock_of(&key.key, key.lease).filter(|lock| key.lease.0 != 0 && is_watched(lock))
            {
                let Changes { gone, come } = changed.entry(lock).or_default();
                match change.is_deleted() {
                    true => gone.push(key),
                    false => _ = come.insert(&key.key),
                }
            }
        }
        let mut events = Vec::new();
        for (lock, changes) in changed {
            let read = || queue(state, lock).iter().map(|key| entry(key)).collect();
            let queue = self.queues.remove(lock).unwrap_or_else(read);
            changes.report(state, (lock, &queue), caused, &mut events);
            if !queue.is_empty() {
                self.queues.insert(lock.to_owned(), queue);
            }
        }
        events
    }

    /// Applies the latest revision to the known queues, or forgets them if a revision was missed.
    fn update(&mut self, keys: &Keys) {
        if std::mem::replace(&mut self.revision, keys.revision()) != keys.revision() - 1 {
            self.queues.clear();
        }
        if self.queues.is_empty() {
            return;
        }
        for change in keys.changes(KeyPlace::first_of(keys.revision())) {
            // Changing a key's lease can also add it to a queue or remove it.
            for (key, is_current) in [(keys.before(change), false), (keys.get(&change.key), true)] {
                let Some(key) = key else { continue };
                let Some(lock) = lock_of(&key.key, key.lease) else { continue };
                let Some(queue) = self.queues.get_mut(lock) else { continue };
                _ = if is_current { queue.insert(entry(key)) } else { queue.remove(&entry(key)) };
                if queue.is_empty() {
                    self.queues.remove(lock);
                }
            }
        }
    }
}

fn entry(key: &KeyVersion) -> (i64, Arc<[u8]>) {
    (key.created, Arc::clone(&key.key))
}

impl Changes<'_> {
    /// Appends the events for these changes. `queue` is the lock's queue after the changes.
    fn report(
        mut self,
        state: &StateMachine,
        (lock, queue): (&str, &Queue),
        caused: &[Event],
        events: &mut Vec<wire::WatchEvent>,
    ) {
        let keys = state.keys();
        self.gone.sort_by_key(|key| key.created);
        let was_first = |key: &&KeyVersion| queue.first().is_none_or(|it| key.created < it.0);
        let is_passed_on = self.gone.first().is_some_and(was_first);
        for (at, key) in self.gone.into_iter().enumerate() {
            events.push(left(state, lock, key, is_passed_on && at == 0, caused));
        }
        let first = queue.first().filter(|(_, key)| is_passed_on || self.come.contains(&**key));
        if let Some(key) = first.and_then(|(_, key)| keys.get(key)) {
            events.push(event(state, "granted", lock, key));
        }
        // The keys that were just created are at the end of the queue.
        let newest = queue.range((keys.revision(), Arc::default())..);
        let positions = queue.len() - newest.clone().count()..;
        for ((_, key), position) in newest.zip(positions) {
            let has_queued = position > 0 && self.come.contains(&**key);
            let Some(key) = keys.get(key).filter(|_| has_queued) else { continue };
            let place = convert::count(position);
            events.push(wire::WatchEvent { place, token: 0, ..event(state, "queued", lock, key) });
        }
    }
}

/// Builds the event for a key that has left its lock queue, either because it was deleted or
/// because its lease ended.
fn left(
    state: &StateMachine,
    lock: &str,
    key: &KeyVersion,
    held: bool,
    caused: &[Event],
) -> wire::WatchEvent {
    let ended = caused.iter().find_map(|event| match event {
        Event::SessionEnded { session, reason } if *session == key.lease => Some(*reason),
        _ => None,
    });
    let (kind, reason) = match (held, ended) {
        (true, None) => ("released", ""),
        (true, Some(reason)) => ("lost", convert::loss_reason(LossReason::SessionEnded(reason))),
        (false, ended) => ("cancelled", ended.map_or("", convert::end_reason)),
    };
    let event = event(state, kind, lock, key);
    wire::WatchEvent {
        reason: reason.to_owned(),
        token: if held { event.token } else { 0 },
        ..event
    }
}

fn event(state: &StateMachine, kind: &str, lock: &str, key: &KeyVersion) -> wire::WatchEvent {
    wire::WatchEvent {
        event: kind.to_owned(),
        lock: lock.to_owned(),
        kind: wire::lock::Kind::Etcd.into(),
        session: key.lease.0,
        token: key.created.cast_unsigned(),
        stamp_ms: state.stamp().0,
        owner: convert::owner_of(state, key.lease),
        proven: state.proved_id(key.lease).unwrap_or_default(),
        ..wire::WatchEvent::default()
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Command, KeyOp, KeyPut, KeyRange, KeyTxn, OwnerRef, SessionId, Stamp};

    use super::*;

    #[test]
    fn incremental_queues_report_the_same_events_as_freshly_read_ones() {
        let (mut state, mut queues) = (StateMachine::default(), KeyQueues::default());
        for lease in (1..=5).map(SessionId) {
            let grant = Command::GrantLease { lease, seconds: 9, owner: OwnerRef::default() };
            state.apply(Stamp(1), &grant, &mut Vec::new());
        }
        let names: Vec<_> = (1..=5).map(|lease| format!("l/{lease}")).collect();
        let (mut seed, mut reported) = (1_u32, 0);
        let mut random = |bound: u32| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (seed >> 16) % bound
        };
        for _ in 0..2_000 {
            let ops = (1..).zip(&names).filter_map(|(own, key)| {
                let key = key.as_bytes();
                let put = |lease| {
                    let lease = Some(SessionId(lease));
                    KeyOp::Put(KeyPut { key, value: Some(b""), lease, wants_previous: false })
                };
                match random(16) {
                    0..2 => Some(put(own)),
                    2 => Some(put(own % 5 + 1)),
                    3..5 => {
                        Some(KeyOp::Delete { range: KeyRange::one(key), wants_previous: false })
                    }
                    _ => None,
                }
            });
            let (txn, before) =
                (KeyTxn { then: ops.collect(), ..KeyTxn::default() }, state.keys().revision());
            state.apply(Stamp(1), &Command::Keys(txn), &mut Vec::new());
            // Some revisions are missed, as after installing a snapshot.
            if state.keys().revision() == before || random(50) == 0 {
                continue;
            }
            let events = queues.advance(&state, &[], |_| true);
            assert_eq!(events, KeyQueues::default().advance(&state, &[], |_| true));
            reported += events.len();
        }
        assert!(reported > 500, "{reported}");
    }
}
