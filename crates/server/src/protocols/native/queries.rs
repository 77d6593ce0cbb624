//! Queries, which are served from the applied state after a linearizable read.
//!
//! Short responses are built on the node's thread. Lists and other long responses are built on a
//! separate thread from a copy of the state. They run one at a time per server and per connection,
//! and only after the client has read most earlier responses.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockkeeper_core::{FeatureLevel, Number, Refusal, Secret, SessionId, Stamp, StateMachine};
use lockkeeper_node::{Clock, NodeHandle, Unavailable};
use lockkeeper_wire::native::{self as wire, response::Body};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use super::Native;
use super::convert::{self, ListSpace};
use super::error::{self, ErrorBody, Subject};
use super::once;
use super::outbox::{self, Outbox};
use crate::auth::Caller;
use crate::lock_view::znodes;
use crate::lock_view::{consul, keys};
use crate::net::limits::{
    LISTED_DEFAULT, LISTED_MAX, LOCK_CHILDREN_SCANNED_MAX, LOCK_PATH_BYTES_MAX, PAGE_DEFAULT,
    PAGE_MAX, SHORT_RESPONSE_ITEMS_MAX,
};
use crate::protocols::etcd::KeySpace;
use crate::scans::ScanQueue;

type ResponseResult = Result<Body, ErrorBody>;

/// Checks that the session still holds the lock that was granted to the request with sequence
/// number `acquire`.
pub(super) async fn confirm(
    node: &NodeHandle,
    session: SessionId,
    acquire: Number,
) -> ResponseResult {
    match read(node, |state, _| state.token(session, acquire)).await? {
        Some(token) => Ok(Body::Granted(wire::Granted { token: token.0 })),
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
    clock: Option<Arc<dyn Clock>>,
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
        let pages = Arc::clone(&native.pages);
        Self { node, outbox, own: ScanQueue::default(), all, pages, clock: native.clock.clone() }
    }

    /// Returns the current time for computing durations. `newest` is the latest log entry's
    /// timestamp.
    fn now(&self, newest: Stamp) -> Stamp {
        self.clock.as_ref().map_or(newest, |clock| newest.max(Stamp(clock.wall_ms())))
    }

    pub(super) async fn get_lock(self, id: u64, get: wire::GetLock) -> Result<(), ErrorBody> {
        let list_max = clamp_count(get.list_max, LISTED_DEFAULT, LISTED_MAX);
        // Locks with such names are not tracked, so reporting the lock as free could be wrong.
        if get.lock.len() > LOCK_PATH_BYTES_MAX {
            return Err(error::bad_request(format!(
                "locks with names longer than {LOCK_PATH_BYTES_MAX} bytes cannot be shown; use an \
                 etcd or ZooKeeper client"
            )));
        }
        let name = get.lock.clone();
        let is_long = |state: &StateMachine| {
            let items = state.lock(&name, 0).map_or(0, |it| it.hold_count.max(it.waiter_count));
            // Finding the holder of a ZooKeeper lock requires scanning its contenders.
            name.starts_with('/')
                || items.min(list_max) > SHORT_RESPONSE_ITEMS_MAX
                || (items == 0 && keys::is_long_queue(state, &name))
        };
        let query = move |state: &StateMachine, now| one_lock(state, now, &get.lock, list_max);
        let (mut lock, permit) = self.query(is_long, query).await?;
        let leases = self.leases(lock.holds.iter().map(|hold| hold.session).collect()).await;
        let build = move || {
            add_leases(&mut lock.holds, &leases);
            Body::Lock(lock)
        };
        self.respond(id, permit, build).await
    }

    pub(super) async fn list_locks(self, id: u64, list: wire::ListLocks) -> Result<(), ErrorBody> {
        let count_max = clamp_count(list.count_max, PAGE_DEFAULT, PAGE_MAX);
        let caller = Arc::clone(self.outbox.caller());
        let query = move |state: &StateMachine, now| {
            let page = page_of_locks(state, now, &list, count_max, &caller);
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

    pub(super) async fn get_session(self, id: u64, get: wire::GetSession) -> Result<(), ErrorBody> {
        let session = SessionId(get.session);
        let is_long = |state: &StateMachine| {
            state.lease(session).is_some_and(|lease| lease.item_count > SHORT_RESPONSE_ITEMS_MAX)
                || state.keys().of_lease(session).next().is_some()
                || state.consul().held_count(session) > SHORT_RESPONSE_ITEMS_MAX
        };
        let query = move |state: &StateMachine, now| {
            let mut space = ListSpace::default();
            let mut found = convert::session(&state.session(session)?, &mut space, state, now);
            convert::add_recipe_locks(&mut found, &mut space, state, now);
            keys::add_to(&mut found, &mut space, state);
            consul::add_to(&mut found, &mut space, state, now);
            Some(found)
        };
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
        self,
        id: u64,
        list: wire::ListSessions,
    ) -> Result<(), ErrorBody> {
        let count_max = clamp_count(list.count_max, PAGE_DEFAULT, PAGE_MAX);
        let query = move |state: &StateMachine, now| {
            let page = page_of_sessions(state, now, &list, count_max);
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
        let name = get.name.clone();
        let query = move |state: &StateMachine, now| once::one(state, &name, now);
        let (found, permit) = self.query(|_| false, query).await?;
        let found = found.ok_or_else(|| once::unknown(&get.name))?;
        self.respond(id, permit, move || Body::Once(found)).await
    }

    pub(super) async fn list_onces(self, id: u64, list: wire::ListOnces) -> Result<(), ErrorBody> {
        let caller = Arc::clone(self.outbox.caller());
        let query = move |state: &StateMachine, now| once::page(state, &list, now, &caller);
        let (page, permit) = self.query(|_| true, query).await?;
        self.respond(id, permit, move || Body::Onces(page)).await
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

/// Looks up a lock of any protocol. An unused lock is reported as free.
fn one_lock(state: &StateMachine, now: Stamp, name: &str, list_max: usize) -> wire::Lock {
    if let Some(view) = state.lock(name, list_max) {
        return convert::lock(&view, list_max, &mut ListSpace::default(), state, now);
    }
    // A native lock's name is never a path.
    match znodes::lock(state.tree(), name, list_max) {
        Some(recipe) => convert::znode_lock(&recipe, &mut ListSpace::default(), state, now),
        None => {
            let free = || wire::Lock { name: name.to_owned(), ..wire::Lock::default() };
            keys::lock(state, name, list_max)
                .or_else(|| consul::lock(state, name, now))
                .unwrap_or_else(free)
        }
    }
}

/// Lists the locks of all protocols by name. An etcd or Consul lock is omitted if another lock has
/// the same name.
fn page_of_locks(
    state: &StateMachine,
    now: Stamp,
    list: &wire::ListLocks,
    count_max: usize,
    caller: &Caller,
) -> wire::Locks {
    let after = (!list.after.is_empty()).then_some(list.after.as_str());
    let hidden = Cell::new(false);
    let is_shown = |name: &str| {
        let is_shown = caller.may_see(state, name);
        hidden.set(hidden.get() || !is_shown);
        is_shown
    };
    let natives = state.locks_where(&list.prefix, after, count_max + 1, is_shown);
    let mut natives = natives.into_iter().peekable();
    let paths = znodes::paths(state.tree(), &list.prefix, after);
    let mut paths = paths.filter(|path| is_shown(path)).peekable();
    let key_locks = keys::names(state, &list.prefix, after);
    let mut key_locks = key_locks.into_iter().filter(|name| is_shown(name)).peekable();
    let consul_locks = consul::names(state, &list.prefix, after);
    let mut consul_locks = consul_locks.filter(|name| is_shown(name)).peekable();
    let (mut locks, mut space, mut steps) =
        (Vec::new(), ListSpace::default(), LOCK_CHILDREN_SCANNED_MAX);
    loop {
        let native = natives.peek().map(|native| &*native.name);
        let path = paths.peek().map(|path| &***path);
        let next = [native, path, key_locks.peek().copied(), consul_locks.peek().copied()];
        let Some(name) = next.into_iter().flatten().min() else {
            return wire::Locks { locks, more: false, hidden: hidden.get() };
        };
        let (is_native, is_path) = (native == Some(name), path == Some(name));
        if locks.len() == count_max || steps == 0 {
            return wire::Locks { locks, more: true, hidden: hidden.get() };
        }
        let mut of_one = ListSpace::default();
        let key_lock = key_locks.next_if(|key_lock| *key_lock == name);
        let consul_lock = consul_locks.next_if(|consul_lock| *consul_lock == name);
        let lock = if is_native {
            natives.next().map(|view| convert::lock(&view, 1, &mut of_one, state, now))
        } else if is_path {
            paths.next().and_then(|path| {
                let recipe = znodes::lock_with_first_holder(state.tree(), path)?;
                steps = steps.saturating_sub(recipe.steps);
                Some(convert::znode_lock(&recipe, &mut of_one, state, now))
            })
        } else {
            let lock = key_lock.and_then(|name| keys::lock(state, name, 1));
            let entry_count = lock.as_ref().map_or(0, |lock| lock.waiter_count as usize + 1);
            steps = steps.saturating_sub(entry_count);
            lock
        };
        let lock = lock.or_else(|| consul::lock(state, consul_lock?, now));
        let Some(lock) = lock else { continue };
        if !space.fits(&lock) {
            return wire::Locks { locks, more: true, hidden: hidden.get() };
        }
        locks.push(lock);
    }
}

fn page_of_sessions(
    state: &StateMachine,
    now: Stamp,
    list: &wire::ListSessions,
    count_max: usize,
) -> wire::Sessions {
    let after = (list.after != 0).then_some(SessionId(list.after));
    let found = state.sessions(after, count_max + 1);
    let mut space = ListSpace::default();
    let listed = found
        .iter()
        .take(count_max)
        .map(|view| convert::session(view, &mut ListSpace::default(), state, now));
    let sessions: Vec<_> = listed.take_while(|session| space.fits(session)).collect();
    wire::Sessions { more: sessions.len() < found.len(), sessions }
}

/// Returns the cluster status as this node sees it. This is the only query that works without a
/// quorum, because operators need the status most when the quorum is lost.
///
/// A client without read permission on all names gets only the fields needed to check that its
/// servers belong to one cluster.
pub(super) async fn cluster_status(
    node: &NodeHandle,
    caller: &Caller,
    key_bytes_max: Option<u64>,
    probe: bool,
) -> ResponseResult {
    let mut cluster = whole_cluster_status(node);
    if node.query(|state, _| caller.may_see_all(state)) {
        if probe {
            let down = node.unreachable_members().await;
            cluster.members.iter_mut().for_each(|it| it.is_down = Some(down.contains(&it.node)));
        }
        let measure = |max| node.query(|state, _| KeySpace::of(state.keys(), max).into());
        return Ok(Body::Cluster(wire::Cluster {
            key_space: key_bytes_max.map(measure),
            ..cluster
        }));
    }
    let voter = |member: wire::Member| wire::Member {
        node: member.node,
        is_voter: member.is_voter,
        ..wire::Member::default()
    };
    Ok(Body::Cluster(wire::Cluster {
        cluster_id: cluster.cluster_id,
        node: cluster.node,
        leader: cluster.leader,
        members: cluster.members.into_iter().map(voter).collect(),
        version: cluster.version,
        is_silent: cluster.is_silent,
        silent_until_stamp_ms: cluster.silent_until_stamp_ms,
        is_ready: cluster.is_ready,
        feature_level: cluster.feature_level,
        supported_feature_level: cluster.supported_feature_level,
        hidden: true,
        ..wire::Cluster::default()
    }))
}

fn whole_cluster_status(node: &NodeHandle) -> wire::Cluster {
    let status = node.status();
    let member = |member: &lockkeeper_node::MemberStatus| wire::Member {
        node: member.member.id,
        peer_address: member.member.peer_address.clone(),
        is_voter: member.is_voter,
        is_leader: status.leader == Some(member.member.id),
        heard_ms_ago: member.heard_ms_ago,
        matched_index: member.matched_index,
        round_trip_micros: member.round_trip_micros,
        leader_priority: member.leader_priority,
        request_percent: member.request_percent,
        is_better_leader: member.is_better_leader,
        is_down: None,
    };
    let old_cluster = match node.silence() {
        Some(Unavailable::OldCluster { servers }) => servers,
        _ => String::new(),
    };
    let of_state = node.query(|state, _| {
        let counts = state.counts();
        let grace_until = state.silence().and_then(|grace| grace.until);
        wire::Cluster {
            cluster_id: state.cluster().map(|id| id.to_string()).unwrap_or_default(),
            revision: state.revision().0,
            session_count: counts.sessions as u64,
            lock_count: counts.locks as u64,
            hold_count: counts.holds as u64,
            waiter_count: counts.waiters as u64,
            is_ready: status.is_ready,
            feature_level: state.feature_level().get(),
            supported_feature_level: FeatureLevel::SUPPORTED.get(),
            is_silent: state.is_silent(),
            silent_until_stamp_ms: grace_until.map_or(0, |until| until.0),
            ..wire::Cluster::default()
        }
    });
    wire::Cluster {
        node: status.id,
        leader: status.leader.unwrap_or(0),
        term: status.term,
        members: status.members.iter().map(member).collect(),
        applied_index: status.applied_index,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        old_cluster,
        waits_for: status.waits_for.unwrap_or_default(),
        ..of_state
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
