//! A session's requests. Each request has a sequence number, is retransmitted until it has a
//! response, and is executed at most once.
//!
//! [`Requests`] performs no I/O. It tracks four collections:
//!
//! - The *window* contains requests without a response. Their numbers are consecutive, and the
//!   lowest is the low watermark (`floor`) that every request carries. After a reconnect, the whole
//!   window is retransmitted.
//! - *Waits* are queued acquires. The servers store them, so they do not hold back the low
//!   watermark.
//! - *Holds* are granted locks that have not been released.
//! - The *backlog* contains releases and cancellations that did not fit in the window. They come
//!   from `drop`, which cannot wait.
//!
//! # Guarantees
//!
//! - Request numbers are never reused, and a retransmission keeps its original number.
//! - An abandoned acquire is followed by a cancellation of its number. This cleans it up whether it
//!   is queued, granted or still in flight.

mod closing;
mod combined;
mod window;

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_types::responses;
use lockkeeper_wire::native::{self, Request, begun, refused, request, response};
use tokio::sync::{oneshot, watch};

use crate::clock::Boottime;
use crate::error::{Error, LossReason};
use crate::session::lease::State;
use crate::session::shutdown::Worker;
use crate::views::QueueView;
use window::{NumberMap, Open, Window};

/// The maximum number of slots in the window of in-flight requests. Servers accept sequence numbers
/// up to twice this far above the low watermark.
const WINDOW_MAX: usize = 4_096;

/// The result of a successful request.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// `begun` is the state of the job, if the same request has started it.
    Granted {
        token: u64,
        lock: String,
        begun: Option<native::Begun>,
    },
    /// The job of an acquire request has already completed, so no lock was acquired. The record is
    /// absent if the server did not send it.
    Replayed(Option<Box<native::Once>>),
    Released {
        remaining: u32,
    },
    Begun(native::Begun),
    Done,
}

pub(crate) type ReplyTo = oneshot::Sender<Result<Outcome, Error>>;

/// Sends queue position updates to a waiting caller.
pub(crate) type PositionSender = watch::Sender<Option<QueueView>>;

/// A result to deliver to a caller after the session's mutex is unlocked.
pub(crate) struct Delivery {
    to: ReplyTo,
    response: Result<Outcome, Error>,
}

impl Delivery {
    pub(crate) fn deliver(self) {
        // A caller that dropped its receiver has already cancelled its request.
        drop(self.to.send(self.response));
    }
}

/// The requests and locks of one session: its pending requests, its queued acquire requests and the
/// locks that it holds.
#[derive(Default)]
pub(crate) struct Requests {
    window: Window,
    /// The sequence number of the first request that has not been written to the current
    /// connection.
    unsent: u64,
    /// The sequence number of the first request that has not been written to any connection.
    never_sent: u64,
    waits: NumberMap<Wait>,
    holds: NumberMap<Hold>,
    /// Maps each handle of a re-entered lock to the lock's fencing token. Entries remain until the
    /// last handle is released, because the servers may refer to the lock by the sequence number of
    /// any of its handles.
    reentered: NumberMap<u64>,
    backlog: VecDeque<Backlogged>,
    /// How many of the held locks an operator has revoked.
    revoked_count: usize,
    /// Whether an operator has revoked the whole session.
    is_session_revoked: bool,
    /// Whether all locks are reported as lost because the client is closing.
    is_stopping: bool,
    /// Whether the release of the last lock also ends the session.
    pub(super) closes_with_last_release: bool,
    /// The sequence numbers of the requests that the server could not process. These requests are
    /// retransmitted after a delay.
    postponed: Vec<u64>,
}

/// A request that is waiting for space in the window of in-flight requests. It has no sequence
/// number yet.
struct Backlogged {
    request: Box<Request>,
    reply: Option<ReplyTo>,
    since: Boottime,
}

/// An acquire request that is waiting in a lock's queue.
struct Wait {
    reply: Option<ReplyTo>,
    position_updates: Option<PositionSender>,
    view: QueueView,
    /// The reason why an external backend rejected the queued request. The rejection is followed by
    /// an event that removes the request.
    rejection: Option<Box<Error>>,
}

/// The state of a held lock, as seen by one guard.
struct Hold {
    token: u64,
    /// Whether an operator has revoked the lock.
    is_revoked: bool,
    /// The reason for the loss, if the lock was lost while its session stayed open.
    lost: Option<LossReason>,
    /// The channel that publishes state changes. It is created when the first watcher subscribes.
    watch: Option<watch::Sender<State>>,
    /// What runs work under the lock, or `None` for a plain guard.
    worker: Option<Worker>,
    /// Whether the acquire request may have started an attempt that no caller has taken over yet.
    /// Releasing the lock then undoes the attempt.
    is_unclaimed: bool,
    /// Whether a request in flight may release the lock, together with recording its job's outcome.
    is_ending: bool,
}

/// Creates a request without a sequence number. [`Requests::submit`] assigns the number.
pub(crate) fn unsent(body: request::Body) -> Box<Request> {
    Box::new(Request { id: 0, floor: 0, body: Some(body) })
}

// ------------------------------------------------------------------ caller operations

impl Requests {
    /// Whether callers must wait for capacity before calling [`Requests::submit`].
    pub(crate) fn is_full(&self) -> bool {
        self.window.len() >= WINDOW_MAX || !self.backlog.is_empty()
    }

    /// Adds a request to the window of in-flight requests, and returns its sequence number.
    pub(crate) fn submit(
        &mut self,
        request: Box<Request>,
        reply: Option<ReplyTo>,
        position_updates: Option<PositionSender>,
        since: Boottime,
    ) -> u64 {
        if let Some(request::Body::EndOnce(end @ native::EndOnce { release: true, .. })) =
            &request.body
            && let Some(hold) = self.holds.get_mut(&end.acquire)
        {
            hold.is_ending = true;
            hold.publish(State::Held);
        }
        let closes = self.may_close_with(request.body.as_ref());
        self.window.push(request, reply, position_updates, since, closes)
    }

    /// Cancels an acquire request. This removes the request from the queue, or releases the lock if
    /// it was granted. `reply` receives the outcome, or is dropped if there is nothing to cancel.
    pub(crate) fn abandon(&mut self, acquire: u64, reply: Option<ReplyTo>, now: Boottime) {
        if acquire >= self.never_sent {
            // The request was never sent, so removing it locally is enough.
            self.window.take(acquire);
            return;
        }
        let undo = self.may_have_begun(acquire);
        let was_item =
            self.waits.remove(&acquire).is_some() | self.forget(acquire, LossReason::Released);
        let was_open = self.window.get_mut(acquire).is_some_and(|open| {
            open.reply = None;
            !mem::replace(&mut open.is_abandoned, true)
        });
        if was_item || was_open {
            self.post(request::Body::Cancel(native::Cancel { acquire, undo }), reply, now);
        }
    }

    /// Whether an acquire request may have started an attempt that no caller has taken over.
    fn may_have_begun(&mut self, acquire: u64) -> bool {
        self.holds.get(&acquire).is_some_and(|hold| hold.is_unclaimed)
            || self.window.get_mut(acquire).is_some_and(|open| open.begins_job())
    }

    /// Releases a held lock. `reply` receives the outcome.
    pub(crate) fn release(&mut self, acquire: u64, reply: Option<ReplyTo>, now: Boottime) {
        let body = match self.may_have_begun(acquire) {
            true => request::Body::Cancel(native::Cancel { acquire, undo: true }),
            false => request::Body::Release(native::Release { acquire }),
        };
        self.forget(acquire, LossReason::Released);
        self.post(body, reply, now);
    }

    /// Discards the local state of a held lock, and notifies its watchers with `reason`. Returns
    /// whether the lock was being tracked.
    pub(crate) fn forget(&mut self, acquire: u64, reason: LossReason) -> bool {
        let Some(hold) = self.holds.remove(&acquire) else { return false };
        self.revoked_count -= usize::from(hold.is_revoked);
        hold.publish(State::Lost(reason));
        if let Some(&token) = self.reentered.get(&acquire)
            && !self.handles(token).any(|handle| self.holds.contains_key(&handle))
        {
            self.reentered.retain(|_, other| *other != token);
        }
        true
    }

    /// Returns the sequence numbers of all handles of the re-entered lock with this fencing token.
    fn handles(&self, token: u64) -> impl Iterator<Item = u64> {
        let is_same = move |(&number, &other): (&u64, &u64)| (other == token).then_some(number);
        self.reentered.iter().filter_map(is_same)
    }

    /// Returns the sequence numbers of all handles that refer to the same held lock as `acquire`.
    fn all_handles(&self, acquire: u64) -> Vec<u64> {
        match self.reentered.get(&acquire) {
            Some(&token) => self.handles(token).collect(),
            None => vec![acquire],
        }
    }

    /// Returns the last known queue position of a queued request, and the last known holder of its
    /// lock.
    pub(crate) fn queue_view(&self, acquire: u64) -> Option<&QueueView> {
        self.waits.get(&acquire).map(|wait| &wait.view)
    }

    /// Updates the queue position of a queued request, and the holder of its lock.
    pub(crate) fn update_queue_view(&mut self, acquire: u64, view: QueueView) {
        if let Some(wait) = self.waits.get_mut(&acquire) {
            wait.view = view;
        }
    }

    /// Returns the most recent temporary error for a pending request.
    pub(crate) fn unavailable(&mut self, number: u64) -> Option<Error> {
        self.window.get_mut(number)?.unavailable.as_deref().cloned()
    }

    /// Submits a request, or adds it to the backlog if the window is full.
    pub(crate) fn post(&mut self, body: request::Body, reply: Option<ReplyTo>, since: Boottime) {
        let request = unsent(body);
        if self.is_full() {
            self.backlog.push_back(Backlogged { request, reply, since });
        } else {
            self.submit(request, reply, None, since);
        }
    }
}

// ------------------------------------------------------------------ holds

impl Requests {
    /// Returns the state of one held lock, given the state of the session's lease.
    pub(crate) fn state_of(&self, acquire: u64, lease: State) -> State {
        match self.holds.get(&acquire) {
            None => match lease {
                State::Lost(_) => lease,
                State::Held | State::Suspended { .. } => State::Lost(LossReason::Released),
            },
            Some(hold) => hold.state(self.why(lease)),
        }
    }

    /// Returns the lease state that guards see. The lease is lost while the client is closing, and
    /// an expiry counts as `Revoked` if a revocation prevented the renewal.
    const fn why(&self, lease: State) -> State {
        match lease {
            State::Lost(LossReason::Expired { .. }) if self.any_revoked() => {
                State::Lost(LossReason::Revoked)
            }
            State::Held | State::Suspended { .. } if self.is_stopping => {
                State::Lost(LossReason::Released)
            }
            lease => lease,
        }
    }

    pub(crate) fn is_revoked(&self, acquire: u64) -> bool {
        self.is_session_revoked || self.holds.get(&acquire).is_some_and(|hold| hold.is_revoked)
    }

    /// Whether the session or one of its locks has been revoked. Servers then stop confirming
    /// heartbeats.
    pub(crate) const fn any_revoked(&self) -> bool {
        self.is_session_revoked || self.revoked_count > 0
    }

    /// Subscribes to the state changes of one held lock.
    pub(crate) fn watch(&mut self, acquire: u64, lease: State) -> watch::Receiver<State> {
        let state = self.state_of(acquire, lease);
        match self.holds.get_mut(&acquire) {
            Some(hold) => hold.watch.get_or_insert_with(|| watch::Sender::new(state)).subscribe(),
            // The hold has ended, so its state is final.
            None => watch::Sender::new(state).subscribe(),
        }
    }

    /// Publishes the lease state to the watchers of every held lock. The cost is linear in the
    /// number of held locks.
    pub(crate) fn publish(&self, lease: State) {
        let lease = self.why(lease);
        for hold in self.holds.values() {
            hold.publish(lease);
        }
    }
}

impl Hold {
    const fn new(token: u64) -> Self {
        Self {
            token,
            is_revoked: false,
            lost: None,
            watch: None,
            worker: None,
            is_unclaimed: false,
            is_ending: false,
        }
    }

    fn state(&self, lease: State) -> State {
        let reason = self.lost.or_else(|| self.is_ending.then_some(LossReason::Released));
        reason.map_or(lease, State::Lost)
    }

    /// Publishes the state to watchers, unless a loss has already been published.
    fn publish(&self, lease: State) {
        if let Some(watch) = &self.watch {
            let state = self.state(lease);
            let notify = |last: &mut State| last.is_held() && mem::replace(last, state) != state;
            watch.send_if_modified(notify);
        }
    }
}

// ------------------------------------------------------------------ to the server

impl Requests {
    /// Schedules all pending requests for retransmission, in order, on a new connection.
    pub(crate) fn restart(&mut self, carried: Option<u64>) {
        self.unsent = carried.map_or_else(|| self.window.floor(), |number| number + 1);
        self.postponed.clear();
    }

    /// Encodes every request that has not been sent on the current connection.
    pub(crate) fn write_unsent(&mut self, out: &mut BytesMut) {
        while self.window.len() < WINDOW_MAX
            && let Some(next) = self.backlog.pop_front()
        {
            self.submit(next.request, next.reply, None, next.since);
        }
        let end = self.window.end();
        for number in self.unsent.max(self.window.floor())..end {
            self.window.write(number, out);
        }
        self.unsent = end;
        self.never_sent = self.never_sent.max(end);
    }

    /// Encodes the requests that the server could not process earlier.
    pub(crate) fn write_postponed(&mut self, out: &mut BytesMut) {
        for number in mem::take(&mut self.postponed) {
            self.window.write(number, out);
        }
    }

    /// Whether any request has no response yet. A queued acquire has received its response.
    pub(crate) fn has_pending(&self) -> bool {
        self.window.len() > 0
    }

    /// Whether any request is waiting for a delayed retransmission.
    pub(crate) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }
}

// ------------------------------------------------------------------ from the server

/// How long requests wait for an available server.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// The timeout for acquire and re-entry requests, or `None` to wait indefinitely.
    pub(crate) acquire: Option<Duration>,
    pub(crate) otherwise: Duration,
}

/// The effect of a response on the session.
pub(crate) enum Verdict {
    /// The request has received its response.
    Settled,
    /// The server cannot process the request at present. [`Requests::write_postponed`] retransmits
    /// it.
    Postponed(Error),
    /// The server no longer knows the session.
    SessionGone,
    /// The request has received its response, and has ended the session.
    Closed,
}

impl Requests {
    /// Handles the response to a request that has a sequence number. The body is passed by
    /// reference because its largest variant is about 30× the size of the common ones.
    pub(crate) fn handle_response(
        &mut self,
        number: u64,
        body: &mut response::Body,
        out: &mut Vec<Delivery>,
    ) -> Verdict {
        // The request is no longer pending, so this is a second response to it.
        let Some(open) = self.window.get_mut(number) else {
            self.note_rejection(number, body);
            return Verdict::Settled;
        };
        let not_now = match body {
            response::Body::Unavailable(why) => Some(responses::unavailable(why)),
            response::Body::Refused(rejection) => match rejection.code() {
                refused::Code::UnknownSession => return Verdict::SessionGone,
                refused::Code::Overloaded => {
                    Some(Error::Unavailable { message: mem::take(&mut rejection.message) })
                }
                _ => None,
            },
            _ => None,
        };
        if let Some(why) = not_now {
            open.unavailable = Some(Box::new(why.clone()));
            self.postponed.push(number);
            return Verdict::Postponed(why);
        }
        let is_closed = open.closes && !matches!(body, response::Body::Refused(_));
        if let Some(open) = self.window.take(number) {
            self.settle(number, open, body, out);
        }
        if is_closed { Verdict::Closed } else { Verdict::Settled }
    }

    /// Records why a queued request was rejected, for use when the request is removed.
    fn note_rejection(&mut self, number: u64, body: &mut response::Body) {
        use refused::Code::{BadRequest, NotAllowed, Unsupported};
        if let response::Body::Refused(rejection) = body
            && matches!(rejection.code(), BadRequest | NotAllowed | Unsupported)
            && let Some(wait) = self.waits.get_mut(&number)
        {
            wait.rejection =
                Some(Box::new(responses::refused(mem::take(rejection), wait.view.lock.clone())));
        }
    }

    fn settle(
        &mut self,
        number: u64,
        mut open: Open,
        body: &mut response::Body,
        out: &mut Vec<Delivery>,
    ) {
        let response = match body {
            response::Body::Granted(granted) => {
                return self.granted(number, mem::take(granted), open, out);
            }
            response::Body::Once(once) if open.begins_job() => {
                Ok(self.replayed(number, &open, Some(Box::new(mem::take(once)))))
            }
            response::Body::Begun(begun)
                if open.begins_job() && begun.state() == begun::State::Done =>
            {
                Ok(self.replayed(number, &open, None))
            }
            response::Body::Queued(queued) => return self.queued(number, mem::take(queued), open),
            response::Body::Released(released) => {
                if let Some(request::Body::EndOnce(end)) = &open.request.body {
                    self.forget(end.acquire, LossReason::Released);
                }
                Ok(Outcome::Released { remaining: released.remaining })
            }
            response::Body::Done(_) if open.closes => Err(Error::Lost(LossReason::Forced)),
            response::Body::Done(_) => Ok(Outcome::Done),
            response::Body::Begun(begun) => Ok(Outcome::Begun(mem::take(begun))),
            response::Body::Refused(rejection) if open.copies > 1 && !is_final(rejection) => {
                Err(self.reject_copy(number, &mut open, mem::take(rejection)))
            }
            response::Body::Refused(rejection) => {
                Err(responses::refused(mem::take(rejection), open.take_lock()))
            }
            other => Err(Error::Unknown {
                message: format!("unexpected response from the server: {other:?}"),
            }),
        };
        out.extend(open.reply.map(|to| Delivery { to, response }));
    }

    /// Handles a replay. The server may not have consulted the session, so an earlier copy of the
    /// request may have joined the lock's queue.
    fn replayed(&mut self, number: u64, open: &Open, record: Option<Box<native::Once>>) -> Outcome {
        if open.copies > 1 && !open.is_abandoned {
            let cancel = native::Cancel { acquire: number, undo: true };
            self.post(request::Body::Cancel(cancel), None, open.since);
        }
        Outcome::Replayed(record)
    }

    /// Handles a rejection that applies to only one copy of a request, and returns the caller's
    /// error. An earlier copy may have been executed.
    fn reject_copy(&mut self, number: u64, open: &mut Open, rejection: native::Refused) -> Error {
        match open.request.body {
            Some(request::Body::Acquire(_) | request::Body::Reenter(_)) if !open.is_abandoned => {
                let cancel = native::Cancel { acquire: number, undo: open.begins_job() };
                self.post(request::Body::Cancel(cancel), None, open.since);
            }
            Some(request::Body::Release(_) | request::Body::EndOnce(_)) => {
                let message = format!("a retry was rejected: {}", rejection.message);
                return Error::Unknown { message };
            }
            // The caller of a rejected `BeginOnce` rolls the attempt back.
            _ => {}
        }
        responses::refused(rejection, open.take_lock())
    }

    /// Handles the event that grants the lock to a queued request.
    pub(crate) fn granted_event(&mut self, acquire: u64, token: u64, out: &mut Vec<Delivery>) {
        if let Some(wait) = self.waits.remove(&acquire) {
            self.holds.insert(acquire, Hold::new(token));
            let granted = Outcome::Granted { token, lock: wait.view.lock, begun: None };
            out.extend(wait.reply.map(|to| Delivery { to, response: Ok(granted) }));
        } else if let Some(open) = self.window.take(acquire) {
            // The `Queued` response was lost with an earlier connection.
            self.granted(acquire, native::Granted { token, begun: None }, open, out);
        }
    }

    /// Handles the revocation of a held lock, or of the whole session if `acquire` is 0.
    pub(crate) fn revoked_event(&mut self, acquire: u64) {
        self.is_session_revoked |= acquire == 0;
        if let Some(open) = self.window.get_mut(acquire) {
            open.is_revoked = true;
        }
        for handle in self.all_handles(acquire) {
            if let Some(hold) = self.holds.get_mut(&handle)
                && !mem::replace(&mut hold.is_revoked, true)
            {
                self.revoked_count += 1;
            }
        }
    }

    /// Handles the loss of a held lock or of a queued request while the session stays open.
    pub(crate) fn lost_event(&mut self, acquire: u64, reason: LossReason, out: &mut Vec<Delivery>) {
        for handle in self.all_handles(acquire) {
            self.lose_hold(handle, reason);
        }
        if let Some(wait) = self.waits.remove(&acquire) {
            let error = wait.rejection.map_or(Error::Lost(reason), |error| *error);
            out.extend(wait.reply.map(|to| Delivery { to, response: Err(error) }));
        }
    }

    /// Marks a held lock as lost. Its local state remains until its guard is dropped.
    pub(crate) fn lose_hold(&mut self, acquire: u64, reason: LossReason) {
        if let Some(hold) = self.holds.get_mut(&acquire) {
            hold.lost = Some(reason);
            hold.publish(State::Lost(reason));
        }
    }

    /// Reconciles local state with the server's session state after a reconnect. This recovers
    /// events that were lost with the old connection.
    pub(crate) fn reconcile(&mut self, session: &native::SessionState, out: &mut Vec<Delivery>) {
        let held: NumberMap<_> = session.holds.iter().map(|item| (item.acquire, item)).collect();
        let waiting: NumberMap<_> = session.waits.iter().map(|item| (item.acquire, item)).collect();

        // The response to the pending request tells why an ending hold is gone.
        let kept = self.holds.iter().filter(|(_, hold)| !hold.is_ending).map(|(number, _)| *number);
        let lost: Vec<_> = kept.filter(|number| !held.contains_key(number)).collect();
        for acquire in lost {
            self.lost_event(acquire, LossReason::Forced, out);
        }
        let waited: Vec<_> = self.waits.keys().copied().collect();
        for acquire in waited {
            match (held.get(&acquire), waiting.get(&acquire)) {
                (Some(item), _) => self.granted_event(acquire, item.token, out),
                (None, Some(item)) => self.update_position(acquire, item.place),
                (None, None) => self.lost_event(acquire, LossReason::Forced, out),
            }
        }
        for item in held.values().filter(|item| item.is_revoked) {
            self.revoked_event(item.acquire);
        }
        self.is_session_revoked |= session.is_revoked;
    }

    /// Fails all pending and queued requests because the session has ended.
    pub(crate) fn end(&mut self, error: &Error, out: &mut Vec<Delivery>) {
        let open = self.window.drain().filter_map(|open| open.reply);
        let waiting = self.waits.drain().filter_map(|(_, wait)| wait.reply);
        out.extend(open.chain(waiting).map(|to| Delivery { to, response: Err(error.clone()) }));
        let unnumbered = self.backlog.drain(..).filter_map(|next| next.reply);
        out.extend(unnumbered.map(|to| Delivery { to, response: Err(error.clone()) }));
        self.postponed.clear();
    }

    /// Returns how many locks are held and how many callers are waiting for a lock. The cost is
    /// linear in the window size.
    pub(crate) fn held_and_waiting(&self) -> (usize, usize) {
        let is_caller = |open: &&Open| {
            let body = &open.request.body;
            let is_grant =
                matches!(body, Some(request::Body::Acquire(_) | request::Body::Reenter(_)));
            is_grant && open.reply.is_some()
        };
        let pending = self.window.iter().filter(is_caller).count();
        (self.holds.len(), self.waits.len() + pending)
    }

    /// Whether any caller is waiting for a response. Takes O(window size) time.
    pub(crate) fn has_callers(&self) -> bool {
        self.window.iter().any(|open| open.reply.is_some())
    }

    /// Returns errors to callers that have timed out. Their requests stay pending and complete in
    /// the background.
    ///
    /// `connection_error` is set while the session is disconnected. While it is connected, only
    /// requests that the server could not process can time out.
    ///
    /// Returns the time of the next timeout.
    pub(crate) fn expire(
        &mut self,
        now: Boottime,
        timeouts: Timeouts,
        connection_error: Option<&Error>,
        out: &mut Vec<Delivery>,
    ) -> Option<Boottime> {
        let mut next: Option<Boottime> = None;
        for open in self.window.iter_mut().filter(|open| open.reply.is_some()) {
            let Some(why) = open.unavailable.as_deref().or(connection_error).cloned() else {
                continue;
            };
            let is_grant = matches!(
                open.request.body,
                Some(request::Body::Acquire(_) | request::Body::Reenter(_))
            );
            // Callers of run-once requests apply their own timeouts.
            let is_once = matches!(
                open.request.body,
                Some(
                    request::Body::BeginOnce(_)
                        | request::Body::BeginRun(_)
                        | request::Body::CatchUp(_)
                        | request::Body::SetSchedule(_)
                        | request::Body::EndOnce(_)
                )
            );
            let timeouts = match (is_grant, is_once) {
                (true, _) => timeouts.acquire,
                (_, true) => None,
                _ => Some(timeouts.otherwise),
            };
            let Some(timeouts) = timeouts else { continue };
            let until = open.since + timeouts;
            if now < until {
                next = Some(next.map_or(until, |next| next.min(until)));
                continue;
            }
            let is_release = matches!(open.request.body, Some(request::Body::Release(_)));
            let why = if is_release { Error::Unknown { message: why.to_string() } } else { why };
            out.extend(open.reply.take().map(|to| Delivery { to, response: Err(why) }));
        }
        next
    }

    fn granted(
        &mut self,
        number: u64,
        native::Granted { token, begun }: native::Granted,
        mut open: Open,
        out: &mut Vec<Delivery>,
    ) {
        // The cancellation that follows an abandoned acquire releases the grant.
        if open.is_abandoned {
            return;
        }
        if let Some(request::Body::Reenter(_)) = open.request.body {
            let is_same = |(&handle, hold): (_, &Hold)| (hold.token == token).then_some(handle);
            let others: Vec<u64> = self.holds.iter().filter_map(is_same).collect();
            self.reentered.extend(others.into_iter().chain([number]).map(|handle| (handle, token)));
        }
        self.holds.insert(number, Hold { is_unclaimed: open.begins_job(), ..Hold::new(token) });
        let granted = Outcome::Granted { token, lock: open.take_lock(), begun };
        out.extend(open.reply.map(|to| Delivery { to, response: Ok(granted) }));
        if open.is_revoked {
            self.revoked_event(number);
        }
    }

    fn queued(&mut self, number: u64, queued: native::Queued, mut open: Open) {
        if open.is_abandoned {
            return;
        }
        let view = QueueView {
            lock: open.take_lock(),
            place: queued.place,
            holder: queued.holder.map(Into::into),
            hold_count: queued.hold_count,
        };
        let wait = Wait {
            reply: open.reply,
            position_updates: open.position_updates,
            view,
            rejection: None,
        };
        wait.notify();
        self.waits.insert(number, wait);
    }

    fn update_position(&mut self, acquire: u64, place: u32) {
        if let Some(wait) = self.waits.get_mut(&acquire)
            && mem::replace(&mut wait.view.place, place) != place
        {
            wait.notify();
        }
    }
}

/// Whether a rejection comes from the state machine, and so applies to every copy of its request.
fn is_final(rejection: &native::Refused) -> bool {
    matches!(rejection.code, 1..=13 | 15..=19 | 25..=28)
}

impl Wait {
    fn notify(&self) {
        if let Some(position_updates) = &self.position_updates {
            position_updates.send_replace(Some(self.view.clone()));
        }
    }
}
