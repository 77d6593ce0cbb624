//! The command queue between the front ends and the log. Each node groups its clients' commands
//! into batches and keeps each batch until it is applied locally.
//!
//! There is no batch timer. Whenever the limit on in-flight batches allows it, the queued commands
//! form the next batch. A single command is therefore sent immediately, and batches grow with the
//! load. While a low-rate connection competes with busy ones, fewer commands are kept in flight
//! ([`super::fair_queue`]).
//!
//! If the queued commands do not fit into one batch, connections (sinks) are served round-robin, so
//! a flooding connection mostly delays itself. Expensive commands have additional limits:
//!
//! - A batch contains a limited number of commands that end a session.
//! - A command that ends a session with thousands of items gets a dedicated batch. Only one such
//!   batch is in flight at a time, and it alternates with ordinary batches.
//! - A batch creates only a few quotas, because each new quota requires counting a subtree.
//! - A batch contains at most one Consul transaction that reads or deletes keys by prefix.
//!
//! # Guarantees
//!
//! - **Order.** Batches are sent and applied in sequence order. Each sink's commands keep their
//!   arrival order.
//! - **At most once.** A batch that was sent to a leader is proposed again only in a later term,
//!   and only after this node has applied an entry of a later term. By then, the earlier proposal
//!   has either been applied here or can never be committed.
//! - **Every request gets a reply**, which may be [`Unavailable`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockkeeper_core::{Command, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::fair_queue::{Batch, FairQueue};
use crate::raft::entry::{self, BatchId, HEADER_BYTES};
use crate::sink::Waiters;
use crate::{Monotonic, NodeId, Sink, Unavailable};

/// Commands that free resources may exceed the queue limit by 1/`RESERVE_SHARE` of that limit.
const RESERVE_SHARE: usize = 8;

/// A request behind a burst of expensive commands waits longer than one in a stalled queue. It will
/// succeed, whereas a timeout may leave its outcome unknown.
const BACKLOG_FACTOR: u32 = 4;

/// The command queue of one node.
pub(crate) struct Batcher {
    queue: Mutex<Queue>,
    /// Notified when a batch may be ready to propose.
    pub(crate) ready: Notify,
    bytes_max: usize,
}

struct Queue {
    origin: NodeId,
    incarnation: u64,
    /// The sequence number of the latest batch.
    number: u64,
    /// The latest term of which this node has applied an entry.
    applied_term: u64,
    queued: FairQueue,
    /// Batches that were proposed, or must be proposed again, and are not yet applied. Oldest
    /// first.
    in_flight: VecDeque<InFlight>,
    /// When the latest of these batches was applied.
    applied_at: Option<Monotonic>,
    bytes: usize,
}

struct InFlight {
    number: u64,
    /// The term in which the batch was sent to the leader, or `None` if it must be sent again.
    term: Option<u64>,
    bytes: Bytes,
    waiters: Waiters,
    since: Monotonic,
    /// When the batch was last handed to a leader.
    proposed_at: Monotonic,
    /// Whether the batch ends a session that holds thousands of items.
    is_large: bool,
    /// See [`Batch::weight`].
    weight: usize,
}

impl Batcher {
    pub(crate) fn new(origin: NodeId, incarnation: u64, bytes_max: usize) -> Self {
        let queue = Queue {
            origin,
            incarnation,
            number: 0,
            applied_term: 0,
            queued: FairQueue::default(),
            in_flight: VecDeque::new(),
            applied_at: None,
            bytes: 0,
        };
        Self { queue: Mutex::new(queue), ready: Notify::new(), bytes_max }
    }

    /// Queues a command. `frees` marks a command that frees resources, which may exceed the queue
    /// limit by 12.5%.
    ///
    /// # Errors
    ///
    /// Returns [`Unavailable::Overloaded`] if the queue is full or the command is too large.
    pub(crate) fn push(
        &self,
        command: &Command<'_>,
        id: u64,
        sink: &Arc<dyn Sink>,
        now: Monotonic,
        frees: bool,
    ) -> Result<(), Unavailable> {
        let queue = &mut *self.queue.lock();
        // Without the reserve, an overload would block the commands that relieve it.
        let reserve = if frees { self.bytes_max / RESERVE_SHARE } else { 0 };
        if queue.bytes >= self.bytes_max + reserve {
            return Err(Unavailable::Overloaded { queued_bytes: queue.bytes });
        }
        let is_first = queue.queued.is_empty();
        let pushed = queue.queued.push(command, id, sink, now);
        queue.bytes += pushed.map_err(|bytes| Unavailable::Overloaded { queued_bytes: bytes })?;
        // Only the first command needs to wake the sender; later commands join its batch.
        if is_first && queue.may_send(now) {
            self.ready.notify_one();
        }
        Ok(())
    }

    /// Returns the next batch for the leader of `term`, if commands are queued and the in-flight
    /// limits allow it. `items` returns the number of items that ending a session would free.
    pub(crate) fn take(
        &self,
        term: u64,
        items: impl Fn(SessionId) -> usize,
        now: Monotonic,
    ) -> Option<Bytes> {
        let queue = &mut *self.queue.lock();
        if queue.must_wait(term) {
            return None;
        }
        if let Some(bytes) = queue.take_unsent(term, now) {
            return Some(bytes);
        }
        if !queue.may_send(now) {
            return None;
        }
        let may_be_large = !queue.in_flight.iter().any(|batch| batch.is_large);
        let new = queue.queued.next_batch(items, may_be_large, now)?;
        let weight = new.weight();
        let Batch { commands, waiters, since, is_large, .. } = new;
        let (number, bytes) = queue.seal(commands);
        let (term, proposed_at) = (Some(term), now);
        let batch = InFlight {
            number,
            term,
            bytes: bytes.clone(),
            waiters,
            since,
            proposed_at,
            is_large,
            weight,
        };
        queue.in_flight.push_back(batch);
        Some(bytes)
    }

    /// Prepares a batch that overtakes the queued commands, unless a batch is in flight. The reply
    /// is discarded, and a change of leader may discard the batch.
    pub(crate) fn prepare_if_idle(&self, command: &Command<'_>, now: Monotonic) {
        let queue = &mut *self.queue.lock();
        if !queue.in_flight.is_empty() {
            return;
        }
        let mut commands = entry::begin();
        command.encode(&mut commands);
        let (number, bytes) = queue.seal(commands);
        let batch = InFlight {
            number,
            term: None,
            bytes,
            waiters: Waiters::default(),
            since: now,
            proposed_at: now,
            is_large: false,
            weight: 1,
        };
        queue.bytes += batch.command_bytes();
        queue.in_flight.push_back(batch);
        self.ready.notify_one();
    }

    /// Like [`Self::take`], but leaves the queued commands where they are.
    pub(crate) fn take_prepared(&self, term: u64, now: Monotonic) -> Option<Bytes> {
        let queue = &mut *self.queue.lock();
        if queue.must_wait(term) { None } else { queue.take_unsent(term, now) }
    }

    /// Marks the in-flight batches of `term` for resending after a reconnect to the leader. The
    /// leader discards batches that it has already proposed.
    pub(crate) fn resend(&self, term: u64) {
        let in_flight = &mut self.queue.lock().in_flight;
        in_flight.iter_mut().filter(|batch| batch.term == Some(term)).for_each(|f| f.term = None);
    }

    /// Called after the first entry of `term` is applied. Unapplied batches from earlier terms can
    /// no longer be committed, so they are marked for resending.
    pub(crate) fn allow_repropose(&self, term: u64) {
        let Queue { in_flight, bytes, applied_term, .. } = &mut *self.queue.lock();
        *applied_term = term;
        let is_dead = |batch: &InFlight| batch.term.is_some_and(|sent| sent < term);
        in_flight.retain(|batch| {
            // A batch whose requests have already timed out must not be executed later.
            let is_dropped = is_dead(batch) && batch.waiters.is_empty();
            *bytes -= if is_dropped { batch.command_bytes() } else { 0 };
            !is_dropped
        });
        in_flight.iter_mut().filter(|batch| is_dead(batch)).for_each(|batch| batch.term = None);
        self.ready.notify_one();
    }

    /// Removes a batch that is being applied. If this process created the batch, returns the
    /// requests that are waiting for it and the arrival time of the oldest request.
    pub(crate) fn applied(&self, id: BatchId, now: Monotonic) -> Option<(Waiters, Monotonic)> {
        let queue = &mut *self.queue.lock();
        if (id.origin, id.incarnation) != (queue.origin, queue.incarnation) {
            return None;
        }
        let batch = queue.finish(id.number, &self.ready)?;
        queue.applied_at = Some(now);
        queue.queued.set_commit_latency(now.since(batch.proposed_at));
        Some((batch.waiters, batch.since))
    }

    /// Removes a batch that the leader rejected and returns its waiting requests.
    pub(crate) fn refused(&self, number: u64) -> Option<Waiters> {
        Some(self.queue.lock().finish(number, &self.ready)?.waiters)
    }

    /// Returns the arrival time of the oldest request that was proposed but is not applied.
    pub(crate) fn oldest_in_flight(&self) -> Option<Monotonic> {
        self.queue.lock().in_flight.iter().map(|batch| batch.since).min()
    }

    /// Removes requests older than `max_age`, or [`BACKLOG_FACTOR`] times that while the queue is
    /// advancing. Returns the requests that were never proposed and the requests whose outcome is
    /// unknown, in that order.
    pub(crate) fn take_late(
        &self,
        now: Monotonic,
        max_age: Duration,
    ) -> (Vec<Waiters>, Vec<Waiters>) {
        let queue = &mut *self.queue.lock();
        let is_advancing = queue.applied_at.is_some_and(|at| now.since(at) < max_age / 5);
        let max_age = if is_advancing { BACKLOG_FACTOR * max_age } else { max_age };
        let is_late = |since: Monotonic| now.since(since) > max_age;
        let (unproposed, bytes) = queue.queued.remove(is_late);
        queue.bytes -= bytes;
        let late = queue.in_flight.iter_mut().filter(|batch| is_late(batch.since));
        let unknown: Vec<_> = late.map(|batch| std::mem::take(&mut batch.waiters)).collect();
        unknown.iter().for_each(|waiters| queue.queued.finished(waiters));
        self.ready.notify_one();
        let unproposed = Some(unproposed).filter(|waiters| !waiters.is_empty());
        (
            unproposed.into_iter().collect(),
            unknown.into_iter().filter(|waiters| !waiters.is_empty()).collect(),
        )
    }

    /// Removes all requests that were never proposed. Called during shutdown.
    pub(crate) fn take_queued(&self) -> Vec<Waiters> {
        let queue = &mut *self.queue.lock();
        let (waiters, bytes) = queue.queued.remove(|_| true);
        queue.bytes -= bytes;
        Some(waiters).filter(|waiters| !waiters.is_empty()).into_iter().collect()
    }

    /// Removes all in-flight batches. Called when a snapshot is installed or the node stops,
    /// because the outcome of these batches is then unknown.
    pub(crate) fn take_in_flight(&self) -> Vec<Waiters> {
        let queue = &mut *self.queue.lock();
        let in_flight = std::mem::take(&mut queue.in_flight);
        queue.bytes -= in_flight.iter().map(InFlight::command_bytes).sum::<usize>();
        in_flight.iter().for_each(|batch| queue.queued.finished(&batch.waiters));
        self.ready.notify_one();
        in_flight.into_iter().map(|batch| batch.waiters).collect()
    }

    /// Returns the total size of queued and in-flight commands, in bytes.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.lock().bytes
    }
}

impl InFlight {
    fn command_bytes(&self) -> usize {
        self.bytes.len() - HEADER_BYTES
    }
}

impl Queue {
    /// A batch of an earlier term may have to be proposed again, so no later one may overtake it. A
    /// batch that was sent in a term known to have ended would never be proposed again.
    fn must_wait(&self, term: u64) -> bool {
        let is_undecided = |batch: &InFlight| batch.term.is_some_and(|sent| sent < term);
        self.in_flight.iter().any(is_undecided) || term < self.applied_term
    }

    fn take_unsent(&mut self, term: u64, now: Monotonic) -> Option<Bytes> {
        let batch = self.in_flight.iter_mut().find(|batch| batch.term.is_none())?;
        batch.term = Some(term);
        batch.proposed_at = now;
        Some(batch.bytes.clone())
    }

    /// Gives `commands` the next sequence number.
    fn seal(&mut self, commands: Vec<u8>) -> (u64, Bytes) {
        self.number += 1;
        let Self { origin, incarnation, number, .. } = *self;
        (number, entry::seal(commands, BatchId { origin, incarnation, number }))
    }

    fn may_send(&self, now: Monotonic) -> bool {
        self.queued.may_send(self.in_flight.iter().map(|batch| batch.weight).sum(), now)
    }

    fn finish(&mut self, number: u64, ready: &Notify) -> Option<InFlight> {
        let position = self.in_flight.iter().position(|batch| batch.number == number)?;
        let batch = self.in_flight.remove(position)?;
        self.queued.finished(&batch.waiters);
        self.bytes -= batch.command_bytes();
        if !self.queued.is_empty() {
            ready.notify_one();
        }
        Some(batch)
    }
}

#[cfg(test)]
mod tests;
