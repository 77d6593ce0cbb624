//! Events for the watches of a connection.

use std::borrow::Borrow;

use bytes::Bytes;
use lockkeeper_core::{Event, StateMachine};
use lockkeeper_node::WatchId;
use lockkeeper_wire::native as wire;

use super::{Outbox, State};
use crate::lock_view::event::{LockEvent, event_body};
use crate::protocols::native::error;

/// Encodes an event without its watch ID. The result is empty if watches do not report the event.
pub(super) fn watch_body(event: &Event, state: &StateMachine) -> Bytes {
    LockEvent::native(event, state).map_or_else(Bytes::new, |it| event_body(it.to_wire(state)))
}

impl Outbox {
    /// Adds a watch. Returns `false` if the ID is in use or the connection already has `max`
    /// watches.
    pub(crate) fn begin_watch(&self, id: WatchId, max: usize) -> bool {
        let mut state = self.state.lock();
        state.watches.len() < max && state.watches.insert(id)
    }

    /// Removes a watch. Returns `false` if no watch has this ID.
    pub(crate) fn end_watch(&self, id: WatchId) -> bool {
        self.state.lock().watches.remove(&id)
    }
}

impl State {
    /// Sends an event to a watch. `body` returns the encoded event. If the result is empty, nothing
    /// is sent.
    pub(super) fn watched<B: Borrow<Bytes>>(&mut self, watch: WatchId, body: impl FnOnce() -> B) {
        if !self.watches.contains(&watch) {
            return;
        }
        // Cancel the watch before its unread output grows enough to close the connection.
        if self.is_slow_reader() {
            self.lagging.push(watch);
            self.end_slow_watch(watch);
            return;
        }
        let body = body();
        let body = body.borrow();
        if !body.is_empty() {
            self.add_with(|output| wire::encode_again(watch, body, output));
        }
    }

    /// Ends a watch, and sends its client the reason.
    pub(super) fn end_slow_watch(&mut self, watch: WatchId) {
        if self.watches.remove(&watch) {
            self.send(watch, *error::watch_lags());
        }
    }
}
