//! Opens a session together with its first acquire request, which saves a commit.
//!
//! That request is sent only once, so its server can reverse it if the connection ends first. If it
//! does not succeed, the session takes a new ID, and opens in the ordinary way. The driver first
//! abandons the old ID, whose session could hold the lock or have started the job.

use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_types::responses;
use lockkeeper_wire::native::{self, Request, refused, request, response};

use super::{Driver, Link, not_opened};
use crate::clock::Moment;
use crate::error::Error;
use crate::session::{Shared, State};
use crate::transport::servers::Reached;
use crate::transport::socket::{EARLY_QUERY_ID, write_frame};

/// How long a new session waits for its caller to submit the first request.
pub(super) const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(100);

/// The ID of the request that abandons an opening.
pub(super) const ABANDON_ID: u64 = EARLY_QUERY_ID - 1;

/// The progress of a session's combined open.
pub(super) enum CombinedOpen {
    Untried,
    /// It has no response yet. It carries the acquire request with this sequence number.
    Sent(u64),
    /// This request must precede the next handshake.
    Abandoning(native::AbandonOpening),
    Over,
}

impl Driver {
    /// Returns the request that opens the session on a new connection.
    pub(super) fn open_request(
        &mut self,
        reached: &Reached,
        state: &mut State,
        now: Moment,
    ) -> request::Body {
        self.opened.get_or_insert(now.boottime);
        state.may_release_and_close = reached.opening.is_some();
        if matches!(state.connection_error, Error::Unreachable { .. }) {
            state.connection_error = not_opened(&reached.server);
        }

        let open = open_session(&self.shared);
        if !matches!(self.combined, CombinedOpen::Untried) {
            return request::Body::OpenSession(open);
        }
        let Some((id, acquire)) =
            reached.opening.as_ref().and_then(|_| state.requests.send_first())
        else {
            self.combined = CombinedOpen::Over;
            return request::Body::OpenSession(open);
        };

        self.combined = CombinedOpen::Sent(id);
        let (open, opening, acquire) = (Some(open), reached.opening.clone(), Some(acquire));
        request::Body::OpenAndAcquire(native::OpenAndAcquire { open, opening, id, acquire })
    }

    /// Gives the session a new ID if its combined open has no response.
    pub(super) fn give_up_combined_open(&mut self, state: &mut State) {
        let CombinedOpen::Sent(acquire) = self.combined else { return };
        let (session, secret) = (self.shared.id().0, self.shared.secret.to_vec());
        self.combined =
            CombinedOpen::Abandoning(native::AbandonOpening { session, secret, acquire });

        self.shared.replace_id();
        self.opened = None;
        state.requests.separate_job_start(acquire);
    }

    /// Opens the session in the ordinary way, on the connection that has refused a combined open.
    pub(super) fn open_separately(&mut self, state: &mut State, now: Moment) {
        self.give_up_combined_open(state);
        self.combined = CombinedOpen::Over;
        self.opened = Some(now.boottime);

        let request = state.unnumbered(request::Body::OpenSession(open_session(&self.shared)));
        write_frame(&request, &mut state.out);
        if let Link::Up(up) = &mut self.link {
            (up.handshake, up.since) = (request.id, now.boottime);
        }
    }

    /// Writes the request that abandons the old ID, if one is needed.
    pub(super) fn write_abandonment(&self, out: &mut BytesMut) {
        if let CombinedOpen::Abandoning(request) = &self.combined {
            let body = Some(request::Body::AbandonOpening(request.clone()));
            write_frame(&Request { id: ABANDON_ID, floor: 0, body }, out);
        }
    }

    /// Handles the response to that request. After an error, the next connection repeats it.
    pub(super) fn abandoned(&mut self, body: &response::Body) -> Result<(), Error> {
        match body {
            response::Body::Unavailable(why) => return Err(responses::unavailable(why)),
            response::Body::Refused(why) if why.code() == refused::Code::Overloaded => {
                return Err(responses::refused(why.clone(), String::new()));
            }
            _ => self.combined = CombinedOpen::Over,
        }
        Ok(())
    }
}

fn open_session(shared: &Shared) -> native::OpenSession {
    native::OpenSession {
        session: shared.id().0,
        secret: shared.secret.to_vec(),
        ttl_ms: u32::try_from(shared.settings.ttl.as_millis()).unwrap_or(u32::MAX),
        owner: Some(shared.settings.owner.clone().into()),
        supports_gateway: false,
    }
}
