//! Tracks the session of a connection, and sends the list of its locks after it is resumed.

use lockkeeper_core::{EndReason, Event, LossReason, Number, SessionId, SessionView, StateMachine};
use lockkeeper_node::Sink;
use lockkeeper_wire::native::{self as wire, response::Body};

use super::output::encode;
use super::{Outbox, State, Target};
use crate::lock_view::convert;
use crate::net::limits::RESPONSE_BACKLOG_BYTES_MAX;
use crate::protocols::native::error::{self, ErrorBody};
use crate::protocols::native::messages::SessionParts;
use crate::protocols::native::opening::Unanswered;

/// The parts of a session state response that have not been sent yet.
pub(super) struct SessionReport {
    /// The ID of the request being responded to.
    pub(super) id: u64,
    pub(super) parts: SessionParts,
}

#[derive(Clone, Copy)]
pub(super) struct BoundSession {
    pub(super) session: SessionId,
    pub(super) has_ended: bool,
    /// Whether the state machine authorizes this session's requests, using the identities stored
    /// with the session.
    pub(super) is_checked: bool,
}

impl Outbox {
    /// Returns the session that this connection may use, even if the session has ended. Returns
    /// `None` until the client has received the complete list of the session's locks. Also returns
    /// `None` once the connection is closing, because the session may have moved to another
    /// connection.
    pub(crate) fn session(&self) -> Option<SessionId> {
        let state = self.state.lock();
        let is_reported = !state.is_closing && state.session_report.is_none();
        state.session.filter(|_| is_reported).map(|bound| bound.session)
    }

    /// Returns the session that is renewed by this connection's heartbeats. The session is returned
    /// even while the list of its locks is still being sent, because sending that list can be slow.
    pub(crate) fn heartbeat_session(&self) -> Option<SessionId> {
        let state = self.state.lock();
        state.session.filter(|_| !state.is_closing).map(|bound| bound.session)
    }

    /// Returns the connection's live session. A connection can have at most one.
    pub(crate) fn live_session(&self) -> Option<SessionId> {
        let state = self.state.lock();
        state.session.filter(|bound| !bound.has_ended).map(|bound| bound.session)
    }

    /// Whether this connection has a live session, or is waiting for one to be opened.
    pub(crate) fn has_or_opens_session(&self) -> bool {
        let state = self.state.lock();
        state.session.is_some_and(|bound| !bound.has_ended)
            || state.target.iter().any(|(_, target)| matches!(target, Target::Open(..)))
    }

    /// Whether the state machine authorizes this session's requests, using the identities stored
    /// with the session.
    pub(crate) fn is_session_checked(&self) -> bool {
        self.state.lock().session.is_some_and(|bound| bound.is_checked)
    }

    /// Registers a combined open. Returns `false` if an earlier one has no reply.
    pub(crate) fn begin_opening(&self, opening: Unanswered) -> bool {
        let mut state = self.state.lock();
        let is_first = state.unanswered.is_none();
        state.unanswered.get_or_insert(opening);
        is_first
    }

    /// Returns the combined open whose reply a closed connection has not sent.
    pub(crate) fn take_unanswered(&self) -> Option<Unanswered> {
        self.state.lock().unanswered.take()
    }

    /// Starts resuming a session. Session events are deferred until the session has been resumed.
    /// Returns `false` if this connection is already resuming a session.
    pub(crate) fn begin_resume(&self) -> bool {
        let mut state = self.state.lock();
        let is_first = state.held_events.is_none();
        state.held_events.get_or_insert_default();
        is_first
    }

    /// Binds the resumed session to this connection. Sends the list of the session's locks,
    /// followed by the deferred events.
    pub(crate) fn finish_resume(&self, id: u64, resumed: &SessionView, revision: u64) {
        {
            let mut state = self.state.lock();
            let is_checked = resumed.is_checked;
            state.session =
                Some(BoundSession { session: resumed.id, has_ended: false, is_checked });
            state.session_report =
                Some(SessionReport { id, parts: SessionParts::new(resumed, revision) });
            state.write_session_parts();
        }
        self.flush();
    }

    /// Fails the pending resume request with the error `rejection`.
    pub(crate) fn abandon_resume(&self, id: u64, rejection: ErrorBody) {
        self.state.lock().held_events = None;
        self.respond(id, *rejection);
    }
}

impl State {
    /// Encodes more of the session's lock list while the output buffer has capacity. After the last
    /// part, appends the deferred events.
    pub(super) fn write_session_parts(&mut self) {
        while !self.is_closing
            && self.output.len() < RESPONSE_BACKLOG_BYTES_MAX
            && let Some(SessionReport { id, parts }) = &mut self.session_report
        {
            self.is_urgent = true;
            if let Some(part) = parts.next() {
                encode(&mut self.output, *id, Body::SessionState(part));
                continue;
            }
            self.session_report = None;
            if let Some(later) = self.held_events.take() {
                self.output.unsplit(later);
            }
        }
        self.count();
    }

    /// Sends a session event, or defers it while the session is being resumed.
    pub(super) fn send_event(&mut self, id: u64, body: Body) {
        match &mut self.held_events {
            Some(later) if later.len() < self.memory.share() => {
                encode(later, id, body);
                self.count();
            }
            Some(_) => self.is_closing = true,
            None => self.send(id, body),
        }
    }

    /// Tells the client that a change of the access rules removed its request from a lock's queue.
    /// The rejection gives the reason, and the event ends the wait.
    pub(super) fn waiter_denied(&mut self, acquire: Number, denial: String) {
        self.send_event(acquire.0, *error::not_allowed(denial));
        self.end_wait(acquire, LossReason::Forced);
    }

    /// Tells the client that the revocation of its session removed its request from a lock's queue.
    pub(super) fn waiter_revoked(&mut self, acquire: Number) {
        self.end_wait(acquire, LossReason::SessionEnded(EndReason::Revoked));
    }

    fn end_wait(&mut self, acquire: Number, reason: LossReason) {
        let reason = convert::loss_reason(reason).to_owned();
        self.send_event(0, Body::LostEvent(wire::LostEvent { acquire: acquire.0, reason }));
    }

    pub(super) fn opened(&mut self, id: u64, session: SessionId, state: &StateMachine) {
        let is_checked = state.is_checked(session);
        self.session = Some(BoundSession { session, has_ended: false, is_checked });
        // This may be a retried request for a session that already holds locks.
        let Some(view) = state.session(session) else { return };
        // Defer later events until the hold list has been sent.
        self.held_events.get_or_insert_default();
        self.session_report =
            Some(SessionReport { id, parts: SessionParts::new(&view, state.revision().0) });
        self.write_session_parts();
    }

    pub(super) fn session_event(&mut self, event: &Event) {
        let body = match *event {
            // The acquire's own reply reports an immediate grant.
            Event::Granted { number, token, waited_ms: Some(_), .. } => {
                Body::GrantedEvent(wire::GrantedEvent { acquire: number.0, token: token.0 })
            }
            Event::Revoked { number, .. } => {
                Body::RevokedEvent(wire::RevokedEvent { acquire: number.0 })
            }
            Event::SessionRevoked { .. } => Body::RevokedEvent(wire::RevokedEvent { acquire: 0 }),
            Event::Lost { number, reason, .. } => Body::LostEvent(wire::LostEvent {
                acquire: number.0,
                reason: convert::loss_reason(reason).to_owned(),
            }),
            Event::SessionEnded { session, reason } => {
                if let Some(bound) = self.session.as_mut().filter(|bound| bound.session == session)
                {
                    bound.has_ended = true;
                }
                // The client would stop reading before the reply that tells it the outcome.
                let is_closing = |(_, target): &(u64, Target)| matches!(target, Target::Close(_));
                if reason == EndReason::Closed && self.target.iter().any(is_closing) {
                    return;
                }
                let reason = convert::end_reason(reason).to_owned();
                Body::SessionEndedEvent(wire::SessionEndedEvent { reason })
            }
            Event::SessionOpened { .. }
            | Event::Queued { .. }
            | Event::Granted { waited_ms: None, .. }
            | Event::Released { .. }
            | Event::Cancelled { .. }
            | Event::SessionMoved { .. }
            | Event::Node { .. } => return,
        };
        self.send_event(0, body);
    }
}
