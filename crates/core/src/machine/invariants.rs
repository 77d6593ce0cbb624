//! Invariant checks for the whole state machine.

use crate::locks::Lock;
use crate::sessions::Session;
use crate::{
    Counts, HOLDS_PER_LOCK_MAX, ITEMS_PER_SESSION_MAX, LockName, Mode, SESSIONS_MAX, SessionId,
    StateMachine, WAITERS_PER_LOCK_MAX, check_lock_name,
};

impl StateMachine {
    /// Checks all invariants. Takes time linear in the size of the state, so it is only used by
    /// tests, by the simulator and after reading a snapshot.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub fn check(&self) -> Result<(), String> {
        let mut counted = Counts::default();
        for (name, lock) in self.locks.iter() {
            self.check_lock(name, lock)
                .map_err(|violation| format!("lock {name:?}: {violation}"))?;
            counted.locks += 1;
            counted.holds += lock.hold_count();
            counted.waiters += lock.waiter_count();
        }
        for (&id, session) in self.sessions.iter() {
            self.check_session(id, session)
                .map_err(|violation| format!("session {id}: {violation}"))?;
            counted.sessions += 1;
        }
        self.once.check(&self.locks, self.feature_level)?;
        self.tree.check(self.revision, self.highest_stamp())?;
        self.keys.check()?;
        self.check_consul()?;
        for lease in self.keys.leases() {
            ensure(
                self.lease_seconds(lease).is_some(),
                "a key is attached to a lease that does not exist",
            )?;
        }
        for (session, _) in self.tree.owners() {
            let is_alive = self.sessions.get(&session).is_some();
            ensure(is_alive, "an ephemeral znode's session does not exist")?;
        }
        ensure(counted == self.counts(), "the session, lock, hold or waiter count is wrong")?;
        ensure(
            self.session_counts == self.count_sessions(),
            "an identity's session count is wrong",
        )?;
        ensure(counted.sessions <= SESSIONS_MAX, "the number of sessions exceeds the limit")?;
        ensure(self.uploads.is_consistent(), "the size of incomplete uploads is invalid")?;
        for (session, _) in self.uploads.iter() {
            ensure(self.sessions.get(&session).is_some(), "an upload's session does not exist")?;
        }
        let is_grace_respected =
            self.restore_grace.is_none_or(|grace| grace.is_renewed) || counted.holds == 0;
        ensure(is_grace_respected, "a lock is held during the restore grace period")
    }

    fn check_lock(&self, name: &LockName, lock: &Lock) -> Result<(), String> {
        ensure(check_lock_name(name).is_ok(), "the lock name is invalid")?;
        ensure(self.locks.get(&**name).is_some(), "the entry is stored in the wrong shard")?;
        ensure(!lock.is_unused(), "the lock is stored but has no holds or waiters")?;
        ensure(lock.hold_count() <= HOLDS_PER_LOCK_MAX, "the number of holds exceeds the limit")?;
        ensure(
            lock.waiter_count() <= WAITERS_PER_LOCK_MAX,
            "the number of waiters exceeds the limit",
        )?;
        check_exclusion(lock)?;
        self.check_holds(lock)?;
        self.check_queue(name, lock)
    }

    fn check_holds(&self, lock: &Lock) -> Result<(), String> {
        let mut newest = None;
        for hold in lock.holds() {
            let token = hold.token;
            ensure(newest < Some(token), "holds are not in fencing token order")?;
            newest = Some(token);
            ensure(token.0 <= self.revision.0, "a fencing token is ahead of the revision")?;
            ensure(hold.since <= self.highest_stamp(), "a hold starts after the latest timestamp")?;
            let session = self.sessions.get(&hold.session);
            let session =
                session.ok_or_else(|| format!("the session of hold {token} does not exist"))?;
            let mut previous = None;
            for number in hold.handles() {
                ensure(previous < Some(number), "a hold's handles are not in order")?;
                previous = Some(number);
                let handle = session.handles.get(&number);
                let is_known = handle.is_some_and(|handle| handle.token == token);
                ensure(is_known, "a hold's handle is missing from its session")?;
            }
        }
        Ok(())
    }

    fn check_queue(&self, name: &LockName, lock: &Lock) -> Result<(), String> {
        let current = lock.current_mode();
        for (ticket, waiter) in lock.waiters() {
            ensure(ticket.0 <= self.revision.0, "a waiter's ticket is ahead of the revision")?;
            ensure(
                waiter.since <= self.highest_stamp(),
                "a wait starts after the latest timestamp",
            )?;
            let is_same_kind = current.is_some_and(|mode| mode.is_same_kind(waiter.mode));
            ensure(is_same_kind, "a waiter's mode conflicts with the lock type")?;
            ensure(is_valid_mode(waiter.mode), "a waiter has an invalid permit count")?;
            let session =
                self.sessions.get(&waiter.session).ok_or("a waiter's session does not exist")?;
            let queued = session.waits.get(&waiter.number);
            let is_known = queued.is_some_and(|queued| queued.ticket == ticket);
            ensure(is_known, "a waiter is missing from its session")?;
        }
        let can_grant = lock.admits_head(self.total_rule());
        let may_wait = self.is_silent() || self.pending_grants.contains(name);
        ensure(may_wait || !can_grant, "the first waiter is eligible but was not granted")
    }

    fn check_session(&self, id: SessionId, session: &Session) -> Result<(), String> {
        ensure(self.sessions.get(&id).is_some(), "the entry is stored in the wrong shard")?;
        ensure(session.item_count() <= ITEMS_PER_SESSION_MAX, "too many holds and waiters")?;
        ensure(
            session.opened <= self.highest_stamp(),
            "the session was opened after the latest timestamp",
        )?;
        let mut revoked_hold_count = 0;
        for (&number, handle) in session.handles.iter() {
            let lock = self.locks.get(&*handle.lock);
            let hold = lock.and_then(|lock| lock.hold(handle.token));
            let hold = hold.ok_or_else(|| format!("handle {} has no hold", number.0))?;
            ensure(hold.session == id, "a handle refers to another session's hold")?;
            ensure(hold.has_handle(number), "a handle is missing from its hold")?;
            // Count each hold once, at its lowest handle.
            revoked_hold_count += usize::from(hold.is_revoked && hold.number() == number);
            ensure(!session.waits.contains_key(&number), "a request is both granted and queued")?;
        }
        ensure(
            session.revoked_hold_count == revoked_hold_count,
            "the revoked hold count is wrong",
        )?;
        for (number, queued) in &session.waits {
            let lock = self.locks.get(&*queued.lock);
            let waiter = lock.and_then(|lock| lock.waiter(queued.ticket));
            let waiter =
                waiter.ok_or_else(|| format!("request {} is missing from its queue", number.0))?;
            let is_own = waiter.session == id && waiter.number == *number;
            ensure(is_own, "a queued request refers to another request's waiter")?;
        }
        for (number, _) in session.replies.iter() {
            ensure(
                session.replies.admit(number).is_ok(),
                "a cached reply is outside the request window",
            )?;
            let is_live =
                session.handles.contains_key(&number) || session.waits.contains_key(&number);
            ensure(!is_live, "a granted or queued request has a cached reply")?;
        }
        Ok(())
    }
}

/// Checks mutual exclusion: an exclusive hold is the only hold, shared holds coexist only with
/// shared holds, and the permits in use do not exceed the total.
fn check_exclusion(lock: &Lock) -> Result<(), String> {
    let Some(first) = lock.holds().next() else { return Ok(()) };
    let (mut permits_taken, mut newest) = (0, first.mode);
    for hold in lock.holds() {
        ensure(is_valid_mode(hold.mode), "a hold has an invalid permit count")?;
        newest = hold.mode;
        ensure(hold.mode.is_same_kind(first.mode), "semaphore and read-write holds are mixed")?;
        let is_alone = lock.hold_count() == 1;
        ensure(
            is_alone || hold.mode != Mode::Exclusive,
            "an exclusive hold coexists with another hold",
        )?;
        permits_taken += u64::from(hold.mode.permits());
    }
    ensure(permits_taken == lock.permits_taken(), "the count of permits in use is wrong")?;
    // The newest hold was granted while all earlier holds existed, so its total applies.
    match newest {
        Mode::Permits { of, .. } => {
            ensure(permits_taken <= u64::from(of), "the permits in use exceed the total")
        }
        Mode::Exclusive | Mode::Shared => Ok(()),
    }
}

fn is_valid_mode(mode: Mode) -> bool {
    match mode {
        Mode::Permits { take, of } => (1..=of).contains(&take),
        Mode::Exclusive | Mode::Shared => true,
    }
}

fn ensure(holds: bool, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::{Ticket, Waiter};
    use crate::sessions::{ReplyCache, RequestKind};
    use crate::test_support::{A, B, busy_state};
    use crate::{Command, EndReason, Number, Reply, Stamp, Token};

    #[test]
    fn check_reports_each_corrupted_invariant() {
        busy_state().check().unwrap();
        for (corrupt, expected) in CORRUPTIONS {
            let mut state = busy_state();
            corrupt(&mut state);
            let violation = state.check().expect_err(expected);
            assert!(violation.contains(expected), "expected {expected:?}, got {violation:?}");
        }
    }

    type Corruption = (fn(&mut StateMachine), &'static str);

    /// Test cases. Each pairs a function that breaks one invariant with a fragment of the expected
    /// error message.
    const CORRUPTIONS: &[Corruption] = &[
        (|state| state.hold_count += 1, "waiter count is wrong"),
        (|state| state.waiter_count -= 1, "waiter count is wrong"),
        (|state| state.revision.0 = 3, "ahead of the revision"),
        (|state| state.timestamp = Stamp(0), "after the latest timestamp"),
        (|state| drop(state.sessions.remove(&A)), "the session of hold"),
        (|state| drop(state.locks.remove("shared")), "has no hold"),
        (
            |state| _ = state.locks.insert("empty".into(), Lock::default()),
            "has no holds or waiters",
        ),
        (
            |state| _ = state.locks.insert("a//b".into(), Lock::default()),
            "the lock name is invalid",
        ),
        (|state| session(state, A).revoked_hold_count += 1, "the revoked hold count is wrong"),
        (
            |state| drop(session(state, A).handles.remove(&Number(1))),
            "handle is missing from its session",
        ),
        (
            |state| drop(session(state, B).waits.remove(&Number(1))),
            "waiter is missing from its session",
        ),
        (cache_reply_for_granted_request, "queued request has a cached reply"),
        (cache_reply_outside_window, "outside the request window"),
        (
            |state| state.restore_grace = Some(crate::Silence::default()),
            "during the restore grace period",
        ),
        (hold_exclusively_twice, "coexists with another hold"),
        (exceed_permit_total, "invalid permit count"),
        (mix_shared_and_permit_holds, "holds are mixed"),
        (release_without_granting, "eligible but was not granted"),
        (
            |state| lock(state, "printer").queue(Ticket(1), semaphore_waiter()),
            "conflicts with the lock type",
        ),
        (orphan_ephemeral_znodes, "an ephemeral znode's session does not exist"),
    ];

    const ONE: Mode = Mode::Permits { take: 1, of: 3 };

    fn session(state: &mut StateMachine, id: SessionId) -> &mut Session {
        state.sessions.get_mut(&id).unwrap()
    }

    fn lock<'a>(state: &'a mut StateMachine, name: &str) -> &'a mut Lock {
        state.locks.get_mut(name).unwrap()
    }

    fn cache_reply_for_granted_request(state: &mut StateMachine) {
        session(state, A).replies.insert(Number(1), RequestKind::Entry, Reply::Done);
    }

    fn cache_reply_outside_window(state: &mut StateMachine) {
        let mut replies = ReplyCache::new(Number(1));
        replies.insert(Number(90_000), RequestKind::Entry, Reply::Done);
        session(state, A).replies = replies;
    }

    /// Turns two shared holds into exclusive holds, which no command can do.
    fn hold_exclusively_twice(state: &mut StateMachine) {
        let tokens: Vec<Token> = lock(state, "shared").holds().map(|hold| hold.token).collect();
        for token in tokens {
            lock(state, "shared").hold_mut(token).unwrap().mode = Mode::Exclusive;
        }
    }

    fn exceed_permit_total(state: &mut StateMachine) {
        let token = lock(state, "pool").holds().next().unwrap().token;
        lock(state, "pool").hold_mut(token).unwrap().mode = Mode::Permits { take: 4, of: 3 };
    }

    fn mix_shared_and_permit_holds(state: &mut StateMachine) {
        let token = lock(state, "shared").holds().next_back().unwrap().token;
        lock(state, "shared").hold_mut(token).unwrap().mode = ONE;
    }

    /// Removes the holder without granting the lock to the next waiter.
    fn release_without_granting(state: &mut StateMachine) {
        let hold = lock(state, "printer").holds().next().unwrap().clone();
        lock(state, "printer").leave(hold.token);
        session(state, hold.session).handles.remove(&hold.number());
        state.hold_count -= 1;
    }

    /// Ends a session but leaves its ephemeral znodes behind, which no command can do.
    fn orphan_ephemeral_znodes(state: &mut StateMachine) {
        let tree = state.tree.clone();
        let end = Command::EndSession { session: B, reason: EndReason::Closed };
        state.apply(state.timestamp, &end, &mut Vec::new());
        state.tree = tree;
    }

    fn semaphore_waiter() -> Waiter {
        let (number, purpose) = (Number(70), "".into());
        Waiter { session: B, number, mode: ONE, since: Stamp(0), purpose }
    }
}
