//! Limits the number of lock grants per command.
//!
//! A single release, or the end of the restore grace period, can unblock 100,000 readers. If a
//! command reaches the limit, the locks that can still be granted are marked as pending. The leader
//! then proposes [`Command::GrantPending`](crate::Command::GrantPending) to grant the next batch.
//! Commands from other clients can be applied between the batches.

use std::ops::Bound;

use super::TotalRule;
use crate::model::ApplyContext;
use crate::{LockName, Revision, Stamp, StateMachine};

/// The maximum number of waiters to which one command grants a lock.
pub(crate) const GRANTS_MAX: usize = 2_000;

/// The earliest plausible time, 2020-01-01T00:00:00Z. Every correct clock reports a later time.
const CLOCK_MIN: Stamp = Stamp(1_577_836_800_000);

impl StateMachine {
    /// Returns whether any lock has grants that were deferred by the per-command limit.
    #[must_use]
    pub fn has_pending_grants(&self) -> bool {
        !self.pending_grants.is_empty()
    }

    /// Returns whether every server that applies this log supports
    /// [`Command::GrantPending`](crate::Command::GrantPending).
    ///
    /// The leader raises the revision to a value derived from its clock only after the servers that
    /// lack the command have stopped. A revision that high therefore proves its support.
    #[must_use]
    pub fn reads_new_entries(&self) -> bool {
        self.revision >= Revision::of_clock(CLOCK_MIN)
    }

    /// Ends the restore grace period and grants locks to their waiters. Locks are processed in name
    /// order.
    pub(crate) fn end_restore_grace(&mut self, context: &mut ApplyContext<'_>) {
        if self.restore_grace.take().is_none() {
            return;
        }
        let waited_for = self.locks.iter_from(Bound::Unbounded).map(|(name, _)| name.clone());
        if self.reads_new_entries() {
            self.pending_grants = waited_for.collect();
            self.grant_pending(context);
        } else {
            for name in waited_for.collect::<Vec<LockName>>() {
                self.grant_waiters(&name, context);
            }
        }
    }

    /// Marks the semaphores as pending whose first waiter was blocked only by a former rule.
    pub(crate) fn defer_grants_blocked_by(&mut self, former: TotalRule) {
        let rule = self.total_rule();
        if rule == former {
            return;
        }

        let unblocked = self
            .locks
            .iter()
            .filter(|(_, lock)| lock.admits_head(rule) && !lock.admits_head(former));
        self.pending_grants.extend(unblocked.map(|(name, _)| name.clone()));
    }

    /// Makes the grants that earlier commands deferred, until the per-command limit is reached.
    pub(crate) fn grant_pending(&mut self, context: &mut ApplyContext<'_>) {
        while context.granted < GRANTS_MAX
            && let Some(name) = self.pending_grants.pop_first()
        {
            // Visiting a lock counts towards the limit even if it has no waiters.
            context.granted += 1;
            self.grant_waiters(&name, context);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{A, B, C, acquire, apply, open, request_command};
    use crate::{Command, Event, Mode, Number, Reply, Request};

    /// Returns a state with one writer and more waiting readers than one command can grant.
    fn state_with_waiting_readers(revision: Revision) -> StateMachine {
        let mut state = StateMachine::default();
        apply(&mut state, &Command::RaiseRevision { to: revision });
        for session in [A, B, C] {
            apply(&mut state, &open(session));
        }
        apply(&mut state, &request_command(A, 1, acquire("x", Mode::Exclusive)));
        for number in 1..=READERS / 2 {
            apply(&mut state, &request_command(B, number, acquire("x", Mode::Shared)));
            apply(&mut state, &request_command(C, number, acquire("x", Mode::Shared)));
        }
        state
    }

    const READERS: u64 = 5_000;

    const RELEASE: Command<'static> = Command::Request {
        session: A,
        number: Number(2),
        floor: Number(1),
        request: Request::Release { acquire: Number(1) },
    };

    fn granted(events: &[Event]) -> usize {
        events.iter().filter(|event| matches!(event, Event::Granted { .. })).count()
    }

    #[test]
    fn large_queue_of_readers_is_granted_the_lock_in_batches() {
        let mut state = state_with_waiting_readers(Revision::of_clock(CLOCK_MIN));
        let mut batches = vec![granted(&apply(&mut state, &RELEASE).1)];
        while state.has_pending_grants() {
            state.check().expect("the invariants hold");
            let mut copy = Vec::new();
            state.write_snapshot(&mut copy).expect("writing to memory cannot fail");
            state = StateMachine::read_snapshot(&mut &copy[..]).expect("the snapshot is readable");
            let (reply, events) = apply(&mut state, &Command::GrantPending);
            assert_eq!(reply, Reply::Done);
            batches.push(granted(&events));
        }
        assert_eq!(batches, [2_000, 1_999, 1_001], "visiting the lock counts as one grant");
        state.check().expect("the invariants hold");
        assert_eq!(state.counts().holds, READERS as usize);
    }

    /// A request that arrives between batches queues behind the remaining waiters.
    #[test]
    fn new_request_queues_behind_waiters_whose_grants_are_still_pending() {
        let mut state = state_with_waiting_readers(Revision::of_clock(CLOCK_MIN));
        apply(&mut state, &RELEASE);
        let (reply, _) = apply(&mut state, &request_command(A, 3, acquire("x", Mode::Shared)));
        assert!(matches!(reply, Reply::Queued { .. }), "{reply:?}");
        while state.has_pending_grants() {
            apply(&mut state, &Command::GrantPending);
        }
        let lock = state.lock("x", 0).expect("the lock is held");
        assert_eq!(lock.waiter_count, 0);
        let own = state.session(A).expect("the session exists").holds;
        assert!(own.iter().any(|(number, _)| *number == Number(3)));
    }

    /// Earlier releases grant the lock to all readers in one command. A replica that replays a log
    /// from such a release must do the same, in order to reach the same state.
    #[test]
    fn replaying_a_log_from_an_earlier_release_grants_all_readers_in_one_command() {
        let mut state = state_with_waiting_readers(Revision(1_000));
        let (_, events) = apply(&mut state, &RELEASE);
        assert_eq!(granted(&events), READERS as usize);
    }
}
