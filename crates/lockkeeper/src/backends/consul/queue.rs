//! The local queues in which this process orders its requests for Consul locks. Only the first
//! entry of each queue tries to acquire the lock.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex as AsyncMutex, watch};

use super::keys::Claim;
use crate::backends::value;
use crate::backends::{BackendError, EntryMetadata, EntrySpec, QueueEntry};
use crate::views::Mode;

#[derive(Default)]
pub(super) struct Queues {
    sessions: BTreeMap<u64, Session>,
    queues: BTreeMap<(u64, String), Queue>,
}

struct Session {
    /// The Consul session ID.
    id: String,
    /// Whether the session is being closed, and so must acquire no more locks.
    is_ending: bool,
}

/// The queue entries of one session for one lock.
#[derive(Default)]
struct Queue {
    /// Serializes requests to Consul, so that an unlock cannot overtake a lock request.
    turn: Arc<AsyncMutex<()>>,
    entries: Vec<Own>,
    /// What blocked the latest attempt to acquire the lock.
    blocker: Option<QueueEntry>,
}

struct Own {
    number: u64,
    metadata: EntryMetadata,
    claim: Claim,
    /// How many short holds of other sessions the entry has waited for in a row.
    rounds: u32,
    /// Dropping this sender wakes the next entry.
    removed: watch::Sender<()>,
}

pub(super) fn own_name(session: u64, number: u64) -> String {
    format!("{session:x}-{number:x}")
}

impl Queues {
    pub(super) fn open(&mut self, session: u64, id: String) {
        self.sessions.insert(session, Session { id, is_ending: false });
    }

    pub(super) fn id(&self, session: u64) -> Result<String, BackendError> {
        self.sessions.get(&session).map(|it| it.id.clone()).ok_or(BackendError::SessionGone)
    }

    /// Stops the session from acquiring locks. Returns the locks that it may hold, each with the
    /// sequence number of its request.
    pub(super) fn begin_ending(&mut self, session: u64) -> Vec<(String, u64)> {
        self.sessions.entry(session).and_modify(|session| session.is_ending = true);
        let own = self.queues.iter().filter(|((of, _), _)| *of == session);
        own.filter_map(|((_, lock), queue)| Some((lock.clone(), queue.entries.first()?.number)))
            .collect()
    }

    pub(super) fn is_ending(&self, session: u64) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.is_ending)
    }

    pub(super) fn forget(&mut self, session: u64) {
        self.sessions.remove(&session);
        self.queues.retain(|(of, _), _| *of != session);
    }

    /// Returns the number of locks that this process holds or waits for.
    pub(super) fn count(&self) -> usize {
        self.queues.len()
    }

    pub(super) fn turn(&mut self, spec: &EntrySpec) -> Arc<AsyncMutex<()>> {
        Arc::clone(&self.queues.entry(key(spec)).or_default().turn)
    }

    /// Ends exclusive access to a queue. Removes the queue if it is empty and no task is waiting
    /// for it.
    pub(super) fn end_turn(&mut self, spec: &EntrySpec, turn: Arc<AsyncMutex<()>>) {
        drop(turn);
        let is_over =
            |queue: &Queue| queue.entries.is_empty() && Arc::strong_count(&queue.turn) == 1;
        if self.queues.get(&key(spec)).is_some_and(is_over) {
            self.queues.remove(&key(spec));
        }
    }

    pub(super) fn enqueue(&mut self, spec: &EntrySpec) -> Result<(), BackendError> {
        self.id(spec.session)?;
        let entries = &mut self.queues.entry(key(spec)).or_default().entries;
        if !entries.iter().any(|own| own.number == spec.number) {
            let (number, metadata) = (spec.number, spec.metadata.clone());
            let (claim, removed) = (Claim::new(value::of(spec)), watch::Sender::new(()));
            entries.push(Own { number, metadata, claim, rounds: 0, removed });
        }
        Ok(())
    }

    /// Returns a receiver whose channel closes when the entry `number` is removed.
    pub(super) fn watch(
        &self,
        session: u64,
        lock: &str,
        number: u64,
    ) -> Option<watch::Receiver<()>> {
        let entries = &self.queues.get(&(session, lock.to_owned()))?.entries;
        Some(entries.iter().find(|own| own.number == number)?.removed.subscribe())
    }

    /// Counts a hold that the first entry has waited for. Returns how many short ones preceded it.
    pub(super) fn count_round(&mut self, session: u64, lock: &str, is_short: bool) -> u32 {
        let queue = self.queues.get_mut(&(session, lock.to_owned()));
        let Some(first) = queue.and_then(|queue| queue.entries.first_mut()) else { return 0 };
        first.rounds = if is_short { first.rounds.saturating_add(1) } else { 0 };
        first.rounds.saturating_sub(1)
    }

    /// Returns the entry's claim if the entry is first in its queue.
    pub(super) fn claim_if_first(&self, spec: &EntrySpec) -> Option<Claim> {
        let first = self.queues.get(&key(spec))?.entries.first()?;
        (first.number == spec.number).then(|| first.claim.clone())
    }

    /// Records the outcome of the first entry's attempt to acquire the lock.
    pub(super) fn update(&mut self, spec: &EntrySpec, claim: Claim, blocker: Option<QueueEntry>) {
        let Some(queue) = self.queues.get_mut(&key(spec)) else { return };
        if let Some(first) = queue.entries.first_mut().filter(|own| own.number == spec.number) {
            (first.claim, queue.blocker) = (claim, blocker);
        }
    }

    pub(super) fn remove(&mut self, spec: &EntrySpec) {
        if let Some(queue) = self.queues.get_mut(&key(spec)) {
            queue.entries.retain(|own| own.number != spec.number);
        }
    }

    pub(super) fn blocker(&self, spec: &EntrySpec) -> Option<QueueEntry> {
        self.queues.get(&key(spec))?.blocker.clone()
    }

    pub(super) fn entries(&self, session: u64, lock: &str) -> Vec<QueueEntry> {
        let queue_entry = |own: &Own| QueueEntry {
            names: vec![own_name(session, own.number)],
            of: Some((session, own.number)),
            mode: Mode::Exclusive,
            token: own.claim.token().unwrap_or(0),
            is_persistent: false,
            metadata: own.metadata.clone(),
        };
        let queue = self.queues.get(&(session, lock.to_owned()));
        queue.map_or_else(Vec::new, |queue| queue.entries.iter().map(queue_entry).collect())
    }
}

fn key(spec: &EntrySpec) -> (u64, String) {
    (spec.session, spec.lock.clone())
}
