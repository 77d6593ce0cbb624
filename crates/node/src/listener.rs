//! The interface through which a server follows every change of the replicated state.

use std::cell::OnceCell;

use bytes::Bytes;
use lockkeeper_core::{Command, Event, StateMachine};

#[cfg(doc)]
use crate::Sink;
use crate::watch::Subscribers;

/// Follows the state from the node's start, including the entries that are applied again after a
/// restart. Methods are called on the node's thread with the state locked, and must not block.
pub trait StateListener: Send + 'static {
    /// Reports that the state is now the one after log entry `index`, without the commands that led
    /// to it. This happens at startup, and when a snapshot is installed.
    fn reset(&mut self, index: u64, state: &StateMachine);

    /// Reports an applied command. `watches` delivers the lock events that the listener derives
    /// from it, before the command's reply.
    fn applied(&mut self, change: &StateChange<'_>, watches: &mut LockWatches<'_>);

    /// Returns the work that must be done before a snapshot of `state` at entry `index` is stored,
    /// because earlier entries are then never applied again. The work runs on another thread.
    fn before_snapshot(&mut self, index: u64, state: &StateMachine) -> Box<dyn FnOnce() + Send>;
}

/// A command that was just applied.
#[derive(Clone, Copy, Debug)]
pub struct StateChange<'a> {
    /// The index of the log entry that contains the command.
    pub index: u64,
    /// The command.
    pub command: &'a Command<'a>,
    /// The events that the command produced, in order.
    pub events: &'a [Event],
    /// The state after the command.
    pub state: &'a StateMachine,
    /// Whether the command created an etcd revision.
    pub changed_keys: bool,
    /// Whether the command changed Consul keys or sessions.
    pub changed_consul: bool,
    /// Whether this node believes that it is the leader.
    pub is_leader: bool,
}

/// The node's lock watches.
pub struct LockWatches<'a> {
    pub(crate) subscribers: &'a mut Subscribers,
    pub(crate) state: &'a StateMachine,
}

impl LockWatches<'_> {
    /// Passes an event of the lock `name` to [`Sink::derived`] of each matching watch. `encode` is
    /// called at most once.
    pub fn publish(&mut self, name: &str, encode: impl Fn() -> Bytes) {
        let (shared, state) = (OnceCell::new(), self.state);
        let body = || shared.get_or_init(&encode).clone();
        self.subscribers.for_each_watch(name, |id, sink| sink.derived(id, name, state, &body));
    }
}

impl std::fmt::Debug for LockWatches<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LockWatches")
    }
}
