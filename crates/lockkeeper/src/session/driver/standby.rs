//! Moves a session away from a silent server before its connection times out.
//!
//! If a heartbeat is overdue, the driver resumes the session on *standby* connections. It tries all
//! addresses, with the current one last: a load balancer may lead to another server. It keeps the
//! current connection, and uses the one that responds first. A resume needs a quorum, so no session
//! moves while the whole cluster is stalled. An overdue resume on the current connection starts the
//! same search.
//!
//! An overdue request only triggers an early heartbeat. If that is confirmed, the request is
//! waiting for something that another server would also wait for, such as slow disks.
//!
//! Any input on the current connection discards the standby. The standby's session state could be
//! older than that input, and a lock that it omits would be reported as lost.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_wire::native::{Request, response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::nearest::Probe;
use super::upkeep::REACH_MAX;
use super::{Driver, Link, resume_session};
use crate::clock::{Boottime, Moment};
use crate::session::{Phase, Shared, State, UNNUMBERED};
use crate::transport::servers::{
    RACERS_MAX, Racer, Reached, STAGGER_MAX, Server, first_success, reach_to_resume, stagger,
};
use crate::transport::socket::write_frame;

/// A heartbeat is overdue after this time, unless confirmations are slow or the TTL is short.
const OVERDUE: Duration = Duration::from_millis(750);

/// The ID of the standby's resume request. [`State::unnumbered`] starts above it.
const RESUME_ID: u64 = UNNUMBERED;

/// The backoff rounds that a standby skips. Its retries start about 500 ms apart.
const SKIPPED_ROUNDS: u32 = 5;

/// The number of heartbeats that must be confirmed before a connection to the same address is
/// replaced early again. The server may only be slow, and each resume makes it discard the
/// responses in progress. The first heartbeat does not suffice, because it precedes all requests.
const GRACE_HEARTBEATS: u8 = 2;

/// The silence of one connection, and the search for its replacement.
#[derive(Default)]
pub(super) struct Standby {
    /// Since when requests have been pending without a response to any of them.
    unanswered_since: Option<Boottime>,
    /// Since when a heartbeat or a resume has been pending without any input.
    silent_since: Option<Boottime>,
    /// When the driver must next call [`Driver::maintain_standby`].
    pub(super) check_at: Option<Boottime>,
    search: Option<Probe>,
    /// How many of the [`GRACE_HEARTBEATS`] remain.
    grace: u8,
}

impl Standby {
    /// `is_repeat` is true if the connection replaces an overdue one to the same address.
    pub(super) fn new(is_repeat: bool) -> Self {
        Self { grace: if is_repeat { GRACE_HEARTBEATS } else { 0 }, ..Self::default() }
    }

    /// Ends the silence, and closes the standby connections.
    pub(super) fn cancel(&mut self) {
        (self.silent_since, self.search) = (None, None);
    }

    /// Records a message other than a heartbeat confirmation.
    pub(super) const fn note_response(&mut self) {
        self.unanswered_since = None;
    }

    /// Waits until a standby connection has resumed the session. Cancel-safe.
    pub(super) async fn resumed(&mut self) -> Reached {
        let Some(search) = &mut self.search else { return pending().await };
        let reached = search.await;
        self.search = None;
        reached
    }
}

impl Driver {
    /// Records that the current server has confirmed a heartbeat.
    pub(super) fn note_confirmation(&mut self) {
        let Link::Up(up) = &mut self.link else { return };
        up.standby.grace = up.standby.grace.saturating_sub(1);
        if self.suspect.take().is_some() {
            self.shared.settings.servers.serves(&up.server);
        }
    }

    /// Sends an early heartbeat or starts the search for another server, if either is due.
    pub(super) fn maintain_standby(&mut self, state: &mut State, now: Moment) {
        // Servers confirm no heartbeats during a revocation.
        let is_enabled = matches!(state.phase, Phase::Open)
            && !state.requests.any_revoked()
            && self.shared.settings.can_switch();
        let overdue = OVERDUE.min(self.response_timeout() / 2).max(state.heartbeat_rtt * 3 / 2);
        let Link::Up(up) = &mut self.link else { return };
        let standby = &mut up.standby;
        if !is_enabled || up.is_ending {
            *standby = Standby { grace: standby.grace, ..Standby::default() };
            return;
        }
        let is_waiting = state.requests.has_pending() || !state.queries.is_empty();
        standby.unanswered_since =
            is_waiting.then_some(standby.unanswered_since.unwrap_or(now.boottime));
        let is_confirmed = state.is_bound && self.unconfirmed.is_empty();
        // A resume gets more time, because many sessions resume at once after a failure.
        let overdue = if state.is_bound { overdue } else { 2 * overdue };
        let due = if is_confirmed {
            // The interval between early heartbeats doubles while the requests stay unanswered.
            let last = self.last_heartbeat;
            let next = |since| last.max(since) + last.since(since).max(overdue / 3);
            standby.unanswered_since.map(next)
        } else {
            let since = *standby.silent_since.get_or_insert(now.boottime);
            (standby.search.is_none() && standby.grace == 0).then_some(since + overdue)
        };
        if due.is_none_or(|due| now.boottime < due) {
            // An earlier alarm stays, because moving it would cost a system call for each request.
            let earlier = standby.check_at.filter(|at| now.boottime < *at);
            standby.check_at = earlier.into_iter().chain(due).min();
        } else if is_confirmed {
            standby.silent_since = Some(now.boottime);
            standby.check_at = Some(now.boottime + overdue);
            self.send_heartbeat(state, now);
        } else {
            standby.check_at = None;
            self.suspect = Some(up.server.clone());
            standby.search = Some(Box::pin(search(Arc::clone(&self.shared), up.server.clone())));
        }
    }

    /// Replaces the current connection with one on which the session state has started to arrive.
    pub(super) fn promote_standby(&mut self, reached: Reached, state: &mut State, now: Moment) {
        let (Link::Up(up), Phase::Open) = (&self.link, &state.phase) else { return };
        let (session, from, to) = (self.shared.id(), &up.server, &reached.server);
        tracing::info!(%session, %from, %to, "switched servers because a heartbeat was overdue");
        state.unbind();
        self.resend_at = None;
        self.use_connection(reached, RESUME_ID, BytesMut::new(), state, now);
        self.receive(state, now);
    }
}

/// Opens connections until one resumes the session. A late resume continues while the next one
/// starts, because a server without a quorum still completes handshakes. The timeout of the current
/// connection ends the search.
async fn search(shared: Arc<Shared>, current: Server) -> Reached {
    let (shared, settings) = (&*shared, &shared.settings);
    let mut resumes: Vec<Racer<'_, Option<Reached>>> = Vec::new();
    let (mut round, mut start) = (0, Instant::now());
    loop {
        let connect = async {
            sleep_until(start).await;
            // The most recent failure is tried last.
            settings.servers.failed(&current);
            reach_to_resume(settings, start + REACH_MAX).await
        };
        let connected = tokio::select! {
            biased;
            Some(resumed) = first_success(&mut resumes) => return resumed,
            connected = connect => connected,
        };
        round += 1;
        start += settings.pause(SKIPPED_ROUNDS + round);
        if let Ok(mut reached) = connected {
            // A handshake proves nothing yet, and the search may end before the resume does.
            settings.servers.failed(&reached.server);
            if resumes.len() == RACERS_MAX as usize {
                drop(resumes.remove(0));
            }
            resumes.push(Box::pin(
                async move { resume(shared, &mut reached).await.map(|()| reached) },
            ));
            // With more addresses, fewer attempts are needed to get past one faulty server.
            let addresses = u32::try_from(settings.servers.count()).unwrap_or(u32::MAX);
            let head_start = STAGGER_MAX.min(stagger(settings) * addresses);
            match timeout(head_start, first_success(&mut resumes)).await {
                Ok(Some(resumed)) => return resumed,
                Ok(None) => {}
                Err(_) => start = Instant::now(),
            }
        }
        start = start.max(Instant::now());
    }
}

/// Resumes the session, and leaves the response in the input buffer. A rejection does not end the
/// session, because the server may belong to another cluster.
pub(super) async fn resume(shared: &Shared, reached: &mut Reached) -> Option<()> {
    let Reached { socket, input, .. } = reached;
    let (body, mut frame) = (Some(resume_session(shared)), BytesMut::new());
    write_frame(&Request { id: RESUME_ID, floor: 0, body }, &mut frame);
    socket.writer.write_all(&frame).await.ok()?;
    socket.writer.flush().await.ok()?;
    loop {
        if let Some(body) = input.peek_response().ok()? {
            return matches!(body, response::Body::SessionState(_)).then_some(());
        }
        socket.reader.read_buf(input.read_buffer()).await.ok().filter(|bytes| *bytes > 0)?;
    }
}
