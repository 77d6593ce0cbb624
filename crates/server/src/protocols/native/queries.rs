//! Queries, which are served from the applied state after a linearizable read.
//!
//! Short responses are built on the node's thread. Lists and other long responses are built on a
//! separate thread from a copy of the state. They run one at a time per server and per connection,
//! and only after the client has read most earlier responses. Lookups and short pages have
//! their own server-wide queue, so they do not wait for the long pages of other clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockkeeper_core::{Number, Refusal, Secret, SessionId, Stamp, StateMachine};
use lockkeeper_node::{Clock, NodeHandle};
use lockkeeper_wire::native::{self as wire, response::Body};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use super::Native;
use super::error::{self, ErrorBody, Subject};
use super::once;
use super::outbox::{self, Outbox};
use crate::auth::Caller;
use crate::lock_view::Locks;
use crate::lock_view::convert;
use crate::lock_view::page::PageOptions;
use crate::net::limits::{
    LISTED_DEFAULT, LISTED_MAX, LOCK_PATH_BYTES_MAX, PAGE_DEFAULT, PAGE_MAX, PAGES_IN_FLIGHT_MAX,
    SHORT_PAGE_MAX, SHORT_RESPONSE_ITEMS_MAX,
};
use crate::scans::ScanQueue;
use crate::status::jobs;
use crate::web::{self, Web};

type ResponseResult = Result<Body, ErrorBody>;

/// Checks that the session still holds the lock that was granted to the request with sequence
/// number `acquire`.
pub(super) async fn confirm(
    node: &NodeHandle,
    session: SessionId,
    acquire: Number,
) -> ResponseResult {
    match read(node, |state, _| state.token(session, acquire)).await? {
        Some(token) => Ok(Body::Granted(wire::Granted { token: token.0, begun: None })),
        None => {
            let subject =
                Subject { session: Some(session), number: acquire.0, ..Subject::default() };
            Err(error::not_held(subject))
        }
    }
}

/// Checks that `secret` is the session's secret.
pub(super) async fn authenticate(
    node: &NodeHandle,
    session: SessionId,
    secret: &Secret,
) -> Result<(), ErrorBody> {
    let refusal = match read(node, |state, _| state.authenticate(session, secret)).await? {
        Some(true) => return Ok(()),
        Some(false) => Refusal::WrongSecret,
        None => Refusal::UnknownSession,
    };
    Err(error::session_refused(&refusal, session))
}

/// Checks that the session belongs to this client, because knowing the session secret does not
/// prove that. Any other client gets the same error as it would for a wrong secret.
pub(super) async fn check_client(
    node: &NodeHandle,
    session: SessionId,
    caller: &Caller,
) -> Result<(), ErrorBody> {
    if !caller.is_checked() {
        return Ok(());
    }
    let principal = caller.principal();
    let can_be = read(node, |state, _| state.can_be_client(session, &principal.ids())).await?;
    if can_be {
        return Ok(());
    }
    let who = principal.name().unwrap_or_else(|| "an anonymous client".to_owned());
    caller.record_denial(&format!("{who} may not use session {session} of another client"));
    Err(error::session_refused(&Refusal::WrongSecret, session))
}

/// Handles a connection's queries about locks and sessions. If a method succeeds, it has already
/// sent the response to request `id`.
#[derive(Clone)]
pub(super) struct Queries {
    node: NodeHandle,
    outbox: Arc<Outbox>,
    /// The queue for this connection's long queries. Only one of them at a time enters the
    /// server-wide queue.
    own: ScanQueue,
    /// The server-wide queue for the long queries of all connections.
    all: ScanQueue,
    pages: Arc<Semaphore>,
    lookups: Lookups,
    clock: Option<Arc<dyn Clock>>,
    web: Option<Arc<Web>>,
}

/// The server-wide limits for queries about one lock, one session or a short page.
#[derive(Clone)]
pub(super) struct Lookups {
    queue: ScanQueue,
    responses: Arc<Semaphore>,
}

impl Default for Lookups {
    fn default() -> Self {
        let responses = Arc::new(Semaphore::new(PAGES_IN_FLIGHT_MAX));
        Self { queue: ScanQueue::default(), responses }
    }
}

/// A connection's permit for a long query, held until the response is in the outbox.
pub(super) struct ScanPermit {
    _turn: OwnedMutexGuard<()>,
    _page: Option<OwnedSemaphorePermit>,
}

/// The remaining TTL of each session, in milliseconds.
type Leases = BTreeMap<SessionId, Option<u64>>;

impl Queries {
    pub(super) fn new(native: &Native, outbox: &Arc<Outbox>) -> Self {
        let (node, outbox, all) = (native.node.clone(), Arc::clone(outbox), native.scans.clone());
        let (pages, lookups) = (Arc::clone(&native.pages), native.lookups.clone());
        let (clock, web) = (native.clock.clone(), native.web.clone());
        Self { node, outbox, own: ScanQueue::default(), all, pages, lookups, clock, web }
    }

    /// Selects the server-wide queue for a query about `count` locks or sessions.
    fn select_queue(&mut self, count: usize) {
        if count <= SHORT_PAGE_MAX {
            Lookups { queue: self.all, responses: self.pages } = self.lookups.clone();
        }
    }

    /// Returns the current time for computing durations. `newest` is the latest log entry's
    /// timestamp.
    pub(super) fn now(&self, newest: Stamp) -> Stamp {
        self.clock.as_ref().map_or(newest, |clock| newest.max(Stamp(clock.wall_ms())))
    }

    pub(super) async fn get_lock(mut self, id: u64, get: wire::GetLock) -> Result<(), ErrorBody> {
        self.select_queue(1);
        let list_max = clamp_count(get.list_max, LISTED_DEFAULT, LISTED_MAX);
        // Locks with such names are not tracked, so reporting the lock as free could be wrong.
        if get.lock.len() > LOCK_PATH_BYTES_MAX {
            return Err(error::bad_request(format!(
                "locks with names longer than {LOCK_PATH_BYTES_MAX} bytes cannot be shown; use an \
                 etcd or ZooKeeper client"
            )));
        }
        let (name, with_same_name) = (get.lock.clone(), get.with_same_name);
        let is_long =
            |state: &StateMachine| with_same_name || Locks::is_long(state, &name, list_max);
        let caller = Arc::clone(self.outbox.caller());
        let query = move |state: &StateMachine, now| {
            let (locks, name) = (Locks { state, now }, get.lock);
            let mut found = match with_same_name {
                true => locks.named(&name, (list_max, 0), |name| caller.may_see(state, name)),
                false => Vec::from_iter(locks.find(&name, list_max)),
            };
            let lock = match found.first() {
                Some(first) if first.name == name => found.remove(0),
                _ => wire::Lock { name, ..wire::Lock::default() },
            };
            wire::Lock { same_name: found, ..lock }
        };
        let (mut lock, permit) = self.query(is_long, query).await?;
        let leases = self.leases(lock.holds.iter().map(|hold| hold.session).collect()).await;
        let build = move || {
            add_leases(&mut lock.holds, &leases);
            Body::Lock(lock)
        };
        self.respond(id, permit, build).await
    }

    pub(super) async fn list_locks(
        mut self,
        id: u64,
        list: wire::ListLocks,
    ) -> Result<(), ErrorBody> {
        let count_max = clamp_count(list.count_max, PAGE_DEFAULT, PAGE_MAX);
        // Even a short page of awaited locks may need a scan of all waiters.
        self.select_queue(if list.only_awaited { PAGE_MAX } else { count_max });
        let caller = Arc::clone(self.outbox.caller());
        let query = move |state: &StateMachine, now| {
            let range = (&*list.prefix, Some(&*list.after).filter(|after| !after.is_empty()));
            let is_shown = |name: &str| caller.may_see(state, name);
            let options = PageOptions {
                count_max,
                only_awaited: list.only_awaited,
                is_compact: list.compact,
            };
            let page = Locks { state, now }.page(range, options, is_shown);
            let holds = page.locks.iter().flat_map(|lock| &lock.holds);
            let holders = holds.map(|hold| hold.session).collect();
            (page, holders)
        };
        let ((mut page, holders), permit) = self.query(|_| true, query).await?;
        let leases = self.leases(holders).await;
        let build = move || {
            page.locks.iter_mut().for_each(|lock| add_leases(&mut lock.holds, &leases));
            Body::Locks(page)
        };
        self.respond(id, permit, build).await
    }

    pub(super) async fn get_session(
        mut self,
        id: u64,
        get: wire::GetSession,
    ) -> Result<(), ErrorBody> {
        self.select_queue(1);
        let session = SessionId(get.session);
        let is_long = |state: &StateMachine| {
            state.lease(session).is_some_and(|lease| lease.item_count > SHORT_RESPONSE_ITEMS_MAX)
                || state.keys().of_lease(session).next().is_some()
                || state.consul().held_count(session) > SHORT_RESPONSE_ITEMS_MAX
        };
        let query = move |state: &StateMachine, now| Locks { state, now }.session(session);
        let (found, permit) = self.query(is_long, query).await?;
        let Some(mut found) = found else {
            return Err(error::not_found(format!(
                "session {session}: not found; it has ended or never existed"
            )));
        };
        let leases = self.leases(BTreeSet::from([get.session])).await;
        convert::set_lease_left(&mut found, leases.get(&session).copied().flatten());
        self.respond(id, permit, move || Body::Session(found)).await
    }

    pub(super) async fn list_sessions(
        mut self,
        id: u64,
        list: wire::ListSessions,
    ) -> Result<(), ErrorBody> {
        let count_max = clamp_count(list.count_max, PAGE_DEFAULT, PAGE_MAX);
        self.select_queue(count_max);
        let query = move |state: &StateMachine, now| {
            let page = convert::page_of_sessions(state, now, &list, count_max);
            let ids = page.sessions.iter().map(|session| session.session).collect();
            (page, ids)
        };
        let ((mut page, ids), permit) = self.query(|_| true, query).await?;
        let leases = self.leases(ids).await;
        let build = move || {
            for session in &mut page.sessions {
                let id = SessionId(session.session);
                convert::set_lease_left(session, leases.get(&id).copied().flatten());
            }
            Body::Sessions(page)
        };
        self.respond(id, permit, build).await
    }

    pub(super) async fn get_once(self, id: u64, get: wire::GetOnce) -> Result<(), ErrorBody> {
        let (name, caller) = (get.name.clone(), Arc::clone(self.outbox.caller()));
        let query = move |state: &StateMachine, now| jobs::with_output(state, &name, now, &caller);
        let (found, permit) = self.query(|_| false, query).await?;
        let mut found = found.ok_or_else(|| once::unknown(&get.name))?;
        jobs::expect_long_runs(&mut found, self.long_holds_expected());
        self.respond(id, permit, move || Body::Once(found)).await
    }

    fn long_holds_expected(&self) -> &[String] {
        self.web.as_ref().map_or(&[], |web| &web.inspector().long_holds_expected)
    }

    pub(super) fn expired_certificate(&self) -> Option<String> {
        self.web.as_ref()?.inspector().expired_certificate()
    }

    pub(super) async fn list_onces(self, id: u64, list: wire::ListOnces) -> Result<(), ErrorBody> {
        let caller = Arc::clone(self.outbox.caller());
        let query = move |state: &StateMachine, now| jobs::page(state, &list, now, &caller);
        let (mut page, permit) = self.query(|_| true, query).await?;
        page.onces.iter_mut().for_each(|it| jobs::expect_long_runs(it, self.long_holds_expected()));
        self.respond(id, permit, move || Body::Onces(page)).await
    }

    /// Serves a request of the HTTP API or the console. It counts as a long query.
    pub(super) async fn http(self, id: u64, request: wire::HttpRequest) -> Result<(), ErrorBody> {
        let web = self.web.as_ref().ok_or_else(|| error::bad_request(wire::UNKNOWN_REQUEST))?;
        let _turn = self.own.turn().await;
        self.outbox.wait_for_long_response().await;
        let request = web::Request::new(&request.method, &request.target, request.body);
        let response = web.respond(Arc::clone(self.outbox.caller()), request).await;
        self.outbox.respond(id, Body::Http(response.into()));
        Ok(())
    }

    /// Runs `query` on a state that includes everything committed before the request. A long query
    /// runs on a separate thread, and its permit is returned with the result.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        is_long: impl FnOnce(&StateMachine) -> bool,
        query: impl FnOnce(&StateMachine, Stamp) -> T + Send + 'static,
    ) -> Result<(T, Option<ScanPermit>), ErrorBody> {
        self.node.read_index().await.map_err(|error| error::unavailable(&error))?;
        let found = self.node.query(|state, newest| match is_long(state) {
            true => Err(query),
            false => Ok(query(state, self.now(newest))),
        });
        let query = match found {
            Ok(found) => return Ok((found, None)),
            Err(query) => query,
        };
        let own = self.own.turn().await;
        let (page, permit) = loop {
            self.outbox.wait_for_long_response().await;
            // The semaphore is never closed.
            let page = Arc::clone(&self.pages).acquire_owned().await.ok();
            let permit = self.all.turn().await;
            // Other connections may have used the freed memory in the meantime.
            if self.outbox.has_shared_capacity() {
                break (page, permit);
            }
        };
        let (state, now) = self.node.query(|state, newest| (state.clone(), self.now(newest)));
        let found = self.run(permit, move || query(&state, now)).await?;
        Ok((found, Some(ScanPermit { _turn: own, _page: page })))
    }

    /// Sends the response to request `id`. If `permit` is given, the response is built and encoded
    /// on a separate thread.
    pub(super) async fn respond(
        &self,
        id: u64,
        permit: Option<ScanPermit>,
        build: impl FnOnce() -> Body + Send + 'static,
    ) -> Result<(), ErrorBody> {
        if permit.is_none() {
            self.outbox.respond(id, build());
            return Ok(());
        }
        let frame = self.run(self.all.turn().await, move || outbox::frame(id, build())).await?;
        self.outbox.send_frame(frame);
        Ok(())
    }

    /// Runs `work` on a separate thread. The permit is held until `work` finishes, even if the
    /// client disconnects, so a client cannot start concurrent queries by reconnecting.
    async fn run<T: Send + 'static>(
        &self,
        permit: OwnedMutexGuard<()>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ErrorBody> {
        let done = self.node.run_blocking(move || {
            let done = work();
            drop(permit);
            done
        });
        done.await.map_err(|error| error::unavailable(&error))
    }

    /// Queries the leader for each session's remaining TTL.
    async fn leases(&self, sessions: BTreeSet<u64>) -> Leases {
        let sessions: Vec<_> = sessions.into_iter().map(SessionId).collect();
        let left = self.node.leases_left(&sessions).await;
        sessions.into_iter().zip(left).collect()
    }
}

fn add_leases(holds: &mut [wire::Hold], leases: &Leases) {
    // A Consul session may have no TTL.
    for hold in holds.iter_mut().filter(|hold| hold.ttl_ms > 0) {
        hold.lease_left_ms =
            leases.get(&SessionId(hold.session)).copied().flatten().map(convert::saturated);
    }
}

/// Runs `query` after a linearizable read.
async fn read<R>(
    node: &NodeHandle,
    query: impl FnOnce(&StateMachine, Stamp) -> R,
) -> Result<R, ErrorBody> {
    node.read_index().await.map_err(|error| error::unavailable(&error))?;
    Ok(node.query(query))
}

/// Returns the requested count, capped at `max`. A requested count of 0 selects `default`.
fn clamp_count(target: u32, default: usize, max: usize) -> usize {
    if target == 0 {
        default
    } else {
        usize::try_from(target).map_or(max, |target| target.min(max))
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use lockkeeper_wire::native::request;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::test_node::with_node;

    #[tokio::test]
    async fn lookup_does_not_wait_for_long_pages() {
        with_node(async |node, config, _| {
            let native = Native::new(node.clone(), config.node.ttl_max);
            let _busy = native.scans.turn().await;
            let (mut stream, served) = duplex(1 << 20);
            tokio::spawn(async move { native.serve(served).await });
            let mut bytes = BytesMut::new();
            wire::greet(&mut bytes);
            let mut greeting = bytes.clone();
            let get = wire::GetLock { lock: "a".to_owned(), list_max: 0, with_same_name: true };
            let request =
                wire::Request { id: 1, floor: 1, body: Some(request::Body::GetLock(get)) };
            wire::encode(&request, wire::REQUEST_BYTES_MAX, &mut bytes).unwrap();
            stream.write_all(&bytes).await.unwrap();
            stream.read_exact(&mut greeting).await.unwrap();
            let mut frames = wire::Frames::of_responses(BytesMut::new());
            stream.read_buf(frames.input()).await.unwrap();
            let response = frames.next_message().unwrap().unwrap();
            assert!(matches!(response.body, Some(Body::Lock(_))), "{response:?}");
        })
        .await;
    }
}
