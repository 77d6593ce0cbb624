//! The ZooKeeper backend. Its locks share a queue with existing ZooKeeper lock recipes.
//!
//! A lock is a directory. Each queue entry consists of three ephemeral znodes that are created and
//! deleted atomically, because each recipe recognizes only its own names:
//!
//! ```text
//! _c_UUID-lock-0000000004        seen by Curator's InterProcessMutex and go-zookeeper
//! _c_UUID__WRIT__0000000005      seen by Curator's InterProcessReadWriteLock; or __READ__
//! _c_UUID__lock__0000000006      seen by kazoo's Lock, ReadLock and WriteLock
//! ```
//!
//! This backend treats every ephemeral znode whose name ends in ten digits as a queue entry.

mod census;
mod containers;
mod contenders;
mod ensemble;
mod entries;
mod ledger;
mod link;
mod pauses;
mod record_acl;
mod record_writes;
mod records;
mod semaphores;
mod session;
mod strays;
mod ttl_guard;
mod znodes;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{join, try_join, try_join_all};
use lockkeeper_wire::jute::{ErrorCode, Request};
use parking_lot::Mutex;

use self::ensemble::Ensemble;
use self::ledger::Ledger;
pub(super) use self::records::RecordZnode;
use self::session::{Session, report_delay};
use self::znodes::{Sharing, change, read};
use super::address::Address;
use super::queue::Blockers;
use super::{
    Backend, BackendError, ClientEnv, EntrySpec, Identity, LockQueue, Promises, RecordPage, Stored,
    Usage,
};
use crate::clock::Boottime;
use crate::views::Mode;

const PORT: u16 = 2181;

/// The timeout to request for a session that is used only for queries.
const QUERY_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for one ZooKeeper ensemble. It also tracks the sessions that this process has opened.
pub(super) struct ZooKeeper {
    ensemble: Arc<Ensemble>,
    /// The parent path of all locks, or an empty string for the root.
    chroot: String,
    sharing: Sharing,
    /// Whether run-once records are closed to anonymous clients.
    has_private_records: bool,
    sessions: Mutex<BTreeMap<u64, Arc<Session>>>,
    /// The session for queries outside a client session, and the time at which it was last used.
    query_session: Mutex<Option<(Arc<Session>, Boottime)>>,
    ledger: Mutex<Ledger>,
    containers: Mutex<containers::Containers>,
    has_records_directory: AtomicBool,
    supports_ttl: OnceLock<bool>,
    listing: Mutex<Option<records::Listing>>,
    census: Mutex<census::Census>,
}

impl ZooKeeper {
    /// Parses the URL after `zookeeper://`.
    pub(super) fn from_url(rest: &str, env: &ClientEnv) -> Result<Self, String> {
        let address =
            Address::parse(rest, PORT, &["tls", "user", "password_file", "acl", census::OPTION])?;
        let sharing = match address.option("acl") {
            None | Some("inherit") => Sharing::Inherit,
            Some("open") => Sharing::Open,
            Some("private") => Sharing::Private,
            Some(_) => return Err("the URL option acl must be inherit, open or private".to_owned()),
        };
        let ensemble = Arc::new(Ensemble::new(&address, env)?);
        let has_private_records =
            ensemble.has_user() && matches!(address.option("acl"), None | Some("private"));
        Ok(Self {
            ensemble,
            chroot: address.path,
            sharing,
            has_private_records,
            sessions: Mutex::default(),
            query_session: Mutex::default(),
            ledger: Mutex::default(),
            containers: Mutex::default(),
            has_records_directory: AtomicBool::new(false),
            supports_ttl: OnceLock::new(),
            listing: Mutex::default(),
            census: Mutex::default(),
        })
    }

    pub(super) fn servers(&self) -> Vec<String> {
        self.ensemble.failover.servers.clone()
    }

    /// Returns the session for queries, opening a new one if it may have expired.
    async fn query_session(&self) -> Result<Arc<Session>, BackendError> {
        let now = self.ensemble.clock.boottime();
        if let Some((session, last_used)) = &mut *self.query_session.lock()
            && now.since(*last_used) < session.timeout() / 2
        {
            *last_used = now;
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(Session::open(&self.ensemble, QUERY_SESSION_TIMEOUT).await?);
        *self.query_session.lock() = Some((Arc::clone(&session), self.ensemble.clock.boottime()));
        Ok(session)
    }

    /// Handles the result of a call in the client session `id`. If there is no such session, the
    /// call used the query session, whose expiry is only a temporary failure.
    fn query_result<T>(&self, id: u64, result: Result<T, BackendError>) -> Result<T, BackendError> {
        match result {
            Err(BackendError::SessionGone) if self.session(id).is_err() => {
                *self.query_session.lock() = None;
                Err(BackendError::Unreachable("the query's ZooKeeper session expired".to_owned()))
            }
            result => result,
        }
    }

    /// Returns the ZooKeeper session for the client session `id`. If there is none, returns a
    /// session that is used only for queries.
    async fn session_or_query_session(&self, id: u64) -> Result<Arc<Session>, BackendError> {
        match self.session(id) {
            Ok(session) => Ok(session),
            Err(_) => self.query_session().await,
        }
    }

    fn session(&self, id: u64) -> Result<Arc<Session>, BackendError> {
        self.sessions.lock().get(&id).cloned().ok_or(BackendError::SessionGone)
    }

    fn directory(&self, lock: &str) -> String {
        format!("{}/{lock}", self.chroot)
    }

    /// Returns the paths of an existing entry's znodes.
    fn paths(&self, spec: &EntrySpec) -> Result<Vec<String>, BackendError> {
        let (directory, names) = (self.directory(&spec.lock), self.names(spec));
        if names.is_empty() {
            return Err(BackendError::Refused("the lock has been released".to_owned()));
        }
        Ok(names.iter().map(|name| format!("{directory}/{name}")).collect())
    }
}

/// Closes an unused session in the background. If that fails, the session expires.
fn close(session: Arc<Session>) {
    tokio::spawn(async move { session.call(&Request::CloseSession).await.map(drop) });
}

impl Backend for ZooKeeper {
    const CAPABILITIES: Promises = Promises {
        engine: "zookeeper",
        is_fair: true,
        has_shared: true,
        has_permits: true,
        has_once: true,
        shortest_lease: Duration::from_secs(4),
        late_by: Duration::from_secs(2),
        survives_server_loss: true,
        survives_restore: false,
    };

    const NEEDS_SYNC: bool = true;
    const KEEPS_EXPIRED: bool = true;
    const SPACE_ADVICE: &str = "ZooKeeper keeps all records in its heap. Run `lockkeeper once \
        forget --expired --prefix ''`. `lockkeeper once forget --completed --prefix PREFIX \
        --older-than DUR` frees more, but lets those jobs run again. If the servers have enough \
        heap, raise the limit with the URL option records_max_mib.";

    fn renewal_delay(ttl: Duration) -> Duration {
        report_delay(ttl)
    }

    fn rtt(&self) -> Duration {
        self.ensemble.failover.timing.rtt()
    }

    async fn check(&self) -> Result<(), BackendError> {
        let known = self.sessions.lock().values().next().cloned();
        if let Some(session) = known {
            return match session.catch_up().await {
                // The client learns from its next heartbeat that the session has ended.
                Err(BackendError::SessionGone) => Ok(()),
                result => result,
            };
        }
        let session = self.query_session().await?;
        let path = if self.chroot.is_empty() { "/" } else { &self.chroot };
        let exists = Request::Exists(read(path));
        let (exists, ephemerals) =
            join(session.call(&exists), session.call(&strays::EPHEMERALS)).await;

        // A server closes the connection after a request that it does not know.
        if let Ok(response) = ephemerals {
            strays::check_support(response.header.err)?;
        }
        match self.query_result(0, exists)?.header.err {
            // Locks need no permission on the parent of their directories.
            ErrorCode::OK | ErrorCode::NO_AUTH => Ok(()),
            error => Err(self.rejection(path, error)),
        }
    }

    async fn open(&self, session: u64, ttl: Duration) -> Result<(), BackendError> {
        // A server limits the number of connections from one host.
        if let Some((query_session, _)) = self.query_session.lock().take() {
            close(query_session);
        }
        let opened = Arc::new(Session::open(&self.ensemble, ttl).await?);
        if let Err(error) = opened.check_timeout() {
            close(opened);
            return Err(error);
        }
        if opened.timeout() > ttl {
            let granted = opened.timeout();
            tracing::info!(asked = ?ttl, ?granted, "ZooKeeper granted a longer TTL than requested");
        }
        self.sessions.lock().insert(session, opened);
        Ok(())
    }

    fn identity(&self, session: u64) -> Option<Identity> {
        let (id, password) = self.session(session).ok()?.identity();
        Some((id.cast_unsigned(), password))
    }

    async fn renew(&self, session: u64) -> Result<(), BackendError> {
        self.session(session)?.renew().await
    }

    async fn end(&self, id: u64, secret: &[u8]) -> Result<(), BackendError> {
        let session = match (self.session(id), secret.try_into()) {
            (Ok(session), _) => session,
            (Err(_), Ok(password)) => {
                let (id, lease) = (id.cast_signed(), QUERY_SESSION_TIMEOUT);
                Arc::new(Session::of(&self.ensemble, lease, (id, password)))
            }
            (Err(gone), Err(_)) => return Err(gone),
        };
        session.call(&Request::CloseSession).await.map(drop)
    }

    fn forget(&self, session: u64) {
        self.sessions.lock().remove(&session);
        self.ledger.lock().forget(session);
    }

    fn names(&self, spec: &EntrySpec) -> Vec<String> {
        self.ledger.lock().get(spec).map(|entry| entry.names.clone()).unwrap_or_default()
    }

    async fn enqueue(
        &self,
        spec: &EntrySpec,
        is_repeated: bool,
    ) -> Result<Option<LockQueue>, BackendError> {
        let session = self.session(spec.session)?;
        if is_repeated && let Some(names) = self.find(&session, spec).await? {
            self.ledger.lock().update(spec, |entry| entry.names = names);
            return Ok(None);
        }

        let created = self.create(&session, spec).await;
        let is_refused = created.as_ref().is_err_and(|error| !error.is_transient());
        if is_refused && !is_repeated && self.names(spec).is_empty() {
            // No znode exists, so the entry's removal needs no request.
            self.ledger.lock().remove(spec);
        }
        created.map(|()| None)
    }

    async fn sync(&self, id: u64) -> Result<(), BackendError> {
        self.query_result(id, self.session_or_query_session(id).await?.catch_up().await)
    }

    async fn read_queue(
        &self,
        id: u64,
        lock: &str,
        own: Option<&EntrySpec>,
    ) -> Result<LockQueue, BackendError> {
        let session = self.session_or_query_session(id).await?;
        let names = own.map(|own| self.names(own)).unwrap_or_default();
        // Reading the token at the same time saves a round trip if the lock is granted.
        let reads = try_join(
            self.queue(id, &session, lock, &names),
            self.entry_stat(&session, lock, &names),
        );
        let (mut entries, stat) = self.query_result(id, reads.await)?;

        if let Some((own, stat)) = own.zip(stat)
            && let Some(entry) = entries.iter_mut().find(|entry| entry.names == names)
        {
            entry.token = stat.czxid.cast_unsigned();
            self.ledger.lock().update(own, |entry| entry.created_ms = Some(stat.ctime));
        }

        self.query_result(id, self.load_permits(&session, lock, &mut entries, own).await)?;
        Ok(LockQueue { lock: lock.to_owned(), entries, ..LockQueue::default() })
    }

    async fn load_details(
        &self,
        id: u64,
        queue: &mut LockQueue,
        indices: &[usize],
    ) -> Result<(), BackendError> {
        let session = self.session_or_query_session(id).await?;
        let load =
            |at: &usize| self.with_details(&session, &queue.lock, queue.entries[*at].clone());
        let loads: Vec<_> = indices.iter().map(load).collect();
        let entries = self.query_result(id, try_join_all(loads).await)?;
        for (at, entry) in indices.iter().zip(entries) {
            queue.entries[*at] = entry;
        }
        Ok(())
    }

    async fn grant_token(
        &self,
        spec: &EntrySpec,
        queue: LockQueue,
        at: usize,
    ) -> Result<Option<u64>, BackendError> {
        if matches!(spec.mode, Mode::Permits { .. }) {
            self.announce_grant(spec).await?;
        }
        Ok(Some(queue.entries[at].token).filter(|token| *token > 0))
    }

    async fn wait_for_removal(
        &self,
        session: u64,
        queue: &LockQueue,
        blockers: &Blockers,
    ) -> Result<(), BackendError> {
        // An entry blocks for as long as any of its znodes exists, so one watch is enough.
        let last = |at: &usize| queue.entries[*at].names.last().cloned();
        let names: Vec<String> = blockers.indices.iter().filter_map(last).collect();
        let session = self.session(session)?;
        if let [name] = &names[..]
            && blockers.includes_grant
        {
            let path = format!("{}/{name}", self.directory(&queue.lock));
            return self.await_grant(&session, &path).await;
        }
        self.watch(&session, &queue.lock, &names).await.map(drop)
    }

    async fn is_held(&self, spec: &EntrySpec, _token: u64) -> Result<bool, BackendError> {
        let session = self.session(spec.session)?;
        let Ok(paths) = self.paths(spec) else { return Ok(false) };
        match change(&session, entries::checks(&paths)).await? {
            Ok(_) => Ok(true),
            Err(ErrorCode::NO_NODE) => Ok(false),
            Err(error) => Err(self.rejection(&paths[0], error)),
        }
    }

    async fn watch_hold(&self, spec: &EntrySpec, _token: u64) -> Result<bool, BackendError> {
        self.watch(&*self.session(spec.session)?, &spec.lock, &self.names(spec)).await
    }

    async fn dequeue(&self, spec: &EntrySpec) -> Result<bool, BackendError> {
        let session = self.session(spec.session)?;
        if let Ok(paths) = self.paths(spec) {
            let existed = self.delete(&session, &paths).await?;
            self.ledger.lock().remove(spec);
            return Ok(existed);
        }

        // Whatever an unanswered request has created is a stray from now on.
        let is_doubtful = self.ledger.lock().get(spec).is_some();
        self.ledger.lock().remove(spec);
        if is_doubtful {
            session.catch_up().await?;
            self.remove_all_strays(spec.session).await?;
        }
        Ok(false)
    }

    async fn remove_strays(&self, session: u64) -> Result<(), BackendError> {
        self.remove_all_strays(session).await
    }

    async fn read(
        &self,
        id: u64,
        lock: &str,
        seems_one_time: bool,
    ) -> Result<Stored, BackendError> {
        let session = self.session_or_query_session(id).await?;
        self.query_result(id, self.read_record(&session, lock, seems_one_time).await)
    }

    fn seems_expired(stored: &Stored, keep_ms: u64, now_ms: u64) -> bool {
        stored.znode.age_ms(now_ms) >= keep_ms
    }

    fn has_expired(&self, spec: &EntrySpec, stored: &Stored, keep_ms: u64) -> bool {
        self.is_older_than(spec, &stored.znode, keep_ms)
    }

    async fn write(
        &self,
        spec: &EntrySpec,
        _token: u64,
        stored: Stored,
        dequeues: bool,
    ) -> Result<bool, BackendError> {
        let is_written = self.write_record(spec, stored, dequeues).await?;
        if is_written && dequeues {
            self.ledger.lock().remove(spec);
        }
        Ok(is_written)
    }

    async fn write_pauses(
        &self,
        lock: &str,
        stored: &Stored,
        pauses: Option<&[u8]>,
    ) -> Result<bool, BackendError> {
        self.replace_pauses(lock, &stored.pauses, pauses).await
    }

    async fn records(&self, prefix: &str, after: &str) -> Result<RecordPage, BackendError> {
        self.query_result(0, self.record_page(prefix, after).await)
    }

    async fn usage(&self, id: u64) -> Result<Option<Usage>, BackendError> {
        let session = self.session_or_query_session(id).await?;
        self.query_result(id, self.estimate(&session).await).map(Some)
    }

    async fn find_expired(
        &self,
        id: u64,
        runs: usize,
        seed: u64,
    ) -> Result<Vec<String>, BackendError> {
        self.query_result(0, self.sample(id, runs, seed).await)
    }
}
