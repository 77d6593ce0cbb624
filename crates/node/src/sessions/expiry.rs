//! Session expiry. The leader tracks each session's last heartbeat and ends expired sessions.
//!
//! Heartbeats are not written to the Raft log. The leader records their arrival with its monotonic
//! clock, and *confirms* a heartbeat once a quorum has acknowledged a later message. After a full
//! TTL without heartbeats, the leader *proposes* to end the session. The proposal is valid only in
//! that leader's term.
//!
//! # Guarantees
//!
//! - **A confirmed heartbeat renews the full TTL**, measured from when the client sent it. The
//!   leader measures the TTL from the heartbeat's arrival, and a new leader measures it from the
//!   first entry of its term. A session therefore never ends earlier than its client expects.
//! - **An ending session is never confirmed.** This covers revoked sessions and those whose end has
//!   been proposed. A revoked session ends at most one TTL after the leader applies the revocation.
//! - **A leader stall does not expire sessions.** After a stall, unread heartbeats are processed
//!   first, and due sessions are postponed by the length of the stall. A further stall postpones
//!   them again only if it is more than twice as long.
//!
//! Expiry may be late: elections that occur more often than the TTL postpone it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{Command, EndReason, Event, SessionId, StateMachine};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::commands::RETRY;
use crate::sessions::SessionTracker;
use crate::sessions::leases::TermLeases;
use crate::{LeaseMargins, Monotonic};

/// The leases of all sessions, kept only while this node leads.
#[derive(Default)]
pub(crate) struct SessionExpiry {
    leases_of_term: Mutex<Option<TermLeases>>,
    /// Notified when the next check moves earlier, or when leadership begins or ends.
    changed: Notify,
    /// Notified when a proposal to end a session is applied or rejected, or when leadership ends.
    end_settled: Notify,
    margins: Margins,
    /// The expiry granularity of ZooKeeper sessions. See
    /// [`NodeConfig::tick`](crate::NodeConfig::tick).
    tick: Duration,
}

/// [`LeaseMargins`] as atomic counters.
#[derive(Default)]
struct Margins {
    tenths: [AtomicU64; 10],
    sum_permille: AtomicU64,
}

impl Margins {
    /// Records the renewal of a lease with the given `ttl`. `gap` is the time since the previous
    /// renewal.
    fn count(&self, ttl: Duration, gap: Duration) {
        let (ttl, gap) = (ttl.as_millis().max(1), gap.as_millis());
        let permille = 1_000 * ttl.saturating_sub(gap) / ttl;
        // The value is at most 1,000.
        let permille = u64::try_from(permille).unwrap_or(0);
        let tenth = usize::try_from(permille / 100).unwrap_or(0).min(9);
        self.tenths[tenth].fetch_add(1, Ordering::Relaxed);
        self.sum_permille.fetch_add(permille, Ordering::Relaxed);
    }
}

impl SessionExpiry {
    pub(crate) fn new(tick: Duration) -> Self {
        Self { tick, ..Self::default() }
    }

    /// Restarts all leases. Called on the leader after it has applied the first entry of `term`.
    /// `state` is the state at log index `index`.
    pub(crate) fn begin_term(&self, term: u64, state: &StateMachine, index: u64, now: Monotonic) {
        let mut leases_of_term = self.leases_of_term.lock();
        if leases_of_term.as_ref().is_some_and(|leases_of_term| leases_of_term.term == term) {
            return;
        }
        #[cfg(feature = "mutations")]
        if let Some(old) = leases_of_term.as_mut().filter(|_| mutated(Mutation::ExpireInAnyTerm)) {
            old.term = term;
            return;
        }
        let mut new = TermLeases {
            term,
            tick: self.tick,
            sessions: BTreeMap::new(),
            checks: BinaryHeap::new(),
            revoked_count: 0,
            in_flight: BTreeMap::new(),
            all_changed_index: index,
            access_version: state.access().version(),
        };
        state.leases().for_each(|lease| new.add(&lease, now));
        *leases_of_term = Some(new);
        self.changed.notify_one();
        self.end_settled.notify_one();
    }

    /// Discards the leases when this node stops being the leader.
    pub(crate) fn end_term(&self) {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::ExpireInAnyTerm) {
            return;
        }
        if self.leases_of_term.lock().take().is_some() {
            self.changed.notify_one();
            self.end_settled.notify_one();
        }
    }

    /// The term in which this node leads and has applied an entry.
    pub(crate) fn term(&self) -> Option<u64> {
        self.leases_of_term.lock().as_ref().map(|leases_of_term| leases_of_term.term)
    }

    /// Renews the leases of recently active sessions.
    pub(crate) fn renew(&self, sessions: &[SessionId], now: Monotonic) {
        if let Some(leases_of_term) = &mut *self.leases_of_term.lock() {
            for session in sessions {
                if let Some(tracked) = leases_of_term.sessions.get_mut(session) {
                    self.margins.count(tracked.ttl, now.since(tracked.last));
                    tracked.renew(now);
                }
            }
        }
    }

    /// Returns a histogram of the TTL that remained at each renewal.
    pub(crate) fn margins(&self) -> LeaseMargins {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let Margins { tenths, sum_permille } = &self.margins;
        LeaseMargins { tenths: tenths.each_ref().map(load), sum_permille: load(sum_permille) }
    }

    /// Returns the sessions whose heartbeats must not be confirmed: unknown, revoked or ending.
    pub(crate) fn unconfirmable(&self, sessions: &[SessionId]) -> Vec<SessionId> {
        let leases_of_term = self.leases_of_term.lock();
        let Some(leases_of_term) = &*leases_of_term else { return sessions.to_vec() };
        let sessions = sessions.iter().copied();
        sessions.filter(|&session| leases_of_term.confirmable_from(session).is_none()).collect()
    }

    /// Returns a log index that covers the last change of a session, if it may be confirmed.
    pub(crate) fn confirmable_from(&self, session: SessionId) -> Option<u64> {
        self.leases_of_term.lock().as_ref()?.confirmable_from(session)
    }

    /// Returns each session's remaining TTL in milliseconds.
    pub(crate) fn left_ms(&self, sessions: &[SessionId], now: Monotonic) -> Vec<Option<u64>> {
        let leases_of_term = self.leases_of_term.lock();
        let left = |session: &SessionId| {
            let tracked = leases_of_term.as_ref()?.sessions.get(session)?;
            u64::try_from(tracked.deadline().since(now).as_millis()).ok()
        };
        sessions.iter().map(left).collect()
    }

    /// Updates the leases after a command of the entry at `index`. `state` is the state after it.
    pub(crate) fn on_events(
        &self,
        events: &[Event],
        state: &StateMachine,
        index: u64,
        now: Monotonic,
    ) {
        let mut leases_of_term = self.leases_of_term.lock();
        let Some(leases_of_term) = &mut *leases_of_term else { return };
        for event in events {
            match event {
                Event::SessionOpened { session } => {
                    if let Some(lease) = state.lease(*session) {
                        let next = leases_of_term.next_check();
                        leases_of_term.add(&lease, now);
                        if leases_of_term.next_check() != next {
                            self.changed.notify_one();
                        }
                    }
                }
                Event::SessionMoved { session, .. } => {
                    if let Some(lease) = state.lease(*session) {
                        leases_of_term.resume(&lease, now);
                        self.changed.notify_one();
                    }
                }
                Event::SessionEnded { session, .. } => {
                    if leases_of_term.in_flight.remove(session).is_some() {
                        self.end_settled.notify_one();
                    }
                    let tracked = leases_of_term.sessions.remove(session);
                    leases_of_term.revoked_count -=
                        usize::from(tracked.is_some_and(|tracked| tracked.revoked.is_some()));
                }
                Event::Revoked { session, .. } | Event::SessionRevoked { session } => {
                    leases_of_term.update_revocation(*session, state, now);
                    self.changed.notify_one();
                }
                Event::Released { session, .. } | Event::Lost { session, .. }
                    if leases_of_term.revoked_count > 0 =>
                {
                    leases_of_term.update_revocation(*session, state, now);
                }
                Event::Released { .. }
                | Event::Lost { .. }
                | Event::Queued { .. }
                | Event::Granted { .. }
                | Event::Cancelled { .. }
                | Event::Node { .. } => {}
            }
        }
        leases_of_term.record_changes(events, state, index);
    }

    /// Schedules another attempt, at time `at`, to end sessions after the proposal was rejected.
    pub(crate) fn retry(&self, term: u64, sessions: &[SessionId], at: Monotonic) {
        if let Some(leases_of_term) = &mut *self.leases_of_term.lock()
            && leases_of_term.term == term
        {
            for &session in sessions {
                leases_of_term.in_flight.remove(&session);
                if let Some(ending) =
                    leases_of_term.sessions.get_mut(&session).and_then(|h| h.ending.as_mut())
                {
                    ending.is_proposed = false;
                    leases_of_term.checks.push(Reverse((at, session)));
                }
            }
        }
        self.changed.notify_one();
        self.end_settled.notify_one();
    }

    /// Waits until the in-flight limit allows a proposal that ends sessions with a total of `items`
    /// items. Returns the sessions that still exist, or `None` if this node is no longer the leader
    /// of `term`.
    async fn await_capacity(
        &self,
        term: u64,
        mut endings: Vec<(SessionId, EndReason)>,
        items: usize,
    ) -> Option<Vec<(SessionId, EndReason)>> {
        loop {
            if let Some(leases_of_term) = &mut *self.leases_of_term.lock() {
                if leases_of_term.term != term {
                    return None;
                }
                let in_flight: usize = leases_of_term.in_flight.values().sum();
                if in_flight == 0 || in_flight + items <= ITEMS_IN_FLIGHT_MAX {
                    endings.retain(|(session, _)| leases_of_term.sessions.contains_key(session));
                    let counts = std::iter::once(items).chain(std::iter::repeat(0));
                    leases_of_term
                        .in_flight
                        .extend(endings.iter().map(|&(session, _)| session).zip(counts));
                    return Some(endings);
                }
            } else {
                return None;
            }
            self.end_settled.notified().await;
        }
    }
}

/// Ends expired sessions until the node stops.
pub(crate) async fn run(tracker: Arc<SessionTracker>) {
    // Time before `busy_until` was spent proposing session ends, so it is not a stall.
    let mut busy_until = tracker.context.now();
    loop {
        let next = tracker.expiry.leases_of_term.lock().as_ref().and_then(TermLeases::next_check);
        let Some(at) = next else {
            tracker.expiry.changed.notified().await;
            continue;
        };
        tokio::select! {
            biased;
            () = tracker.expiry.changed.notified() => continue,
            () = sleep(at.since(tracker.context.now())) => {}
        }
        // Let heartbeats that are still in socket buffers be read before the check.
        let tick = tracker.context.config.timers.heartbeat;
        let before = tracker.context.now();
        sleep(tick / 2).await;
        let now = tracker.context.now();
        let expected = at.max(busy_until);
        if before.since(expected) > tick || now.since(before) > tick + tick / 2 {
            postpone(&tracker.expiry, now.since(expected), now);
        }
        propose_session_ends(&tracker, now).await;
        busy_until = tracker.context.now();
    }
}

fn postpone(expiry: &SessionExpiry, stall: Duration, now: Monotonic) {
    let sessions = match &mut *expiry.leases_of_term.lock() {
        Some(leases_of_term) => leases_of_term.postpone(stall, now),
        None => return,
    };
    if sessions > 0 {
        let stall_ms = stall.as_millis() as u64;
        tracing::warn!(
            stall_ms,
            sessions,
            "this server stalled: postponed session expiry by the duration of the stall"
        );
    }
}

/// The maximum number of items that one log entry may free by ending sessions. A single session
/// with more items may exceed the limit. Applying such an entry blocks the node's thread for a few
/// milliseconds.
const ITEMS_PER_ENTRY_MAX: usize = 1_000;

/// The maximum total number of items that in-flight entries may free by ending sessions. A single
/// entry with more items may exceed the limit.
const ITEMS_IN_FLIGHT_MAX: usize = 4 * ITEMS_PER_ENTRY_MAX;

/// Proposes log entries that end the expired sessions. Each entry is small enough to be applied in
/// a fraction of the election timeout, so that client commands can be interleaved.
async fn propose_session_ends(tracker: &Arc<SessionTracker>, now: Monotonic) {
    let (term, mut overdue) = {
        let mut leases_of_term = tracker.expiry.leases_of_term.lock();
        let Some(leases_of_term) = &mut *leases_of_term else { return };
        (leases_of_term.term, leases_of_term.take_overdue(now))
    };
    while !overdue.is_empty() {
        let (count, items) =
            tracker.consensus.replica.lock().count_fitting(&overdue, ITEMS_PER_ENTRY_MAX);
        let chunk = overdue.drain(..count).collect();
        let Some(chunk) = tracker.expiry.await_capacity(term, chunk, items).await else { return };
        if chunk.is_empty() {
            continue;
        }
        let commands: Vec<_> = chunk
            .iter()
            .map(|&(session, reason)| Command::EndSession { session, reason })
            .collect();
        let retry = Arc::clone(tracker);
        let sessions: Vec<_> = chunk.iter().map(|&(session, _)| session).collect();
        let again = move || retry.expiry.retry(term, &sessions, retry.context.now().plus(RETRY));
        tracker.proposer.propose_internal(term, &commands, again);
    }
}
