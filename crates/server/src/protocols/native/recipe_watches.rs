//! Delivers ZooKeeper and etcd lock events to native watches. The node sees these locks only as
//! znodes and keys.
//!
//! [`znodes::queue_change`] and [`KeyQueues`] translate changes to lock events. There is no
//! overhead while no watch is registered.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use lockkeeper_core::{
    EndReason, Event, LossReason, NodeChange, Reply, Revision, SessionId, Stamp, StateMachine,
    sequence_number,
};
use lockkeeper_node::{NodeHandle, Sink, Unavailable, WatchId};
use lockkeeper_wire::native as wire;
use parking_lot::Mutex;

use super::outbox::{Outbox, event_body};
use super::{convert, end_reason};
use crate::lock_view::key_events::KeyQueues;
use crate::lock_view::znodes::{self, QueueChange, parent};
use crate::net::limits::LOCK_PATH_BYTES_MAX;

/// The native watches on this server that may match ZooKeeper or etcd locks.
#[derive(Default)]
pub(crate) struct RecipeWatches {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Watches, indexed by lock name prefix.
    watches: BTreeMap<String, Vec<Watch>>,
    /// The outboxes that have received events since the last flush.
    notified: Vec<Arc<Outbox>>,
    /// Events caused by the end of a session. They are delayed until the node reports why the
    /// session ended.
    delayed: Vec<wire::WatchEvent>,
    /// The znodes that acquired their lock at this revision. They are tracked so that each grant is
    /// reported only once.
    granted: (Revision, HashSet<String>),
    key_queues: KeyQueues,
}

struct Watch {
    id: WatchId,
    outbox: Arc<Outbox>,
}

impl RecipeWatches {
    pub(super) fn watch(
        self: &Arc<Self>,
        node: &NodeHandle,
        prefix: &str,
        id: WatchId,
        outbox: &Arc<Outbox>,
    ) {
        let watch = Watch { id, outbox: Arc::clone(outbox) };
        self.state.lock().watches.entry(prefix.to_owned()).or_default().push(watch);
        let sink: Arc<dyn Sink> = Arc::clone(self) as _;
        node.watch_tree(&sink);
    }

    /// Removes either one watch or all watches of a connection.
    pub(super) fn forget(
        self: &Arc<Self>,
        node: &NodeHandle,
        id: Option<WatchId>,
        outbox: &Arc<Outbox>,
    ) {
        {
            let State { watches, key_queues, .. } = &mut *self.state.lock();
            if watches.is_empty() {
                return;
            }
            let is_other = |watch: &Watch| {
                !Arc::ptr_eq(&watch.outbox, outbox) || id.is_some_and(|id| id != watch.id)
            };
            watches.values_mut().for_each(|watches| watches.retain(is_other));
            watches.retain(|_, watches| !watches.is_empty());
            if !watches.is_empty() {
                return;
            }
            *key_queues = KeyQueues::default();
        }
        let sink: Arc<dyn Sink> = Arc::clone(self) as _;
        node.detach(&sink);
    }
}

impl State {
    fn is_watched(&self, lock: &str) -> bool {
        lock.len() <= LOCK_PATH_BYTES_MAX
            && self.watches.keys().any(|prefix| lock.starts_with(prefix.as_str()))
    }

    fn send(&mut self, event: &wire::WatchEvent, state: &StateMachine) {
        let body: Bytes = event_body(event.clone());
        let of_lock = self.watches.iter().filter(|(prefix, _)| event.lock.starts_with(*prefix));
        let may_see = |watch: &&Watch| watch.outbox.caller().may_see(state, &event.lock);
        for watch in of_lock.flat_map(|(_, watches)| watches).filter(may_see) {
            watch.outbox.send_watch_event(watch.id, &body);
            if !self.notified.iter().any(|notified| Arc::ptr_eq(notified, &watch.outbox)) {
                self.notified.push(Arc::clone(&watch.outbox));
            }
        }
    }

    /// Handles a created or deleted sequential child.
    fn child_changed(&mut self, child: &Child<'_>, state: &StateMachine, now: Stamp) {
        let Some(lock) = parent(child.path).filter(|lock| self.is_watched(lock)) else { return };
        let has_come = child.change == NodeChange::Created;
        let Some(QueueChange { holds, position, granted }) =
            znodes::queue_change(state.tree(), lock, child.path, has_come)
        else {
            return;
        };
        let passed_ms = now.0.saturating_sub(child.since.0);
        let event = |kind: &str, session: SessionId, token: Revision| wire::WatchEvent {
            event: kind.to_owned(),
            lock: lock.to_owned(),
            kind: wire::lock::Kind::Zookeeper.into(),
            session: session.0,
            token: token.0,
            stamp_ms: now.0,
            owner: convert::owner_of(state, session),
            proven: state.proved_id(session).unwrap_or_default(),
            ..wire::WatchEvent::default()
        };
        let has_ended = state.lease(child.owner).is_none();
        let (owner, token) = (child.owner, child.token);
        let own = match (has_come, holds) {
            (true, true) => event("granted", owner, token),
            (true, false) => {
                wire::WatchEvent { place: position, ..event("queued", owner, Revision(0)) }
            }
            (false, true) => {
                let kind = if has_ended { "lost" } else { "released" };
                wire::WatchEvent { held_ms: passed_ms, ..event(kind, owner, token) }
            }
            (false, false) => {
                wire::WatchEvent { waited_ms: passed_ms, ..event("cancelled", owner, Revision(0)) }
            }
        };
        let mut events = vec![own];
        if self.granted.0 != child.zxid {
            self.granted = (child.zxid, HashSet::new());
        }
        for next in granted {
            // One command may delete several children, and each event sees the queue after all of
            // them.
            if self.granted.1.insert(format!("{lock}/{}", next.name)) {
                let waited_ms = now.0.saturating_sub(next.since.0);
                let granted = event("granted", next.session, next.token);
                events.push(wire::WatchEvent { waited_ms, ..granted });
            }
        }
        if has_ended && !has_come {
            self.delayed.append(&mut events);
        } else {
            events.iter().for_each(|event| self.send(event, state));
        }
    }

    fn session_ended(&mut self, session: SessionId, reason: EndReason, state: &StateMachine) {
        for mut event in std::mem::take(&mut self.delayed) {
            event.reason = match event.event.as_str() {
                "lost" if event.session == session.0 => {
                    convert::loss_reason(LossReason::SessionEnded(reason)).to_owned()
                }
                "cancelled" => end_reason(reason).to_owned(),
                _ => String::new(),
            };
            self.send(&event, state);
        }
    }
}

/// A sequential ephemeral znode.
struct Child<'a> {
    path: &'a str,
    change: NodeChange,
    owner: SessionId,
    /// The fencing token: the revision that created the znode.
    token: Revision,
    since: Stamp,
    /// The revision of this change.
    zxid: Revision,
}

impl Sink for RecipeWatches {
    fn event(&self, _: Option<WatchId>, event: &Event, state: &StateMachine, now: Stamp) {
        let own = &mut *self.state.lock();
        match *event {
            Event::Node { ref path, change, session: Some(owner), zxid, czxid, ctime, .. }
                if change != NodeChange::DataChanged && sequence_number(path).is_some() =>
            {
                let child = Child { path, change, owner, token: czxid, since: ctime, zxid };
                own.child_changed(&child, state, now);
            }
            Event::SessionEnded { session, reason } => own.session_ended(session, reason, state),
            _ => {}
        }
    }

    fn keys_changed(&self, events: &[Event], state: &StateMachine, _: Stamp) {
        let own = &mut *self.state.lock();
        let mut queues = std::mem::take(&mut own.key_queues);
        let events = queues.advance(state, events, |lock| own.is_watched(lock));
        own.key_queues = queues;
        for event in events {
            own.send(&event, state);
        }
    }

    fn consul_changed(&self, state: &StateMachine) {
        let own = &mut *self.state.lock();
        for event in crate::lock_view::consul::events(state, |lock| own.is_watched(lock)) {
            own.send(&event, state);
        }
    }

    fn flush(&self) {
        let notified = std::mem::take(&mut self.state.lock().notified);
        notified.iter().for_each(|outbox| outbox.flush());
    }

    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}

    fn confirmed(&self, _: u64) {}

    /// Does nothing, because the node closes each connection's sink directly.
    fn close(&self, _: &'static str) {}
}
