//! Commands that open, resume, revoke and end sessions.

use super::Session;
use super::session::check_ttl;
use crate::access::Ids;
use crate::model::{ApplyContext, Outcome};
use crate::{
    EndReason, Event, FeatureLevel, Limit, LossReason, OwnerRef, Refusal, Reply, SESSIONS_MAX,
    Secret, SessionId, StateMachine, TreeError,
};

impl StateMachine {
    pub(crate) fn open_session(
        &mut self,
        id: SessionId,
        secret: &Secret,
        ttl_ms: u32,
        owner: &OwnerRef<'_>,
        ids: Option<Ids>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if let Some(client) = self.sessions.get(&id) {
            return if client.has_secret(secret) {
                Ok(Reply::Done)
            } else {
                Err(Refusal::WrongSecret)
            };
        }
        if self.sessions.len() >= SESSIONS_MAX {
            return Err(Refusal::limit(Limit::Sessions));
        }
        let client = Session::open(*secret, ttl_ms, owner, context.at)?;
        self.add_session(id, Session { ids, ..client }, context)
    }

    /// Adds a session of any protocol under an unused ID, if its identities' quotas allow it.
    pub(crate) fn add_session(
        &mut self,
        id: SessionId,
        session: Session,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        self.check_session_quotas(None, session.ids.as_ref())?;
        self.session_counts.add(session.ids.as_ref());
        self.sessions.insert(id, session);
        context.push(Event::SessionOpened { session: id });
        Ok(Reply::Done)
    }

    /// Replaces the authenticated identities of a session, which must exist.
    pub(crate) fn set_session_ids(&mut self, id: SessionId, ids: Ids) {
        self.session_counts.add(Some(&ids));
        let earlier = self.client(id).ids.replace(ids);
        self.session_counts.remove(earlier.as_ref());
    }

    /// Ends a session. The same log entry releases the session's locks, cancels its queued
    /// requests, deletes its ephemeral znodes and keys, and grants the freed locks to the next
    /// waiters.
    ///
    /// The cost is linear in the number of lock handles, queued requests and ephemeral znodes that
    /// the session has. These are limited by
    /// [`ITEMS_PER_SESSION_MAX`](crate::ITEMS_PER_SESSION_MAX) and
    /// [`EPHEMERALS_PER_SESSION_MAX`](crate::EPHEMERALS_PER_SESSION_MAX).
    pub(crate) fn end_session(
        &mut self,
        id: SessionId,
        reason: EndReason,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.sessions.remove(&id).ok_or(Refusal::UnknownSession)?;
        self.session_counts.remove(client.ids.as_ref());
        self.uploads.remove(id);
        if client.has_opening {
            self.spent_ids.add(id, self.revision);
        }

        // Remove all of the session's waiters first, so that no lock is granted to the ending
        // session.
        for (&number, queued) in &client.waits {
            let waiter = self.leave_queue(queued);
            context.events.push(Event::Cancelled {
                lock: queued.lock.clone(),
                session: id,
                number,
                waited_ms: context.ms_since(waiter.since),
                ended: Some(reason),
            });
        }
        for (&number, handle) in client.handles.iter() {
            // Remove each hold once, at the lowest handle, which identifies the hold.
            let lock = self.locks.get(&*handle.lock);
            let hold = lock.and_then(|lock| lock.hold(handle.token));
            if hold.is_some_and(|hold| hold.number() == number) {
                self.lose_hold(id, number, handle, LossReason::SessionEnded(reason), context);
            }
        }
        self.tree_writer(context).end_session(id);
        let keeps_records = matches!(reason, EndReason::Forced | EndReason::Revoked)
            && self.feature_level >= FeatureLevel::KEPT_RECORDS;
        self.keys.end_lease(id, keeps_records);
        if client.consul.is_some() {
            self.consul.end_session(id, reason, self.revision);
        }
        context.events.push(Event::SessionEnded { session: id, reason });
        let waits = client.waits.values().map(|queued| &queued.lock);
        for name in waits.chain(client.handles.values().map(|handle| &handle.lock)) {
            self.grant_waiters(name, context);
        }
        self.departed.session = Some((id, reason, client));
        Ok(Reply::Done)
    }

    /// Moves a session to a new connection. Delayed requests from earlier connections are then
    /// rejected, so they cannot take effect without the client's knowledge.
    pub(crate) fn resume_session(
        &mut self,
        id: SessionId,
        secret: &Secret,
        ttl_ms: u32,
        connection: u64,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.sessions.get_mut(&id).ok_or(Refusal::UnknownSession)?;
        if !client.has_secret(secret) {
            return Err(Refusal::WrongSecret);
        }
        check_ttl(ttl_ms)?;
        // This command may be a delayed attempt, and the client may already rely on the longer TTL
        // that another server granted.
        let keeps_longer_ttl = self.feature_level >= FeatureLevel::CONDITIONAL_RESUME;
        client.ttl_ms = if keeps_longer_ttl { client.ttl_ms.max(ttl_ms) } else { ttl_ms };
        client.connection = connection;
        self.uploads.remove(id);
        context.events.push(Event::SessionMoved { session: id, connection });
        Ok(Reply::Done)
    }

    /// Moves a session to connection `to` if it is on connection `from`, and keeps its TTL.
    pub(crate) fn move_session(
        &mut self,
        id: SessionId,
        secret: &Secret,
        from: u64,
        to: u64,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.sessions.get(&id).ok_or(Refusal::UnknownSession)?;
        if !client.has_secret(secret) {
            return Err(Refusal::WrongSecret);
        }
        if client.connection != from {
            return Err(Refusal::Tree { index: 0, error: TreeError::SessionMoved });
        }
        self.resume_session(id, secret, client.ttl_ms, to, context)
    }

    /// Marks a session as revoked, and removes its queued requests. Its holds remain until the
    /// client releases them or the session ends.
    pub(crate) fn revoke_session(
        &mut self,
        id: SessionId,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.sessions.get_mut(&id);
        let client = client.ok_or(Refusal::UnknownSession)?;
        if client.has_no_ttl() {
            // Its client cannot be waited for. As in Consul, the lock-delay protects its keys.
            return self.end_session(id, EndReason::Revoked, context);
        }
        if !std::mem::replace(&mut client.is_revoked, true) {
            context.events.push(Event::SessionRevoked { session: id });
            if self.feature_level >= FeatureLevel::REVOKED_WAITERS {
                self.remove_refused_waiters(&[id], context);
            }
        }
        Ok(Reply::Done)
    }

    /// Returns the state of a session. The caller must already know that the session exists.
    pub(crate) fn client(&mut self, session: SessionId) -> &mut Session {
        self.sessions.get_mut(&session).expect("the session was validated earlier")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::test_support::apply;

    #[test]
    fn resume_lowers_the_ttl_only_at_the_base_feature_level() {
        for (to, lowered) in [(FeatureLevel::BASE, 10_000), (FeatureLevel::SUPPORTED, 40_000)] {
            let mut state = StateMachine::default();
            let (session, secret, owner) = (SessionId(1), Secret([1; 16]), OwnerRef::default());
            apply(&mut state, &Command::RaiseFeatureLevel { to });
            apply(&mut state, &Command::OpenSession { session, secret, ttl_ms: 40_000, owner });
            for (ttl_ms, expected) in [(10_000, lowered), (60_000, 60_000)] {
                let resume = Command::ResumeSession { session, secret, ttl_ms, connection: 1 };
                assert_eq!(apply(&mut state, &resume).0, Reply::Done);
                assert_eq!(state.lease(session).unwrap().ttl_ms, expected, "level {to}");
            }
        }
    }
}
