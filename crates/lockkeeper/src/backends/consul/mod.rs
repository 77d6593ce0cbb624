//! The Consul backend. Its locks are compatible with Consul's Go client and `consul lock`.
//!
//! The Go client locks `KEY`, and `consul lock` locks `KEY/.lock`, so this backend locks both keys
//! atomically. Consul has no queue, so the first request after a release gets the lock. This
//! process keeps a local queue of its own requests for each lock, and sends only the first of them
//! to Consul.
//!
//! Safety depends only on the lease, which is measured on the client's clock. Consul expires a
//! session two TTLs after its last renewal. If a session ends in any other way, Consul's lock-delay
//! keeps the session's locks unavailable for one more TTL.

mod api;
mod config;
mod http;
mod keys;
mod pool;
mod queue;
mod unverified;

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use self::api::{Created, NewSession, SessionEntry};
use self::config::Config;
use self::http::{Agents, HttpRequest};
use self::keys::{Blocker, Keys};
use self::queue::{Queues, own_name};
use super::failover::{Call, Failover};
use super::queue::Blockers;
use super::stream::Dialer;
use super::value;
use super::{
    Backend, BackendError, ClientEnv, EntryMetadata, EntrySpec, Identity, LockQueue, Promises,
    QueueEntry, RecordPage, Stored,
};
use crate::heartbeat::heartbeat_period;
use crate::views::{Mode, Owner};

const PORT: u16 = 8500;
/// The polling interval for a lock-delay, whose end Consul does not signal, and for a held lock.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A client with many locks checks one held lock per this interval, on average.
const POLL_SPACING: Duration = Duration::from_millis(20);
/// The time that a poll is assumed to take, in round trips.
const POLL_ROUND_TRIPS: u32 = 2;
/// The maximum number of blocking queries. Waiters for further locks poll.
const WATCHES_MAX: usize = 32;
/// How long waiters poll after a blocking query has failed. The agent may have reached its
/// connection limit, and renewals need the free connections more.
const WATCH_PAUSE: Duration = Duration::from_secs(30);
/// The maximum jitter before a waiter retries. Consul notifies all waiters of a release
/// simultaneously, and commits their attempts even if they fail.
const SPREAD_MS: u64 = 50;
/// The jitter doubles with each consecutive hold that is shorter than this.
const SHORT_HOLD: Duration = Duration::from_millis(250);
const DOUBLINGS_MAX: u32 = 6;
/// The maximum lock-delay that Consul supports.
const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

/// The name of the placeholder queue entry that is shown while Consul's lock-delay blocks a lock.
const DELAY: &str = "lock-delay";

/// A client for one Consul cluster. It also tracks the sessions that this process has opened.
pub(super) struct Consul(Arc<Inner>);

struct Inner {
    agents: Arc<Agents>,
    queues: Mutex<Queues>,
    watches: Semaphore,
    /// When a blocking query last failed.
    watch_failed: Mutex<Option<Instant>>,
    /// When the next renewal is due. It stays in the past until that renewal has succeeded.
    renewal_due: watch::Sender<Instant>,
    node: Option<String>,
    key_suffixes: &'static [&'static str],
    ttl: Duration,
}

impl Consul {
    /// Parses the part of the URL after `consul://`. If the URL lists no agent, the address comes
    /// from Consul's standard environment variables.
    pub(super) fn from_url(rest: &str, env: &ClientEnv) -> Result<Self, String> {
        let Config { servers, tls, token, node, key_suffixes } =
            Config::resolve(rest, &|name| std::env::var_os(name))?;
        let dialer = Dialer::new(Arc::clone(&env.network), tls);
        let agents = Arc::new(Agents::new(Failover::new(servers, env.ttl), dialer, token));
        Ok(Self(Arc::new(Inner {
            agents,
            queues: Mutex::default(),
            watches: Semaphore::new(WATCHES_MAX),
            watch_failed: Mutex::default(),
            renewal_due: watch::Sender::new(Instant::now()),
            node,
            key_suffixes,
            ttl: env.ttl,
        })))
    }

    pub(super) fn servers(&self) -> Vec<String> {
        self.0.agents.failover.servers.clone()
    }

    /// Runs `work` with exclusive access to a lock's local queue. The work completes even if the
    /// caller is cancelled.
    async fn in_turn<T, F>(
        &self,
        spec: &EntrySpec,
        work: impl FnOnce(Arc<Inner>, EntrySpec) -> F,
    ) -> Result<T, BackendError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BackendError>> + Send + 'static,
    {
        let turn = self.0.queues.lock().turn(spec);
        let work = work(Arc::clone(&self.0), spec.clone());
        let (inner, spec) = (Arc::clone(&self.0), spec.clone());
        let done = tokio::spawn(async move {
            let done = {
                let _turn = turn.lock().await;
                work.await
            };
            inner.queues.lock().end_turn(&spec, turn);
            done
        });
        done.await.unwrap_or_else(|why| Err(BackendError::Unreachable(why.to_string())))
    }
}

/// Converts a Consul session UUID into a session ID and secret for the native protocol.
fn identity(uuid: &str) -> Option<Identity> {
    let bits = u128::from_str_radix(&uuid.replace('-', ""), 16).ok()?;
    Some(((bits >> 64) as u64, bits.to_be_bytes()))
}

fn uuid(secret: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(secret));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

impl Inner {
    fn keys(&self, lock: &str) -> Keys<'_> {
        let names = self.key_suffixes.iter().map(|suffix| format!("{lock}{suffix}")).collect();
        Keys { agents: &self.agents, names }
    }

    /// Records that a request which was `sent` at that time has started or extended the lease.
    fn renewed(&self, sent: Instant) {
        self.renewal_due.send_replace(sent + heartbeat_period(self.ttl));
    }

    /// Waits until a poll would end before the next renewal, but for at most about one TTL.
    ///
    /// Both share one connection. If they overlapped, a late renewal would open another, and the
    /// TLS handshakes of many holders would overwhelm an agent that is already slow.
    async fn yield_to_renewal(&self) {
        let (mut due, timing) = (self.renewal_due.subscribe(), &self.agents.failover.timing);
        let until = Instant::now() + self.ttl - heartbeat_period(self.ttl);
        while Instant::now() < until
            && Instant::now() + POLL_ROUND_TRIPS * timing.rtt() >= *due.borrow_and_update()
        {
            let _ = timeout(timing.limit(), due.changed()).await;
        }
    }

    async fn is_held(&self, call: Call, spec: &EntrySpec) -> Result<bool, BackendError> {
        let id = self.queues.lock().id(spec.session)?;
        self.keys(&spec.lock).are_held(call, &id).await
    }

    /// Tries to acquire the lock if the entry is first in its local queue. The caller must have the
    /// queue's turn.
    async fn try_lock(self: Arc<Self>, spec: EntrySpec) -> Result<(), BackendError> {
        let id = self.queues.lock().id(spec.session)?;
        let Some(mut claim) = self.queues.lock().claim_if_first(&spec) else { return Ok(()) };
        if self.queues.lock().is_ending(spec.session) {
            return Err(BackendError::Unreachable("the session is closing".to_owned()));
        }
        let blocker = self.keys(&spec.lock).lock(&id, &mut claim).await.map(|it| it.map(entry_of));
        self.queues.lock().update(&spec, claim, blocker.clone().ok().flatten());
        blocker.map(drop)
    }

    /// Removes a queue entry, and releases the lock if the entry holds it. Returns whether the
    /// entry existed. The caller must have the queue's turn.
    async fn dequeue(self: Arc<Self>, spec: EntrySpec) -> Result<bool, BackendError> {
        let id = self.queues.lock().id(spec.session)?;
        let claim = self.queues.lock().claim_if_first(&spec);
        let existed = match claim {
            Some(claim) => self.keys(&spec.lock).unlock(&id, &claim).await?,
            None => true,
        };
        self.queues.lock().remove(&spec);
        Ok(existed)
    }
}

/// Builds the queue entry that represents another client or the lock-delay.
fn entry_of(blocker: Blocker) -> QueueEntry {
    let (names, of, token, metadata) = match blocker {
        Blocker::Holder(key, entry) => {
            let (_, metadata) = value::read(&entry.bytes()).unwrap_or_default();
            let session = entry.session.unwrap_or_default();
            let of = identity(&session).map(|(id, _)| (id, 0));
            (vec![key, session], of, entry.modify_index, metadata)
        }
        Blocker::LockDelay => {
            let purpose = "lock-delay after the last holder's session ended".to_owned();
            let owner = Owner { host: "Consul".to_owned(), purpose, ..Owner::default() };
            (vec![DELAY.to_owned()], None, 0, EntryMetadata { owner, ..EntryMetadata::default() })
        }
    };
    QueueEntry { names, of, mode: Mode::Exclusive, token, is_persistent: false, metadata }
}

impl Backend for Consul {
    const CAPABILITIES: Promises = Promises {
        engine: "consul",
        is_fair: false,
        has_shared: false,
        has_permits: false,
        has_once: false,
        shortest_lease: Duration::from_secs(10),
        // At the minimum TTL, Consul waits for a second TTL and then for the lock-delay.
        late_by: Duration::from_secs(20),
        survives_server_loss: false,
        survives_restore: false,
    };

    fn rtt(&self) -> Duration {
        self.0.agents.failover.timing.rtt()
    }

    async fn check(&self) -> Result<(), BackendError> {
        let request = HttpRequest::get("/v1/status/leader".to_owned());
        // After an outage, heartbeats wait for this check, so it must not wait for other calls.
        let response = self.0.agents.call(Call::Renewal, &request).await?;
        match response.json::<String>().as_deref() {
            Ok("") => Err(BackendError::Unreachable("Consul has no leader".to_owned())),
            Ok(_) if response.status == StatusCode::OK => Ok(()),
            // An agent that requires TLS explains this in its response.
            _ if response.status == StatusCode::BAD_REQUEST => Err(response.unexpected()),
            _ => Err(BackendError::Refused("the server at this address isn't Consul".to_owned())),
        }
    }

    async fn open(&self, session: u64, ttl: Duration) -> Result<(), BackendError> {
        if ttl > LOCK_DELAY_MAX {
            let max = LOCK_DELAY_MAX.as_secs();
            let message = format!(
                "on Consul, a TTL of more than {max} s is unsafe: Consul's maximum lock-delay \
                 would be too short to protect the lock if the session is forcibly ended. Use a \
                 shorter TTL"
            );
            return Err(BackendError::TtlTooLong { message, max_ms: max * 1_000 });
        }
        let ttl = format!("{}ms", ttl.max(Self::CAPABILITIES.shortest_lease).as_millis());
        let new = NewSession {
            name: "lockkeeper".to_owned(),
            node: self.0.node.clone(),
            ttl: ttl.clone(),
            lock_delay: ttl,
            behavior: "delete",
            node_checks: [],
        };
        let request =
            HttpRequest::put("/v1/session/create", serde_json::to_vec(&new).unwrap_or_default());
        let sent = Instant::now();
        let created: Created = match (self.0.agents.call(Call::Write, &request).await, &new.node) {
            // An agent registers its own node shortly after it starts.
            (Err(BackendError::Unreachable(why)), Some(node))
                if why.contains("node registration") =>
            {
                let why = format!("the node {node:?} in the URL is not in Consul's catalog: {why}");
                return Err(BackendError::Refused(why));
            }
            (response, _) => response?.json()?,
        };
        self.0.queues.lock().open(session, created.id);
        self.0.renewed(sent);
        Ok(())
    }

    fn identity(&self, session: u64) -> Option<Identity> {
        identity(&self.0.queues.lock().id(session).ok()?)
    }

    async fn renew(&self, session: u64) -> Result<(), BackendError> {
        let path = format!("/v1/session/renew/{}", self.0.queues.lock().id(session)?);
        let (request, sent) = (HttpRequest::put(path, Vec::new()), Instant::now());
        let response = self.0.agents.call(Call::Renewal, &request).await?;
        match response.status {
            StatusCode::OK => {
                self.0.renewed(sent);
                Ok(())
            }
            StatusCode::NOT_FOUND => {
                if !self.0.queues.lock().is_ending(session) {
                    tracing::warn!(
                        "Consul has ended the session: the session expired, its node left the \
                         cluster, or it was destroyed"
                    );
                }
                Err(BackendError::SessionGone)
            }
            _ => Err(response.unexpected()),
        }
    }

    async fn end(&self, session: u64, secret: &[u8]) -> Result<(), BackendError> {
        let known = self.0.queues.lock().id(session);
        let id = match (known, secret.try_into()) {
            (Ok(id), _) => id,
            (Err(_), Ok(secret)) => uuid(secret),
            (Err(gone), Err(_)) => return Err(gone),
        };
        // Release the locks first. Otherwise, Consul blocks them for the lock-delay.
        let locks = self.0.queues.lock().begin_ending(session);
        for (lock, number) in locks {
            let (mode, metadata) = (Mode::Exclusive, EntryMetadata::default());
            let spec = EntrySpec { session, number, lock, mode, metadata, is_first_use: false };
            match self.dequeue(&spec).await {
                Err(error) if error.is_transient() => return Err(error),
                _ => {}
            }
        }
        let request = HttpRequest::put(format!("/v1/session/destroy/{id}"), Vec::new());
        self.0.agents.call(Call::Write, &request).await?.json::<bool>().map(drop)
    }

    fn forget(&self, session: u64) {
        self.0.queues.lock().forget(session);
    }

    fn names(&self, spec: &EntrySpec) -> Vec<String> {
        vec![own_name(spec.session, spec.number)]
    }

    async fn enqueue(
        &self,
        spec: &EntrySpec,
        _is_repeated: bool,
    ) -> Result<Option<LockQueue>, BackendError> {
        self.0.queues.lock().enqueue(spec).map(|()| None)
    }

    async fn read_queue(
        &self,
        session: u64,
        lock: &str,
        own: Option<&EntrySpec>,
    ) -> Result<LockQueue, BackendError> {
        let Some(spec) = own else {
            let holder = self.0.keys(lock).blocker().await?.map(entry_of);
            let mut waiters = self.0.queues.lock().entries(session, lock);
            waiters.retain(|entry| holder.is_some() && entry.token == 0);
            let entries = holder.into_iter().chain(waiters).collect();
            return Ok(LockQueue { lock: lock.to_owned(), entries, ..LockQueue::default() });
        };
        loop {
            if self.0.queues.lock().claim_if_first(spec).is_some() {
                self.in_turn(spec, Inner::try_lock).await?;
            }
            let queues = self.0.queues.lock();
            let blocker = queues.blocker(spec);
            // If the entry has only just become the first, it must try to acquire the lock.
            if queues
                .claim_if_first(spec)
                .is_none_or(|it| it.token().is_some() || blocker.is_some())
            {
                let entries = blocker.into_iter().chain(queues.entries(session, lock)).collect();
                return Ok(LockQueue { lock: lock.to_owned(), entries, ..LockQueue::default() });
            }
        }
    }

    async fn load_details(
        &self,
        _: u64,
        queue: &mut LockQueue,
        indices: &[usize],
    ) -> Result<(), BackendError> {
        for at in indices {
            let queue_entry = &mut queue.entries[*at];
            let [_, session] = &queue_entry.names[..] else { continue };
            if queue_entry.metadata != EntryMetadata::default() {
                continue;
            }
            let request = HttpRequest::get(format!("/v1/session/info/{session}"));
            let response = self.0.agents.call(Call::Read, &request).await;
            // The ACL token may lack permission to read the session.
            let entries = response.and_then(|response| response.json::<Vec<SessionEntry>>());
            if let Some(entry) = entries.ok().and_then(|mut entries| entries.pop()) {
                queue_entry.metadata.owner.host = entry.node;
                queue_entry.metadata.owner.purpose = entry.name;
            }
        }
        Ok(())
    }

    async fn wait_for_removal(
        &self,
        session: u64,
        queue: &LockQueue,
        blockers: &Blockers,
    ) -> Result<(), BackendError> {
        let Some(entry) = blockers.indices.first().map(|at| &queue.entries[*at]) else {
            return Ok(());
        };
        match (&entry.names[..], entry.of) {
            ([key, holder], _) => {
                let may_watch =
                    self.0.watch_failed.lock().is_none_or(|at| at.elapsed() > WATCH_PAUSE);
                let Some(_permit) = self.0.watches.try_acquire().ok().filter(|_| may_watch) else {
                    sleep(POLL_INTERVAL).await;
                    return Ok(());
                };
                let since = Instant::now();
                let unlocked = keys::unlocked(&self.0.agents, key, holder, entry.token).await;
                unlocked.inspect_err(|_| *self.0.watch_failed.lock() = Some(Instant::now()))?;
                let is_short = since.elapsed() < SHORT_HOLD;
                let rounds = self.0.queues.lock().count_round(session, &queue.lock, is_short);
                let spread_ms = SPREAD_MS << rounds.min(DOUBLINGS_MAX);
                sleep(Duration::from_millis(getrandom::u64().unwrap_or(0) % spread_ms)).await;
            }
            (_, Some((_, number))) => {
                let removal = self.0.queues.lock().watch(session, &queue.lock, number);
                if let Some(mut removal) = removal {
                    let _ = removal.changed().await;
                }
            }
            (_, None) => sleep(POLL_INTERVAL).await,
        }
        Ok(())
    }

    async fn is_held(&self, spec: &EntrySpec, _token: u64) -> Result<bool, BackendError> {
        self.0.is_held(Call::Read, spec).await
    }

    /// Polls, because a blocking query would halve the number of holders that fit on one host.
    async fn watch_hold(&self, spec: &EntrySpec, _token: u64) -> Result<bool, BackendError> {
        let locks = u32::try_from(self.0.queues.lock().count()).unwrap_or(u32::MAX);
        sleep((POLL_SPACING * locks).min(self.0.ttl / 3).max(POLL_INTERVAL)).await;
        self.0.yield_to_renewal().await;
        if self.0.is_held(Call::Poll, spec).await? {
            return Ok(true);
        }
        // Distinguish a deleted key from the end of the session.
        match timeout(self.0.agents.failover.timing.hedge_delay(), self.renew(spec.session)).await {
            Ok(Err(BackendError::SessionGone)) => Err(BackendError::SessionGone),
            _ => Ok(false),
        }
    }

    async fn dequeue(&self, spec: &EntrySpec) -> Result<bool, BackendError> {
        self.in_turn(spec, Inner::dequeue).await
    }

    async fn read(&self, _: u64, _: &str, _: bool) -> Result<Stored, BackendError> {
        Err(no_records())
    }

    async fn write(&self, _: &EntrySpec, _: u64, _: Stored, _: bool) -> Result<bool, BackendError> {
        Err(no_records())
    }

    async fn records(&self, _prefix: &str, _after: &str) -> Result<RecordPage, BackendError> {
        Err(no_records())
    }
}

/// Returns the error for calls that access run-once records. The bridge never makes such calls on
/// this backend, because `has_once` is false.
fn no_records() -> BackendError {
    BackendError::Unsupported(
        "Consul does not support run-once jobs, because its keys cannot expire".to_owned(),
    )
}
