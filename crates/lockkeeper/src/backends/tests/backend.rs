//! An in-memory backend for tests. It injects errors, and detects when a queue entry is removed
//! while the client is still using it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::Lease;
use crate::backends::{
    Backend, BackendError, EntryMetadata, EntrySpec, LockQueue, Promises, QueueEntry, RecordPage,
    Stored, queue::Blockers,
};
use crate::views::Mode;

pub(super) const TTL: Duration = Duration::from_secs(3);

/// An injected error.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) error: BackendError,
    /// Whether the call takes effect before it returns the error.
    pub(super) is_applied: bool,
}

/// Decides whether a call fails, given the method's name.
type Injector = Box<dyn FnMut(&'static str) -> Option<Fault> + Send>;

/// A mock backend that stores a single lock and its run-once record.
#[derive(Clone, Default)]
pub(super) struct MockBackend(Arc<Mutex<Store>>);

#[derive(Default)]
pub(super) struct Store {
    pub(super) entries: Vec<QueueEntry>,
    pub(super) record: Option<Vec<u8>>,
    pub(super) calls: Vec<&'static str>,
    /// The lease of the lock under which the client is currently running work.
    pub(super) working: Option<Lease>,
    pub(super) violations: Vec<&'static str>,
    pub(super) extra_delay: Duration,
    /// The additional time that opening a session takes.
    pub(super) open_delay: Duration,
    /// Whether the renewals that start now never complete.
    pub(super) is_renewal_hanging: bool,
    deadlines: BTreeMap<u64, Instant>,
    revision: u64,
    injector: Option<Injector>,
}

impl Store {
    /// Inserts an entry of another client at the head of the queue.
    pub(super) fn insert_foreign(&mut self, is_persistent: bool) {
        let (names, metadata) = (vec!["foreign".to_owned()], EntryMetadata::default());
        let entry = QueueEntry {
            names,
            of: None,
            mode: Mode::Exclusive,
            token: 0,
            is_persistent,
            metadata,
        };
        self.entries.insert(0, entry);
    }

    pub(super) fn remove_foreign(&mut self) {
        self.entries.retain(|entry| entry.of.is_some());
    }

    /// Removes the entries whose session ID and request sequence number satisfy `matches`. Returns
    /// whether the client was using one of them.
    fn remove(&mut self, matches: impl Fn((u64, u64)) -> bool) -> bool {
        let in_use = self.working.as_ref().map(Lease::token);
        let removed = self.entries.extract_if(.., |entry| entry.of.is_some_and(&matches));
        removed.filter(|entry| Some(entry.token) == in_use).count() > 0
    }

    pub(super) fn end_session(&mut self, session: u64) {
        self.deadlines.remove(&session);
        let is_held = self.working.as_ref().is_some_and(|lease| lease.state().is_held());
        if self.remove(|(owner, _)| owner == session) && is_held {
            self.violations.push("the session ended before the loss was reported");
        }
    }

    fn contains(&self, spec: &EntrySpec) -> bool {
        self.entries.iter().any(|entry| entry.names == names(spec))
    }
}

/// Returns two names for each entry, as the ZooKeeper backend does.
fn names(spec: &EntrySpec) -> Vec<String> {
    ["a", "b"].map(|part| format!("{}-{}-{part}", spec.session, spec.number)).into()
}

impl MockBackend {
    /// Locks the store and expires overdue sessions.
    pub(super) fn store(&self) -> MutexGuard<'_, Store> {
        let mut store = self.0.lock();
        while let Some((&id, _)) = store.deadlines.iter().find(|(_, at)| **at <= Instant::now()) {
            store.end_session(id);
        }
        store
    }

    pub(super) fn inject(&self, with: impl FnMut(&'static str) -> Option<Fault> + Send + 'static) {
        self.store().injector = Some(Box::new(with));
    }

    /// Makes every call to the given methods fail before it takes effect. Calls to other methods
    /// succeed.
    pub(super) fn fail(&self, methods: &'static [&str], error: BackendError) {
        let fault = Fault { error, is_applied: false };
        self.inject(move |method| methods.contains(&method).then(|| fault.clone()));
    }

    pub(super) fn recover(&self) {
        self.store().injector = None;
    }

    async fn call<T>(
        &self,
        method: &'static str,
        apply: impl FnOnce(&mut Store) -> Result<T, BackendError>,
    ) -> Result<T, BackendError> {
        let delay = self.store().extra_delay + Duration::from_millis(20);
        sleep(delay).await;
        let mut store = self.store();
        store.calls.push(method);
        let Some(fault) = store.injector.as_mut().and_then(|inject| inject(method)) else {
            return apply(&mut store);
        };
        if fault.is_applied {
            let _ = apply(&mut store);
        }
        Err(fault.error)
    }
}

impl Backend for MockBackend {
    const CAPABILITIES: Promises = Promises { shortest_lease: TTL, ..Promises::NATIVE };

    fn rtt(&self) -> Duration {
        self.store().extra_delay
    }

    async fn check(&self) -> Result<(), BackendError> {
        self.call("check", |_| Ok(())).await
    }

    async fn open(&self, session: u64, ttl: Duration) -> Result<(), BackendError> {
        let delay = self.store().open_delay;
        sleep(delay).await;
        self.call("open", |store| {
            store.deadlines.insert(session, Instant::now() + ttl);
            Ok(())
        })
        .await
    }

    async fn renew(&self, session: u64) -> Result<(), BackendError> {
        if self.store().is_renewal_hanging {
            std::future::pending::<()>().await;
        }
        self.call("renew", |store| {
            *store.deadlines.get_mut(&session).ok_or(BackendError::SessionGone)? =
                Instant::now() + TTL;
            Ok(())
        })
        .await
    }

    async fn end(&self, session: u64, _: &[u8]) -> Result<(), BackendError> {
        self.call("end", |store| {
            store.end_session(session);
            Ok(())
        })
        .await
    }

    fn names(&self, spec: &EntrySpec) -> Vec<String> {
        names(spec)
    }

    async fn enqueue(&self, spec: &EntrySpec, _: bool) -> Result<Option<LockQueue>, BackendError> {
        self.call("enqueue", |store| {
            store.deadlines.get(&spec.session).ok_or(BackendError::SessionGone)?;
            if !store.contains(spec) {
                store.revision += 1;
                store.entries.push(QueueEntry {
                    names: names(spec),
                    of: Some((spec.session, spec.number)),
                    mode: spec.mode,
                    token: store.revision,
                    is_persistent: false,
                    metadata: EntryMetadata::default(),
                });
            }
            Ok(None)
        })
        .await
    }

    async fn read_queue(
        &self,
        _: u64,
        lock: &str,
        _: Option<&EntrySpec>,
    ) -> Result<LockQueue, BackendError> {
        let entries = self.call("read_queue", |store| Ok(store.entries.clone())).await?;
        Ok(LockQueue { lock: lock.to_owned(), entries, ..LockQueue::default() })
    }

    async fn load_details(
        &self,
        _: u64,
        _: &mut LockQueue,
        _: &[usize],
    ) -> Result<(), BackendError> {
        self.call("load_details", |_| Ok(())).await
    }

    async fn wait_for_removal(
        &self,
        _: u64,
        _: &LockQueue,
        _: &Blockers,
    ) -> Result<(), BackendError> {
        self.call("wait_for_removal", |_| Ok(())).await?;
        // A watch may complete early.
        sleep(TTL / 3).await;
        Ok(())
    }

    async fn is_held(&self, spec: &EntrySpec, _: u64) -> Result<bool, BackendError> {
        self.call("is_held", |store| Ok(store.contains(spec))).await
    }

    async fn watch_hold(&self, spec: &EntrySpec, _: u64) -> Result<bool, BackendError> {
        let is_held = self.call("watch_hold", |store| Ok(store.contains(spec))).await?;
        if is_held {
            sleep(TTL / 3).await;
        }
        Ok(is_held)
    }

    async fn dequeue(&self, spec: &EntrySpec) -> Result<bool, BackendError> {
        self.call("dequeue", |store| {
            let existed = store.contains(spec);
            if store.remove(|owner| owner == (spec.session, spec.number)) {
                store.violations.push("the entry was removed while the client was working");
            }
            Ok(existed)
        })
        .await
    }

    async fn read(&self, _: u64, _: &str, _: bool) -> Result<Stored, BackendError> {
        let value = self.call("read", |store| Ok(store.record.clone())).await?;
        Ok(Stored { value, ..Stored::default() })
    }

    async fn write(
        &self,
        spec: &EntrySpec,
        _: u64,
        stored: Stored,
        dequeues: bool,
    ) -> Result<bool, BackendError> {
        self.call("write", |store| {
            let is_held = store.contains(spec);
            if is_held {
                store.record = stored.value;
            }
            if dequeues && store.remove(|owner| owner == (spec.session, spec.number)) {
                store.violations.push("the entry was removed while the client was working");
            }
            Ok(is_held)
        })
        .await
    }

    async fn records(&self, _: &str, _: &str) -> Result<RecordPage, BackendError> {
        let value = self.call("records", |store| Ok(store.record.clone())).await?;
        let records = vec![("x".to_owned(), Stored { value, ..Stored::default() })];
        Ok(RecordPage { records, has_more: false })
    }
}
