//! Event subscriptions: attached sessions and watches.
//!
//! Subscriptions are not replicated and end with their connection. All functions run on the node's
//! thread with the state machine locked, so a subscriber sees the state of the entry that produced
//! the event.
//!
//! Watches are indexed by prefix, so an event's cost does not depend on unrelated watches.

use std::cell::OnceCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{Event, SessionId, Stamp, StateMachine};

use crate::{Monotonic, Sink, WatchId};

/// The maximum total rate of watch events. A higher rate would delay lock commands.
const EVENTS_PER_SECOND_MAX: usize = if cfg!(test) { 1_000 } else { 1_000_000 };

/// A node's attached sessions and watches.
#[derive(Default)]
pub(crate) struct Subscribers {
    sessions: BTreeMap<SessionId, Arc<dyn Sink>>,
    /// The sessions of each sink, so that detaching a sink does not scan all sessions.
    attached: BTreeMap<SinkKey, BTreeSet<SessionId>>,
    /// Watches by prefix.
    watches: BTreeMap<Prefix, Watches>,
    /// The watches of each sink, so that detaching a sink does not scan all watches.
    watches_of: BTreeMap<(SinkKey, WatchId), (Prefix, WatchNumber)>,
    /// The prefixes whose watches received events for the current entry.
    to_flush: Vec<Prefix>,
    /// Scratch buffer for the prefixes that match an event.
    matching: Vec<Prefix>,
    /// The number of events sent to watches since `counted_since`.
    event_count: usize,
    counted_since: Option<Monotonic>,
    /// Subscribers of all tree changes, in the order of subscription.
    tree_watches: BTreeMap<WatchNumber, Arc<dyn Sink>>,
    tree_watch_of: BTreeMap<SinkKey, WatchNumber>,
    number: WatchNumber,
}

/// A subscription's sequence number.
type WatchNumber = u64;

type Prefix = Arc<str>;

/// The watches of one prefix.
#[derive(Default)]
struct Watches {
    /// The watches in subscription order.
    all: BTreeMap<WatchNumber, Watch>,
    /// Whether the watches must be flushed after the current entry.
    needs_flush: bool,
}

impl Watches {
    /// Delivers one event to all watches, and returns their number.
    fn deliver(
        &mut self,
        prefix: &Prefix,
        to_flush: &mut Vec<Prefix>,
        deliver: &impl Fn(WatchId, &dyn Sink),
    ) -> usize {
        self.all.values().for_each(|watch| deliver(watch.id, &*watch.sink));
        if !std::mem::replace(&mut self.needs_flush, true) {
            to_flush.push(Arc::clone(prefix));
        }
        self.all.len()
    }
}

struct Watch {
    id: WatchId,
    sink: Arc<dyn Sink>,
}

/// A sink's memory address. Used only as a key, never to determine an observable order.
type SinkKey = usize;

fn key(sink: &Arc<dyn Sink>) -> SinkKey {
    Arc::as_ptr(sink).addr()
}

impl Subscribers {
    /// Routes a session's events to `sink` and closes the session's previous sink.
    pub(crate) fn attach(&mut self, session: SessionId, sink: &Arc<dyn Sink>) {
        let earlier = self.sessions.insert(session, Arc::clone(sink));
        if let Some(earlier) = earlier
            && !Arc::ptr_eq(&earlier, sink)
        {
            self.forget(session, &earlier);
            earlier.close("the session was resumed on another connection");
        }
        self.attached.entry(key(sink)).or_default().insert(session);
    }

    pub(crate) fn detach(&mut self, sink: &Arc<dyn Sink>) {
        for session in self.attached.remove(&key(sink)).unwrap_or_default() {
            self.sessions.remove(&session);
        }
        let key = key(sink);
        let own = self.watches_of.range((key, WatchId::MIN)..=(key, WatchId::MAX));
        let ids: Vec<WatchId> = own.map(|(&(_, id), _)| id).collect();
        ids.into_iter().for_each(|id| self.unwatch(id, sink));
        if let Some(number) = self.tree_watch_of.remove(&key) {
            self.tree_watches.remove(&number);
        }
    }

    pub(crate) fn watch_tree(&mut self, sink: &Arc<dyn Sink>) {
        if let Entry::Vacant(vacant) = self.tree_watch_of.entry(key(sink)) {
            self.number += 1;
            vacant.insert(self.number);
            self.tree_watches.insert(self.number, Arc::clone(sink));
        }
    }

    pub(crate) fn watch(&mut self, prefix: &str, id: WatchId, sink: &Arc<dyn Sink>) {
        self.unwatch(id, sink);
        self.number += 1;
        let known = self.watches.get_key_value(prefix).map(|(prefix, _)| Arc::clone(prefix));
        let prefix = known.unwrap_or_else(|| prefix.into());
        self.watches_of.insert((key(sink), id), (Arc::clone(&prefix), self.number));
        let watch = Watch { id, sink: Arc::clone(sink) };
        self.watches.entry(prefix).or_default().all.insert(self.number, watch);
    }

    pub(crate) fn unwatch(&mut self, id: WatchId, sink: &Arc<dyn Sink>) {
        if let Some((prefix, number)) = self.watches_of.remove(&(key(sink), id))
            && let Some(watches) = self.watches.get_mut(&prefix)
        {
            watches.all.remove(&number);
            if watches.all.is_empty() {
                self.watches.remove(&prefix);
            }
        }
    }

    /// Closes all sinks, starting with those of attached sessions.
    pub(crate) fn close_all(&mut self, reason: &'static str) {
        let Self { sessions, watches, tree_watches, .. } = std::mem::take(self);
        sessions.into_values().for_each(|sink| sink.close(reason));
        let watches = watches.into_values().flat_map(|watches| watches.all.into_values());
        watches.for_each(|watch| watch.sink.close(reason));
        tree_watches.into_values().for_each(|sink| sink.close(reason));
    }

    /// Notifies watches with an empty prefix that a new batch is starting.
    pub(crate) fn begin(&mut self, now: Monotonic, took: Option<Duration>) {
        if self.counted_since.is_none_or(|since| now.since(since) >= Duration::from_secs(1)) {
            (self.counted_since, self.event_count) = (Some(now), 0);
        }
        if let Some(watches) = self.watches.get("") {
            watches.all.values().for_each(|watch| watch.sink.batch(took));
        }
    }

    /// Flushes the watches that received events since [`Subscribers::begin`].
    pub(crate) fn flush(&mut self) {
        for prefix in self.to_flush.drain(..) {
            if let Some(watches) = self.watches.get_mut(&prefix) {
                watches.needs_flush = false;
                watches.all.values().for_each(|watch| watch.sink.flush());
            }
        }
    }

    /// Notifies tree watches that a command changed etcd keys.
    pub(crate) fn publish_keys(
        &self,
        events: &[Event],
        state: &StateMachine,
        flushes: &mut PendingFlushes,
    ) {
        for sink in self.tree_watches.values() {
            sink.keys_changed(events, state, state.stamp());
            flushes.add(sink);
        }
    }

    /// Notifies tree watches that a command changed Consul keys or sessions.
    pub(crate) fn publish_consul(&self, state: &StateMachine, flushes: &mut PendingFlushes) {
        for sink in self.tree_watches.values() {
            sink.consul_changed(state);
            flushes.add(sink);
        }
    }

    /// Sends an event to the affected session and to all matching lock and tree watches.
    pub(crate) fn publish(
        &mut self,
        event: &Event,
        state: &StateMachine,
        now: Stamp,
        flushes: &mut PendingFlushes,
    ) {
        if let Some(session) = session_of(event).or_else(|| refused_waiter(event, state))
            && let Some(sink) = self.sessions.get(&session)
        {
            sink.event(None, event, state, now);
            flushes.add(sink);
        }
        if let Event::Node { .. } | Event::SessionEnded { .. } = event {
            for sink in self.tree_watches.values() {
                sink.event(None, event, state, now);
                flushes.add(sink);
            }
        }
        if let Event::Node { .. } = event {
            return;
        }
        if !matches!(event, Event::SessionMoved { .. }) {
            self.publish_to_watches(event, state, now);
        }
        // For a resumed session, the reply that follows attaches the new connection.
        if let Event::SessionEnded { session, .. } | Event::SessionMoved { session, .. } = event
            && let Some(sink) = self.sessions.remove(session)
        {
            self.forget(*session, &sink);
        }
    }

    fn publish_to_watches(&mut self, event: &Event, state: &StateMachine, now: Stamp) {
        // Session events have no lock name, so they match only the empty prefix.
        let (name, shared) = (event.lock().map_or("", |name| name), OnceCell::new());
        self.for_each_watch(name, |id, sink| sink.watched(id, event, state, now, &shared));
    }

    /// Returns whether there is any watch besides the server's own, which has the empty prefix.
    pub(crate) fn has_client_watches(&self) -> bool {
        self.watches_of.len() > 1
            || self.watches.first_key_value().is_some_and(|(prefix, _)| !prefix.is_empty())
    }

    /// Delivers one event to each watch whose prefix matches `name`, within the rate limit.
    pub(crate) fn for_each_watch(&mut self, name: &str, deliver: impl Fn(WatchId, &dyn Sink)) {
        // A single watch needs no search, and is never dropped.
        if !self.has_client_watches()
            && let Some((prefix, watches)) = self.watches.iter_mut().next()
        {
            self.event_count += watches.deliver(prefix, &mut self.to_flush, &deliver);
            return;
        }
        let mut matching = std::mem::take(&mut self.matching);
        let candidates = Candidates::new(&self.watches, name);
        matching.extend(candidates.filter(|prefix| name.starts_with(&***prefix)).cloned());
        for prefix in matching.drain(..) {
            let Some(watches) = self.watches.get_mut(&prefix) else { continue };
            self.event_count += watches.deliver(&prefix, &mut self.to_flush, &deliver);
            if self.event_count > EVENTS_PER_SECOND_MAX {
                self.drop_newest(&prefix);
            }
        }
        self.matching = matching;
    }

    /// Drops the newer half of a prefix's watches to bring the event rate back under the limit.
    fn drop_newest(&mut self, prefix: &Prefix) {
        let Some(watches) = self.watches.get_mut(prefix) else { return };
        let count = watches.all.len() / 2;
        for _ in 0..count {
            let Some((_, Watch { id, sink })) = watches.all.pop_last() else { break };
            self.watches_of.remove(&(key(&sink), id));
            sink.shed(id);
            sink.flush();
        }
        if count > 0 {
            tracing::warn!(%prefix, count,
                "event rate limit exceeded: dropped the newest watches on this prefix");
            self.event_count /= 2;
        }
    }

    fn forget(&mut self, session: SessionId, sink: &Arc<dyn Sink>) {
        if let Some(sessions) = self.attached.get_mut(&key(sink)) {
            sessions.remove(&session);
            if sessions.is_empty() {
                self.attached.remove(&key(sink));
            }
        }
    }
}

/// Iterates over the watched prefixes that may match `name`, longest first.
///
/// Yields every matching prefix. It may also yield prefixes that do not match, but at most one for
/// each length of common prefix with `name`. The number of candidates is therefore independent of
/// the number of watches.
struct Candidates<'a> {
    watches: &'a BTreeMap<Prefix, Watches>,
    name: &'a str,
    below: Bound<&'a str>,
}

impl<'a> Candidates<'a> {
    fn new(watches: &'a BTreeMap<Prefix, Watches>, name: &'a str) -> Self {
        Self { watches, name, below: Bound::Included(name) }
    }
}

impl<'a> Iterator for Candidates<'a> {
    type Item = &'a Prefix;

    fn next(&mut self) -> Option<&'a Prefix> {
        let Self { watches, name, below } = self;
        let (prefix, _) = watches.range::<str, _>((Bound::Unbounded, *below)).next_back()?;
        *below = if name.starts_with(&**prefix) {
            Bound::Excluded(&name[..prefix.len()])
        } else {
            // Skip to the longest common prefix: no prefix of `name` sorts in between.
            let alike = prefix.char_indices().zip(name.char_indices());
            let alike = alike.take_while(|(a, b)| a == b).last();
            let end = alike.map_or(0, |((at, char), _)| at + char.len_utf8());
            Bound::Included(&name[..end])
        };
        Some(prefix)
    }
}

/// Returns the session that must be notified of an event. Returns `None` if no notification is
/// needed other than the reply to the session's own request.
fn session_of(event: &Event) -> Option<SessionId> {
    match event {
        Event::Granted { session, waited_ms: Some(_), .. }
        | Event::Revoked { session, .. }
        | Event::Lost { session, .. }
        | Event::SessionRevoked { session }
        | Event::SessionEnded { session, .. }
        | Event::SessionMoved { session, .. } => Some(*session),
        Event::SessionOpened { .. }
        | Event::Queued { .. }
        | Event::Granted { .. }
        | Event::Released { .. }
        | Event::Cancelled { .. }
        | Event::Node { .. } => None,
    }
}

/// Returns the session of a waiter that was removed by a revocation or by a change of the access
/// rules.
fn refused_waiter(event: &Event, state: &StateMachine) -> Option<SessionId> {
    let Event::Cancelled { lock, session, ended: None, .. } = event else { return None };
    state.waiter_refusal(*session, lock).map(|_| *session)
}

/// The set of sinks to flush after the current log entry.
#[derive(Default)]
pub(crate) struct PendingFlushes {
    sinks: Vec<Arc<dyn Sink>>,
    keys: BTreeSet<SinkKey>,
}

impl PendingFlushes {
    pub(crate) fn add(&mut self, sink: &Arc<dyn Sink>) {
        // Consecutive events mostly go to the same sink.
        let is_last = self.sinks.last().is_some_and(|last| Arc::ptr_eq(last, sink));
        if !is_last && self.keys.insert(key(sink)) {
            self.sinks.push(Arc::clone(sink));
        }
    }

    /// Flushes the sinks in insertion order.
    pub(crate) fn flush(&mut self) {
        self.keys.clear();
        self.sinks.drain(..).for_each(|sink| sink.flush());
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Number, Reply, Token};
    use parking_lot::Mutex;

    use super::*;
    use crate::Unavailable;

    /// The `(sink, watch)` pairs that received an event.
    type Received = Vec<(usize, Option<WatchId>)>;

    struct Listener {
        name: usize,
        received: Arc<Mutex<Received>>,
    }

    impl Sink for Listener {
        fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}

        fn event(&self, watch: Option<WatchId>, _: &Event, _: &StateMachine, _: Stamp) {
            self.received.lock().push((self.name, watch));
        }

        fn confirmed(&self, _: u64) {}

        fn flush(&self) {}

        fn close(&self, _: &'static str) {}
    }

    #[test]
    fn events_go_to_current_subscribers_in_the_order_of_subscription() {
        let received = Arc::default();
        let listener = |name| {
            let received = Arc::clone(&received);
            Arc::new(Listener { name, received }) as Arc<dyn Sink>
        };
        let sinks: Vec<_> = (0..100).map(listener).collect();
        let mut subscribers = Subscribers::default();
        for id in [7, 8, 9] {
            sinks.iter().for_each(|sink| subscribers.watch("a/", id, sink));
        }
        sinks.iter().for_each(|sink| subscribers.unwatch(8, sink));
        sinks.iter().for_each(|sink| subscribers.watch_tree(sink));
        sinks.iter().skip(1).step_by(2).for_each(|sink| subscribers.detach(sink));
        // A new subscription comes last.
        subscribers.watch("a/", 7, &sinks[0]);
        let (session, number, token) = (SessionId(1), Number(1), Token(1));
        let released = Event::Released { lock: "a/b".into(), session, number, token, held_ms: 1 };
        let mut publish = |event: &Event| {
            let mut flushes = PendingFlushes::default();
            subscribers.publish(event, &StateMachine::default(), Stamp(0), &mut flushes);
            std::mem::take(&mut *received.lock())
        };
        let names = |from| (from..100).step_by(2);
        let mut expected: Vec<_> = names(2).map(|name| (name, Some(7))).collect();
        expected.extend(names(0).map(|name| (name, Some(9))));
        expected.push((0, Some(7)));
        assert_eq!(publish(&released), expected);
        let reason = lockkeeper_core::EndReason::Closed;
        let ended = Event::SessionEnded { session, reason };
        let tree_watches: Vec<_> = names(0).map(|name| (name, None)).collect();
        assert_eq!(publish(&ended), tree_watches);
    }

    /// Creates a sink that records its events in `received`.
    fn listener(received: &Arc<Mutex<Received>>) -> Arc<dyn Sink> {
        Arc::new(Listener { name: 0, received: Arc::clone(received) })
    }

    fn released(lock: &str) -> Event {
        let (session, number, token) = (SessionId(1), Number(1), Token(1));
        Event::Released { lock: lock.into(), session, number, token, held_ms: 1 }
    }

    #[test]
    fn watch_receives_only_events_that_match_its_prefix() {
        let prefixes = ["", "a", "a/", "a/b", "a/b/c", "a/bz", "a/ä", "a/ö", "a0", "b", "z", "ä"];
        let names =
            ["a", "a/", "a/b", "a/b/", "a/b/c/d", "a/bb", "a/ü", "a/äb", "0", "b/c", "ää", "é"];
        let received = Arc::default();
        let sink = listener(&received);
        let mut subscribers = Subscribers::default();
        for (id, prefix) in (0..).zip(prefixes) {
            subscribers.watch(prefix, id, &sink);
        }
        for name in names {
            subscribers.publish(
                &released(name),
                &StateMachine::default(),
                Stamp(0),
                &mut PendingFlushes::default(),
            );
            let mut notified: Vec<_> = received
                .lock()
                .drain(..)
                .filter_map(|(_, watch): (usize, Option<WatchId>)| watch)
                .collect();
            notified.sort_unstable();
            let watches = (0..).zip(prefixes).filter(|(_, prefix)| name.starts_with(prefix));
            assert_eq!(notified, watches.map(|(id, _)| id).collect::<Vec<_>>(), "{name:?}");
        }
    }

    #[test]
    fn event_dispatch_does_not_scan_all_watches() {
        let sink = listener(&Arc::default());
        let mut subscribers = Subscribers::default();
        for id in 0..10_000 {
            subscribers.watch(&format!("jobs/{id}"), id, &sink);
        }
        for name in ["jobs/5000", "jobs/77/a", "jobs", "jobs/x", "other", ""] {
            let compared = Candidates::new(&subscribers.watches, name).count();
            assert!(compared <= 6, "{name} was compared with {compared}");
        }
    }

    #[test]
    fn watches_are_dropped_when_the_event_rate_limit_is_exceeded() {
        let received = Arc::default();
        let sinks: Vec<_> = (0..100).map(|_| listener(&received)).collect();
        let mut subscribers = Subscribers::default();
        sinks.iter().for_each(|sink| subscribers.watch("a/", 1, sink));
        subscribers.watch("b/", 2, &sinks[0]);
        let publish = |subscribers: &mut Subscribers, name| {
            received.lock().clear();
            let state = StateMachine::default();
            subscribers.publish(&released(name), &state, Stamp(0), &mut PendingFlushes::default());
            received.lock().len()
        };
        let counts: Vec<_> = (0..100).map(|_| publish(&mut subscribers, "a/b")).collect();
        assert!(counts.starts_with(&[100; EVENTS_PER_SECOND_MAX / 100]), "{counts:?}");
        assert!(counts[99] < 20 && counts[99] > 0, "{counts:?}");
        assert_eq!(publish(&mut subscribers, "b/c"), 1);
        // A second later the remaining watches get events again.
        let left = publish(&mut subscribers, "a/b");
        subscribers.begin(Monotonic(0).plus(Duration::from_secs(2)), None);
        assert_eq!(publish(&mut subscribers, "a/b"), left);
    }
}
