//! The life cycle of an acquire request: sending, queueing, and the grant or timeout.
//!
//! A call returns at its deadline even if the servers do not respond. An unfinished request is then
//! cancelled in the background, as if the call had been dropped. If a server reported that the lock
//! is held, the call fails with a lock timeout. Otherwise, the error says that the cluster is
//! unavailable.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_types::responses;
use lockkeeper_wire::native::{self, Request, request, response};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::error::{Error, LossReason, RefusedCode};
use crate::lock::guard::Guard;
use crate::session::requests::Outcome;
use crate::session::{FinalQuery, RequestId, Session, Waits};
use crate::views::QueueView;

/// A callback that receives a request's queue position.
pub(crate) type OnWait = Arc<dyn Fn(&QueueView) + Send + Sync>;
/// A callback that receives connectivity events for a waiting request.
pub(crate) type OnNotice = Arc<dyn Fn(&Notice) + Send + Sync>;

/// A connectivity event that affects a waiting lock request.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Notice {
    /// No server has been available for 1 s. The contained error gives the reason. The request
    /// keeps waiting.
    Unserved(Error),
    /// A server is available again.
    Served,
    /// The client was disconnected for longer than its TTL, so the request lost its queue position.
    /// The request rejoins at the end of the queue.
    PlaceLost(LossReason),
}

/// How long before its deadline a waiting request queries its queue position and the lock's holder.
/// The results appear in the timeout error. If the timeout is less than twice this value, 10% of
/// the timeout is used instead.
const FINAL_QUERY_LEAD: Duration = Duration::from_secs(1);
/// How many waiters are listed by the query that precedes a timeout. A request that is further back
/// in the queue reports its last known position.
const FINAL_QUERY_WAITERS: u32 = 100;

/// The start time and deadline of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) begun: Instant,
    pub(crate) until: Option<Instant>,
}

/// The caller's callbacks for a waiting request.
#[derive(Clone, Default)]
pub(crate) struct Listeners {
    pub(crate) on_wait: Option<OnWait>,
    pub(crate) on_notice: Option<OnNotice>,
}

impl Listeners {
    pub(crate) fn notice(&self, notice: &Notice) {
        if let Some(on_notice) = &self.on_notice {
            on_notice(notice);
        }
    }
}

/// The result of an acquire request.
pub(crate) enum Acquired {
    /// The lock was granted. The second value is the state of a job that the request has started.
    Lock(Guard, Option<native::Begun>),
    /// The job has already completed, so no lock was acquired.
    Replay(Box<native::Once>),
    /// The same, but the record must be read separately.
    Completed(Arc<Session>),
}

impl Acquired {
    /// Returns the guard of a request that started no job.
    pub(crate) fn into_guard(self) -> Result<Guard, Error> {
        match self {
            Self::Lock(guard, _) => Ok(guard),
            Self::Replay(_) | Self::Completed(_) => Err(unexpected_response()),
        }
    }
}

fn unexpected_response() -> Error {
    Error::Unknown { message: "unexpected response to an acquire request".to_owned() }
}

/// Sends an acquire or re-entry request, and waits for the grant until the deadline. `id`
/// receives the request's identity, even if the request then fails.
pub(crate) async fn request(
    session: Arc<Session>,
    request: Box<Request>,
    listeners: &Listeners,
    limit: Limit,
    id: &mut RequestId,
) -> Result<Acquired, Error> {
    let Some(until) = limit.until else {
        let mut pending = Pending::send(session, request, listeners, id).await?;
        return pending.granted().await;
    };
    let background = session.settings.background.clone();
    let sent = Pending::send(Arc::clone(&session), request, listeners, id);
    let Ok(pending) = background.timeout_at(until, sent).await else {
        let message = "this client has too many pending requests".to_owned();
        return Err(session.connection_error().unwrap_or(Error::Unavailable { message }));
    };
    let mut pending = pending?;
    match pending.granted_by(until, limit.begun).await {
        Some(outcome) => outcome,
        None => pending.late(background.now() - limit.begun),
    }
}

/// Converts a `NotHeld` rejection into a loss with the reason `Forced`. A retransmitted acquire
/// request is rejected in this way if, while the client was disconnected, the lock was granted and
/// an operator then force-released it.
fn map_not_held(error: Error) -> Error {
    match error {
        Error::Refused(rejection) if rejection.code == RefusedCode::NotHeld => {
            Error::Lost(LossReason::Forced)
        }
        error => error,
    }
}

/// An acquire request in flight. Dropping it before it completes cancels the request.
struct Pending<'a> {
    session: Arc<Session>,
    number: u64,
    reply: oneshot::Receiver<Result<Outcome, Error>>,
    listeners: &'a Listeners,
    /// Receives queue position updates if the caller registered `on_wait`.
    positions: Option<watch::Receiver<Option<QueueView>>>,
    /// Receives the cause of each outage if the caller registered `on_notice`.
    outage: Option<watch::Receiver<Option<Error>>>,
    final_query: Option<Box<FinalQuery>>,
    is_settled: bool,
}

impl<'a> Pending<'a> {
    /// Sends a request. Dropping the returned value cancels the request.
    async fn send(
        session: Arc<Session>,
        request: Box<Request>,
        listeners: &'a Listeners,
        id: &mut RequestId,
    ) -> Result<Self, Error> {
        let (to, positions) = match listeners.on_wait {
            None => (None, None),
            Some(_) => {
                let (to, positions) = watch::channel(None);
                (Some(to), Some(positions))
            }
        };
        let mut outage = listeners.on_notice.as_ref().map(|_| session.outage.subscribe());
        if let Some(outage) = outage.as_mut().filter(|outage| outage.borrow().is_some()) {
            outage.mark_changed();
        }
        let reply;
        (*id, reply) = session.request(request, to).await?;
        Ok(Self {
            session,
            number: id.number,
            reply,
            listeners,
            positions,
            outage,
            final_query: None,
            is_settled: false,
        })
    }

    /// Waits for the grant, and invokes the caller's callbacks in the meantime. Cancel-safe.
    async fn granted(&mut self) -> Result<Acquired, Error> {
        let response = loop {
            if self.positions.is_none() && self.outage.is_none() {
                break (&mut self.reply).await;
            }
            tokio::select! {
                biased;
                response = &mut self.reply => break response,
                view = next_value(&mut self.positions) => match (view, &self.listeners.on_wait) {
                    (Some(Some(view)), Some(on_wait)) => on_wait(&view),
                    // The request left the queue, so its final response is about to arrive.
                    _ => self.positions = None,
                },
                Some(outage) = next_value(&mut self.outage) => {
                    self.listeners.notice(&outage.map_or(Notice::Served, Notice::Unserved));
                }
            }
        };
        // The sender is dropped without a response only when the session ends.
        self.take(response.unwrap_or(Err(Error::Closed)))
    }

    /// Waits for the lock to be granted, up to the deadline `until`. Shortly before the deadline,
    /// queries the request's queue position and the lock's holder.
    async fn granted_by(
        &mut self,
        until: Instant,
        begun: Instant,
    ) -> Option<Result<Acquired, Error>> {
        let background = self.session.settings.background.clone();
        let limit = until - begun;
        let (left, is_enough) = if limit < 2 * FINAL_QUERY_LEAD {
            (limit / 10, false)
        } else {
            (FINAL_QUERY_LEAD, true)
        };
        if let Ok(outcome) = background.timeout_at(until - left, self.granted()).await {
            return Some(outcome);
        }
        let (session, number) = (Arc::clone(&self.session), self.number);
        // A busy caller may get here too late to give the server a fair chance.
        let remaining = until.saturating_duration_since(background.now());
        let is_enough = is_enough && remaining >= left / 4;
        let mut final_query =
            if is_enough { FinalQuery::TimedOut(remaining) } else { FinalQuery::Skipped };
        let lock_responses = session.lock_responses();
        // The future is large, and few requests get this far.
        let both = Box::pin(async {
            tokio::select! {
                biased;
                outcome = self.granted() => return outcome,
                result = query_lock(&session, number) => final_query = result,
            }
            self.granted().await
        });
        let outcome = background.timeout_at(until, both).await.ok();
        let final_query = match final_query {
            // The query only waited behind those of the session's other requests.
            FinalQuery::TimedOut(_) if session.lock_responses() > lock_responses => {
                FinalQuery::Responded
            }
            other => other,
        };
        self.final_query = Some(Box::new(final_query));
        outcome
    }

    /// Converts the response to an acquire request into a guard or an error.
    fn take(&mut self, response: Result<Outcome, Error>) -> Result<Acquired, Error> {
        let response = response.map_err(map_not_held);
        if matches!(response, Err(Error::Lost(_))) {
            // The lock may have been granted and lost while the client was disconnected.
            self.session.acknowledge_loss(self.number);
        }
        match response? {
            Outcome::Granted { token, lock, begun } => {
                self.is_settled = true;
                let guard = Guard::new(Arc::clone(&self.session), self.number, token, lock);
                guard.check_grant().map(|()| Acquired::Lock(guard, begun))
            }
            Outcome::Replayed(record) => {
                self.is_settled = true;
                Ok(record.map_or_else(
                    || Acquired::Completed(Arc::clone(&self.session)),
                    Acquired::Replay,
                ))
            }
            Outcome::Released { .. } | Outcome::Begun(_) | Outcome::Done => {
                Err(unexpected_response())
            }
        }
    }

    /// Builds the error for an expired deadline, and cancels the request in the background. If the
    /// lock has just been granted, the cancellation releases it.
    fn late(mut self, waited: Duration) -> Result<Acquired, Error> {
        if let Ok(response) = self.reply.try_recv() {
            return self.take(response);
        }
        let final_query = self.final_query.take().unwrap_or_default();
        Err(match self.session.waits_for(self.number, waited, &final_query) {
            Waits::ForTheLock(view) => {
                let QueueView { lock, place, holder, .. } = *view;
                Error::TimedOut { lock, waited, place: Some(place), holder: holder.map(Box::new) }
            }
            Waits::ForAServer(why) => why,
        })
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if !self.is_settled {
            self.session.abandon(self.number, None);
        }
    }
}

/// Waits for a change. Returns `None` if the sender is gone.
async fn next_value<T: Clone>(receiver: &mut Option<watch::Receiver<T>>) -> Option<T> {
    let Some(receiver) = receiver else { return std::future::pending().await };
    receiver.changed().await.ok()?;
    Some(receiver.borrow_and_update().clone())
}

/// Queries the lock, and records the waiting request's queue position and the current holder.
async fn query_lock(session: &Session, number: u64) -> FinalQuery {
    // A request that is not queued has no position to refresh.
    let Some(QueueView { lock, .. }) = session.queue_view(number) else {
        return FinalQuery::Skipped;
    };
    let query = native::GetLock { lock, list_max: FINAL_QUERY_WAITERS, with_same_name: false };
    let lock = match session.call(request::Body::GetLock(query)).await {
        Ok(response::Body::Lock(lock)) => lock,
        Ok(response::Body::Unavailable(why)) => {
            return FinalQuery::Failed(responses::unavailable(&why));
        }
        _ => return FinalQuery::Responded,
    };
    let id = session.id().0;
    let is_own = |w: &&native::Waiter| w.session == id && w.acquire == number;
    let place = lock.waiters.iter().find(is_own).map(|waiter| waiter.place);
    if let Some(place) = place {
        let holder = lock.holds.into_iter().next().map(Into::into);
        let (lock, hold_count) = (lock.name, lock.hold_count);
        session.update_queue_view(number, QueueView { lock, place, holder, hold_count });
    }
    FinalQuery::Responded
}
