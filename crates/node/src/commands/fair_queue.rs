//! A fair queue that serves connections (sinks) round-robin.
//!
//! Round-robin alone does not protect a light (low-rate) connection from heavy ones, because a new
//! request must wait for every command that is already in flight. While a light connection is
//! active, the queue therefore keeps few commands in flight. Batches are then smaller, and a
//! saturated node's throughput drops by a third. The limit does not apply if all connections have
//! equal load, since none of them would benefit.
//!
//! The limit grows with the commit latency. On slow disks or between data centres, applying more
//! commands adds little to that latency, and a fixed limit would cap the node's throughput.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{Command, SessionId};

use super::light_connections::LightConnections;
use crate::raft::entry::{self, BATCH_BYTES, COMMAND_BYTES_MAX, ENTRY_BYTES_MAX};
use crate::sink::Waiters;
use crate::{Monotonic, Sink};

/// The limit on the total weight of a node's in-flight batches. Four full batches keep the log,
/// network and state machine busy. Small batches weigh less, because clients with a connection each
/// produce many of them, and the leader's group commit waits for most of these clients.
const WEIGHT_IN_FLIGHT_MAX: usize = 16;
const FULL_WEIGHT: usize = 4;
const SMALL_BYTES_MAX: usize = 4 << 10;

/// The limits on commands per batch and commands in flight while a light connection is active. A
/// busy node applies this many commands in a fraction of a millisecond.
const BATCH_COMMANDS_WITH_LIGHT: usize = 64;
const IN_FLIGHT_WITH_LIGHT: usize = 128;

/// Both limits for light connections are scaled by the ratio of the commit latency to this
/// duration. Applying the extra commands takes far less time than this duration, so a higher limit
/// does not cause a feedback loop.
const LATENCY_PER_LIMIT: Duration = Duration::from_millis(20);

/// A connection is light if it has at most 1/16 of the average number of pending commands.
const LIGHT_SHARE: usize = 16;

/// The number of bytes that a sink may add to a batch in one round-robin turn. The last command of
/// a turn may exceed the limit. A batch has space for many turns, and most sinks have fewer bytes
/// than this queued.
const TURN_BYTES: usize = 1 << 10;

/// The maximum number of session-ending commands per batch, and the maximum number of items that
/// they may free in total. Such a command is only a few bytes long but may free thousands of items,
/// so a byte limit would not bound the time to apply the batch. A command that exceeds the item
/// limit on its own is *large* and gets a dedicated batch.
pub(super) const SESSION_ENDS_MAX: usize = 128;
pub(super) const SESSION_END_ITEMS_MAX: usize = 1_000;

/// The maximum number of subtrees whose znodes one batch may count in order to create quotas. If a
/// single command exceeds the limit, no other command in its batch may count a subtree. Counting
/// 200,000 znodes takes 7 ms, so hundreds of these commands in one batch would block the node's
/// thread for seconds. A Consul transaction with a prefix operation uses the whole limit.
pub(super) const COUNTS_MAX: usize = 4;

/// The maximum buffer capacity that a free slot retains for reuse.
const KEPT_BYTES_MAX: usize = 4 << 10;

/// Commands that are not yet proposed, with one queue per sink. Also counts each sink's in-flight
/// commands to identify light connections.
///
/// Sinks are served in the order in which they queued commands, so scheduling is deterministic.
/// Newly active sinks are usually light, so they go first and get up to half of each batch.
#[derive(Default)]
pub(super) struct FairQueue {
    queues: Vec<SinkQueue>,
    /// Unused slots in `queues`.
    free: Vec<usize>,
    /// Maps the address of each sink with queued or in-flight commands to its slot. Never iterated,
    /// so the order of addresses has no effect.
    slot_of_sink: BTreeMap<usize, usize>,
    /// Slots that have just become non-empty and have not been served yet.
    newly_active: VecDeque<usize>,
    /// Slots waiting for their round-robin turn.
    round_robin: VecDeque<usize>,
    /// Slots whose first command ends a session.
    session_ends: VecDeque<usize>,
    /// Whether the next batch is reserved for a command that ends a large session.
    is_large_next: bool,
    /// The total numbers of queued and in-flight commands.
    waiting: usize,
    in_flight: usize,
    light: LightConnections,
    /// Time from proposing the most recently applied batch to applying it.
    commit_latency: Duration,
}

/// The commands of one sink, in order.
#[derive(Default)]
struct SinkQueue {
    /// The sink, or `None` if the slot is free.
    sink: Option<Arc<dyn Sink>>,
    queue: VecDeque<Queued>,
    /// The encoded commands. The first `taken` bytes have already been dequeued.
    commands: Vec<u8>,
    taken: usize,
    /// The number of this sink's commands in flight.
    in_flight: usize,
}

struct Queued {
    id: u64,
    bytes: usize,
    ends: Option<SessionId>,
    /// This command's share of [`COUNTS_MAX`].
    counts: usize,
    since: Monotonic,
}

pub(super) struct Batch {
    pub commands: Vec<u8>,
    pub waiters: Waiters,
    /// The part of [`COUNTS_MAX`] that this batch uses.
    counts: usize,
    ends_session: bool,
    pub since: Monotonic,
    /// The maximum number of commands in this batch.
    commands_max: usize,
    /// Whether the batch consists of a single command that ends a large session.
    pub is_large: bool,
}

impl Batch {
    /// Returns the batch's share of the in-flight limit.
    pub(super) fn weight(&self) -> usize {
        let is_expensive = self.ends_session || self.counts > 0;
        if is_expensive || self.commands.len() > SMALL_BYTES_MAX { FULL_WEIGHT } else { 1 }
    }

    fn is_full(&self) -> bool {
        self.is_filled_to(1)
    }

    /// Returns whether the batch is at least 1/`part` full.
    fn is_filled_to(&self, part: usize) -> bool {
        self.commands.len() >= BATCH_BYTES / part
            || self.waiters.ids.len() >= self.commands_max / part
    }

    /// Returns whether `command` can be added without exceeding the batch's limit on the number of
    /// counted subtrees.
    fn may_count(&self, command: &Queued) -> bool {
        command.counts == 0 || self.counts == 0 || self.counts + command.counts <= COUNTS_MAX
    }
}

impl SinkQueue {
    fn ends(&self) -> Option<SessionId> {
        self.queue.front()?.ends
    }

    /// Whether the next command fits into this batch.
    fn can_continue(&self, batch: &Batch) -> bool {
        self.queue.front().is_some_and(|command| command.ends.is_none() && batch.may_count(command))
    }

    /// Dequeues the first command. Appends its bytes to `into` if given, and discards them
    /// otherwise.
    fn pop(&mut self, into: Option<&mut Vec<u8>>) -> Option<Queued> {
        let command = self.queue.pop_front()?;
        let end = self.taken + command.bytes;
        if let Some(into) = into {
            into.extend_from_slice(&self.commands[self.taken..end]);
        }
        self.taken = end;
        // Compacting at 50% moves each byte at most once on average.
        if self.taken * 2 >= self.commands.len() {
            self.commands.drain(..self.taken);
            self.taken = 0;
        }
        Some(command)
    }
}

impl FairQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    /// Returns whether another batch may be sent. `weight` is that of the batches in flight.
    pub(super) fn may_send(&self, weight: usize, now: Monotonic) -> bool {
        let has_capacity =
            self.in_flight < self.scaled(IN_FLIGHT_WITH_LIGHT) || !self.light.any(now);
        weight < WEIGHT_IN_FLIGHT_MAX && has_capacity
    }

    pub(super) fn set_commit_latency(&mut self, latency: Duration) {
        self.commit_latency = latency;
    }

    /// Scales `limit`, which applies while a light connection is active, by the commit latency.
    fn scaled(&self, limit: usize) -> usize {
        let factor = self.commit_latency.as_millis() / LATENCY_PER_LIMIT.as_millis();
        limit.saturating_mul(usize::try_from(factor).unwrap_or(usize::MAX).max(1))
    }

    /// Returns whether a slot's sink is light: it has far fewer pending commands than the average
    /// sink, and did not have many recently.
    fn classify(&mut self, slot: usize, now: Monotonic) -> bool {
        let SinkQueue { sink: Some(sink), queue, in_flight, .. } = &self.queues[slot] else {
            return false;
        };
        let pending = queue.len() + in_flight;
        if pending * self.slot_of_sink.len() * LIGHT_SHARE <= self.waiting + self.in_flight {
            return self.light.record_few(sink, now);
        }
        if pending >= LIGHT_SHARE {
            self.light.record_many(sink, now);
        }
        false
    }

    /// Records that in-flight commands were applied or failed.
    pub(super) fn finished(&mut self, waiters: &Waiters) {
        for (sink, count) in &waiters.runs {
            if let Some(&slot) = self.slot_of_sink.get(&address(sink)) {
                let sink_queue = &mut self.queues[slot];
                sink_queue.in_flight -= count;
                if sink_queue.queue.is_empty() && sink_queue.in_flight == 0 {
                    self.free_slot(slot);
                }
            }
        }
        self.in_flight -= waiters.ids.len();
    }

    /// Queues a command for its sink, and returns its length in bytes.
    ///
    /// # Errors
    ///
    /// Returns the length as an error, without queueing the command, if it exceeds the size limit.
    pub(super) fn push(
        &mut self,
        command: &Command<'_>,
        id: u64,
        sink: &Arc<dyn Sink>,
        since: Monotonic,
    ) -> Result<usize, usize> {
        let address = address(sink);
        let slot = match self.slot_of_sink.get(&address) {
            Some(&slot) => slot,
            None => self.add_sink(address, sink),
        };
        let sink_queue = &mut self.queues[slot];
        let before = sink_queue.commands.len();
        command.encode(&mut sink_queue.commands);
        let bytes = sink_queue.commands.len() - before;
        let is_first = sink_queue.queue.is_empty();
        if bytes > COMMAND_BYTES_MAX {
            sink_queue.commands.truncate(before);
            if is_first && sink_queue.in_flight == 0 {
                self.free_slot(slot);
            }
            return Err(bytes);
        }
        let inner = command.inner();
        let command = inner.as_ref().unwrap_or(command);
        let ends = match command {
            Command::EndSession { session, .. } => Some(*session),
            _ => None,
        };
        let counts =
            if command.scans_consul_prefix() { COUNTS_MAX } else { command.counts_subtrees() };
        sink_queue.queue.push_back(Queued { id, bytes, ends, counts, since });
        self.waiting += 1;
        match ends {
            None if is_first => self.newly_active.push_back(slot),
            Some(_) if is_first => self.session_ends.push_back(slot),
            _ => {}
        }
        Ok(bytes)
    }

    fn add_sink(&mut self, address: usize, sink: &Arc<dyn Sink>) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.queues.push(SinkQueue::default());
            self.queues.len() - 1
        });
        self.queues[slot].sink = Some(Arc::clone(sink));
        self.slot_of_sink.insert(address, slot);
        slot
    }

    /// Frees a slot that has no queued or in-flight commands.
    fn free_slot(&mut self, slot: usize) {
        let sink_queue = &mut self.queues[slot];
        if let Some(sink) = sink_queue.sink.take() {
            self.slot_of_sink.remove(&address(&sink));
        }
        sink_queue.commands.clear();
        sink_queue.taken = 0;
        if sink_queue.commands.capacity() > KEPT_BYTES_MAX {
            *sink_queue = SinkQueue::default();
        }
        self.free.push(slot);
    }

    /// Reschedules a slot according to its first command, or frees the slot if it is idle.
    fn requeue(&mut self, slot: usize) {
        let sink_queue = &self.queues[slot];
        match sink_queue.queue.front() {
            None if sink_queue.in_flight > 0 => {}
            None => self.free_slot(slot),
            Some(command) if command.ends.is_some() => self.session_ends.push_back(slot),
            Some(_) => self.round_robin.push_back(slot),
        }
    }

    /// Builds the next batch. An ordinary batch contains a fair share of each sink's commands and a
    /// limited number of session-ending commands. A command that ends a large session forms a batch
    /// of its own. `items` returns the number of items that ending a session would free.
    pub(super) fn next_batch(
        &mut self,
        items: impl Fn(SessionId) -> usize,
        may_be_large: bool,
        now: Monotonic,
    ) -> Option<Batch> {
        let mut batch = self.new_batch(now)?;
        if self.is_large_next && may_be_large && self.take_large_end(&items, &mut batch) {
            return Some(batch);
        }
        self.take_turns(&mut batch, now);
        self.is_large_next = self.take_session_ends(&items, &mut batch);
        if batch.waiters.is_empty() && may_be_large {
            self.take_large_end(&items, &mut batch);
        }
        Some(batch).filter(|batch| !batch.waiters.is_empty())
    }

    /// Fills the batch round-robin from all sinks.
    fn take_turns(&mut self, batch: &mut Batch, now: Monotonic) {
        let mut unfit = Vec::new();
        while !batch.is_full()
            && let Some(slot) = self.next_slot(batch)
        {
            let is_light = self.classify(slot, now);
            if self.queues[slot].can_continue(batch) {
                self.take_turn(slot, batch);
            } else {
                unfit.push(slot);
            }
            if is_light {
                batch.commands_max = self.scaled(BATCH_COMMANDS_WITH_LIGHT);
            }
        }
        // The next batch begins with the sinks whose commands didn't fit into this one.
        unfit.into_iter().rev().for_each(|slot| self.round_robin.push_front(slot));
    }

    /// Adds a limited number of session-ending commands to the batch. Returns whether a command
    /// that ends a large session is queued.
    fn take_session_ends(&mut self, items: impl Fn(SessionId) -> usize, batch: &mut Batch) -> bool {
        let (mut ends_taken, mut freed) = (0, 0);
        let mut large = Vec::new();
        while ends_taken + large.len() < SESSION_ENDS_MAX
            && let Some(&slot) = self.session_ends.front()
            && let Some(session) = self.queues[slot].ends()
        {
            let frees = 1 + items(session);
            if frees > SESSION_END_ITEMS_MAX {
                large.extend(self.session_ends.pop_front());
                continue;
            }
            freed += frees;
            let has_capacity =
                batch.commands.len() + self.queues[slot].queue[0].bytes <= ENTRY_BYTES_MAX;
            if freed > SESSION_END_ITEMS_MAX || !has_capacity {
                break;
            }
            self.session_ends.pop_front();
            self.take_one(slot, batch);
            self.requeue(slot);
            ends_taken += 1;
        }
        let is_large_waiting = !large.is_empty();
        large.into_iter().rev().for_each(|slot| self.session_ends.push_front(slot));
        is_large_waiting
    }

    /// Moves the first command that ends a large session into the batch, if there is one near the
    /// front of the queue.
    fn take_large_end(&mut self, items: impl Fn(SessionId) -> usize, batch: &mut Batch) -> bool {
        self.is_large_next = false;
        let is_large = |&slot: &usize| {
            let session = self.queues[slot].ends();
            session.is_some_and(|session| 1 + items(session) > SESSION_END_ITEMS_MAX)
        };
        let first = self.session_ends.iter().take(SESSION_ENDS_MAX).position(is_large);
        let Some(slot) = first.and_then(|first| self.session_ends.remove(first)) else {
            return false;
        };
        batch.is_large = self.take_one(slot, batch);
        self.requeue(slot);
        batch.is_large
    }

    /// Creates an empty batch, or returns `None` if no commands are queued.
    fn new_batch(&self, now: Monotonic) -> Option<Batch> {
        let first = *[&self.newly_active, &self.round_robin, &self.session_ends]
            .into_iter()
            .find_map(VecDeque::front)?;
        let with_light = self.scaled(BATCH_COMMANDS_WITH_LIGHT);
        Some(Batch {
            commands: entry::begin(),
            waiters: Waiters::default(),
            counts: 0,
            ends_session: false,
            since: self.queues[first].queue.front()?.since,
            commands_max: if self.light.any(now) { with_light } else { usize::MAX },
            is_large: false,
        })
    }

    /// Returns the next slot to serve.
    fn next_slot(&mut self, batch: &Batch) -> Option<usize> {
        if self.round_robin.is_empty() || !batch.is_filled_to(2) {
            self.newly_active.pop_front().or_else(|| self.round_robin.pop_front())
        } else {
            self.round_robin.pop_front()
        }
    }

    fn take_turn(&mut self, slot: usize, batch: &mut Batch) {
        let end = batch.commands.len() + TURN_BYTES;
        while batch.commands.len() < end
            && !batch.is_full()
            && self.queues[slot].can_continue(batch)
            && self.take_one(slot, batch)
        {}
        self.requeue(slot);
    }

    /// Moves a slot's first command into the batch. Returns `false` if the slot has no commands.
    fn take_one(&mut self, slot: usize, batch: &mut Batch) -> bool {
        let sink_queue = &mut self.queues[slot];
        let Some(command) = sink_queue.pop(Some(&mut batch.commands)) else { return false };
        let Some(sink) = &sink_queue.sink else { return false };
        sink_queue.in_flight += 1;
        self.waiting -= 1;
        self.in_flight += 1;
        batch.waiters.push(sink, command.id);
        batch.counts += command.counts;
        batch.ends_session |= command.ends.is_some();
        batch.since = batch.since.min(command.since);
        true
    }

    /// Removes each sink's oldest commands for which `is_late` is true. Returns their requests and
    /// total size in bytes.
    pub(super) fn remove(&mut self, is_late: impl Fn(Monotonic) -> bool) -> (Waiters, usize) {
        let (mut waiters, mut bytes) = (Waiters::default(), 0);
        let slots = [&mut self.newly_active, &mut self.round_robin, &mut self.session_ends]
            .map(std::mem::take);
        for slot in slots.into_iter().flatten() {
            let sink_queue = &mut self.queues[slot];
            while sink_queue.queue.front().is_some_and(|command| is_late(command.since))
                && let Some(command) = sink_queue.pop(None)
                && let Some(sink) = &sink_queue.sink
            {
                waiters.push(sink, command.id);
                bytes += command.bytes;
                self.waiting -= 1;
            }
            self.requeue(slot);
        }
        (waiters, bytes)
    }
}

/// The address of a sink. It is unique while a slot holds the sink.
fn address(sink: &Arc<dyn Sink>) -> usize {
    Arc::as_ptr(sink).cast::<()>().addr()
}
