//! Where a node delivers replies and events, and the requests that wait for replies.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockkeeper_core::{Event, Reply, Stamp, StateMachine};

#[cfg(doc)]
use crate::NodeHandle;
use crate::Unavailable;

/// Receives the replies and events of one connection. The node calls it on its own thread after it
/// has applied an entry, so a sink must not block: it only encodes and queues.
///
/// The calls for one entry are followed by one [`Sink::flush`], so that a connection writes once
/// for each entry and not once for each reply.
pub trait Sink: Send + Sync + 'static {
    /// The reply to the request `id` given to [`NodeHandle::propose`]. `state` is the state right
    /// after the command, at `now`.
    fn reply(&self, id: u64, reply: Result<&Reply, &Unavailable>, state: &StateMachine, now: Stamp);
    /// An event of an attached session, or of a watch.
    fn event(&self, watch: Option<WatchId>, event: &Event, state: &StateMachine, now: Stamp);
    /// An event of a watch. `shared` is the same cell for all watches that get this event, so that
    /// its encoding is made once.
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
    /// For a watch of the tree: a command has made a revision of etcd's keys, and caused `events`.
    fn keys_changed(&self, events: &[Event], state: &StateMachine, now: Stamp) {
        let _ = (events, state, now);
    }
    /// A watch was dropped, because the watches of this node cause too many events.
    fn shed(&self, watch: WatchId) {
        let _ = watch;
    }
    /// Called for a watch of all names before the events of each batch. `took` is the time since
    /// this node received the batch's first command; `None` for another node's batch.
    fn batch(&self, took: Option<Duration>) {
        let _ = took;
    }
    /// A quorum has confirmed the heartbeat `id`.
    fn confirmed(&self, id: u64);
    /// All calls for this entry have been made.
    fn flush(&self);
    /// The connection is to be closed: its session was attached elsewhere, or this node no longer
    /// knows the outcome of its requests.
    fn close(&self, reason: &'static str);
}

/// Identifies a watch within one [`Sink`]: the id of the request that created it.
pub type WatchId = u64;

/// The requests that wait for replies, in the order of their commands. Commands of one sink mostly
/// follow each other.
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

    /// Each request's sink and id, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<dyn Sink>, u64)> {
        let sinks = self.runs.iter().flat_map(|(sink, count)| std::iter::repeat_n(sink, *count));
        sinks.zip(self.ids.iter().copied())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}
