//! The state of one replica, and the application of log entries to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lockkeeper_core::{Command, EndReason, Event, Reply, SessionId, StateMachine};
use tokio::sync::oneshot;

use crate::raft::applier::ApplyHooks;
use crate::raft::{LogId, StoredMembership, entry, member};
use crate::storage::meta::Meta;
use crate::watch::{PendingFlushes, Subscribers};
use crate::{
    ClusterMember, Fault, LockWatches, Monotonic, NodeId, Sink, StateChange, StateListener,
    Unavailable,
};

/// The state machine and its subscribers. The replica is locked while one entry is applied or one
/// query runs.
#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) state: StateMachine,
    /// The last applied entry, if any.
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) subscribers: Subscribers,
    pub(crate) listener: Option<Box<dyn StateListener>>,
    /// The number of client commands that each server has originated since the leader's last
    /// sample.
    pub(crate) commands_by_origin: BTreeMap<NodeId, u64>,
    /// Tasks that wait until an index is applied.
    waiting: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
    flushes: PendingFlushes,
}

/// The context for applying one log entry.
pub(crate) struct ApplyContext<'a> {
    pub(crate) hooks: &'a dyn ApplyHooks,
    pub(crate) now: Monotonic,
    /// Whether events must be collected for an observer.
    pub(crate) is_observed: bool,
    /// The entry's log index.
    pub(crate) index: u64,
    pub(crate) is_leader: bool,
}

impl Replica {
    /// Creates a replica from a snapshot.
    pub(crate) fn of(state: StateMachine, meta: &Meta) -> Self {
        let membership = meta.stored_membership().unwrap_or_default();
        Self { state, applied: meta.last_log_id(), membership, ..Self::default() }
    }

    /// Applies the commands of a batch in order. A command's events are delivered before the reply
    /// to that command, and after the replies to earlier commands. Returns all events if there is
    /// an observer, and an empty list otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`Fault::Internal`] if the bytes are not a valid batch. A committed entry must never
    /// be skipped, even if this release cannot decode it.
    pub(crate) fn apply(
        &mut self,
        bytes: &Bytes,
        context: &ApplyContext<'_>,
    ) -> Result<Vec<Event>, Fault> {
        let unreadable = || {
            Fault::Internal(
                "cannot decode a committed log entry: this server may need to be upgraded"
                    .to_owned(),
            )
        };
        let batch = entry::decode(bytes).ok_or_else(unreadable)?;
        let (requests, since) = context.hooks.take_waiters(batch.id, context.now).unzip();
        let mut requests = requests.iter().flat_map(|requests| requests.iter());
        let Self { state, subscribers, flushes, listener, .. } = self;
        subscribers.begin(context.now, since.map(|since| context.now.since(since)));
        let (mut events, mut observed) = (Vec::new(), Vec::new());
        let mut rest = batch.commands;
        let mut count = 0;
        while !rest.is_empty() {
            count += 1;
            let decoded = Command::decode(rest).ok_or_else(unreadable)?;
            rest = decoded.rest;
            events.clear();
            let (key_revision, consul_index) = (state.keys().revision(), state.consul().index());
            let request = match requests.next() {
                Some(request) => {
                    Some((request, state.apply(batch.timestamp, &decoded.command, &mut events)))
                }
                None => {
                    state.apply_without_reply(batch.timestamp, &decoded.command, &mut events);
                    None
                }
            };
            let change = StateChange {
                index: context.index,
                command: &decoded.command,
                events: &events,
                state,
                changed_keys: state.keys().revision() != key_revision,
                changed_consul: state.consul().index() != consul_index,
                is_leader: context.is_leader,
            };
            publish(&change, subscribers, listener, flushes);
            context.hooks.on_events(&events, state, context.index, context.now);
            if context.is_observed {
                observed.extend_from_slice(&events);
            }
            if let Some(((sink, id), reply)) = request {
                let inner = decoded.command.inner();
                let command = inner.as_ref().unwrap_or(&decoded.command);
                if let Some(session) = session_bound_by(command, &reply) {
                    subscribers.attach(session, sink);
                }
                sink.reply(id, Ok(&reply), state, state.stamp());
                flushes.add(sink);
            }
        }
        flushes.flush();
        subscribers.flush();
        if batch.id != entry::BatchId::INTERNAL {
            *self.commands_by_origin.entry(batch.id.origin).or_default() += count;
        }
        Ok(observed)
    }

    /// Updates the membership visible to ZooKeeper clients, if it has changed. Returns the
    /// resulting events if there is an observer, and an empty list otherwise.
    pub(crate) fn show_members(&mut self, context: &ApplyContext<'_>) -> Vec<Event> {
        let Self { state, subscribers, flushes, membership, .. } = self;
        let members = member::members(membership.membership());
        let members: Vec<_> = members.iter().map(ClusterMember::listed).collect();
        let mut events = Vec::new();
        state.set_members(&members, &mut events);
        if !events.is_empty() {
            subscribers.begin(context.now, None);
            let now = state.stamp();
            for event in &events {
                subscribers.publish(event, state, now, flushes);
            }
            flushes.flush();
            subscribers.flush();
        }
        if !context.is_observed {
            events.clear();
        }
        events
    }

    /// Marks an entry as applied, and wakes the tasks that wait for it.
    pub(crate) fn advance(&mut self, id: LogId) {
        self.applied = Some(id);
        while let Some(entry) = self.waiting.first_entry()
            && *entry.key() <= id.index
        {
            for waiter in entry.remove() {
                // The receiver may have been dropped.
                let _ = waiter.send(());
            }
        }
    }

    /// Returns a receiver that completes once `index` is applied.
    pub(crate) fn wait(&mut self, index: u64) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if self.applied.is_some_and(|applied| applied.index >= index) {
            let _ = sender.send(());
        } else {
            self.waiting.entry(index).or_default().push(sender);
        }
        receiver
    }

    /// Replaces the state with a snapshot. The outcome of pending commands becomes unknown, and all
    /// subscribers are closed because they have missed events. Returns the previous state.
    pub(crate) fn replace(
        &mut self,
        state: StateMachine,
        meta: &Meta,
        hooks: &dyn ApplyHooks,
    ) -> StateMachine {
        let previous = std::mem::replace(&mut self.state, state);
        for requests in hooks.take_all_waiters() {
            for (sink, id) in requests.iter() {
                self.fail_request(sink, id, &Unavailable::Unknown);
            }
        }
        self.flushes.flush();
        self.subscribers
            .close_all("this server installed a snapshot: reconnect and resume the session");
        self.membership = meta.stored_membership().unwrap_or_default();
        if let Some(id) = meta.last_log_id() {
            self.advance(id);
        }
        self.reset_listener();
        hooks.on_entry_applied(&self.state, previous.is_silent());
        previous
    }

    /// Tells the listener to continue from the current state.
    pub(crate) fn reset_listener(&mut self) {
        if let Some(listener) = &mut self.listener {
            listener.reset(self.applied.map_or(0, |id| id.index), &self.state);
        }
    }

    /// Fails a request whose command was not applied on this node.
    pub(crate) fn fail_request(&mut self, sink: &Arc<dyn Sink>, id: u64, why: &Unavailable) {
        sink.reply(id, Err(why), &self.state, self.state.stamp());
        self.flushes.add(sink);
    }

    /// Flushes the sinks that [`Replica::fail_request`] has written to.
    pub(crate) fn flush(&mut self) {
        self.flushes.flush();
    }

    /// The metadata of a snapshot of the current state.
    pub(crate) fn meta(&self) -> Meta {
        Meta::new(self.applied, &self.membership)
    }

    /// Returns how many sessions at the start of `ends` can be ended in one log entry, and the
    /// total number of items that they free. Each session, held lock, queue entry, ephemeral znode
    /// and key counts as one item. The total is limited to `items_max`, but the first session is
    /// always included.
    pub(crate) fn count_fitting(
        &self,
        ends: &[(SessionId, EndReason)],
        items_max: usize,
    ) -> (usize, usize) {
        let (mut count, mut items) = (0, 0);
        for (session, _) in ends {
            let own = 1 + self.state.lease(*session).map_or(0, |lease| lease.item_count);
            if count > 0 && items + own > items_max {
                break;
            }
            (count, items) = (count + 1, items + own);
        }
        (count, items)
    }
}

/// Returns the session whose events the command's connection receives from now on.
const fn session_bound_by(command: &Command<'_>, reply: &Reply) -> Option<SessionId> {
    match (command, reply) {
        (
            Command::OpenSession { session, .. }
            | Command::ResumeSession { session, .. }
            | Command::MoveSession { session, .. },
            Reply::Done,
        ) => Some(*session),
        (Command::OpenAndRequest { opening, .. }, Reply::Opened { .. }) => Some(opening.session),
        _ => None,
    }
}

/// Delivers the effects of a command to the subscribers and the listener.
fn publish(
    change: &StateChange<'_>,
    subscribers: &mut Subscribers,
    listener: &mut Option<Box<dyn StateListener>>,
    flushes: &mut PendingFlushes,
) {
    let StateChange { events, state, .. } = *change;
    for event in events {
        subscribers.publish(event, state, state.stamp(), flushes);
    }
    if change.changed_keys {
        subscribers.publish_keys(events, state, flushes);
    }
    if change.changed_consul {
        subscribers.publish_consul(state, flushes);
    }
    if let Some(listener) = listener {
        listener.applied(change, &mut LockWatches { subscribers, state });
    }
}
