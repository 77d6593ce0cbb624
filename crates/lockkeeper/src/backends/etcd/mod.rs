//! The etcd backend. It uses the key layout of the Go client's `concurrency` package. A lock is a
//! key prefix, and each queue entry is a key under that prefix with a lease attached. This backend
//! therefore shares each lock's queue with `etcdctl lock` and Go's `Mutex`.
//!
//! A key counts as a queue entry only if it has no slash after the prefix. This is necessary
//! because the prefix `a/` also matches the entries of the lock `a/b`.

mod client;
mod listing;
mod predecessors;
mod records;
mod requests;
mod retention;
mod rpc;
mod status;
mod version;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use lockkeeper_wire::etcd::compare::CompareResult;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use self::client::Client;
use self::requests::{created, put, revision_of, term};
use self::version::VersionCheck;
use super::address::Address;
use super::failover::Call;
use super::queue::Blockers;
use super::value;
use super::{
    Backend, BackendError, ClientEnv, EntrySpec, LockQueue, Promises, RecordPage, Stored, Usage,
};
use crate::transport::url::DEFAULT_PORT;
use crate::views::Mode;

/// The number of run-once records in a page of a listing.
const PAGE_RECORDS: i64 = 1_000;
/// A client that starts runs sweeps expired records at least this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How long closing a session waits for a sweep, so that short-lived processes also complete one.
const SWEEP_WAIT_MAX: Duration = Duration::from_millis(500);

/// A client for one etcd cluster.
pub(super) struct Etcd {
    client: Arc<Client>,
    /// A key that the etcd user has permission to read. It is a placeholder until the first lock
    /// request.
    readable: Mutex<Bytes>,
    version: VersionCheck,
    /// Whether the client has tried to open a session.
    has_opened: AtomicBool,
    writer: records::Writer,
    sweeps: Mutex<Sweeps>,
    /// The creation revisions of the entries in long queues, by session and request number.
    long_waits: Mutex<BTreeMap<(u64, u64), i64>>,
    /// The requests whose entries may exist, by session and request number.
    requests: Mutex<BTreeSet<(u64, u64)>>,
}

/// Schedules the sweeps of expired run-once records.
#[derive(Default)]
struct Sweeps {
    /// The latest sweep and its start time.
    last: Option<(JoinHandle<()>, Instant)>,
    runs_since: u32,
}

impl Etcd {
    /// Parses the URL after `etcd://`: `host:port,…[?tls=PATH][&user=NAME&password_file=PATH]`.
    pub(super) fn from_url(rest: &str, env: &ClientEnv) -> Result<Self, String> {
        let options = ["tls", "user", "password_file", version::OPTION];
        let address = Address::parse(rest, DEFAULT_PORT, &options)?;
        if !address.path.is_empty() {
            let path = &address.path;
            return Err(format!(
                "an etcd URL cannot have a path; put it in the lock name instead: {path}/NAME"
            ));
        }
        Ok(Self {
            client: Arc::new(Client::new(&address, env.ttl)?),
            readable: Mutex::new(Bytes::from_static(b"lockkeeper")),
            version: VersionCheck::new(&address, env)?,
            has_opened: AtomicBool::new(false),
            writer: records::Writer::default(),
            sweeps: Mutex::default(),
            long_waits: Mutex::default(),
            requests: Mutex::default(),
        })
    }

    /// Returns each server as `host:port`.
    pub(super) fn servers(&self) -> Vec<String> {
        self.client.failover.servers.clone()
    }

    /// Counts the start of a run, and sweeps in the background if a sweep is due. Sweeps examine
    /// records twice as fast as runs create them.
    fn count_run(&self, spec: &EntrySpec) {
        let mut sweeps = self.sweeps.lock();
        sweeps.runs_since = sweeps.runs_since.saturating_add(1);
        let is_behind = sweeps.runs_since >= retention::RECORDS_PER_SWEEP / 2;
        let is_due = |(task, since): &(JoinHandle<()>, Instant)| {
            task.is_finished() && (is_behind || since.elapsed() >= SWEEP_INTERVAL)
        };
        if sweeps.last.as_ref().is_none_or(is_due) {
            let (client, now_ms) = (Arc::clone(&self.client), spec.metadata.since_ms);
            let task = tokio::spawn(async move {
                if let Err(error) = retention::sweep(&client, now_ms).await {
                    tracing::debug!(%error, "cannot sweep expired run-once records");
                }
            });
            *sweeps = Sweeps { last: Some((task, Instant::now())), runs_since: 0 };
        }
    }

    /// Discards what remains of an entry after its key was deleted.
    async fn clean_up(&self, spec: &EntrySpec) {
        self.long_waits.lock().remove(&(spec.session, spec.number));
        self.requests.lock().remove(&(spec.session, spec.number));
        records::clean_up(&self.client, self.writer.take(spec.session, Some(spec.number))).await;
    }

    /// Returns the store's revision if the entry that received `token` still exists. A delayed
    /// request can recreate a deleted key, but only at a later revision.
    async fn held_at(&self, spec: &EntrySpec, token: u64) -> Result<Option<i64>, BackendError> {
        let (kv, revision) = self.client.get(key(spec).into()).await?;
        Ok(kv.filter(|kv| kv.create_revision.cast_unsigned() <= token).map(|_| revision))
    }
}

/// Derives the etcd lease ID, which must be positive, from a session ID.
fn lease(session: u64) -> i64 {
    ((session & i64::MAX as u64).max(1)).cast_signed()
}

fn key(spec: &EntrySpec) -> String {
    format!("{}/{:x}-{:x}", spec.lock, lease(spec.session), spec.number)
}

impl Backend for Etcd {
    const CAPABILITIES: Promises = Promises {
        engine: "etcd",
        is_fair: true,
        has_shared: true,
        has_permits: true,
        has_once: true,
        shortest_lease: Duration::from_secs(2),
        late_by: Duration::from_secs(1),
        survives_server_loss: true,
        survives_restore: false,
    };
    const SHOWS_TOKENS: bool = false;
    const MAY_BE_LATE: bool = true;
    const ALLOWS_LEADING_SLASH: bool = true;
    const SPACE_ADVICE: &str = "etcd keeps every revision until it is compacted. Run `etcdctl \
        compaction REVISION` with the revision from `etcdctl endpoint status -w json`, and start \
        etcd with --auto-compaction-retention=1h. If `etcdctl alarm list` shows NOSPACE, then run \
        `etcdctl defrag --cluster` and `etcdctl alarm disarm`. If that frees too little, raise \
        --quota-backend-bytes.";

    fn rtt(&self) -> Duration {
        self.client.failover.timing.rtt()
    }

    async fn check(&self) -> Result<(), BackendError> {
        let key = self.readable.lock().clone();
        // After an outage, heartbeats wait for this check, so it must not wait for other calls.
        let has_opened = self.has_opened.load(Ordering::Relaxed);
        let call = if has_opened { Call::Renewal } else { Call::Read };
        let term = self.client.call(call, |connection| term(connection, key.clone()));
        let (term, version) = join(term, self.version.run(&self.client)).await;
        term.and(version)
    }

    async fn open(&self, session: u64, ttl: Duration) -> Result<(), BackendError> {
        let seconds = i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        self.has_opened.store(true, Ordering::Relaxed);
        let granted = self.client.grant(lease(session), seconds).await?;
        if granted > seconds {
            tracing::info!(asked = seconds, granted, "etcd granted a longer TTL than requested");
        }
        Ok(())
    }

    async fn renew(&self, session: u64) -> Result<(), BackendError> {
        let key = self.readable.lock().clone();
        self.client.renew(lease(session), key).await
    }

    async fn end(&self, session: u64, _secret: &[u8]) -> Result<(), BackendError> {
        self.client.revoke(lease(session)).await?;
        records::clean_up(&self.client, self.writer.take(session, None)).await;
        let sweep = self.sweeps.lock().last.take();
        if let Some((task, _)) = sweep {
            let _ = timeout(SWEEP_WAIT_MAX, task).await;
        }
        Ok(())
    }

    fn forget(&self, session: u64) {
        self.long_waits.lock().retain(|(of, _), _| *of != session);
        self.requests.lock().retain(|(of, _)| *of != session);
        let (client, leases) = (Arc::clone(&self.client), self.writer.take(session, None));
        if !leases.is_empty() {
            tokio::spawn(async move {
                if let Ok(()) | Err(BackendError::SessionGone) = client.revoke(lease(session)).await
                {
                    records::clean_up(&client, leases).await;
                }
            });
        }
    }

    fn names(&self, spec: &EntrySpec) -> Vec<String> {
        vec![key(spec)]
    }

    async fn enqueue(
        &self,
        spec: &EntrySpec,
        _is_repeated: bool,
    ) -> Result<Option<LockQueue>, BackendError> {
        self.requests.lock().insert((spec.session, spec.number));

        let key = Bytes::from(key(spec));
        let is_new = created(key.clone(), CompareResult::Equal, 0);
        let create = put(key.clone(), value::of(spec), lease(spec.session));
        let response = self.client.txn(vec![is_new], [create, listing::peek(&spec.lock)]).await?;
        *self.readable.lock() = key;
        Ok(listing::uncontended(spec, response))
    }

    async fn read_queue(
        &self,
        _session: u64,
        lock: &str,
        own: Option<&EntrySpec>,
    ) -> Result<LockQueue, BackendError> {
        let Some(own) = own else { return listing::read_queue(&self.client, lock).await };
        let id = (own.session, own.number);
        let mut created = self.long_waits.lock().remove(&id);
        let queue =
            listing::read_for(&self.client, lock, (&key(own), own.mode), &mut created).await?;
        if let Some(created) = created {
            self.long_waits.lock().insert(id, created);
        }
        Ok(queue)
    }

    async fn load_details(
        &self,
        _session: u64,
        queue: &mut LockQueue,
        indices: &[usize],
    ) -> Result<(), BackendError> {
        listing::load_values(&self.client, queue, indices).await
    }

    async fn grant_token(
        &self,
        spec: &EntrySpec,
        queue: LockQueue,
        _at: usize,
    ) -> Result<Option<u64>, BackendError> {
        if spec.mode == Mode::Exclusive {
            return Ok(Some(queue.revision));
        }
        // Concurrent holders may have read the same revision, so each writes to get its own.
        let key = Bytes::from(key(spec));
        let exists = created(key.clone(), CompareResult::Greater, 0);
        let is_same = created(key.clone(), CompareResult::Less, queue.revision.cast_signed() + 1);
        let rewrite = put(key, value::of(spec), lease(spec.session));
        let response = self.client.txn(vec![exists, is_same], [rewrite]).await?;
        Ok(response.succeeded.then(|| revision_of(response.header).cast_unsigned()))
    }

    async fn wait_for_removal(
        &self,
        _session: u64,
        queue: &LockQueue,
        blockers: &Blockers,
    ) -> Result<(), BackendError> {
        let names: Vec<&str> =
            blockers.indices.iter().map(|at| &*queue.entries[*at].names[0]).collect();
        let (client, revision) = (&self.client, queue.revision.cast_signed());
        match names[..] {
            [name] if blockers.includes_grant => {
                watch::change(client, name.to_owned().into(), revision).await
            }
            // The name of a key that is not UTF-8 differs from the key.
            [name] if !name.contains(char::REPLACEMENT_CHARACTER) => {
                watch::deletion(client, name.to_owned().into(), revision).await
            }
            _ => {
                let names = names.into_iter().collect();
                watch::deletions(client, &queue.lock, names, blockers.needed, revision).await
            }
        }
    }

    async fn is_held(&self, spec: &EntrySpec, token: u64) -> Result<bool, BackendError> {
        Ok(self.held_at(spec, token).await?.is_some())
    }

    async fn watch_hold(&self, spec: &EntrySpec, token: u64) -> Result<bool, BackendError> {
        let Some(revision) = self.held_at(spec, token).await? else { return Ok(false) };
        watch::deletion(&self.client, key(spec).into(), revision).await.map(|()| false)
    }

    async fn dequeue(&self, spec: &EntrySpec) -> Result<bool, BackendError> {
        let deleted = self.client.delete(key(spec).into()).await;
        // If the key remains, it is a stray now.
        self.requests.lock().remove(&(spec.session, spec.number));
        let existed = deleted?;

        self.clean_up(spec).await;
        Ok(existed)
    }

    async fn remove_strays(&self, session: u64) -> Result<(), BackendError> {
        let id = lease(session);
        for key in self.client.lease(id).await?.keys {
            let own = listing::owner(&key).filter(|(lease, _)| *lease == id.cast_unsigned());
            if own.is_some_and(|(_, number)| !self.requests.lock().contains(&(session, number))) {
                self.client.delete(key).await?;
            }
        }
        Ok(())
    }

    async fn read(&self, _: u64, lock: &str, _: bool) -> Result<Stored, BackendError> {
        records::read(&self.client, lock).await
    }

    async fn write(
        &self,
        spec: &EntrySpec,
        token: u64,
        stored: Stored,
        dequeues: bool,
    ) -> Result<bool, BackendError> {
        if stored.value.is_some() && stored.keep_ms.is_none() {
            self.count_run(spec);
        }
        let entry = (key(spec).into(), token);
        let is_written = self.writer.write(&self.client, spec, entry, stored, dequeues).await?;
        if is_written && dequeues {
            self.clean_up(spec).await;
        }
        Ok(is_written)
    }

    async fn write_pauses(
        &self,
        lock: &str,
        stored: &Stored,
        pauses: Option<&[u8]>,
    ) -> Result<bool, BackendError> {
        records::write_pauses(&self.client, lock, stored, pauses).await
    }

    async fn records(&self, prefix: &str, after: &str) -> Result<RecordPage, BackendError> {
        records::page(&self.client, (prefix, after), PAGE_RECORDS).await
    }

    async fn usage(&self, _session: u64) -> Result<Option<Usage>, BackendError> {
        let status = match self.client.status().await {
            // Some versions report their status only to administrators.
            Err(error) if !error.is_transient() => return Ok(None),
            status => status?,
        };

        // The alarm rejects all writes until it is disarmed, even after a compaction.
        if status.errors.iter().any(|error| error.contains("NOSPACE")) {
            let bytes = status.db_size.max(1).cast_unsigned();
            return Ok(Some(Usage { bytes, bytes_max: bytes }));
        }

        // etcd 3.5 reports no quota, and a negative one is disabled.
        let bytes = status.db_size_in_use.cast_unsigned();
        let bytes_max = u64::try_from(status.db_size_quota).ok().filter(|quota| *quota > 0);
        Ok(bytes_max.map(|bytes_max| Usage { bytes, bytes_max }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::network::SystemNetwork;

    fn from_url(rest: &str) -> Result<Etcd, String> {
        let (network, clock) = (Arc::new(SystemNetwork), Arc::new(SystemClock));
        Etcd::from_url(rest, &ClientEnv { network, clock, ttl: Duration::from_secs(10) })
    }

    #[test]
    fn etcd_url_parser_extracts_servers_and_rejects_invalid_input() {
        let etcd = from_url("a,b:1,[::1]:7,[::2]/").map(|etcd| etcd.servers());
        assert_eq!(etcd.unwrap(), ["a:2379", "b:1", "[::1]:7", "[::2]:2379"]);
        for (url, what) in [
            ("", "a host is missing"),
            ("a,,b", "a host is missing"),
            ("user:secret@a", "?user=NAME&password_file=PATH"),
            ("a?token=x", "unknown or empty URL option"),
            ("a?user=ci", "password_file"),
            ("a?user=ci&password_file=/no/such", "/no/such"),
            ("a?tls=/no/such", "ca.crt"),
            ("http://a:2379", "must not have its own scheme"),
            ("a?allow_lease_bugs=yes", "must be true or false"),
            ("a/locks", "cannot have a path"),
        ] {
            let Err(why) = from_url(url) else { panic!("{url} was accepted") };
            assert!(why.contains(what) && !why.contains("secret"), "{url}: {why}");
        }
    }
}
