//! At-most-once execution of a session's numbered requests.

use super::{Handle, Live, QueueEntry, RequestKind};
use crate::locks::Acquire;
use crate::model::{ApplyContext, Outcome};
use crate::{IdRef, Number, Refusal, Reply, Request, SessionId, StateMachine};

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
        let is_live = kind == RequestKind::Entry && !matches!(reply, Reply::Refused(_));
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
            Request::Acquire { lock, mode, wait, purpose } => {
                let acquire = Acquire { session, number, lock, mode, wait, purpose };
                self.acquire(&acquire, context)
            }
            Request::Reenter { lock, token } => self.reenter(session, number, lock, token),
            Request::Release { acquire } | Request::Cancel { acquire } if acquire == number => {
                Err(Refusal::NumberReused)
            }
            Request::BeginOnce { acquire, ref begin }
            | Request::BeginRun { acquire, ref begin, .. } => {
                let kind = match request {
                    Request::BeginRun { kind, .. } => Some(kind),
                    _ => None,
                };
                let own = self.sessions.get(&session).and_then(|client| client.ids.as_ref());
                let payer = match ids {
                    Some(ids) => self.payer(ids.iter().copied(), &self.once.charges),
                    None => own.and_then(|own| self.payer(own.iter(), &self.once.charges)),
                };
                self.begin_once((session, acquire), (begin, kind), payer.as_ref(), context)
            }
            Request::EndOnce { acquire, ref end } => self.end_once(session, acquire, end, context),
            Request::Release { acquire } => self.release(session, acquire, context),
            Request::Cancel { acquire } => self.cancel(session, acquire, context),
        }
    }

    /// Builds the reply to a retried acquire or re-entry request that is still granted or queued.
    fn reply_to_retry(&self, live: &Live, request: &Request<'_>) -> Outcome {
        let (Live::Holds(Handle { lock, .. }) | Live::Waits(QueueEntry { lock, .. })) = live;
        match *request {
            Request::Acquire { lock: named, .. } | Request::Reenter { lock: named, .. }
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
