//! The session driver's timed work: heartbeats, request timeouts and detection of unresponsive
//! connections.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_wire::native::{self, request};
use tokio::time::Instant;

use super::opening::CombinedOpen;
use super::{Driver, Link, end_session, not_opened, write_handshake};
use crate::clock::{Boottime, Moment};
use crate::error::Error;
use crate::heartbeat::heartbeat_period;
use crate::session::requests::Timeouts;
use crate::session::{Phase, State};
use crate::transport::cluster_check;
use crate::transport::servers::reach_to_resume;
use crate::transport::socket::write_frame;

/// The minimum time allowed for opening a session, which requires a write on a majority of the
/// servers. During a lasting outage, a server takes 1 to 1.25 s to report that it has no quorum.
/// The client must wait for that report, or it would wrongly report the server as unresponsive.
pub(super) const OPENING_MIN: Duration = Duration::from_secs(2);
/// The limit to which the time allowed for opening a session grows, unless the TTL is long.
const OPENING_MAX: Duration = Duration::from_secs(8);
/// The timeout for one round of connection attempts. DNS is the slowest step: a resolver tries its
/// next name server after 5 s.
pub(super) const REACH_MAX: Duration = Duration::from_secs(15);
/// An outage is reported only after it has lasted this long. This is longer than a leader election
/// takes.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

impl Driver {
    /// Performs all work that is due, and sets the next wake-up time.
    pub(super) fn run_timers(&mut self, state: &mut State, now: Moment) {
        if let Phase::Closing { since } = state.phase {
            self.advance_close(since, state, now);
        }
        if matches!(state.phase, Phase::Over(_)) {
            return;
        }
        self.maintain_link(state, now);
        self.maintain_lease(state, now);
        self.maintain_standby(state, now);
        let timeouts = self.expire_requests(state, now);
        if matches!(state.phase, Phase::Over(_)) {
            return;
        }
        if self.resend_at.is_some_and(|at| now.boottime >= at) {
            self.resend_at = None;
            if state.is_bound {
                state.requests.write_postponed(&mut state.out);
            }
        }
        self.take_output(state);
        self.wake_at = self.next_alarm(state, now, timeouts);
    }

    fn maintain_link(&mut self, state: &mut State, now: Moment) {
        if state.requests.any_revoked() {
            self.last_revocation_seen = now.boottime;
        }
        if now.boottime >= self.response_deadline(state) {
            self.timeouts = self.timeouts.saturating_add(1);
            match &self.link {
                Link::Up(up) if matches!(state.phase, Phase::Opening) => {
                    self.disconnect(not_opened(&up.server), state, now);
                }
                _ => self.lost_link("the server stopped responding", state, now),
            }
        }
        let has_first_request = matches!(self.combined, CombinedOpen::Untried)
            && self.failures == 0
            && (state.requests.has_pending() || !state.queries.is_empty());
        if let Link::Down(until) = self.link
            && (now.boottime >= until || has_first_request)
        {
            let settings = Arc::clone(&self.shared.settings);
            let first = self.first.take();
            let is_opening = matches!(state.phase, Phase::Opening);
            let dial = async move {
                let until = Instant::now() + REACH_MAX;
                match first {
                    Some(reached) => Ok(reached),
                    None if is_opening => cluster_check::reach(&settings, until).await,
                    None => reach_to_resume(&settings, until).await,
                }
            };
            self.link = Link::Dialing(Box::pin(dial));
        }
    }

    /// Returns the deadline for the response to a pending heartbeat or handshake. After the
    /// deadline, the connection counts as unresponsive.
    fn response_deadline(&self, state: &State) -> Boottime {
        let Link::Up(up) = &self.link else { return Boottime::MAX };
        // Refused connections do not indicate slow disks, so they do not extend this timeout.
        let handshake = || up.since + self.handshake_limit(state, self.timeouts);
        match self.unconfirmed.front() {
            _ if up.is_ending && self.shared.settings.can_switch() => handshake(),
            // The bridge replaces its own connections, and reports it if renewals keep failing.
            Some(_) if self.shared.settings.sessions.is_some() => Boottime::MAX,
            Some((_, sent)) => self.last_revocation_seen.max(*sent) + self.response_timeout(),
            None if state.is_bound => Boottime::MAX,
            None => handshake(),
        }
    }

    /// Returns the timeout for opening or resuming the session. If there are other servers to try,
    /// the timeout is short even when the TTL is long. It grows with each retry, to allow for
    /// slow disks.
    fn handshake_limit(&self, state: &State, retries: u32) -> Duration {
        let grown = OPENING_MIN.saturating_mul(retries.saturating_add(1));
        let limit = grown.min(OPENING_MAX.max(self.response_timeout()));
        match state.phase {
            Phase::Opening if self.shared.settings.servers.count() > 1 => limit,
            // A backend needs several round trips, which a new connection would only repeat.
            Phase::Opening => {
                limit.max(self.response_timeout()) + self.shared.settings.slow_link_allowance()
            }
            Phase::Open | Phase::Closing { .. } | Phase::Over(_) => {
                self.response_timeout().min(limit)
            }
        }
    }

    /// Returns how long a server may take to respond.
    pub(super) fn response_timeout(&self) -> Duration {
        heartbeat_period(self.shared.settings.ttl)
    }

    /// Returns the time between heartbeats. If the backend is slow to confirm them, they overlap,
    /// so that more than half of the lease always remains.
    fn heartbeat_interval(&self) -> Duration {
        let settings = &self.shared.settings;
        let Some(backend) = &settings.sessions else {
            return self.response_timeout().min(settings.heartbeat_interval);
        };
        heartbeat_period(settings.ttl.saturating_sub(2 * backend.renewal_delay()))
    }

    fn maintain_lease(&mut self, state: &mut State, now: Moment) {
        let Some(lease) = &state.lease else { return };
        if state.is_bound
            && matches!(state.phase, Phase::Open)
            && (now.boottime >= self.next_heartbeat() || lease.wants_heartbeat(self.last_heartbeat))
        {
            self.send_heartbeat(state, now);
        }
    }

    fn next_heartbeat(&self) -> Boottime {
        self.last_heartbeat + self.heartbeat_interval()
    }

    pub(super) fn send_heartbeat(&mut self, state: &mut State, now: Moment) {
        self.last_heartbeat = now.boottime;
        if state.is_expiring() {
            return;
        }
        let heartbeat = state.unnumbered(request::Body::Heartbeat(native::Heartbeat {}));
        write_frame(&heartbeat, &mut state.out);
        self.unconfirmed.push_back((heartbeat.id, now.boottime));
    }

    /// Fails the requests that have timed out, and returns the time of the next timeout.
    fn expire_requests(&mut self, state: &mut State, now: Moment) -> Option<Boottime> {
        if state.is_bound && !state.requests.has_postponed() {
            return None;
        }
        let settings = &self.shared.settings;
        let otherwise = settings.connect_timeout;
        let timeouts = Timeouts { acquire: settings.acquire_connect_timeout, otherwise };
        let connection_error = (!state.is_bound).then(|| state.connection_error.clone());
        let deliveries = &mut self.deliveries;
        let next =
            state.requests.expire(now.boottime, timeouts, connection_error.as_ref(), deliveries);
        // Abandon a session that could not be opened within `connect_timeout` and has no waiting
        // callers.
        let is_stale = now.boottime >= self.created_at + otherwise;
        if matches!(state.phase, Phase::Opening) && is_stale && !state.requests.has_callers() {
            state.finish(state.connection_error.clone(), deliveries);
        }
        next
    }

    fn advance_close(&mut self, since: Boottime, state: &mut State, now: Moment) {
        self.give_up_combined_open(state);
        let never_opened =
            self.opened.is_none() && !matches!(self.combined, CombinedOpen::Abandoning(_));
        let is_late = now.boottime >= since + self.shared.settings.connect_timeout;
        if never_opened || is_late {
            state.finish(Error::Closed, &mut self.deliveries);
            return;
        }
        if !matches!(&self.link, Link::Up(up) if !up.is_ending) {
            return;
        }

        self.write_abandonment(&mut state.out);
        let request = self.opened.map(|_| state.unnumbered(end_session(&self.shared)));
        if let Link::Up(up) = &mut self.link {
            up.is_ending = true;
            up.handshake = write_handshake(request, &mut state.out);
            up.since = now.boottime;
        }
    }

    fn next_alarm(&self, state: &State, now: Moment, timeouts: Option<Boottime>) -> Boottime {
        let link = match &self.link {
            Link::Down(until) => *until,
            Link::Dialing(_) => Boottime::MAX,
            Link::Up(up) => {
                self.response_deadline(state).min(up.standby.check_at.unwrap_or(Boottime::MAX))
            }
        };
        let lease = match (&state.phase, &state.lease) {
            (Phase::Open, Some(lease)) => {
                let heartbeat = if state.is_bound { self.next_heartbeat() } else { Boottime::MAX };
                lease.next_change(now.boottime).min(heartbeat)
            }
            (Phase::Closing { since }, _) => *since + self.shared.settings.connect_timeout,
            _ => Boottime::MAX,
        };
        let resend = self.resend_at.unwrap_or(Boottime::MAX);
        link.min(lease).min(resend).min(timeouts.unwrap_or(Boottime::MAX))
    }

    /// Records that no server is available. Once the outage has lasted for [`OUTAGE_MIN`], it is
    /// logged and reported to callers, once per outage.
    pub(super) fn unserved(&mut self, why: &Error, state: &State, now: Moment) {
        let since = *self.unserved_since.get_or_insert(now.boottime);
        let is_reported = self.shared.outage.borrow().is_some();
        if is_reported || now.boottime.since(since) < OUTAGE_MIN {
            return;
        }
        let left = state.lease.as_ref().map(|lease| lease.deadline().since(now.boottime));
        let locks_lost_in = left.map(tracing::field::debug);
        let session = self.shared.id();
        tracing::warn!(%session, %why, locks_lost_in, "no server is available");
        self.shared.outage.send_replace(Some(why.clone()));
    }

    /// Records that a server is available. If an outage was reported, logs that it has ended.
    pub(super) fn served(&mut self, now: Moment) {
        if let Some(since) = self.unserved_since.take()
            && self.shared.outage.send_replace(None).is_some()
        {
            let after = now.boottime.since(since);
            let server = match &self.link {
                Link::Up(up) => up.server.to_string(),
                Link::Down(_) | Link::Dialing(_) => String::new(),
            };
            let session = self.shared.id();
            tracing::info!(%session, server, ?after, "a server is available again");
        }
    }

    /// Passes the buffered requests to the socket once the previous batch has been written.
    fn take_output(&mut self, state: &mut State) {
        if let Link::Up(up) = &mut self.link
            && up.output.is_empty()
        {
            std::mem::swap(&mut up.output, &mut state.out);
        }
    }

    /// Publishes the lease's state to watchers.
    pub(super) fn publish(&mut self, state: &mut State, now: Moment) {
        let lease = state.lease_state(now.boottime);
        if std::mem::replace(&mut state.published, lease) != lease {
            state.requests.publish(lease);
            self.shared.revocations.notify_waiters();
        }
        if let Some(lease) = &state.lease {
            let deadline = lease.deadline();
            self.shared
                .deadline
                .send_if_modified(|last| std::mem::replace(last, deadline) != deadline);
        }
    }
}
