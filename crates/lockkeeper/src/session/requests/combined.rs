//! The requests that share their commit with the start or the end of the session.

use lockkeeper_wire::native::request::Body;
use lockkeeper_wire::native::{Acquire, EndOnce, ReleaseAndClose};

use super::window::Open;
use super::{Delivery, Outcome, Requests};

impl Requests {
    /// Returns the first request of a new session and its number, if it is an acquire request. It
    /// then counts as sent.
    pub(crate) fn send_first(&mut self) -> Option<(u64, Acquire)> {
        let number = self.window.floor();
        let open = self.window.get_mut(number)?;
        let Some(Body::Acquire(acquire)) = open.request.body.clone() else { return None };

        open.copies += 1;
        self.never_sent = number + 1;
        Some((number, acquire))
    }

    /// Keeps an acquire request from starting its job again in a session with another ID. Its
    /// caller recognizes the attempts of only one session.
    pub(crate) fn separate_job_start(&mut self, number: u64) {
        if let Some(Body::Acquire(acquire)) =
            self.window.get_mut(number).and_then(|open| open.request.body.as_mut())
        {
            acquire.begin = None;
        }
    }

    /// Returns whether a request that is about to be submitted may also end the session. Only
    /// releases may be pending, because the end of the session would replace any other request.
    pub(super) fn may_close_with(&self, body: Option<&Body>) -> bool {
        let acquire = match body {
            _ if !self.closes_with_last_release => return false,
            Some(Body::Release(release)) => release.acquire,
            Some(Body::EndOnce(end @ EndOnce { release: true, .. })) => end.acquire,
            _ => return false,
        };
        self.holds.keys().all(|held| *held == acquire)
            && self.waits.is_empty()
            && self.backlog.is_empty()
            && self.window.iter().all(is_release)
    }

    /// Returns whether a request that also ends the session has no response yet.
    pub(crate) fn is_closing(&self) -> bool {
        self.window.iter().any(|open| open.closes)
    }

    /// Reports the pending releases as done, because the client has ended its session.
    pub(crate) fn complete_releases(&mut self, out: &mut Vec<Delivery>) {
        let releases = self.window.iter_mut().filter(|open| is_release(open));
        let released = |to| Delivery { to, response: Ok(Outcome::Released { remaining: 0 }) };
        out.extend(releases.filter_map(|open| open.reply.take()).map(released));
    }
}

const fn is_release(open: &Open) -> bool {
    matches!(open.request.body, Some(Body::Release(_)))
}

/// Converts a release, or an outcome with a release, to a request that also ends the session.
pub(super) fn with_close(body: &Body) -> Option<Body> {
    let (acquire, end) = match body {
        Body::Release(release) => (release.acquire, None),
        Body::EndOnce(end) => (end.acquire, Some(end.clone())),
        _ => return None,
    };
    Some(Body::ReleaseAndClose(ReleaseAndClose { acquire, end }))
}
