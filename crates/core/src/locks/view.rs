//! Read-only queries on locks.

use std::ops::Bound;

use super::{Hold, Lock, Waiter};
use crate::{LockName, Mode, Number, SessionId, Stamp, StateMachine, Token};

impl StateMachine {
    /// Returns a view of a lock, or `None` if the lock has no holders or waiters. The view lists at
    /// most `waiters_max` waiters and at most `waiters_max` holds, but it always includes the
    /// oldest hold.
    #[must_use]
    pub fn lock(&self, name: &str, waiters_max: usize) -> Option<LockView> {
        let (name, lock) = self.locks.get_key_value(name)?;
        Some(LockView::new(name, lock, waiters_max))
    }

    /// Lists up to `count_max` locks whose names start with `prefix` and sort after `after`, in
    /// name order. Each view lists only the oldest hold and no waiters.
    ///
    /// Finding the start takes one search in each of 4,096 shards (5 ms with a million locks).
    /// Locks outside the returned page are not scanned.
    #[must_use]
    pub fn locks(&self, prefix: &str, after: Option<&str>, count_max: usize) -> Vec<LockView> {
        self.locks_where(prefix, after, count_max, |_| true)
    }

    /// Like [`StateMachine::locks`], but lists a lock only if `is_shown` returns `true` for its
    /// name.
    #[must_use]
    pub fn locks_where(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: usize,
        mut is_shown: impl FnMut(&str) -> bool,
    ) -> Vec<LockView> {
        let locks = self.lock_entries(prefix, after).filter(|lock| is_shown(lock.name()));
        locks.take(count_max).map(LockEntry::view).collect()
    }

    /// Iterates in order over the lock names that start with `prefix` and sort after `after`.
    pub fn lock_names<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.lock_entries(prefix, after).map(LockEntry::name)
    }

    /// Like [`Self::lock_names`], for a caller that also views the locks.
    pub fn lock_entries<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = LockEntry<'a>> + use<'a> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let locks = self.locks.iter_from(start).map(|(name, lock)| LockEntry { name, lock });
        locks.take_while(move |lock| lock.name.starts_with(prefix))
    }

    /// Iterates over the names of all locks in unspecified order, which is several times faster
    /// than name order. Each name comes with the session and the purpose of each hold.
    pub fn lock_holders(
        &self,
    ) -> impl Iterator<Item = (&LockName, impl Iterator<Item = (SessionId, &str)>)> {
        let locks = self.locks.iter();
        locks.map(|(name, lock)| (name, lock.holds().map(|hold| (hold.session, hold.purpose()))))
    }

    /// Iterates over the lock name of every queued request, in unspecified order. The cost does not
    /// depend on the number of locks without waiters.
    pub fn awaited_locks(&self) -> impl Iterator<Item = &LockName> {
        let sessions =
            self.sessions.iter().take(if self.waiter_count > 0 { usize::MAX } else { 0 });
        sessions.flat_map(|(_, session)| session.waits.values().map(|queued| &queued.lock))
    }
}

/// A lock that a listing has found.
#[derive(Clone, Copy, Debug)]
pub struct LockEntry<'a> {
    name: &'a LockName,
    lock: &'a Lock,
}

impl<'a> LockEntry<'a> {
    /// Returns the lock name.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.name
    }

    /// Returns a view with the oldest hold, and without waiters.
    #[must_use]
    pub fn view(self) -> LockView {
        LockView::new(self.name, self.lock, 0)
    }
}

/// A lock with its holds and waiters, as returned by a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockView {
    /// The lock name.
    pub name: LockName,
    /// The lock's current holds, oldest first, up to the requested limit.
    pub holds: Vec<HoldView>,
    /// The total number of holds.
    pub hold_count: usize,
    /// The waiters in queue order, up to the requested limit.
    pub waiters: Vec<WaiterView>,
    /// The total number of waiters.
    pub waiter_count: usize,
}

/// A hold on a lock, as returned by a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldView {
    /// The lock name.
    pub lock: LockName,
    /// The holder's session.
    pub session: SessionId,
    /// The lowest request number among the hold's handles. This is the number of the original
    /// acquire request, unless the handle from that request has been released.
    pub number: Number,
    /// The fencing token.
    pub token: Token,
    /// The mode in which the lock is held.
    pub mode: Mode,
    /// The time when the lock was granted.
    pub since: Stamp,
    /// The purpose given by the client. May be empty.
    pub purpose: String,
    /// Whether an operator has revoked the hold.
    pub is_revoked: bool,
}

/// A waiter in a lock's queue, as returned by a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaiterView {
    /// The lock name.
    pub lock: LockName,
    /// The waiter's session.
    pub session: SessionId,
    /// The sequence number of the acquire request.
    pub number: Number,
    /// The requested lock mode.
    pub mode: Mode,
    /// The time when the request was queued.
    pub since: Stamp,
    /// The purpose given by the client. May be empty.
    pub purpose: String,
    /// The queue position, starting at 1. It is exact for the first 1,000 waiters, and is an upper
    /// bound for later waiters.
    pub place: u32,
}

impl LockView {
    fn new(name: &LockName, lock: &Lock, items_max: usize) -> Self {
        let queue = lock.waiters().take(items_max);
        let waiters =
            queue.zip(1..).map(|((_, waiter), position)| WaiterView::new(name, waiter, position));
        Self {
            name: name.clone(),
            holds: lock
                .holds()
                .take(items_max.max(1))
                .map(|hold| HoldView::new(name, hold))
                .collect(),
            hold_count: lock.hold_count(),
            waiters: waiters.collect(),
            waiter_count: lock.waiter_count(),
        }
    }
}

impl HoldView {
    pub(crate) fn new(lock: &LockName, hold: &Hold) -> Self {
        Self {
            lock: lock.clone(),
            session: hold.session,
            number: hold.number(),
            token: hold.token,
            mode: hold.mode,
            since: hold.since,
            purpose: hold.purpose().to_owned(),
            is_revoked: hold.is_revoked,
        }
    }
}

impl WaiterView {
    pub(crate) fn new(lock: &LockName, waiter: &Waiter, position: u32) -> Self {
        Self {
            lock: lock.clone(),
            session: waiter.session,
            number: waiter.number,
            mode: waiter.mode,
            since: waiter.since,
            purpose: waiter.purpose.clone().into(),
            place: position,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::test_support::{A, acquire, apply, open, request_command};
    use crate::{Mode, Number, Request, StateMachine};

    #[test]
    fn first_thousand_positions_stay_exact_while_waiters_come_and_go() {
        let mut state = StateMachine::default();
        apply(&mut state, &open(A));
        let join = |number| request_command(A, number, acquire("x", Mode::Exclusive));
        (1..=1_004).for_each(|number| drop(apply(&mut state, &join(number))));
        let leave = |id, it| request_command(A, id, Request::Cancel { acquire: Number(it) });
        let steps = [leave(2_000, 1_003), leave(2_001, 1_002), join(2_002), leave(2_003, 500)];
        let more = [leave(2_004, 1), leave(2_005, 3), join(2_006), join(2_007), join(2_008)];
        for command in steps.iter().chain(&more) {
            apply(&mut state, command);
            let waits = state.session(A).unwrap().waits;
            let expected = (1..=waits.len()).map(|it| if it <= 1_000 { it } else { waits.len() });
            assert!(waits.iter().map(|it| it.place as usize).eq(expected), "{command:?}");
        }
        assert_eq!(state.session(A).unwrap().waits.len(), 1_002);
    }
}
