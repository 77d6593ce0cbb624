//! At-most-once execution of a session's numbered requests.

use super::{Handle, Live, QueueEntry, RequestKind};
use crate::access::Payer;
use crate::locks::Acquire;
use crate::model::{ApplyContext, Outcome};
use crate::{FeatureLevel, IdRef, Mode, Number, Refusal, Reply, Request, SessionId, StateMachine};

impl StateMachine {
    /// Executes a numbered request at most once. A retry is answered from the reply cache, or from
    /// the current state if the request is granted or queued.
    pub(crate) fn request(
        &mut self,
        session: SessionId,
        (number, floor): (Number, Number),
        request: &Request<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.sessions.get_mut(&session);
        let client = client.ok_or(Refusal::UnknownSession)?;
        if floor > number || number.0 == 0 {
            return Err(Refusal::NumberReused);
        }
        client.replies.raise_floor(floor);
        client.replies.admit(number)?;
        let kind = RequestKind::from(request);
        if let Some(cached) = client.replies.get(number) {
            let is_repeated = cached.asked == kind;
            return if is_repeated { Ok(cached.reply.clone()) } else { Err(Refusal::NumberReused) };
        }
        if let Some(live) = client.live(number) {
            return self.reply_to_retry(&live, request);
        }

        let authorized = match (ids, &client.ids) {
            (Some(ids), _) => self.authorize_request(ids.iter().copied(), session, request),
            (None, Some(own)) => {
                let own = own.clone();
                self.authorize_request(own.iter(), session, request)
            }
            (None, None) => Ok(()),
        };
        let outcome =
            authorized.and_then(|()| self.execute_request(session, number, request, ids, context));
        let reply = outcome.unwrap_or_else(Reply::Refused);
        // A granted or queued acquire request needs no cached reply, because retries are answered
        // from its hold or queue entry. See `dedup.rs`.
        let is_live =
            kind == RequestKind::Entry && !matches!(reply, Reply::Refused(_) | Reply::Begun(_));
        if !is_live {
            self.client(session).replies.insert(number, kind, reply.clone());
        }
        Ok(reply)
    }

    /// Executes a request that is not a retry.
    fn execute_request(
        &mut self,
        session: SessionId,
        number: Number,
        request: &Request<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        match *request {
            Request::AcquireAndBegin { .. }
            | Request::EndAndRelease { .. }
            | Request::UndoAndCancel { .. }
                if self.feature_level < FeatureLevel::ONCE_CAPACITY =>
            {
                Err(Refusal::FeatureLevelTooLow)
            }
            Request::AcquireAndBegin { lock, wait, purpose, ref begin } => {
                let acquire =
                    Acquire { session, number, lock, mode: Mode::Exclusive, wait, purpose };
                let payer = self.once_payer(session, ids);
                self.acquire_and_begin(&acquire, begin, payer.as_ref(), context)
            }
            Request::EndAndRelease { acquire, ref end } => {
                self.end_once(session, acquire, end, context)?;
                self.release(session, acquire, context)
            }
            Request::Acquire { lock, mode, wait, purpose } => {
                let acquire = Acquire { session, number, lock, mode, wait, purpose };
                self.acquire(&acquire, context)
            }
            Request::Reenter { lock, token } => self.reenter(session, number, lock, token),
            Request::Release { acquire }
            | Request::Cancel { acquire }
            | Request::UndoAndCancel { acquire }
                if acquire == number =>
            {
                Err(Refusal::NumberReused)
            }
            Request::BeginOnce { acquire, ref begin }
            | Request::BeginRun { acquire, ref begin, .. } => {
                let kind = match request {
                    Request::BeginRun { kind, .. } => Some(kind),
                    _ => None,
                };
                let payer = self.once_payer(session, ids);
                self.begin_once((session, acquire), (begin, kind), payer.as_ref(), context)
            }
            Request::EndOnce { acquire, ref end } => self.end_once(session, acquire, end, context),
            Request::Release { acquire } => self.release(session, acquire, context),
            Request::Cancel { acquire } => self.cancel(session, acquire, context),
            Request::UndoAndCancel { acquire } => self.undo_and_cancel(session, acquire, context),
        }
    }

    /// Returns the identities whose quotas a run-once record of this session counts towards.
    fn once_payer(&self, session: SessionId, ids: Option<&[IdRef<'_>]>) -> Option<Payer> {
        match ids {
            Some(ids) => self.payer(ids.iter().copied(), &self.once.charges),
            None => {
                self.payer(self.sessions.get(&session)?.ids.as_ref()?.iter(), &self.once.charges)
            }
        }
    }

    /// Builds the reply to a retried acquire or re-entry request that is still granted or queued.
    fn reply_to_retry(&self, live: &Live, request: &Request<'_>) -> Outcome {
        let (Live::Holds(Handle { lock, .. }) | Live::Waits(QueueEntry { lock, .. })) = live;
        match *request {
            Request::Acquire { lock: named, .. }
            | Request::AcquireAndBegin { lock: named, .. }
            | Request::Reenter { lock: named, .. }
                if named == &**lock => {}
            _ => return Err(Refusal::NumberReused),
        }
        Ok(match live {
            Live::Holds(handle) => Reply::Granted { token: handle.token },
            Live::Waits(queued) => {
                let lock = self.locks.get(&*queued.lock).expect("a queued request's lock exists");
                Reply::Queued { place: lock.position(queued.ticket) }
            }
        })
    }
}
