//! The interface through which a node delivers replies and events to a connection.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockkeeper_core::{Event, Reply, Stamp, StateMachine};

#[cfg(doc)]
use crate::NodeHandle;
use crate::Unavailable;

/// Receives the replies and events for one connection. Methods are called on the node's thread and
/// must not block, so they should only encode and queue.
///
/// The calls for each log entry are followed by one [`Sink::flush`], which lets a connection write
/// once per entry instead of once per reply.
pub trait Sink: Send + Sync + 'static {
    /// Delivers the reply to request `id` from [`NodeHandle::propose`]. `state` and `now` are the
    /// state machine and its timestamp immediately after the command.
    fn reply(&self, id: u64, reply: Result<&Reply, &Unavailable>, state: &StateMachine, now: Stamp);
    /// Delivers an event for an attached session or a watch.
    fn event(&self, watch: Option<WatchId>, event: &Event, state: &StateMachine, now: Stamp);
    /// Delivers an event for a watch. All watches that receive the event get the same `shared`
    /// cell, so that the event is encoded only once.
    fn watched(
        &self,
        watch: WatchId,
        event: &Event,
        state: &StateMachine,
        now: Stamp,
        shared: &OnceCell<Bytes>,
    ) {
        let _ = shared;
        self.event(Some(watch), event, state, now);
    }
    /// Delivers an event of the lock `name` that a [`StateListener`](crate::StateListener) has
    /// derived from znodes or keys. `body` returns the encoded event.
    fn derived(&self, watch: WatchId, name: &str, state: &StateMachine, body: &dyn Fn() -> Bytes) {
        let _ = (watch, name, state, body);
    }
    /// Notifies a subscriber to tree changes that a command created a new etcd revision and
    /// produced `events`.
    fn keys_changed(&self, events: &[Event], state: &StateMachine, now: Stamp) {
        let _ = (events, state, now);
    }
    /// Notifies a subscriber to tree changes that a command changed Consul keys or sessions.
    fn consul_changed(&self, state: &StateMachine) {
        let _ = state;
    }
    /// Reports that a watch was dropped because the node's event rate limit was exceeded.
    fn shed(&self, watch: WatchId) {
        let _ = watch;
    }
    /// Called before the events of each batch are delivered, but only for watches with an empty
    /// prefix. `took` is the time since this node received the batch's first command, or `None` if
    /// another node created the batch.
    fn batch(&self, took: Option<Duration>) {
        let _ = took;
    }
    /// Reports that a quorum has confirmed heartbeat `id`.
    fn confirmed(&self, id: u64);
    /// Signals that all replies and events for the current log entry have been delivered.
    fn flush(&self);
    /// Requests that the connection be closed, because its session was attached elsewhere or this
    /// node no longer knows the outcome of its requests.
    fn close(&self, reason: &'static str);
}

/// Identifies a watch within one [`Sink`]: the ID of the request that created it.
pub type WatchId = u64;

/// Requests that are waiting for replies, in command order. Sinks are run-length encoded, because
/// consecutive commands usually come from the same sink.
#[derive(Default)]
pub(crate) struct Waiters {
    pub(crate) runs: Vec<(Arc<dyn Sink>, usize)>,
    pub(crate) ids: Vec<u64>,
}

impl Waiters {
    pub(crate) fn push(&mut self, sink: &Arc<dyn Sink>, id: u64) {
        self.ids.push(id);
        match self.runs.last_mut() {
            Some((last, count)) if Arc::ptr_eq(last, sink) => *count += 1,
            _ => self.runs.push((Arc::clone(sink), 1)),
        }
    }

    /// Each request's sink and ID, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<dyn Sink>, u64)> {
        let sinks = self.runs.iter().flat_map(|(sink, count)| std::iter::repeat_n(sink, *count));
        sinks.zip(self.ids.iter().copied())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}
