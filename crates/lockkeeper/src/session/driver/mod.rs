//! The session driver: the task that owns a session's socket, heartbeats and timer.
//!
//! The driver is a single loop over [`Event`]s. Each iteration checks the clock first, so a task
//! that slept past the lease deadline detects the expiry before it processes any input.
//!
//! - **Connecting.** Servers are tried in turn (see [`crate::transport::servers`]), without delay
//!   in the first round and then with jittered exponential backoff. A new connection opens or
//!   resumes the session, and retransmits all pending requests with their original numbers.
//! - **Heartbeats** are sent every third of the TTL, and at least every 10 s. If a heartbeat is
//!   overdue, the driver tries new connections in parallel (see [`standby`]). If it stays
//!   unconfirmed for that whole period, the driver closes the connection. An external backend
//!   switches servers itself, and gets more frequent heartbeats if its renewals are slow.
//! - **Timeouts.** A request fails if no server could process it within `connect_timeout`.

mod nearest;
mod opening;
mod replies;
mod standby;
mod undo;
mod upkeep;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_wire::native::{self, request};
use tokio::io::AsyncReadExt;

use self::nearest::{Nearest, Probe};
use self::opening::{ABANDON_ID, CombinedOpen, FIRST_REQUEST_WAIT};
use self::standby::Standby;
use crate::clock::{Alarm, Boottime, Moment};
use crate::error::{Error, LossReason};
use crate::network::send;
use crate::session::lease::{self, Lease};
use crate::session::requests::Delivery;
use crate::session::{Phase, Shared, State};
use crate::stats::Counters;
use crate::transport::servers::{ConnectErrors, Reached, Server};
use crate::transport::socket::{Input, Socket, write_frame};

/// The state of a session's background task. [`Driver::run`] returns when the session ends.
pub(crate) struct Driver {
    shared: Arc<Shared>,
    alarm: Box<dyn Alarm>,
    link: Link,
    /// A connection that the client has already opened. The driver uses it instead of making its
    /// first connection attempt.
    first: Option<Reached>,
    nearest: Nearest,
    /// The address at which a heartbeat was overdue, until any heartbeat is confirmed.
    suspect: Option<Server>,
    /// The number of connection failures since the last confirmed heartbeat.
    failures: u32,
    /// How many of those failures were timeouts of an established connection.
    timeouts: u32,
    /// The value of `failures` when a server last reported why it is unavailable.
    last_server_report: Option<u32>,
    /// The start of the current outage, or `None` while a server is available.
    unserved_since: Option<Boottime>,
    /// When the driver was created.
    created_at: Boottime,
    /// When the first request to open the session was sent. The lease cannot have started earlier.
    opened: Option<Boottime>,
    combined: CombinedOpen,
    /// The heartbeats that were sent on this connection and are not confirmed yet, oldest first.
    unconfirmed: VecDeque<(u64, Boottime)>,
    /// When the latest heartbeat was sent, on any connection.
    last_heartbeat: Boottime,
    /// The most recent time at which a revocation was pending. Servers do not confirm heartbeats
    /// during a revocation, so a missing confirmation before this time does not indicate a bad
    /// connection.
    last_revocation_seen: Boottime,
    /// When the latest revocation arrived. The confirmation of a later heartbeat clears it.
    revoked_at: Option<Boottime>,
    /// Whether a response that is being processed may have ended a revocation.
    is_revocation_over: bool,
    /// When to retransmit the requests that the server could not process.
    resend_at: Option<Boottime>,
    postponements: u32,
    /// The time for which the alarm is set. If the task wakes much later than this, it was paused.
    wake_at: Boottime,
    deliveries: Vec<Delivery>,
}

type Dial = Pin<Box<dyn Future<Output = Result<Reached, ConnectErrors>> + Send>>;

enum Link {
    /// The driver is disconnected, and waits until the given time before it reconnects.
    Down(Boottime),
    Dialing(Dial),
    Up(Box<Up>),
}

struct Up {
    server: Server,
    socket: Socket,
    input: Input,
    /// The bytes being written. Meanwhile, the next batch accumulates in [`State::out`].
    output: BytesMut,
    /// Whether all written bytes have been flushed.
    is_flushed: bool,
    /// When the handshake was sent.
    since: Boottime,
    /// The ID of the request that opens, resumes or ends the session.
    handshake: u64,
    /// Whether the handshake request ends the session.
    is_ending: bool,
    /// The session state received so far. A large response arrives in several parts.
    session: native::SessionState,
    nearer: Probe,
    standby: Standby,
}

/// An event that wakes the driver.
enum Event {
    /// The alarm fired, or a caller changed the session state.
    Woken,
    Dialed(Result<Reached, ConnectErrors>),
    /// A connection to a nearer server is ready.
    Nearer(Reached),
    /// A new connection has resumed the session while the current one was silent.
    Resumed(Reached),
    Written(io::Result<()>),
    Read(io::Result<usize>),
}

impl Driver {
    /// Creates the driver for a session that has not been opened yet.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the operating system cannot create a timer.
    pub(crate) fn new(shared: Arc<Shared>, first: Option<Reached>) -> Result<Self, Error> {
        let clock = &shared.settings.clock;
        let alarm = clock
            .alarm()
            .map_err(|error| Error::Config(format!("cannot create a timer: {error}")))?;
        let now = clock.boottime();
        let (combined, wait) = match shared.settings.sessions {
            None => (CombinedOpen::Untried, FIRST_REQUEST_WAIT),
            Some(_) => (CombinedOpen::Over, Duration::ZERO),
        };

        Ok(Self {
            shared,
            alarm,
            link: Link::Down(now + wait),
            combined,
            first,
            nearest: Nearest::default(),
            suspect: None,
            failures: 0,
            timeouts: 0,
            last_server_report: None,
            unserved_since: None,
            created_at: now,
            opened: None,
            unconfirmed: VecDeque::new(),
            last_heartbeat: Boottime::default(),
            last_revocation_seen: Boottime::default(),
            revoked_at: None,
            is_revocation_over: false,
            resend_at: None,
            postponements: 0,
            wake_at: now,
            deliveries: Vec::new(),
        })
    }

    pub(crate) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut event = Event::Woken;
        loop {
            let is_over = {
                let mut state = shared.state.lock();
                let now = shared.settings.clock.now();
                state.compare_clocks(now);
                self.check_lateness(&mut state, now);
                self.handle(event, &mut state, now);
                state.close_if_drained(now.boottime);
                self.run_timers(&mut state, now);
                self.publish(&mut state, now);
                if !state.requests.is_full() {
                    shared.window_space.notify_one();
                }
                matches!(state.phase, Phase::Over(_))
            };
            self.deliveries.drain(..).for_each(Delivery::deliver);
            shared.response_ready.notify_all();
            shared.progress.notify_waiters();
            if is_over {
                break;
            }
            event = self.next_event().await;
        }
    }

    async fn next_event(&mut self) -> Event {
        let (alarm, wake_at) = (&mut self.alarm, self.wake_at);
        let alarm = poll_fn(|cx| alarm.poll_at(wake_at, cx));
        let wake = self.shared.wake.notified();
        match &mut self.link {
            Link::Down(_) => tokio::select! {
                biased;
                () = alarm => Event::Woken,
                () = wake => Event::Woken,
            },
            Link::Dialing(dial) => tokio::select! {
                biased;
                () = alarm => Event::Woken,
                () = wake => Event::Woken,
                reached = dial => Event::Dialed(reached),
            },
            Link::Up(up) => {
                let has_output = !up.output.is_empty() || !up.is_flushed;
                tokio::select! {
                    biased;
                    () = alarm => Event::Woken,
                    () = wake => Event::Woken,
                    written = send(&mut up.socket.writer, &mut up.output, &mut up.is_flushed),
                        if has_output => Event::Written(written),
                    read = up.socket.reader.read_buf(up.input.read_buffer()) => Event::Read(read),
                    reached = &mut up.nearer => Event::Nearer(reached),
                    reached = up.standby.resumed() => Event::Resumed(reached),
                }
            }
        }
    }

    /// Suspends the lease if the task woke much later than scheduled, because the process may have
    /// been paused. The suspension ends when a new heartbeat is confirmed.
    fn check_lateness(&mut self, state: &mut State, now: Moment) {
        let tolerated = self.response_timeout() / 2;
        if let Some(lease) = &mut state.lease
            && now.boottime > self.wake_at + tolerated
        {
            lease.suspect_pause(now.boottime);
        }
    }

    fn handle(&mut self, event: Event, state: &mut State, now: Moment) {
        // An expired lease stays expired, regardless of any input that has arrived.
        if matches!(state.phase, Phase::Over(_)) || self.is_expired(state, now) {
            return;
        }
        match event {
            Event::Woken => {}
            Event::Dialed(Ok(reached)) => {
                self.start_session_handshake(reached, state, now);
                // The server may have sent responses along with its handshake.
                self.receive(state, now);
            }
            Event::Nearer(reached) => {
                let (session, server) = (self.shared.id(), &reached.server);
                tracing::info!(%session, %server, "reconnected to a nearer server");
                state.unbind();
                self.resend_at = None;
                self.handle(Event::Dialed(Ok(reached)), state, now);
            }
            Event::Resumed(reached) => self.promote_standby(reached, state, now),
            Event::Dialed(Err(why)) => {
                // The failed attempt covered all servers, so count a full round.
                let round = u32::try_from(self.shared.settings.servers.count()).unwrap_or(u32::MAX);
                self.failures = self.failures.saturating_add(round - 1);
                self.disconnect(why.to_error(&self.shared.settings), state, now);
            }
            Event::Read(Ok(bytes)) if bytes > 0 => self.receive(state, now),
            Event::Written(Ok(())) => {}
            Event::Read(Ok(_)) => {
                self.lost_link("the server closed the connection", state, now);
            }
            Event::Read(Err(error)) | Event::Written(Err(error)) => {
                self.lost_link(&error.to_string(), state, now);
            }
        }
    }

    fn is_expired(&mut self, state: &mut State, now: Moment) -> bool {
        if matches!(state.phase, Phase::Open)
            && let lease::State::Lost(reason) = state.lease_state(now.boottime)
        {
            let reason = match reason {
                LossReason::Expired { .. } if state.requests.any_revoked() => LossReason::Revoked,
                reason => reason,
            };
            tracing::warn!(session = %self.shared.id(), %reason, "session lost");
            let (settings, cancellations) = (&self.shared.settings, state.requests.late_undos());
            if settings.sessions.is_none() && !cancellations.is_empty() {
                settings.background.spawn(undo::run(Arc::clone(&self.shared), cancellations));
            }
            state.finish(Error::Lost(reason), &mut self.deliveries);
            return true;
        }
        false
    }
}

impl Drop for Driver {
    /// Ends the session if the runtime shuts down while the session is open, because no task would
    /// remain to renew it.
    fn drop(&mut self) {
        let shared = &self.shared;
        let mut state = shared.state.lock();
        if !matches!(state.phase, Phase::Over(_)) {
            state.finish(Error::Lost(LossReason::RuntimeEnded), &mut self.deliveries);
            let lease = lease::State::Lost(LossReason::RuntimeEnded);
            state.requests.publish(lease);
        }
        if matches!(state.phase, Phase::Over(Error::Lost(_))) {
            Counters::count(&shared.settings.counters.sessions_lost);
        }
        drop(state);
        self.deliveries.drain(..).for_each(Delivery::deliver);
        shared.revocations.notify_waiters();
        shared.progress.notify_waiters();
        shared.is_over.send_replace(true);
        shared.window_space.notify_one();
    }
}

impl Driver {
    /// Starts using a new connection, and sends the request that opens, resumes or ends the
    /// session.
    fn start_session_handshake(&mut self, reached: Reached, state: &mut State, now: Moment) {
        let mut output = BytesMut::new();
        self.give_up_combined_open(state);
        self.write_abandonment(&mut output);

        let body = match &state.phase {
            Phase::Opening => Some(self.open_request(&reached, state, now)),
            Phase::Closing { .. } => self.opened.map(|_| end_session(&self.shared)),
            Phase::Open | Phase::Over(_) => Some(resume_session(&self.shared)),
        };
        let handshake = write_handshake(body.map(|body| state.unnumbered(body)), &mut output);
        self.use_connection(reached, handshake, output, state, now);
    }

    /// Makes `reached` the current connection, which waits for the response to `handshake`.
    fn use_connection(
        &mut self,
        reached: Reached,
        handshake: u64,
        output: BytesMut,
        state: &State,
        now: Moment,
    ) {
        let (is_ending, since) = (matches!(state.phase, Phase::Closing { .. }), now.boottime);
        let nearer = self.nearest.probe_from(&reached, &self.shared.settings);
        let Reached { socket, input, server, .. } = reached;
        let session = native::SessionState::default();
        self.unconfirmed.clear();
        let is_flushed = true;
        let standby = Standby::new(self.suspect.as_ref() == Some(&server));
        let up = Up {
            server,
            socket,
            input,
            output,
            is_flushed,
            since,
            handshake,
            is_ending,
            session,
            nearer,
            standby,
        };
        self.link = Link::Up(Box::new(up));
    }

    fn lost_link(&mut self, why: &str, state: &mut State, now: Moment) {
        let Link::Up(up) = &self.link else { return };
        let why = format!("{}: {why}", up.server);
        self.disconnect(self.shared.settings.unreachable(why), state, now);
    }

    /// Closes the connection and schedules an attempt on the next server.
    fn disconnect(&mut self, why: Error, state: &mut State, now: Moment) {
        tracing::debug!(session = %self.shared.id(), %why, "closing the failed connection");
        self.record_error(why, state);
        self.unserved(&state.connection_error, state, now);
        state.unbind();
        self.unconfirmed.clear();
        self.resend_at = None;
        let servers = &self.shared.settings.servers;
        if let Link::Up(up) = &self.link {
            servers.failed(&up.server);
        }
        let round = self.failures / u32::try_from(servers.count()).unwrap_or(u32::MAX);
        self.failures = self.failures.saturating_add(1);
        let pause = if round == 0 { Duration::ZERO } else { self.shared.settings.pause(round) };
        self.link = Link::Down(now.boottime + pause);
    }

    /// Records the error to report to callers. A server's report about the cluster is more useful
    /// than a connection error. Such a report is therefore kept until all other servers have been
    /// tried.
    fn record_error(&mut self, why: Error, state: &mut State) {
        let is_from_server = matches!(why, Error::NoQuorum { .. } | Error::Unavailable { .. });
        if is_from_server {
            self.last_server_report = Some(self.failures);
        }
        let servers = self.shared.settings.servers.count();
        let has_gone_round = self.last_server_report.is_none_or(|last_server_report| {
            usize::try_from(self.failures - last_server_report).is_ok_and(|tries| tries >= servers)
        });
        if is_from_server || has_gone_round {
            state.connection_error = why;
        }
    }

    /// Handles the server's confirmation that the session is bound to this connection.
    ///
    /// # Errors
    ///
    /// Fails if a combined open has taken so long that the lease is nearly over.
    fn attached(
        &mut self,
        session: &native::SessionState,
        state: &mut State,
        now: Moment,
    ) -> Result<(), Error> {
        let boot_id = self.shared.settings.clock.boot_id();
        Counters::count(&self.shared.settings.counters.connections);
        state.is_same_boot = !boot_id.is_empty() && session.boot_id == boot_id;
        // Send a heartbeat before any requests that were waiting for the connection.
        self.send_heartbeat(state, now);
        if matches!(state.phase, Phase::Opening) {
            let begun = self.opened.unwrap_or(now.boottime);
            // A lease that is nearly over could expire just after its first grant, and leave the
            // lock held by an abandoned session. The heartbeat's confirmation opens a fresh lease.
            let mut lease = Lease::new(self.shared.settings.ttl, begun, now);
            if lease.state_at(now.boottime) == lease::State::Held {
                self.open(begun, state, now);
            } else if matches!(self.combined, CombinedOpen::Sent(_)) {
                let message = "the servers took too long to open a session".to_owned();
                return Err(Error::Unavailable { message });
            }
        } else {
            state.requests.reconcile(session, &mut self.deliveries);
            if session.holds.iter().any(|hold| hold.is_revoked) {
                self.revoked_at = Some(now.boottime);
            }
            state.bind(None);
        }
        self.shared.revocations.notify_waiters();
        Ok(())
    }

    /// Marks the session as open, with a lease that starts at `begun`. If that lease has already
    /// expired, the session is marked as open later, when the next heartbeat is confirmed.
    fn open(&mut self, begun: Boottime, state: &mut State, now: Moment) {
        let mut lease = Lease::new(self.shared.settings.ttl, begun, now);
        if lease.state_at(now.boottime).is_held() {
            state.lease = Some(lease);
            state.phase = Phase::Open;
            state.bind(match std::mem::replace(&mut self.combined, CombinedOpen::Over) {
                CombinedOpen::Sent(acquire) => Some(acquire),
                _ => None,
            });
        }
    }
}

/// Builds the error for a server that is reachable but has not confirmed the session.
fn not_opened(server: &Server) -> Error {
    let message = format!(
        "{server} is reachable but has not confirmed a new session; a majority of the servers must \
         be available"
    );
    Error::Unavailable { message }
}

/// Writes a handshake, and returns its ID. A session that was never opened under its present ID
/// has none, and closes as soon as its old ID is abandoned.
fn write_handshake(request: Option<native::Request>, out: &mut BytesMut) -> u64 {
    request.inspect(|request| write_frame(request, out)).map_or(ABANDON_ID, |request| request.id)
}

fn resume_session(shared: &Shared) -> request::Body {
    let (session, secret) = (shared.id().0, shared.secret.to_vec());
    request::Body::ResumeSession(native::ResumeSession { session, secret })
}

fn end_session(shared: &Shared) -> request::Body {
    let (session, secret) = (shared.id().0, shared.secret.to_vec());
    request::Body::EndSession(native::EndSession { session, secret })
}
