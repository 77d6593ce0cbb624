//! The session driver's handling of server responses and events.

use std::mem;
use std::time::Duration;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_types::responses;
use lockkeeper_wire::native::{refused, response};

use super::opening::{ABANDON_ID, CombinedOpen};
use super::{Driver, Link};
use crate::clock::Moment;
use crate::error::Error;
use crate::session::requests::Verdict;
use crate::session::{Phase, State, UNNUMBERED};

/// The reason to stop processing input from a connection.
enum Break {
    /// The connection must be closed because of a server error or a decoding error.
    Link(Error),
    /// The session has ended.
    Over(Error),
}

impl Driver {
    /// Processes all complete responses in the input buffer.
    pub(super) fn receive(&mut self, state: &mut State, now: Moment) {
        let end = loop {
            let Link::Up(up) = &mut self.link else { return };
            up.standby.cancel();
            match up.input.next_response() {
                Ok(None) => break None,
                Ok(Some(mut response)) => {
                    let Some(body) = &mut response.body else { continue };
                    if !matches!(body, response::Body::HeartbeatConfirmed(_)) {
                        up.standby.note_response();
                    }
                    if let Err(end) = self.take(response.id, body, state, now) {
                        break Some(end);
                    }
                }
                Err(message) => {
                    let endpoint = up.server.to_string();
                    break Some(Break::Link(Error::Protocol { endpoint, message }));
                }
            }
        };
        match end {
            None => self.renew_after_revocation(state, now),
            Some(Break::Link(why)) => self.disconnect(why, state, now),
            Some(Break::Over(error)) => state.finish(error, &mut self.deliveries),
        }
        state.write_requests();
    }

    fn take(
        &mut self,
        id: u64,
        body: &mut response::Body,
        state: &mut State,
        now: Moment,
    ) -> Result<(), Break> {
        if id == 0 {
            return self.take_event(body, state, now);
        }
        if id < UNNUMBERED && state.lease.is_none() {
            // The response belongs to a combined open that the client has abandoned.
            return Ok(());
        }
        if id < UNNUMBERED {
            if self.revoked_at.is_some() && matches!(body, response::Body::Released(_)) {
                self.is_revocation_over |= !state.requests.any_revoked();
            }
            return match state.requests.handle_response(id, body, &mut self.deliveries) {
                Verdict::Settled => {
                    self.postponements = 0;
                    self.served(now);
                    Ok(())
                }
                Verdict::Postponed(why) => self.postponed(why, state, now),
                Verdict::SessionGone => Err(self.session_ended("", state, now)),
                Verdict::Closed => {
                    state.requests.complete_releases(&mut self.deliveries);
                    Err(Break::Over(Error::Closed))
                }
            };
        }
        match body {
            response::Body::HeartbeatConfirmed(confirmed) => {
                if let (Some(list), Link::Up(up)) = (confirmed.servers.take(), &self.link) {
                    crate::transport::discovery::learn(&self.shared.settings, &up.server, list);
                }
                self.confirmed(id, state, now);
            }
            body if self.is_handshake(id) => {
                return self.handle_handshake_response(body, state, now);
            }
            body if id == ABANDON_ID => self.abandoned(body).map_err(Break::Link)?,
            body => state.complete_query(id, body.clone()),
        }
        Ok(())
    }

    fn take_event(
        &mut self,
        body: &mut response::Body,
        state: &mut State,
        now: Moment,
    ) -> Result<(), Break> {
        match body {
            response::Body::GrantedEvent(event) => {
                state.requests.granted_event(event.acquire, event.token, &mut self.deliveries);
            }
            response::Body::RevokedEvent(event) => {
                state.requests.revoked_event(event.acquire);
                self.revoked_at = Some(now.boottime);
                self.shared.revocations.notify_waiters();
            }
            response::Body::LostEvent(event) => {
                let reason = responses::loss_reason(&event.reason, since_renewal(state, now));
                state.requests.lost_event(event.acquire, reason, &mut self.deliveries);
                self.is_revocation_over |= self.revoked_at.is_some();
                self.shared.revocations.notify_waiters();
            }
            response::Body::SessionEndedEvent(event) => {
                return Err(self.session_ended(&event.reason, state, now));
            }
            response::Body::Goodbye(goodbye) => {
                return Err(Break::Link(
                    self.shared.settings.unreachable(mem::take(&mut goodbye.message)),
                ));
            }
            other => tracing::debug!(?other, "ignoring an unknown event from the server"),
        }
        Ok(())
    }

    /// Servers never confirm the heartbeats of a revoked session. Waiting for the next regular one
    /// could let the lease expire, together with the session's other locks.
    fn renew_after_revocation(&mut self, state: &mut State, now: Moment) {
        let is_over = mem::take(&mut self.is_revocation_over);
        if is_over && state.is_bound && matches!(state.phase, Phase::Open) {
            self.last_revocation_seen = now.boottime;
            self.send_heartbeat(state, now);
        }
    }

    fn confirmed(&mut self, id: u64, state: &mut State, now: Moment) {
        // A confirmation also covers all earlier heartbeats.
        while let Some(&(heartbeat, sent)) = self.unconfirmed.front()
            && heartbeat <= id
        {
            self.unconfirmed.pop_front();
            #[cfg(feature = "mutations")]
            let sent = if mutated(Mutation::CountFromReceipt) { now.boottime } else { sent };
            self.revoked_at.take_if(|revoked_at| *revoked_at < sent);
            self.note_confirmation();
            state.heartbeat_rtt = now.boottime.since(sent);
            (self.failures, self.timeouts, self.last_server_report) = (0, 0, None);
            if self.postponements == 0 {
                self.served(now);
            }
            match &mut state.lease {
                Some(lease) => lease.confirm(sent),
                None if matches!(state.phase, Phase::Opening) => self.open(sent, state, now),
                None => {}
            }
        }
    }

    fn is_handshake(&self, id: u64) -> bool {
        matches!(&self.link, Link::Up(up) if up.handshake == id)
    }

    /// Handles the response to the request that opens, resumes or ends the session.
    fn handle_handshake_response(
        &mut self,
        body: &mut response::Body,
        state: &mut State,
        now: Moment,
    ) -> Result<(), Break> {
        match body {
            response::Body::SessionState(part) => {
                if let Link::Up(up) = &mut self.link {
                    part.holds.splice(..0, up.session.holds.drain(..));
                    part.waits.splice(..0, up.session.waits.drain(..));
                    if part.more {
                        up.session = mem::take(part);
                        return Ok(());
                    }
                }
                self.attached(part, state, now).map_err(Break::Link)
            }
            response::Body::Done(_) | response::Body::Released(_) => {
                Err(Break::Over(Error::Closed))
            }
            response::Body::Unavailable(why) => Err(Break::Link(responses::unavailable(why))),
            response::Body::Refused(rejection) => match (rejection.code(), &state.phase) {
                (refused::Code::Overloaded, _) => {
                    Err(Break::Link(responses::refused(mem::take(rejection), String::new())))
                }
                (_, Phase::Closing { .. }) => Err(Break::Over(Error::Closed)),
                (refused::Code::UnknownSession, _)
                    if matches!(self.combined, CombinedOpen::Sent(_)) =>
                {
                    self.open_separately(state, now);
                    Ok(())
                }
                (_, Phase::Open) => Err(self.session_ended("", state, now)),
                _ => Err(Break::Over(responses::refused(mem::take(rejection), String::new()))),
            },
            other => {
                let endpoint = match &self.link {
                    Link::Up(up) => up.server.to_string(),
                    Link::Down(_) | Link::Dialing(_) => String::new(),
                };
                let message = format!("unexpected response to the session handshake: {other:?}");
                Err(Break::Link(Error::Protocol { endpoint, message }))
            }
        }
    }

    /// Handles a response that says that the server cannot process a request at present. If the
    /// server has no quorum, the driver switches to another server. Otherwise, it retries on the
    /// same server after a delay.
    fn postponed(&mut self, why: Error, state: &State, now: Moment) -> Result<(), Break> {
        debug_assert!(state.requests.has_postponed());
        self.unserved(&why, state, now);
        if matches!(why, Error::NoQuorum { .. }) && self.shared.settings.can_switch() {
            return Err(Break::Link(why));
        }
        if self.resend_at.is_none() {
            self.postponements = self.postponements.saturating_add(1);
            self.resend_at = Some(now.boottime + self.shared.settings.pause(self.postponements));
        }
        Ok(())
    }

    fn session_ended(&mut self, reason: &str, state: &mut State, now: Moment) -> Break {
        if matches!(state.phase, Phase::Closing { .. }) {
            return Break::Over(Error::Closed);
        }
        // The response to the request that ended the session was lost.
        if matches!(reason, "" | "closed") && state.requests.is_closing() {
            state.requests.complete_releases(&mut self.deliveries);
            return Break::Over(Error::Closed);
        }

        let reason = responses::loss_reason(reason, since_renewal(state, now));
        tracing::warn!(session = %self.shared.id(), %reason, "session lost");
        Break::Over(Error::Lost(reason))
    }
}

fn since_renewal(state: &State, now: Moment) -> Duration {
    state.lease.as_ref().map_or(Duration::ZERO, |lease| lease.since_renewal(now.boottime))
}
