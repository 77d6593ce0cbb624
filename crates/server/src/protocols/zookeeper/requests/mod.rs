//! Dispatches ZooKeeper requests. A request is proposed to the log, queued in the pipeline, or
//! replied to immediately.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use lockkeeper_core::{Command, EndReason, TokenSum};
use lockkeeper_node::{NodeHandle, Sink};
use lockkeeper_wire::jute::{
    Auth, ErrorCode, Hidden, Multi, Op, OpCode, Reply, Request, RequestHeader, Undecodable,
    decode_request,
};
use parking_lot::Mutex;

use super::Shared;
use super::auth::identities::authenticate;
use super::auth::sasl::{DigestMd5, Step};
use super::connection::outbox::{Outbox, Session};
use crate::auth::identity::Identity;
use crate::net::client_memory::Reservation;
use crate::net::limits::{CONNECTION_BYTES_FREE, IDS_MAX, SHORT_FRAME_BYTES_MAX};
use long_writes::LongWriter;
use reconfig::MemberChange;
use writes::WriteKind;

pub(crate) mod children_cache;
pub(crate) mod descendant_count;
pub(crate) mod long_writes;
pub(crate) mod reads;
pub(crate) mod reconfig;
pub(crate) mod writes;

/// Passes one connection's requests to the node.
pub(super) struct Requests {
    shared: Arc<Shared>,
    outbox: Arc<Outbox>,
    sink: Arc<dyn Sink>,
    session: Session,
    syncs: Arc<Mutex<Syncs>>,
    held: Mutex<HeldWrites>,
    /// The hashes of the access tokens that the client has presented.
    tokens: Mutex<Vec<TokenSum>>,
    /// A login in progress.
    login: Mutex<Option<DigestMd5>>,
    /// The memory reserved for the request that is being read. Short requests need no reservation.
    reservation: Mutex<Option<Reservation>>,
}

/// The `sync` requests that are waiting for the next linearizable read, and whether a task is
/// already processing them.
#[derive(Default)]
struct Syncs {
    waiting: Vec<u64>,
    is_running: bool,
}

/// Writes that must not overtake an earlier request: a membership change or a long write, which
/// span several log entries, or a read that may execute late.
#[derive(Default)]
struct HeldWrites {
    /// The slot of the most recent such request.
    newest: Option<u64>,
    /// The delayed writes, oldest first. Each is paired with the ID of the slot that it is waiting
    /// for.
    writes: VecDeque<(u64, Write)>,
}

/// A write that has a pipeline slot but has not been proposed yet.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) slot: u64,
    pub(super) frame: Bytes,
    /// The connection's identities when the write arrived.
    pub(super) ids: Arc<Vec<Identity>>,
    /// The memory reservation, if this is a long write.
    pub(super) reservation: Option<Reservation>,
}

/// The result of handling a request.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The request was accepted or replied to.
    Done,
    /// The node's queue is full: nothing was proposed.
    QueueFull(Write),
    /// The connection must be closed.
    Close,
}

impl Requests {
    pub(super) fn new(
        shared: &Arc<Shared>,
        outbox: &Arc<Outbox>,
        sink: &Arc<dyn Sink>,
        session: Session,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            outbox: Arc::clone(outbox),
            sink: Arc::clone(sink),
            session,
            syncs: Arc::default(),
            held: Mutex::default(),
            tokens: Mutex::default(),
            login: Mutex::default(),
            reservation: Mutex::default(),
        }
    }

    /// Reserves memory for reading the next request, whose size is `bytes`. Returns `false` if the
    /// request must wait. That happens when memory is low, or when the request is a long write and
    /// an earlier request blocks it.
    pub(super) fn reserve_memory(&self, bytes: usize) -> bool {
        if bytes <= CONNECTION_BYTES_FREE {
            return true;
        }
        let is_long = bytes > SHORT_FRAME_BYTES_MAX;
        let reservation = &mut *self.reservation.lock();
        if reservation.is_none() && !(is_long && self.blocking_slot().is_some()) {
            *reservation = self.shared.memory.reserve(bytes, is_long);
        }
        reservation.is_some()
    }

    /// Completes when an access control change requires closing the connection.
    pub(super) async fn access_lost(&self) {
        self.shared.access_lost(self.session.id, &self.outbox, &self.tokens).await;
    }

    /// Decodes and handles one request frame.
    pub(super) fn take(&self, frame: &Bytes) -> Outcome {
        if !self.shared.are_valid(&self.tokens.lock()) {
            let address = self.outbox.address.ip().to_string();
            self.shared.access_log.refused(crate::auth::INVALID_TOKEN, Some(&address), true);
            return Outcome::Close;
        }
        let (header, request) = match decode_request(frame) {
            Ok(decoded) => decoded,
            Err(Undecodable::Body { header, why }) => {
                tracing::debug!(op = %header.op, %why, "malformed request");
                self.outbox.fail(header.xid, header.op, ErrorCode::MARSHALLING_ERROR);
                return Outcome::Done;
            }
            Err(Undecodable::Close(why)) => {
                tracing::debug!(%why, "undecodable frame: closing the connection");
                return Outcome::Close;
            }
        };
        let RequestHeader { xid, op } = header;
        let uses_reservation = frame.len() > CONNECTION_BYTES_FREE;
        let reservation = if uses_reservation { self.reservation.lock().take() } else { None };
        if !self.is_authenticated(op) {
            tracing::info!(
                client = %self.outbox.address,
                "client has not authenticated: closing the connection"
            );
            let error = ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH;
            self.outbox.reply_now(xid, op, error, &Reply::Empty);
            return Outcome::Close;
        }
        match &request {
            // The caller reports the heartbeat, as for every request.
            Request::Ping => self.outbox.add_ping(),
            Request::Auth(auth) => return self.auth(xid, auth),
            Request::Sasl(token) => return self.log_in(xid, token.0.unwrap_or_default()),
            Request::Unimplemented(_) => self.outbox.fail_unknown(xid, op),
            Request::Sync(_) | Request::Reconfig(_) if self.session.is_local => {
                self.outbox.fail(xid, op, ErrorCode::NOT_READ_ONLY);
            }
            Request::Sync(_) => self.sync(xid, frame),
            Request::GetAllChildrenNumber(path) => self.count(xid, frame, *path),
            Request::Reconfig(_) if !self.shared.settings.reconfig => {
                self.outbox.fail(xid, op, ErrorCode::RECONFIG_DISABLED);
            }
            Request::Reconfig(change) => self.reconfigure(xid, frame, MemberChange::from(change)),
            Request::CloseSession if self.session.is_local => {
                self.outbox.reply_with(xid, op, &Reply::Empty);
            }
            Request::Create(_)
            | Request::Delete(_)
            | Request::SetData(_)
            | Request::SetAcl(_)
            | Request::Multi(_)
            | Request::CloseSession => return self.write(xid, op, (frame, reservation), &request),
            _ => self.outbox.add_read(xid, op, frame.clone()),
        }
        Outcome::Done
    }

    /// Proposes a write that already has a slot, because it was delayed or is being retried.
    pub(super) fn propose_write(&self, write: Write) -> Outcome {
        let Write { slot, ref frame, ref ids, .. } = write;
        let Ok((_, request)) = decode_request(frame) else { return Outcome::Close };
        let parts = multi_ops(&request);
        let was_queued = match writes::ops(&request, &parts, ids, &self.shared.settings) {
            None if matches!(request, Request::CloseSession) => {
                self.outbox.begin_held_write(slot, WriteKind::Close);
                self.propose_end(slot)
            }
            Some(Ok((ops, kind))) => {
                self.outbox.begin_held_write(slot, kind);
                self.propose(slot, ids, ops)
            }
            _ => return Outcome::Close,
        };
        if was_queued { Outcome::Done } else { Outcome::QueueFull(write) }
    }

    // ------------------------------------------------------------ held writes

    /// Returns the next delayed write that may now be proposed.
    pub(super) fn next_released(&self) -> Option<Write> {
        let held = &mut *self.held.lock();
        let (change, _) = held.writes.front()?;
        if !self.outbox.has_replied(*change) {
            return None;
        }
        held.writes.pop_front().map(|(_, write)| write)
    }

    /// Whether any writes are waiting for an earlier request.
    pub(super) fn has_held_writes(&self) -> bool {
        !self.held.lock().writes.is_empty()
    }

    /// Returns the ID of the slot that a new write must wait for, if any.
    fn blocking_slot(&self) -> Option<u64> {
        let order_reads = || self.shared.node.query(|state, _| self.outbox.order_reads(state));
        let read = self.outbox.has_unordered_reads().then(order_reads).flatten();
        let held = &mut *self.held.lock();
        held.newest = held.newest.max(read);
        let newest = held.newest?;
        if held.writes.is_empty() && self.outbox.has_replied(newest) {
            held.newest = None;
        }
        held.newest
    }

    // ------------------------------------------------------------ the log

    fn write(
        &self,
        xid: i32,
        op: OpCode,
        (frame, reservation): (&Bytes, Option<Reservation>),
        request: &Request<'_>,
    ) -> Outcome {
        if self.session.is_local {
            self.outbox.fail(xid, op, ErrorCode::NOT_READ_ONLY);
            return Outcome::Done;
        }
        let ids = self.outbox.ids();
        let parts = multi_ops(request);
        let (ops, kind) = match writes::ops(request, &parts, &ids, &self.shared.settings) {
            Some(Ok((ops, _))) if ops.is_empty() => {
                self.outbox.reply_with(xid, op, &Reply::Multi(Multi::of([])));
                return Outcome::Done;
            }
            Some(Ok((ops, kind))) => (Some(ops), kind),
            Some(Err(error)) => {
                self.outbox.fail(xid, op, error);
                return Outcome::Done;
            }
            None => (None, WriteKind::Close),
        };
        self.shared.audit_write(self.session.id, &ids, ops.as_deref().unwrap_or_default());
        // Short writes are counted by the pipeline.
        let is_long = frame.len() > SHORT_FRAME_BYTES_MAX;
        let reservation = reservation.filter(|_| is_long);
        let write = |slot| Write { slot, frame: frame.clone(), ids: Arc::clone(&ids), reservation };
        if is_long {
            // No earlier write can block this long write, and its memory is already reserved.
            let slot = self.outbox.hold_write(xid, op, 0);
            self.held.lock().newest = Some(slot);
            self.send_in_parts(write(slot));
            return Outcome::Done;
        }
        if let Some(change) = self.blocking_slot() {
            let slot = self.outbox.hold_write(xid, op, frame.len());
            self.held.lock().writes.push_back((change, write(slot)));
            return Outcome::Done;
        }
        let slot = self.outbox.begin_write(xid, op, kind, frame.len());
        let was_queued = match ops {
            Some(ops) => self.propose(slot, &ids, ops),
            None => self.propose_end(slot),
        };
        if was_queued { Outcome::Done } else { Outcome::QueueFull(write(slot)) }
    }

    fn propose(&self, id: u64, ids: &[Identity], ops: Vec<lockkeeper_core::TreeOp<'_>>) -> bool {
        let command = self.shared.command(self.session, ids, ops);
        self.shared.propose(&command, ids, id, &self.sink);
        self.outbox.was_queued()
    }

    fn send_in_parts(&self, write: Write) {
        let writer = LongWriter {
            shared: Arc::clone(&self.shared),
            outbox: Arc::clone(&self.outbox),
            sink: Arc::clone(&self.sink),
            session: self.session,
        };
        tokio::spawn(async move {
            tokio::select! {
                () = writer.send(write) => {}
                // The client has disconnected.
                () = writer.outbox.is_closing() => {}
            }
        });
    }

    fn propose_end(&self, id: u64) -> bool {
        let (session, reason) = (self.session.id, EndReason::Closed);
        self.submit(id, &Command::EndSession { session, reason })
    }

    /// Proposes a command. Returns `false` if the node's queue is full.
    fn submit(&self, id: u64, command: &Command<'_>) -> bool {
        self.shared.node.propose(command, id, &self.sink);
        self.outbox.was_queued()
    }

    /// Records client activity, which keeps the session alive.
    pub(super) fn record_activity(&self) {
        let Session { id, is_local, .. } = self.session;
        if is_local {
            return;
        }
        match self.outbox.next_heartbeat() {
            Some(beat) => self.shared.node.heartbeat(id, beat, &self.sink),
            None => self.shared.node.heard(id),
        }
    }

    // ------------------------------------------------------------ without a slot

    fn auth(&self, xid: i32, auth: &Auth<'_>) -> Outcome {
        let address = self.outbox.address.ip();
        let credentials = auth.credentials.0.unwrap_or_default();
        let super_digest = self.shared.settings.super_digest.as_deref();
        let scheme = auth.scheme.unwrap_or("");
        let identities =
            match self.shared.log_in_by_token(credentials).filter(|_| scheme == "digest") {
                Some(by_token) => by_token.ok().map(|(id, token)| {
                    self.tokens.lock().push(token);
                    vec![id]
                }),
                None => authenticate(scheme, credentials, address, super_digest),
            };
        let Some(identities) = identities.filter(|_| self.outbox.ids().len() < IDS_MAX) else {
            tracing::debug!(scheme = %scheme.escape_debug(), "authentication failed");
            self.shared.counters.authentication_failed();
            self.outbox.reply_now(xid, OpCode::AUTH, ErrorCode::AUTH_FAILED, &Reply::Empty);
            return Outcome::Close;
        };
        self.outbox.add_identities(identities);
        self.outbox.reply_now(xid, OpCode::AUTH, ErrorCode::OK, &Reply::Empty);
        Outcome::Done
    }

    /// Handles one step of a SASL login.
    fn log_in(&self, xid: i32, token: &[u8]) -> Outcome {
        let respond = |error, token: Option<&[u8]>| {
            self.outbox.reply_now(xid, OpCode::SASL, error, &Reply::Token(Hidden(token)));
        };
        let login = &mut *self.login.lock();
        let step = self.shared.settings.sasl_users.as_ref().map(|users| {
            let login = login.get_or_insert_with(|| {
                let random = &self.shared.random;
                let bits = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
                DigestMd5::new(Arc::clone(users), bits.to_be_bytes())
            });
            login.step(token)
        });
        match step {
            Some(Step::Challenge(token)) => respond(ErrorCode::OK, Some(&token)),
            Some(Step::Done { token, user }) if self.outbox.ids().len() < IDS_MAX => {
                *login = None;
                let is_super = self.shared.settings.sasl_super.as_ref() == Some(&user);
                let mut identities = vec![Identity::new("sasl", &user)];
                identities.extend(is_super.then(|| Identity::new("super", "")));
                self.outbox.add_identities(identities);
                respond(ErrorCode::OK, Some(&token));
            }
            // The login failed, or logins aren't enabled.
            Some(Step::Done { .. } | Step::Failed) | None => {
                tracing::debug!(client = %self.outbox.address, "SASL login failed");
                self.shared.counters.authentication_failed();
                let requires_sasl = self.require_auth().iter().any(|it| it == "sasl");
                let error = if requires_sasl {
                    ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH
                } else {
                    ErrorCode::AUTH_FAILED
                };
                respond(error, None);
                return Outcome::Close;
            }
        }
        Outcome::Done
    }

    fn require_auth(&self) -> &[String] {
        &self.shared.settings.require_auth
    }

    /// Whether the connection meets the authentication requirements for `op`.
    fn is_authenticated(&self, op: OpCode) -> bool {
        let required = self.require_auth();
        required.is_empty()
            || matches!(op, OpCode::AUTH | OpCode::SASL)
            || self.outbox.ids().iter().any(|id| required.contains(&id.scheme))
    }

    /// Handles a `sync` request. One task processes all `sync` requests of the connection. Requests
    /// that arrive during a linearizable read wait for the next one.
    fn sync(&self, xid: i32, frame: &Bytes) {
        let id = self.outbox.add_waiting(xid, OpCode::SYNC, frame.clone());
        {
            let syncs = &mut *self.syncs.lock();
            syncs.waiting.push(id);
            if std::mem::replace(&mut syncs.is_running, true) {
                return;
            }
        }
        let (node, outbox) = (self.shared.node.clone(), Arc::clone(&self.outbox));
        let syncs = Arc::clone(&self.syncs);
        tokio::spawn(async move {
            tokio::select! {
                () = run_syncs(&node, &outbox, &syncs) => {}
                // The client has disconnected.
                () = outbox.is_closing() => {}
            }
        });
    }

    /// Counts a znode's descendants in a task, because the scan may be long. Later requests wait.
    fn count(&self, xid: i32, frame: &Bytes, path: Option<&str>) {
        let id = self.outbox.add_waiting(xid, OpCode::GET_ALL_CHILDREN_NUMBER, frame.clone());
        let (shared, outbox) = (Arc::clone(&self.shared), Arc::clone(&self.outbox));
        let (ids, path) = (outbox.ids(), path.map(str::to_owned));
        tokio::spawn(async move {
            tokio::select! {
                () = descendant_count::run(&shared, &outbox, &ids, (id, xid), path.as_deref()) => {}
                // The client has disconnected.
                () = outbox.is_closing() => {}
            }
        });
    }

    /// Changes the cluster membership in a separate task, because the change takes several round
    /// trips. Later requests wait in the pipeline.
    fn reconfigure(&self, xid: i32, frame: &Bytes, change: MemberChange) {
        let id = self.outbox.add_waiting(xid, OpCode::RECONFIG, frame.clone());
        self.held.lock().newest = Some(id);
        let (shared, outbox) = (Arc::clone(&self.shared), Arc::clone(&self.outbox));
        let (session, ids) = (self.session, outbox.ids());
        tokio::spawn(async move {
            tokio::select! {
                () = reconfig::run(&shared, &outbox, session, &ids, (id, change)) => {}
                // The client has disconnected. The leader still completes a change that it has
                // started.
                () = outbox.is_closing() => {}
            }
        });
    }
}

async fn run_syncs(node: &NodeHandle, outbox: &Outbox, syncs: &Mutex<Syncs>) {
    loop {
        let waiting = {
            let syncs = &mut *syncs.lock();
            syncs.is_running = !syncs.waiting.is_empty();
            std::mem::take(&mut syncs.waiting)
        };
        if waiting.is_empty() {
            return;
        }
        if node.read_index().await.is_err() {
            return outbox.finish();
        }
        outbox.mark_done(&waiting);
        node.query(|state, _| outbox.reply_to_ready(state));
    }
}

/// Returns the operations of a `multi` request, or an empty list for other requests.
pub(super) fn multi_ops<'a>(request: &'a Request<'a>) -> Vec<Op<'a>> {
    match request {
        Request::Multi(multi) => multi.iter().collect(),
        _ => Vec::new(),
    }
}
