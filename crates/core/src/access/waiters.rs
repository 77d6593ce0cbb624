//! Removes the queued lock requests of clients that may no longer acquire the lock.

use crate::model::ApplyContext;
use crate::{Event, FeatureLevel, Number, Refusal, Right, SessionId, StateMachine};

impl StateMachine {
    /// Returns why `session` may not stay in the queue of `lock`: an operator has revoked the
    /// session, or the access rules no longer allow the request.
    #[must_use]
    pub fn waiter_refusal(&self, session: SessionId, lock: &str) -> Option<Refusal> {
        let client = self.sessions.get(&session)?;
        if self.feature_level >= FeatureLevel::REVOKED_WAITERS && client.is_revoked {
            return Some(Refusal::Revoked);
        }
        let is_denied = self.feature_level >= FeatureLevel::WITHDRAWN_RIGHTS
            && !self.access.allows(client.ids.as_ref()?.iter(), Right::Write, lock);
        is_denied.then_some(Refusal::NotAllowed { right: Right::Write })
    }

    /// Applies [`Self::remove_refused_waiters`] to all sessions.
    pub(crate) fn remove_all_refused_waiters(&mut self, context: &mut ApplyContext<'_>) {
        if self.waiter_count == 0 {
            return;
        }
        let waiting = self.sessions.iter().filter(|(_, session)| !session.waits.is_empty());
        let mut sessions: Vec<SessionId> = waiting.map(|(id, _)| *id).collect();
        // The order of the sessions differs between replicas.
        sessions.sort_unstable();
        self.remove_refused_waiters(&sessions, context);
    }

    /// Cancels each queued request of `sessions` that has a [refusal](Self::waiter_refusal). A
    /// retry of the request receives that refusal. The sessions must exist.
    pub(crate) fn remove_refused_waiters(
        &mut self,
        sessions: &[SessionId],
        context: &mut ApplyContext<'_>,
    ) {
        let mut refused: Vec<(SessionId, Number, Refusal)> = Vec::new();
        for &id in sessions {
            let waits = &self.sessions.get(&id).expect("the session exists").waits;
            refused.extend(waits.iter().filter_map(|(number, queued)| {
                Some((id, *number, self.waiter_refusal(id, &queued.lock)?))
            }));
        }
        let mut locks = Vec::new();
        for (session, number, refusal) in refused {
            let client = self.client(session);
            let queued = client.waits.remove(&number).expect("the request is queued");
            client.replies.settle(number, refusal);
            let waited_ms = context.ms_since(self.leave_queue(&queued).since);
            locks.push(queued.lock.clone());
            let lock = queued.lock;
            context.push(Event::Cancelled { lock, session, number, waited_ms, ended: None });
        }
        // Grant last, so that no refused waiter takes the position of another.
        for lock in locks {
            self.grant_waiters(&lock, context);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::apply;
    use crate::{
        AccessOp, Command, IdRef, Mode, OwnerRef, Reply, Request, SUPER_SCHEME, Secret,
        TOKEN_SCHEME,
    };

    const KEPT: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "kept" };
    const WITHDRAWN: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "withdrawn" };

    fn set_access(state: &mut StateMachine, ops: Vec<AccessOp<'_>>) -> Vec<Event> {
        let by = vec![IdRef { scheme: SUPER_SCHEME, id: "" }];
        apply(state, &Command::SetAccess { by, ops, if_version: None }).1
    }

    fn acquire(state: &mut StateMachine, session: SessionId, mode: Mode) -> Reply {
        let request = Request::Acquire { lock: "a", mode, wait: true, purpose: "" };
        apply(state, &Command::Request { session, number: Number(1), floor: Number(1), request }).0
    }

    /// Session 1 holds a shared lock. Sessions 2, 3 and 4 wait, and only session 4 keeps its right.
    fn queued(to: FeatureLevel) -> StateMachine {
        let mut state = StateMachine::default();
        apply(&mut state, &Command::RaiseFeatureLevel { to });
        let allow = |id| AccessOp::Allow { id, right: Right::Write, name: "a" };
        set_access(&mut state, vec![allow(KEPT), allow(WITHDRAWN)]);
        for (session, id, mode) in [
            (1, WITHDRAWN, Mode::Shared),
            (2, WITHDRAWN, Mode::Exclusive),
            (3, WITHDRAWN, Mode::Shared),
            (4, KEPT, Mode::Shared),
        ] {
            let (session, secret, owner) =
                (SessionId(session), Secret([0; 16]), OwnerRef::default());
            let mut open = Vec::new();
            Command::OpenSession { session, secret, ttl_ms: 5_000, owner }.encode(&mut open);
            apply(&mut state, &Command::Checked { ids: vec![id], command: &open });
            acquire(&mut state, session, mode);
        }
        assert_eq!((state.counts().holds, state.counts().waiters), (1, 3));
        state
    }

    #[test]
    fn withdrawing_a_right_removes_waiters_and_keeps_holders() {
        let mut state = queued(FeatureLevel::WITHDRAWN_RIGHTS);
        set_access(&mut state, vec![AccessOp::Withdraw { id: WITHDRAWN, name: "a" }]);
        let holds = [1, 2, 3, 4].map(|it| state.token(SessionId(it), Number(1)).is_some());
        assert_eq!((holds, state.counts().waiters), ([true, false, false, true], 0));
        let denied = Reply::Refused(Refusal::NotAllowed { right: Right::Write });
        assert_eq!(acquire(&mut state, SessionId(3), Mode::Shared), denied);
    }

    #[test]
    fn revoking_a_session_removes_its_waiters_and_keeps_its_holds() {
        let mut state = queued(FeatureLevel::REVOKED_WAITERS);
        for session in [1, 3, 2].map(SessionId) {
            apply(&mut state, &Command::RevokeSession { session });
        }
        let holds = [1, 2, 3, 4].map(|it| state.token(SessionId(it), Number(1)).is_some());
        assert_eq!((holds, state.counts().waiters), ([true, false, false, true], 0));
        let retried = acquire(&mut state, SessionId(3), Mode::Shared);
        assert_eq!(retried, Reply::Refused(Refusal::Revoked));
    }

    #[test]
    fn revoking_a_session_keeps_its_waiters_at_level_3() {
        let mut state = queued(FeatureLevel::SUCCESSION);
        apply(&mut state, &Command::RevokeSession { session: SessionId(2) });
        assert_eq!(state.counts().waiters, 3);
    }

    #[test]
    fn withdrawing_a_right_keeps_waiters_at_the_base_feature_level() {
        let mut state = queued(FeatureLevel::BASE);
        let events = set_access(&mut state, vec![AccessOp::Withdraw { id: WITHDRAWN, name: "a" }]);
        assert_eq!((events, state.counts().waiters), (vec![], 3));
    }
}
