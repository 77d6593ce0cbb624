//! The output of one connection, which the node fills with replies and events.

use std::cell::OnceCell;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lockkeeper_core::{Event, Refusal, Reply, Right, SessionId, Stamp, StateMachine};
use lockkeeper_node::{Sink, Unavailable, WatchId};
use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::{self as wire, response::Body};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::session::{BoundSession, SessionReport};
use self::watches::watch_body;
use super::error::{self, ErrorBody, Subject};
use super::messages;
use super::opening::Unanswered;
use crate::auth::{Caller, Need};
use crate::net::client_memory::{ClientMemory, QueryReservation};
use crate::net::limits::{QUERIES_FREE, QUERIES_MAX, QUERY_BYTES, REQUESTS_WAITING_MAX};
use crate::telemetry::lock_metrics::LockMetrics;

mod output;
mod session;
mod watches;

pub(super) use self::output::{WriteStep, frame};

/// The output buffer of one connection. The node's thread appends to the buffer, and the
/// connection's task writes it to the socket.
#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    /// Notified when there is output, or when the connection is closing.
    filled: Notify,
    /// Notified when buffered output has been taken for sending, which frees capacity.
    emptied: Notify,
    /// Notified when the connection is closing.
    closing: Notify,
    /// Counts rejected requests.
    pub(super) metrics: Arc<LockMetrics>,
    caller: Arc<Caller>,
}

#[derive(Default)]
struct State {
    /// Encoded frames that have not been sent yet.
    output: BytesMut,
    /// The unsent part of the list of locks held by a resumed session. It is encoded incrementally
    /// as the client reads.
    session_report: Option<SessionReport>,
    /// Session events that occurred while the session was being resumed. They are sent after the
    /// list of the session's locks.
    held_events: Option<BytesMut>,
    /// Proposed requests that have no reply yet, oldest first. Each is stored with its subject,
    /// which is used in error messages.
    target: VecDeque<(u64, Target)>,
    /// The session of this connection.
    session: Option<BoundSession>,
    /// The combined open that this connection has proposed, until its reply.
    unanswered: Option<Unanswered>,
    /// The latest server list, and whether the client has yet to receive it.
    servers: Option<(Arc<wire::ServerList>, bool)>,
    watches: HashSet<WatchId>,
    /// Watches cancelled because the client read too slowly. The connection's task unregisters them
    /// from the node.
    lagging: Vec<WatchId>,
    /// Number of queries in progress.
    queries: usize,
    /// Whether the output must be sent immediately. This is the case if it contains anything other
    /// than watch events.
    is_urgent: bool,
    /// The earliest time at which buffered watch events may be sent.
    events_due: Option<Instant>,
    /// Whether the connection will close once the output is sent. If so, nothing more is appended.
    is_closing: bool,
    /// Number of bytes that are currently being written to the socket.
    sending_bytes: usize,
    /// Size of the partly received request, in bytes.
    unfinished_bytes: usize,
    /// Number of bytes that are currently charged to this connection in `memory`.
    counted_bytes: usize,
    memory: Arc<ClientMemory>,
}

/// The subject of a proposed request.
pub(super) enum Target {
    /// A session that is being opened. If the request succeeds, the connection is bound to that
    /// session. A combined open also has the ID and the lock name of its acquire request.
    Open(SessionId, Option<(u64, Box<str>)>),
    /// This connection's session, which ends with the release of its lock.
    Close(SessionId),
    /// The lock with this name.
    Lock(String),
    /// A session, which may belong to a different connection.
    Session(SessionId),
    /// The whole cluster.
    Cluster,
}

impl Target {
    const fn session(&self) -> Option<SessionId> {
        match self {
            Self::Open(session, _) | Self::Session(session) | Self::Close(session) => {
                Some(*session)
            }
            Self::Lock(_) | Self::Cluster => None,
        }
    }
}

impl Outbox {
    /// Returns the client's authentication state.
    pub(super) fn caller(&self) -> &Arc<Caller> {
        &self.caller
    }
}

impl Outbox {
    /// Creates an outbox whose output starts with the server's handshake.
    pub(super) fn with_handshake(metrics: &Arc<LockMetrics>, caller: &Arc<Caller>) -> Self {
        let (metrics, caller) = (Arc::clone(metrics), Arc::clone(caller));
        let outbox = Self { metrics, caller, ..Self::default() };
        {
            let mut state = outbox.state.lock();
            state.memory = Arc::clone(&outbox.metrics.memory);
            state.is_urgent = true;
            wire::greet(&mut state.output);
        }
        outbox.filled.notify_one();
        outbox
    }

    /// Registers request `id` before it is proposed. Returns `false` if too many requests are
    /// pending.
    pub(super) fn register_request(&self, id: u64, target: Target) -> bool {
        let mut state = self.state.lock();
        let has_capacity = state.target.len() < REQUESTS_WAITING_MAX;
        if has_capacity {
            state.target.push_back((id, target));
        }
        has_capacity
    }

    /// Returns the number of proposed requests that have no reply yet.
    pub(super) fn pending_count(&self) -> usize {
        self.state.lock().target.len()
    }

    /// Encodes and sends a response that the front end generated itself.
    pub(super) fn respond(&self, id: u64, body: Body) {
        if let Body::Refused(refused) = &body {
            self.metrics.count_rejection(refused.code().as_str_name());
        }
        self.state.lock().send(id, body);
        self.flush();
    }

    /// Counts a query whose request uses `request_bytes` beyond the usual size. The result must be
    /// kept until the query ends.
    pub(super) fn begin_query(
        &self,
        request_bytes: usize,
    ) -> Result<Option<QueryReservation>, ErrorBody> {
        let mut state = self.state.lock();
        if state.queries >= QUERIES_MAX {
            return Err(error::overloaded(format!(
                "this connection already has {QUERIES_MAX} queries in flight; wait for responses \
                 first"
            )));
        }
        let is_free = state.queries < QUERIES_FREE && request_bytes == 0;
        let reserved = (!is_free).then(|| state.memory.reserve_query(QUERY_BYTES + request_bytes));
        if matches!(reserved, Some(None)) {
            return Err(error::overloaded(
                "the server has too many queries in flight; wait for responses first, or raise \
                 `client_bytes_max`",
            ));
        }
        state.queries += 1;
        Ok(reserved.flatten())
    }

    /// Reserves memory for a request that waits for a shared query.
    pub(super) fn reserve(&self, bytes: usize) -> Option<QueryReservation> {
        self.metrics.memory.reserve_query(bytes)
    }

    /// Adds `servers` to the next heartbeat confirmation, unless the client already has that list.
    pub(super) fn announce(&self, servers: Arc<wire::ServerList>) {
        let mut state = self.state.lock();
        if state.servers.as_ref().is_none_or(|(known, _)| !Arc::ptr_eq(known, &servers)) {
            state.servers = Some((servers, true));
        }
    }

    /// Unregisters a finished query.
    pub(super) fn finish_query(&self) {
        self.state.lock().queries -= 1;
    }

    /// Whether the connection has no live session, request or watch.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.session.is_none_or(|bound| bound.has_ended)
            && state.target.is_empty()
            && state.watches.is_empty()
            && state.queries == 0
            && state.held_events.is_none()
    }

    /// Sends a goodbye message and then closes the connection.
    pub(super) fn send_goodbye(&self, message: &str) {
        self.finish(Some(message));
    }

    /// Closes the connection after all output is sent, with an optional goodbye message.
    pub(super) fn finish(&self, goodbye: Option<&str>) {
        {
            let mut state = self.state.lock();
            if let Some(message) = goodbye {
                state.send(0, Body::Goodbye(wire::Goodbye { message: message.to_owned() }));
            }
            state.is_closing = true;
        }
        self.filled.notify_one();
        self.closing.notify_waiters();
    }

    /// Waits until the connection is closing.
    pub(super) async fn is_closing(&self) {
        loop {
            let closing = self.closing.notified();
            if self.state.lock().is_closing {
                return;
            }
            closing.await;
        }
    }

    /// Drops all output of a closed connection, and wakes the tasks waiting for capacity.
    pub(super) fn discard(&self) {
        let mut state = self.state.lock();
        state.is_closing = true;
        state.output = BytesMut::new();
        state.session_report = None;
        state.held_events = None;
        (state.sending_bytes, state.unfinished_bytes) = (0, 0);
        state.count();
        self.emptied.notify_waiters();
        self.closing.notify_waiters();
    }
}

impl Drop for State {
    /// Returns the connection's memory to the shared budget, regardless of how the connection
    /// ended.
    fn drop(&mut self) {
        self.memory.change(self.counted_bytes, 0);
    }
}

impl State {
    /// Removes and returns the subject of request `id`. Replies arrive in request order, except
    /// that the node may reject the newest requests immediately.
    fn take_target(&mut self, id: u64) -> Option<Target> {
        if self.target.front().is_some_and(|(first, _)| *first == id) {
            return self.target.pop_front().map(|(_, target)| target);
        }
        let position = self.target.iter().rposition(|(target, _)| *target == id)?;
        self.target.remove(position).map(|(_, target)| target)
    }
}

impl Outbox {
    /// Converts the reply to request `id`, unless that request has opened a session.
    fn body_of(
        &self,
        own: &State,
        (id, target): (u64, Option<&Target>),
        reply: Result<&Reply, &Unavailable>,
        state: &StateMachine,
        now: Stamp,
    ) -> Body {
        let lock = match target {
            Some(Target::Lock(name)) => Some(name.as_str()),
            _ => None,
        };
        match reply {
            // This front end proposes no znode or key commands.
            Ok(
                Reply::Done
                | Reply::Opened { .. }
                | Reply::Tree(_)
                | Reply::Keys(_)
                | Reply::Consul(_),
            ) => Body::Done(wire::Done {}),
            Ok(Reply::Begun(begun)) => Body::Begun(conversions::begun(begun)),
            Ok(Reply::Granted { token }) => {
                Body::Granted(wire::Granted { token: token.0, begun: None })
            }
            Ok(Reply::GrantedAndBegun { token, begun }) => Body::Granted(wire::Granted {
                token: token.0,
                begun: Some(conversions::begun(begun)),
            }),
            Ok(&Reply::Queued { place }) => {
                let mut queued = messages::queued(place, lock, state, now);
                // Omit the holder for slow readers, because 1,000 responses with large owner fields
                // add up.
                queued.holder = queued.holder.filter(|_| !own.is_slow_reader());
                Body::Queued(queued)
            }
            Ok(&Reply::Released { token, remaining }) => {
                Body::Released(wire::Released { token: token.0, remaining })
            }
            Ok(Reply::Refused(refusal)) => {
                let opens = matches!(target, Some(Target::Open(..)));
                let bound = own.session.map(|bound| bound.session);
                let session = target.and_then(Target::session).or(bound);
                let subject = Subject { session, lock, number: id };
                let mut refused = error::refused(refusal, subject, state, now);
                if let Refusal::NotAllowed { right } = refusal {
                    refused.message = self.caller.denial_message(match lock {
                        _ if opens => Need::AnyRight,
                        Some(lock) => Need::On(*right, lock),
                        None => Need::Everywhere(*right),
                    });
                }
                refused.holder = refused.holder.filter(|_| !own.is_slow_reader());
                self.metrics.count_rejection(refused.code().as_str_name());
                if let (Some(lock), Refusal::Busy) = (lock, refusal) {
                    self.metrics.count_busy(lock);
                }
                Body::Refused(refused)
            }
            Err(unavailable) => {
                self.metrics.count_rejection(error::unavailable_name(unavailable));
                *error::unavailable(unavailable)
            }
        }
    }
}

impl Sink for Outbox {
    fn reply(
        &self,
        id: u64,
        reply: Result<&Reply, &Unavailable>,
        state: &StateMachine,
        now: Stamp,
    ) {
        let mut own = self.state.lock();
        let target = own.take_target(id);
        if matches!(target, Some(Target::Open(_, Some(_)))) && reply.is_ok() && !own.is_closing {
            own.unanswered = None;
        }

        match (target, reply) {
            (Some(Target::Open(session, None)), Ok(Reply::Done)) => own.opened(id, session, state),
            (
                Some(Target::Open(session, Some((number, lock)))),
                Ok(Reply::Opened { first, .. }),
            ) => {
                own.opened(id, session, state);
                let request = (number, Some(&Target::Lock(lock.into())));
                let body = self.body_of(&own, request, Ok(first), state, now);
                own.send_event(number, body);
            }
            (target, _) => {
                let body = self.body_of(&own, (id, target.as_ref()), reply, state, now);
                own.send(id, body);
            }
        }
    }

    fn event(&self, _: Option<WatchId>, event: &Event, state: &StateMachine, _: Stamp) {
        match event {
            Event::Cancelled { lock, session, number, ended: None, .. } => {
                match state.waiter_refusal(*session, lock) {
                    None => {}
                    Some(Refusal::Revoked) => self.state.lock().waiter_revoked(*number),
                    Some(_) => {
                        let denial = self.caller.denial_message(Need::On(Right::Write, lock));
                        self.state.lock().waiter_denied(*number, denial);
                    }
                }
            }
            // Sessions do not record their access token. This connection is about to be closed,
            // and the client cannot resume its session.
            Event::Granted { .. } if self.caller.check(state, Need::Nothing).is_err() => {}
            _ => self.state.lock().session_event(event),
        }
    }

    fn watched(
        &self,
        watch: WatchId,
        event: &Event,
        state: &StateMachine,
        _: Stamp,
        shared: &OnceCell<Bytes>,
    ) {
        if event.lock().is_some_and(|lock| !self.caller.may_see(state, lock)) {
            return;
        }
        let body = || shared.get_or_init(|| watch_body(event, state));
        self.state.lock().watched(watch, body);
    }

    fn derived(&self, watch: WatchId, name: &str, state: &StateMachine, body: &dyn Fn() -> Bytes) {
        if self.caller.may_see(state, name) {
            self.state.lock().watched(watch, body);
        }
    }

    fn shed(&self, watch: WatchId) {
        self.state.lock().end_slow_watch(watch);
    }

    fn confirmed(&self, id: u64) {
        let mut state = self.state.lock();
        let servers = state.servers.as_mut().and_then(|(servers, is_new)| {
            std::mem::take(is_new).then(|| wire::ServerList::clone(servers))
        });
        state.send(id, Body::HeartbeatConfirmed(wire::HeartbeatConfirmed { servers }));
    }

    fn flush(&self) {
        {
            let state = self.state.lock();
            if state.is_closing {
                self.closing.notify_waiters();
            } else if state.events_due.is_some() && !state.is_urgent {
                return;
            }
        }
        self.filled.notify_one();
    }

    fn close(&self, reason: &'static str) {
        self.send_goodbye(reason);
    }
}

#[cfg(test)]
mod tests {
    use crate::net::limits::{CONNECTION_BYTES_FREE, OUTPUT_BYTES_MAX};
    use lockkeeper_core::{Command, OwnerRef};
    use lockkeeper_core::{LockName, Mode, Number, Secret, Token};
    use lockkeeper_wire::native::Frames;

    use super::*;

    #[test]
    fn slow_watch_is_cancelled_with_an_error() {
        let outbox = Outbox::default();
        let state = StateMachine::default();
        assert!(outbox.begin_watch(7, 1));
        let granted = granted(Some(5));
        while outbox.state.lock().lagging.is_empty() {
            outbox.watched(7, &granted, &state, Stamp(0), &OnceCell::new());
        }
        let notified = sent(&outbox);
        assert!(matches!(notified.last(), Some((7, Body::Unavailable(_)))));
        // No event follows, and the connection stays open.
        outbox.watched(7, &granted, &state, Stamp(0), &OnceCell::new());
        outbox.confirmed(1);
        let notified = sent(&outbox);
        assert!(matches!(notified[..], [(1, Body::HeartbeatConfirmed(_))]), "{notified:?}");
        assert!(!outbox.end_watch(7));
    }

    #[test]
    fn a_client_that_does_not_read_is_disconnected_at_the_limit() {
        let outbox = Outbox::default();
        while !outbox.state.lock().is_closing {
            outbox.confirmed(1);
        }
        let waiting_bytes = outbox.state.lock().output.len();
        assert!((OUTPUT_BYTES_MAX..OUTPUT_BYTES_MAX + 100).contains(&waiting_bytes));
        outbox.confirmed(2);
        assert_eq!(outbox.state.lock().output.len(), waiting_bytes);
    }

    #[tokio::test]
    async fn unsent_output_is_bounded_and_the_connection_with_the_most_is_closed_first() {
        const BYTES_MAX: usize = 1 << 20;
        let memory = Arc::new(ClientMemory::new(BYTES_MAX));
        let outbox = || {
            let outbox = Outbox::default();
            outbox.state.lock().memory = Arc::clone(&memory);
            outbox
        };
        // Output that is being sent to a client that doesn't read still counts.
        let slow_client = outbox();
        while slow_client.state.lock().output.len() < BYTES_MAX / 4 {
            slow_client.confirmed(1);
        }
        let mut sending = BytesMut::new();
        let _ = slow_client.take(&mut sending, &mut Vec::new()).await;
        assert_eq!(memory.bytes(), sending.len() - CONNECTION_BYTES_FREE);
        while !slow_client.state.lock().is_closing {
            slow_client.confirmed(1);
        }
        assert!(memory.bytes() < BYTES_MAX * 3 / 4, "a connection closes at half of the budget");
        let many: Vec<_> = std::iter::repeat_with(outbox).take(200).collect();
        for outbox in &many {
            while !outbox.state.lock().is_closing {
                outbox.confirmed(1);
            }
        }
        let full = BYTES_MAX - CONNECTION_BYTES_FREE..BYTES_MAX + many.len() * 100;
        assert!(full.contains(&memory.bytes()), "{} bytes", memory.bytes());
        // A short incomplete request is still accepted.
        assert!(
            outbox().set_unfinished_bytes(CONNECTION_BYTES_FREE)
                && !outbox().set_unfinished_bytes(CONNECTION_BYTES_FREE + 1)
        );
        // A client that reads is still served, and uses no memory once its output is sent.
        let reader = outbox();
        (0..100).for_each(|id| reader.confirmed(id));
        assert!(!reader.state.lock().is_closing);
        let others = memory.bytes();
        let (mut sent, mut lagging) = (BytesMut::new(), Vec::new());
        let _ = reader.take(&mut sent, &mut lagging).await;
        tokio::select! {
            biased;
            _ = reader.take(&mut sent, &mut lagging) => panic!("there is nothing to send"),
            () = std::future::ready(()) => {}
        }
        assert_eq!(memory.bytes(), others);
        // A closed connection releases its memory, regardless of how it ended.
        slow_client.discard();
        many.iter().step_by(2).for_each(Outbox::discard);
        drop((slow_client, many, reader));
        assert_eq!(memory.bytes(), 0);
    }

    #[test]
    fn resumed_session_receives_its_held_locks_before_any_events() {
        let outbox = Outbox::default();
        let state = with_session(SessionId(9));
        assert!(outbox.begin_resume());
        assert!(!outbox.begin_resume());
        outbox.event(None, &granted(Some(5)), &state, Stamp(0));
        assert!(sent(&outbox).is_empty());
        outbox.finish_resume(3, &state.session(SessionId(9)).unwrap(), 1);
        let notified = sent(&outbox);
        assert!(
            matches!(notified[..], [(3, Body::SessionState(_)), (0, Body::GrantedEvent(_))]),
            "{notified:?}"
        );
    }

    #[test]
    fn opening_a_session_binds_it_to_the_connection() {
        let outbox = Outbox::default();
        let state = with_session(SessionId(9));
        assert!(outbox.register_request(1, Target::Open(SessionId(9), None)));
        assert_eq!(outbox.session(), None);
        outbox.reply(1, Ok(&Reply::Done), &state, Stamp(0));
        assert_eq!(outbox.session(), Some(SessionId(9)));
        let reason = lockkeeper_core::EndReason::Expired;
        let ended = Event::SessionEnded { session: SessionId(9), reason };
        outbox.event(None, &ended, &state, Stamp(0));
        assert_eq!(outbox.live_session(), None);
        assert!(outbox.is_idle());
    }

    #[test]
    fn out_of_order_replies_match_their_requests() {
        let outbox = Outbox::default();
        let state = StateMachine::default();
        for id in 1..=3 {
            assert!(outbox.register_request(id, Target::Lock(format!("lock-{id}"))));
        }
        for id in [3, 1, 2] {
            let refused = Reply::Refused(Refusal::Busy);
            outbox.reply(id, Ok(&refused), &state, Stamp(0));
        }
        for (id, body) in sent(&outbox) {
            let Body::Refused(refused) = body else { panic!("{body:?}") };
            assert!(refused.message.contains(&format!("\"lock-{id}\"")), "{}", refused.message);
        }
        assert!(outbox.is_idle());
    }

    #[test]
    fn an_immediate_grant_sends_no_event() {
        let outbox = Outbox::default();
        outbox.event(None, &granted(None), &StateMachine::default(), Stamp(0));
        assert!(sent(&outbox).is_empty());
    }

    fn granted(waited_ms: Option<u64>) -> Event {
        Event::Granted {
            lock: LockName::from("a"),
            session: SessionId(9),
            number: Number(2),
            token: Token(5),
            mode: Mode::Exclusive,
            waited_ms,
        }
    }

    fn with_session(session: SessionId) -> StateMachine {
        let mut state = StateMachine::default();
        let owner = OwnerRef::default();
        let open = Command::OpenSession { session, secret: Secret([0; 16]), ttl_ms: 1_000, owner };
        assert_eq!(state.apply(Stamp(1), &open, &mut Vec::new()), Reply::Done);
        state
    }

    fn sent(outbox: &Outbox) -> Vec<(u64, Body)> {
        let mut frames = Frames::of_responses(outbox.state.lock().output.split());
        std::iter::from_fn(|| frames.next_message().unwrap())
            .map(|response| (response.id, response.body.unwrap()))
            .collect()
    }
}
