//! The leader's per-term table of session leases.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use lockkeeper_core::{EndReason, Event, Lease, SessionId, StateMachine};

use crate::Monotonic;

/// The session leases that the leader tracks, starting at the first applied entry of its term.
pub(super) struct TermLeases {
    pub(super) term: u64,
    pub(super) tick: Duration,
    pub(super) sessions: BTreeMap<SessionId, SessionLease>,
    /// Scheduled expiry checks. A check may be earlier than its session's deadline, but never
    /// later.
    pub(super) checks: BinaryHeap<Reverse<(Monotonic, SessionId)>>,
    /// The number of revoked sessions. Usually zero, which lets callers skip lookups.
    pub(super) revoked_count: usize,
    /// The sessions whose end has been proposed but not yet applied, with the number of items that
    /// will be freed. The count for a whole log entry is stored with that entry's first session.
    pub(super) in_flight: BTreeMap<SessionId, usize>,
    /// The last log index that counts as a change of every session: the one at which this table was
    /// created, or at which the access rules reached `access_version`.
    pub(super) all_changed_index: u64,
    pub(super) access_version: u64,
}

pub(super) struct SessionLease {
    pub(super) ttl: Duration,
    /// The interval to which the expiry time is rounded up, or zero if the session expires exactly
    /// at its TTL. ZooKeeper sessions expire only at the end of a tick, and their clients rely on
    /// that extra time.
    pub(super) tick: Duration,
    /// When the session was last renewed. Never decreases.
    pub(super) last: Monotonic,
    /// When the session was revoked. It ends at most one TTL later, regardless of heartbeats.
    pub(super) revoked: Option<Monotonic>,
    /// The longest stall that has postponed the session's expiry since its last renewal.
    pub(super) stall: Duration,
    pub(super) postponed_until: Monotonic,
    pub(super) ending: Option<SessionEnd>,
    /// The log index of the last change of the session or its locks in this term, or 0.
    changed_index: u64,
}

/// The state of a session that is about to be ended. Its deadline has passed, so further heartbeats
/// have no effect.
pub(super) struct SessionEnd {
    pub(super) reason: EndReason,
    /// `false` if the proposal was rejected and must be retried.
    pub(super) is_proposed: bool,
}

impl SessionLease {
    pub(super) fn new(lease: &Lease, tick: Duration, now: Monotonic) -> Self {
        Self {
            ttl: Duration::from_millis(lease.ttl_ms),
            tick: if lease.ends_with_tick { tick } else { Duration::ZERO },
            last: now,
            revoked: lease.is_revoked.then_some(now),
            stall: Duration::ZERO,
            postponed_until: now,
            ending: None,
            changed_index: 0,
        }
    }

    pub(super) fn deadline(&self) -> Monotonic {
        let last = self.revoked.map_or(self.last, |revoked| revoked.min(self.last));
        let due = last.plus(self.ttl);
        let due = if self.revoked.is_none() { due.end_of(self.tick) } else { due };
        due.max(self.postponed_until)
    }

    /// Renews the lease after activity on the session.
    pub(super) fn renew(&mut self, now: Monotonic) {
        self.last = self.last.max(now);
        self.stall = Duration::ZERO;
    }

    /// Postpones the session's expiry after this node has stalled, and returns whether it did. A
    /// further stall counts only if it is more than twice as long, so that repeated stalls cannot
    /// keep a session alive forever.
    pub(super) fn postpone(&mut self, stall: Duration, now: Monotonic) -> bool {
        let until = now.plus(stall.min(self.ttl));
        let is_postponed =
            self.ending.is_none() && stall > 2 * self.stall && self.deadline() < until;
        if is_postponed {
            (self.stall, self.postponed_until) = (stall, until);
        }
        is_postponed
    }

    pub(super) fn reason(&self) -> EndReason {
        let is_revoked = self.revoked.is_some_and(|revoked| revoked <= self.last);
        if is_revoked { EndReason::Revoked } else { EndReason::Expired }
    }
}

impl TermLeases {
    pub(super) fn add(&mut self, lease: &Lease, now: Monotonic) {
        let tracked = SessionLease::new(lease, self.tick, now);
        self.checks.push(Reverse((tracked.deadline(), lease.session)));
        self.revoked_count += usize::from(lease.is_revoked);
        if let Some(earlier) = self.sessions.insert(lease.session, tracked) {
            self.revoked_count -= usize::from(earlier.revoked.is_some());
        }
    }

    /// Starts a new lease for a resumed session. A revoked session stays revoked.
    pub(super) fn resume(&mut self, lease: &Lease, now: Monotonic) {
        let Some(tracked) = self.sessions.get_mut(&lease.session) else { return };
        tracked.ttl = Duration::from_millis(lease.ttl_ms);
        tracked.renew(now);
        self.checks.push(Reverse((tracked.deadline(), lease.session)));
    }

    /// Postpones the expiry of every session that would expire within the duration `stall` from
    /// now. Returns the number of postponed sessions.
    pub(super) fn postpone(&mut self, stall: Duration, now: Monotonic) -> usize {
        let (mut due, mut count) = (Vec::new(), 0);
        while let Some(&Reverse((at, session))) = self.checks.peek()
            && at <= now.plus(stall)
        {
            self.checks.pop();
            if let Some(tracked) = self.sessions.get_mut(&session) {
                count += usize::from(tracked.postpone(stall, now));
                // A rejected session end keeps its retry time.
                let at = if tracked.ending.is_some() { at } else { tracked.deadline() };
                due.push(Reverse((at, session)));
            }
        }
        self.checks.extend(due);
        count
    }

    /// Marks the sessions whose deadline has passed as ending, and returns them. Schedules the next
    /// check for the other sessions.
    pub(super) fn take_overdue(&mut self, now: Monotonic) -> Vec<(SessionId, EndReason)> {
        let mut overdue = Vec::new();
        while let Some(&Reverse((at, session))) = self.checks.peek()
            && at <= now
        {
            self.checks.pop();
            let Some(tracked) = self.sessions.get_mut(&session) else { continue };
            if tracked.ending.is_none() && tracked.deadline() > now {
                self.checks.push(Reverse((tracked.deadline(), session)));
                continue;
            }
            let reason = tracked.reason();
            let ending = tracked.ending.get_or_insert(SessionEnd { reason, is_proposed: false });
            if !std::mem::replace(&mut ending.is_proposed, true) {
                overdue.push((session, ending.reason));
            }
        }
        overdue
    }

    pub(super) fn next_check(&self) -> Option<Monotonic> {
        self.checks.peek().map(|&Reverse((at, _))| at)
    }
}

impl TermLeases {
    /// Records which sessions a command of the log entry at `index` has changed.
    pub(super) fn record_changes(&mut self, events: &[Event], state: &StateMachine, index: u64) {
        let version = state.access().version();
        if std::mem::replace(&mut self.access_version, version) != version {
            self.all_changed_index = index;
        }
        for event in events {
            let session = match event {
                Event::SessionOpened { session } | Event::SessionMoved { session, .. } => {
                    Some(*session)
                }
                // A session that is revoked or has ended is never confirmed, so it needs no index.
                _ => event.session(),
            };
            if let Some(tracked) = session.and_then(|session| self.sessions.get_mut(&session)) {
                tracked.changed_index = index;
            }
        }
    }

    /// Returns a log index that covers the last change of a session, or `None` if the session must
    /// not be confirmed because it is unknown, revoked or ending.
    pub(super) fn confirmable_from(&self, session: SessionId) -> Option<u64> {
        let tracked = self.sessions.get(&session)?;
        (tracked.ending.is_none() && tracked.revoked.is_none())
            .then_some(tracked.changed_index.max(self.all_changed_index))
    }

    /// Updates a session's revocation time from the state machine.
    pub(super) fn update_revocation(
        &mut self,
        session: SessionId,
        state: &StateMachine,
        now: Monotonic,
    ) {
        let Some(tracked) = self.sessions.get_mut(&session) else { return };
        let is_revoked = state.lease(session).is_some_and(|lease| lease.is_revoked);
        match (tracked.revoked, is_revoked) {
            (None, true) => {
                tracked.revoked = Some(now);
                self.revoked_count += 1;
                self.checks.push(Reverse((tracked.deadline(), session)));
            }
            (Some(_), false) => {
                tracked.revoked = None;
                self.revoked_count -= 1;
            }
            (None, false) | (Some(_), true) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(20);
    const SESSION: SessionId = SessionId(1);

    fn at(ms: u64) -> Monotonic {
        Monotonic(ms * 1_000_000)
    }

    /// Returns a lease table with one session, last renewed at time 0.
    fn leases_of_term() -> TermLeases {
        let mut leases_of_term = TermLeases {
            term: 1,
            tick: Duration::from_secs(2),
            sessions: BTreeMap::new(),
            checks: BinaryHeap::new(),
            revoked_count: 0,
            in_flight: BTreeMap::new(),
            all_changed_index: 0,
            access_version: 0,
        };
        leases_of_term.add(&lease(SESSION), at(0));
        leases_of_term
    }

    fn lease(session: SessionId) -> Lease {
        let (ttl_ms, item_count) = (20_000, 0);
        Lease { session, ttl_ms, item_count, is_revoked: false, ends_with_tick: false }
    }

    #[test]
    fn zookeeper_session_expiry_is_rounded_up_to_the_next_tick() {
        let mut leases_of_term = leases_of_term();
        let other = SessionId(2);
        leases_of_term.add(&Lease { ends_with_tick: true, ..lease(other) }, at(500));
        let mut ended = Vec::new();
        while let Some(at) = leases_of_term.next_check() {
            ended.extend(
                leases_of_term.take_overdue(at).into_iter().map(|(session, _)| (session, at)),
            );
        }
        assert_eq!(ended, [(SESSION, at(20_000)), (other, at(22_000))]);
        // A lease that ends exactly on a tick boundary still gets one more tick.
        leases_of_term.add(&Lease { ends_with_tick: true, ..lease(other) }, at(22_000));
        assert_eq!(leases_of_term.next_check(), Some(at(44_000)));
    }

    #[test]
    fn repeated_short_stalls_postpone_expiry_only_briefly() {
        let mut leases_of_term = leases_of_term();
        let mut ended_at = None;
        for _ in 0..3 {
            let due = leases_of_term.next_check().unwrap();
            let (stall, now) = (Duration::from_millis(80), due.plus(Duration::from_millis(80)));
            leases_of_term.postpone(stall, now);
            if !leases_of_term.take_overdue(now).is_empty() {
                ended_at = Some(now);
                break;
            }
        }
        assert_eq!(ended_at, Some(at(20_240)));
    }

    #[test]
    fn session_expiry_is_postponed_after_a_long_stall_so_clients_can_send_a_heartbeat() {
        let mut leases_of_term = leases_of_term();
        let (stall, now) = (Duration::from_secs(3_600), at(3_620_000));
        assert_eq!(leases_of_term.postpone(stall, now), 1);
        assert!(leases_of_term.take_overdue(now).is_empty());
        assert_eq!(leases_of_term.next_check(), Some(now.plus(TTL)), "never more than a lease");
        // After a heartbeat, the next stall counts again.
        leases_of_term.sessions.get_mut(&SESSION).unwrap().renew(now);
        assert_eq!(leases_of_term.postpone(stall, now.plus(TTL)), 1);
        assert_eq!(leases_of_term.postpone(stall, now.plus(2 * TTL)), 0);
        let overdue = leases_of_term.take_overdue(now.plus(2 * TTL));
        assert_eq!(overdue, [(SESSION, EndReason::Expired)]);
    }
}
