//! Turns decoded requests into commands, queries or immediate responses.

use std::sync::Arc;

use lockkeeper_core::{
    self as core, Command, EndReason, LABEL_BYTES_MAX, LABELS_MAX, LOCK_NAME_BYTES_MAX, Limit,
    Number, OWNER_FIELD_BYTES_MAX, PURPOSE_BYTES_MAX, Revocation, Secret, SessionId, Token,
};
use lockkeeper_node::{NodeHandle, Sink, Unavailable};
use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::{self as wire, request::Body as RequestBody, response::Body};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::error::{self, ErrorBody, Subject};
use super::outbox::{Outbox, Target};
use super::queries::{self, Queries};
use super::replays::Replays;
use super::{Invitation, Native, messages, operators};
use crate::auth::{self, AuthorizationPoint, Need};
use crate::inspect::revocation;
use crate::net::limits::WATCHES_MAX;
use crate::status::cluster;

const ETCD_AUTH_REQUIRED: &str = "this server runs as etcd with `auth enable`, and the native \
    protocol cannot authenticate etcd users: use an etcd:// URL, or the LOCKKEEPER_LISTEN_UNIX \
    socket on the server's machine";

/// A request of up to this size is covered by the memory that is counted for every query.
const SMALL_REQUEST_BYTES: usize = 4 << 10;

/// Passes one connection's requests to the node. Cloning is cheap, and each query task has its own
/// clone.
#[derive(Clone)]
pub(super) struct Requests {
    pub(super) node: NodeHandle,
    pub(super) outbox: Arc<Outbox>,
    /// The connection's outbox, as the sink to which the node delivers replies and events.
    sink: Arc<dyn Sink>,
    pub(super) queries: Queries,
    pub(super) replays: Arc<Mutex<Replays>>,
    ttl_ms_max: u32,
    key_bytes_max: Option<u64>,
    defers_to_etcd_auth: bool,
    /// The size of the request that this clone handles if it is large, and otherwise 0.
    request_bytes: usize,
    /// Completes when the pending access token check has finished.
    pub(super) login: Arc<Mutex<Option<oneshot::Receiver<()>>>>,
    /// The access rule changes received so far in a multi-part request, and their total size.
    pub(super) access_changes: Arc<Mutex<(Vec<wire::AccessChange>, usize)>>,
    pub(super) invitation: Arc<Invitation>,
}

impl Requests {
    pub(super) fn new(native: &Native, outbox: &Arc<Outbox>) -> Self {
        Self {
            node: native.node.clone(),
            outbox: Arc::clone(outbox),
            sink: Arc::clone(outbox) as Arc<dyn Sink>,
            queries: Queries::new(native, outbox),
            replays: Arc::default(),
            defers_to_etcd_auth: native.defers_to_etcd_auth && outbox.caller().is_remote(),
            ttl_ms_max: native.ttl_ms_max,
            key_bytes_max: native.key_bytes_max,
            request_bytes: 0,
            login: Arc::default(),
            access_changes: Arc::default(),
            invitation: Arc::clone(&native.invitation),
        }
    }

    /// Handles one request. An invalid request produces an error response.
    pub(super) fn take(&self, request: wire::Request) {
        let wire::Request { id, floor, body } = request;
        let result = match body {
            _ if id == 0 => Err(bad_request("the request ID must be 1 or more")),
            None => Err(bad_request(wire::UNKNOWN_REQUEST)),
            Some(body) => match body.encoded_len() {
                ..=SMALL_REQUEST_BYTES => self.admit(id, floor, body),
                request_bytes => Self { request_bytes, ..self.clone() }.admit(id, floor, body),
            },
        };
        if let Err(body) = result {
            self.outbox.respond(id, *body);
        }
    }

    /// Releases the resources of a closed connection.
    pub(super) fn disconnect(&self) {
        self.outbox.discard();
        self.node.detach(&self.sink);
        if let Some(opening) = self.outbox.take_unanswered() {
            opening.abandon(self.node.clone());
        }
    }

    /// Tells the node that the client has sent frames. This activity keeps the session alive.
    pub(super) fn record_activity(&self) {
        if let Some(session) = self.outbox.live_session() {
            self.node.heard(session);
        }
    }

    /// Unregisters a watch from the node after the outbox has cancelled it.
    pub(super) fn forget_watch(&self, id: u64) {
        self.node.unwatch(id, &self.sink);
    }

    /// Authorizes and executes a request.
    fn admit(&self, id: u64, floor: u64, body: RequestBody) -> Result<(), ErrorBody> {
        let caller = self.outbox.caller();
        if !caller.has_valid_token(&self.node) {
            caller.record_denial(auth::INVALID_TOKEN);
            self.outbox.send_goodbye(auth::INVALID_TOKEN);
            return Ok(());
        }
        if self.defers_to_etcd_auth && self.node.query(|state, _| state.key_users().are_checked()) {
            // These only prepare a request, whose denial is recorded.
            let is_optional = matches!(body, RequestBody::GetOpening(_) | RequestBody::Replay(_));
            return Err(match is_optional {
                true => error::not_allowed(ETCD_AUTH_REQUIRED),
                false => self.deny(ETCD_AUTH_REQUIRED),
            });
        }
        let (need, authorization) = auth::need(&body);
        if authorization == AuthorizationPoint::AfterRead && caller.is_checked() {
            return self.authorize_after_read(id, floor, body);
        }
        // The state machine authorizes rule changes even if the rules are not enforced otherwise.
        let is_in_log = caller.is_checked() || matches!(body, RequestBody::SetAccess(_));
        if caller.has_rules() && (authorization == AuthorizationPoint::Now || !is_in_log) {
            self.authorize(need)?;
        }
        self.dispatch(id, floor, body)
    }

    /// Records a denial, and returns its error.
    pub(super) fn deny(&self, denial: &str) -> ErrorBody {
        self.outbox.caller().record_denial(denial);
        error::not_allowed(denial)
    }

    fn authorize(&self, need: Need<'_>) -> Result<(), ErrorBody> {
        let authorization = self.node.query(|state, _| self.outbox.caller().authorize(state, need));
        authorization.map_err(error::not_allowed)
    }

    /// Authorizes a request after a linearizable read, so that the access rules are current. If the
    /// read fails for lack of a quorum, the request itself will fail for the same reason.
    fn authorize_after_read(
        &self,
        id: u64,
        floor: u64,
        body: RequestBody,
    ) -> Result<(), ErrorBody> {
        let reserved = self.outbox.begin_query(self.request_bytes)?;
        let this = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = this.node.read_index() => {}
                // The client has disconnected.
                () = this.outbox.is_closing() => return,
            }
            this.outbox.finish_query();
            drop(reserved);
            let (need, _) = auth::need(&body);
            let result = this.authorize(need).and_then(|()| this.dispatch(id, floor, body));
            if let Err(rejection) = result {
                this.outbox.respond(id, *rejection);
            }
        });
        Ok(())
    }

    /// Executes a request. The request has either been authorized already or will be authorized by
    /// the state machine.
    fn dispatch(&self, id: u64, floor: u64, body: RequestBody) -> Result<(), ErrorBody> {
        if let Some(operator_action) = auth::operator_action(&body) {
            let caller = self.outbox.caller();
            caller.log().operator_request(caller.principal().name().as_deref(), &operator_action);
        }
        // A table.
        match body {
            RequestBody::Acquire(acquire) => self.acquire(id, floor, acquire),
            RequestBody::Release(wire::Release { acquire }) => {
                self.number(id, floor, core::Request::Release { acquire: Number(acquire) })
            }
            RequestBody::Heartbeat(_) => self.heartbeat(id),
            RequestBody::Reenter(wire::Reenter { lock, token }) => {
                check_name(&lock)?;
                let request = core::Request::Reenter { lock: &lock, token: Token(token) };
                self.numbered_lock_request(id, floor, &lock, request)
            }
            RequestBody::Cancel(wire::Cancel { acquire, undo: true }) => {
                self.number(id, floor, core::Request::UndoAndCancel { acquire: Number(acquire) })
            }
            RequestBody::Cancel(wire::Cancel { acquire, .. }) => {
                self.number(id, floor, core::Request::Cancel { acquire: Number(acquire) })
            }
            RequestBody::BeginOnce(begin) | RequestBody::BeginRun(begin) => {
                self.begin_once(id, floor, &begin)
            }
            RequestBody::CatchUp(begin) => self.catch_up(id, floor, &begin),
            RequestBody::SetSchedule(begin) => self.set_schedule(id, floor, &begin),
            RequestBody::EndOnce(end) => self.end_once(id, floor, &end),
            RequestBody::Authenticate(shown) => self.authenticate(id, &shown),
            RequestBody::OpenSession(open) => self.open(id, &open),
            RequestBody::ResumeSession(resume) => self.resume(id, &resume),
            RequestBody::EndSession(end) => self.end(id, &end),
            RequestBody::GetOpening(_) => {
                self.outbox.respond(id, self.opening());
                Ok(())
            }
            RequestBody::OpenAndAcquire(open) => self.open_and_acquire(id, &open),
            RequestBody::AbandonOpening(abandon) => self.abandon_opening(id, &abandon),
            RequestBody::ReleaseAndClose(release) => self.release_and_close(id, &release),

            RequestBody::Confirm(wire::Confirm { acquire }) => {
                let session = self.bound_session()?;
                self.spawn_query(id, move |node| async move {
                    queries::confirm(&node, session, Number(acquire)).await
                })
            }
            RequestBody::GetLock(get) => {
                self.spawn_responder(id, self.queries.clone().get_lock(id, get))
            }
            RequestBody::ListLocks(list) => {
                self.spawn_responder(id, self.queries.clone().list_locks(id, list))
            }
            RequestBody::GetSession(get) => {
                self.spawn_responder(id, self.queries.clone().get_session(id, get))
            }
            RequestBody::ListSessions(list) => {
                self.spawn_responder(id, self.queries.clone().list_sessions(id, list))
            }
            RequestBody::GetOnce(get) => {
                self.spawn_responder(id, self.queries.clone().get_once(id, get))
            }
            RequestBody::Replay(acquire) => self.replay_without_session(id, acquire),
            RequestBody::ListOnces(list) => {
                self.spawn_responder(id, self.queries.clone().list_onces(id, list))
            }
            RequestBody::ClusterStatus(wire::ClusterStatus { probe }) => {
                let caller = Arc::clone(self.outbox.caller());
                let local = (self.key_bytes_max, self.queries.expired_certificate());
                let probe = probe.then_some(std::time::Duration::MAX);
                self.spawn_query(id, move |node| async move {
                    Ok(Body::Cluster(cluster::status(&node, &caller, local, probe).await))
                })
            }
            RequestBody::Http(http) => {
                self.spawn_responder(id, self.queries.clone().http(id, http))
            }
            RequestBody::Watch(wire::Watch { prefix }) => self.watch(id, &prefix),
            RequestBody::StopWatch(wire::StopWatch { watch }) => self.stop_watch(id, watch),

            RequestBody::Revoke(revoke) => self.revoke(id, &revoke),
            RequestBody::RevokeSession(revoke) => self.revoke_session(id, &revoke),
            RequestBody::RevokeSessionsOf(revoke) => self.revoke_sessions_of(id, revoke),
            RequestBody::ForgetOnce(forget) => self.forget_once(id, &forget),
            RequestBody::ResolveOnce(resolve) => self.resolve_once(id, resolve),
            RequestBody::SetOnceLimit(limit) => self.set_once_limit(id, limit.bytes_max),
            RequestBody::TrustOnces(_) => self.trust_onces(id),
            RequestBody::AddMember(add) => {
                self.spawn_query(id, |node| operators::add_member(node, add))
            }
            RequestBody::AddMembers(add) => {
                self.spawn_query(id, |node| operators::add_members(node, add))
            }
            RequestBody::RemoveMember(remove) => {
                self.spawn_query(id, |node| operators::remove_member(node, remove))
            }
            RequestBody::TransferLeadership(transfer) => {
                self.spawn_query(id, |node| operators::transfer_leadership(node, transfer))
            }
            RequestBody::EndSilence(_) => {
                if let Some(why @ Unavailable::OldCluster { .. }) = self.node.silence() {
                    return Err(error::unavailable(&why));
                }
                tracing::warn!("operator ended the restore grace period");
                self.propose(id, Target::Cluster, &Command::EndSilence)
            }
            RequestBody::SetAccess(set) => self.set_access(id, set),
            RequestBody::GetAccess(get) => self.get_access(id, get),
            RequestBody::TakeBackup(_) => {
                let outbox = Arc::clone(&self.outbox);
                self.spawn_query(id, move |node| operators::take_backup(node, outbox, id))
            }
        }
    }

    // ------------------------------------------------------------ numbered requests

    fn acquire(&self, id: u64, floor: u64, acquire: wire::Acquire) -> Result<(), ErrorBody> {
        check_acquire(id, &acquire)?;
        match acquire.begin {
            Some(_) => self.acquire_for_job(id, floor, acquire),
            None => self.propose_acquire(id, floor, &acquire),
        }
    }

    pub(super) fn propose_acquire(
        &self,
        id: u64,
        floor: u64,
        acquire: &wire::Acquire,
    ) -> Result<(), ErrorBody> {
        self.check_grace_period(id, acquire)?;
        self.numbered_lock_request(id, floor, &acquire.lock, acquire_request(acquire))
    }

    pub(super) fn check_grace_period(
        &self,
        id: u64,
        acquire: &wire::Acquire,
    ) -> Result<(), ErrorBody> {
        if !acquire.wait
            && let Some(why) = self.node.silence()
        {
            let subject = Subject { lock: Some(&acquire.lock), number: id, ..Subject::default() };
            return Err(error::in_grace_period(subject, &why));
        }
        Ok(())
    }

    pub(super) fn numbered_lock_request(
        &self,
        id: u64,
        floor: u64,
        lock: &str,
        request: core::Request<'_>,
    ) -> Result<(), ErrorBody> {
        let session = self.bound_session()?;
        let (number, floor) = (Number(id), Number(floor));
        let command = Command::Request { session, number, floor, request };
        self.propose(id, Target::Lock(lock.to_owned()), &command)
    }

    pub(super) fn number(
        &self,
        id: u64,
        floor: u64,
        request: core::Request<'_>,
    ) -> Result<(), ErrorBody> {
        let session = self.bound_session()?;
        let (number, floor) = (Number(id), Number(floor));
        let command = Command::Request { session, number, floor, request };
        self.propose(id, Target::Session(session), &command)
    }

    pub(super) fn bound_session(&self) -> Result<SessionId, ErrorBody> {
        self.outbox.session().ok_or_else(without_session)
    }

    pub(super) fn propose(
        &self,
        id: u64,
        target: Target,
        command: &Command<'_>,
    ) -> Result<(), ErrorBody> {
        if !self.outbox.register_request(id, target) {
            return Err(error::overloaded(
                "too many pending requests on this connection; wait for responses first",
            ));
        }
        let caller = self.outbox.caller();
        // The state machine authorizes these requests from the identities stored with the session.
        let is_known =
            matches!(command, Command::Request { .. }) && self.outbox.is_session_checked();
        if is_known {
            self.node.propose(command, id, &self.sink);
        } else {
            caller.propose(&self.node, command, id, &self.sink);
        }
        Ok(())
    }

    // ------------------------------------------------------------ the session

    fn heartbeat(&self, id: u64) -> Result<(), ErrorBody> {
        let session = self.outbox.heartbeat_session().ok_or_else(without_session)?;
        if let Some(servers) = self.invitation.servers.current(&self.node) {
            self.outbox.announce(servers);
        }
        self.node.heartbeat(session, id, &self.sink);
        Ok(())
    }

    fn open(&self, id: u64, open: &wire::OpenSession) -> Result<(), ErrorBody> {
        let (session, secret, owner) = self.check_open(id, open)?;
        let command = Command::OpenSession { session, secret, ttl_ms: open.ttl_ms, owner };
        self.propose(id, Target::Open(session, None), &command)
    }

    /// Validates a request to open a session, and returns its parts.
    pub(super) fn check_open<'a>(
        &self,
        id: u64,
        open: &'a wire::OpenSession,
    ) -> Result<(SessionId, Secret, core::OwnerRef<'a>), ErrorBody> {
        let session = session_id(open.session)?;
        if let Some(other) = self.outbox.live_session().filter(|other| *other != session) {
            return Err(already_bound(other));
        }
        let secret = secret(&open.secret)?;
        let subject = Subject { session: Some(session), number: id, ..Subject::default() };
        if open.ttl_ms > self.ttl_ms_max {
            let max = u64::from(self.ttl_ms_max);
            return Err(error::beyond_limit(subject, Limit::TtlMax, max));
        }
        let owner = messages::owner_ref(open.owner.as_ref());
        check_owner(&owner, subject)?;
        if *self.node.cut_off().borrow() {
            return Err(error::unavailable(&Unavailable::CutOff));
        }
        Ok((session, secret, owner))
    }

    fn resume(&self, id: u64, resume: &wire::ResumeSession) -> Result<(), ErrorBody> {
        let session = session_id(resume.session)?;
        if let Some(other) = self.outbox.live_session().filter(|other| *other != session) {
            return Err(already_bound(other));
        }
        let secret = secret(&resume.secret)?;
        if !self.outbox.begin_resume() {
            return Err(bad_request(
                "this connection is already resuming a session; wait for the response",
            ));
        }
        let Self { node, outbox, sink, .. } = self.clone();
        tokio::spawn(async move {
            if let Err(rejection) = queries::check_client(&node, session, outbox.caller()).await {
                return outbox.abandon_resume(id, rejection);
            }
            match node.attach(session, &secret, &sink).await {
                Ok(Ok(attached)) => {
                    outbox.finish_resume(id, &attached.session, attached.revision);
                }
                Ok(Err(refusal)) => {
                    outbox.abandon_resume(id, error::session_refused(&refusal, session));
                }
                Err(unavailable) => outbox.abandon_resume(id, error::unavailable(&unavailable)),
            }
        });
        Ok(())
    }

    fn end(&self, id: u64, end: &wire::EndSession) -> Result<(), ErrorBody> {
        let own = self.outbox.session();
        if let Some(session) = own.filter(|own| end.session == 0 || end.session == own.0) {
            let command = Command::EndSession { session, reason: EndReason::Closed };
            return self.propose(id, Target::Session(session), &command);
        }
        let session = session_id(end.session)?;
        let secret = secret(&end.secret)?;
        let this = self.clone();
        self.spawn_responder(id, async move {
            queries::authenticate(&this.node, session, &secret).await?;
            queries::check_client(&this.node, session, this.outbox.caller()).await?;
            let command = Command::EndSession { session, reason: EndReason::Closed };
            this.propose(id, Target::Session(session), &command)
        })
    }

    // ------------------------------------------------------------ operators

    fn revoke(&self, id: u64, revoke: &wire::Revoke) -> Result<(), ErrorBody> {
        let wire::Revoke { lock, if_token, now, reason } = revoke;
        if lock.starts_with('/') {
            return Err(error::bad_request(format!(
                "lock {lock:?}: a name that starts with / is a ZooKeeper lock, which cannot be \
                 revoked; end the holder's session instead"
            )));
        }
        check_name(lock)?;
        let hold = Revocation::Hold { lock, if_token: Token(*if_token), now: *now };
        let command = revocation(hold, reason).map_err(error::bad_request)?;
        self.propose(id, Target::Lock(lock.clone()), &command)
    }

    fn revoke_session(&self, id: u64, revoke: &wire::RevokeSession) -> Result<(), ErrorBody> {
        let session = session_id(revoke.session)?;
        let whole = Revocation::Session { session, now: revoke.now };
        let command = revocation(whole, &revoke.reason).map_err(error::bad_request)?;
        self.propose(id, Target::Session(session), &command)
    }

    // ------------------------------------------------------------ watches and queries

    fn watch(&self, id: u64, prefix: &str) -> Result<(), ErrorBody> {
        if prefix.len() > LOCK_NAME_BYTES_MAX {
            return Err(name_too_long("prefix"));
        }
        if !self.outbox.begin_watch(id, WATCHES_MAX) {
            return Err(error::overloaded(format!(
                "this connection already has {WATCHES_MAX} watches, or a watch with ID {id}; stop \
                 a watch first"
            )));
        }
        // Respond before registering the watch, so that the response precedes all events.
        self.outbox.respond(id, Body::Done(wire::Done {}));
        self.node.watch(prefix, id, &self.sink);
        Ok(())
    }

    fn stop_watch(&self, id: u64, watch: u64) -> Result<(), ErrorBody> {
        if !self.outbox.end_watch(watch) {
            return Err(error::not_found(format!(
                "this connection has no watch with ID {watch}; it may have ended"
            )));
        }
        self.forget_watch(watch);
        self.outbox.respond(id, Body::Done(wire::Done {}));
        Ok(())
    }

    /// Runs a query in a separate task and sends its response.
    fn spawn_query<F>(&self, id: u64, query: impl FnOnce(NodeHandle) -> F) -> Result<(), ErrorBody>
    where
        F: Future<Output = Result<Body, ErrorBody>> + Send + 'static,
    {
        let response = query(self.node.clone());
        let outbox = Arc::clone(&self.outbox);
        self.spawn_responder(id, async move {
            outbox.respond(id, response.await?);
            Ok(())
        })
    }

    /// Spawns a task to handle request `id`. If the task succeeds, it must have sent the response.
    pub(super) fn spawn_responder<F>(&self, id: u64, task: F) -> Result<(), ErrorBody>
    where
        F: Future<Output = Result<(), ErrorBody>> + Send + 'static,
    {
        let reserved = self.outbox.begin_query(self.request_bytes)?;
        // Without the box, the task would contain two copies of the future.
        let (outbox, task) = (Arc::clone(&self.outbox), Box::pin(task));
        crate::time_slices::spawn(async move {
            let _reserved = reserved;
            let result = tokio::select! {
                result = task => result,
                // The client has disconnected.
                () = outbox.is_closing() => return,
            };
            outbox.finish_query();
            if let Err(rejection) = result {
                outbox.respond(id, *rejection);
            }
        });
        Ok(())
    }
}

fn bad_request(message: &str) -> ErrorBody {
    error::bad_request(message)
}

fn without_session() -> ErrorBody {
    bad_request(
        "this connection has no session; open or resume one, and wait for its SessionState \
                 before sending session requests",
    )
}

fn already_bound(session: SessionId) -> ErrorBody {
    bad_request(&format!(
        "this connection is already bound to session {session}; end that session first, or use \
         another connection"
    ))
}

fn name_too_long(what: &str) -> ErrorBody {
    let mut rejection =
        error::beyond_limit(Subject::default(), Limit::LockNameBytes, LOCK_NAME_BYTES_MAX as u64);
    if let Body::Refused(refused) = &mut *rejection {
        refused.message =
            format!("the {what} is too long: the limit is {LOCK_NAME_BYTES_MAX} bytes");
    }
    rejection
}

/// Validates a session ID. 0 is never valid, because some requests use it to mean the connection's
/// own session.
pub(super) fn session_id(id: u64) -> Result<SessionId, ErrorBody> {
    if id == 0 {
        return Err(bad_request("a session ID must be a random, non-zero 64-bit value"));
    }
    Ok(SessionId(id))
}

pub(super) fn secret(bytes: &[u8]) -> Result<Secret, ErrorBody> {
    let secret = bytes.try_into().map_err(|_| {
        let length = bytes.len();
        bad_request(&format!("a session secret must be exactly 16 bytes, not {length}"))
    })?;
    Ok(Secret(secret))
}

pub(super) fn check_acquire(id: u64, acquire: &wire::Acquire) -> Result<(), ErrorBody> {
    check_name(&acquire.lock)?;
    let subject = Subject { lock: Some(&acquire.lock), number: id, ..Subject::default() };
    check_bytes(&acquire.purpose, PURPOSE_BYTES_MAX, Limit::PurposeBytes, subject)
}

pub(super) fn acquire_request(acquire: &wire::Acquire) -> core::Request<'_> {
    let wire::Acquire { ref lock, ref mode, wait, ref purpose, ref begin } = *acquire;
    match begin.as_ref().map(conversions::parameters) {
        Some(begin) => core::Request::AcquireAndBegin { lock, wait, purpose, begin },
        None => core::Request::Acquire { lock, mode: messages::mode(mode.as_ref()), wait, purpose },
    }
}

/// Rejects an overlong lock name before it reaches the log. The state machine performs the
/// remaining checks.
pub(super) fn check_name(name: &str) -> Result<(), ErrorBody> {
    if name.len() > LOCK_NAME_BYTES_MAX {
        return Err(name_too_long("lock name"));
    }
    Ok(())
}

fn check_bytes(
    text: &str,
    bytes_max: usize,
    limit: Limit,
    subject: Subject<'_>,
) -> Result<(), ErrorBody> {
    if text.len() > bytes_max {
        return Err(error::beyond_limit(subject, limit, bytes_max as u64));
    }
    Ok(())
}

fn check_owner(owner: &core::OwnerRef<'_>, subject: Subject<'_>) -> Result<(), ErrorBody> {
    for field in [owner.host, owner.user, owner.program, owner.purpose] {
        check_bytes(field, OWNER_FIELD_BYTES_MAX, Limit::OwnerFieldBytes, subject)?;
    }
    if owner.labels.len() > LABELS_MAX {
        return Err(error::beyond_limit(subject, Limit::Labels, LABELS_MAX as u64));
    }
    for (key, value) in &owner.labels {
        check_bytes(key, LABEL_BYTES_MAX, Limit::LabelBytes, subject)?;
        check_bytes(value, LABEL_BYTES_MAX, Limit::LabelBytes, subject)?;
    }
    Ok(())
}
