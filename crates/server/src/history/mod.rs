//! The lock history: one record for each hold or wait that has ended, in files on each server.
//!
//! Every server applies every command, so each records the same history without replicating it. The
//! node's thread only queues records. A dedicated thread writes them, without fsync: after a crash,
//! the node applies its log again, which restores the missing records. The files are synced before
//! each snapshot, because the log is replayed only from there.
//!
//! # Guarantees
//!
//! - The files use at most `history_bytes_max`, plus one record per series.
//! - A slow or failed disk never blocks the node.
//! - Every period whose records may be missing is reported as a gap.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

pub(crate) use self::record::Record;
use self::record::{Gap, GapCause, Line, Position, Revocations, Series};
pub(crate) use self::recorder::Recorder;
pub(crate) use self::search::{Found, Query};
use self::store::Store;

mod record;
mod recorder;
mod search;
mod segment;
mod store;
#[cfg(test)]
mod tests;

/// The maximum number of records that wait to be written.
const QUEUED_MAX: usize = 100_000;

/// The writer collects records for this long, unless [`BATCH`] of them arrive earlier.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const BATCH: usize = 2_000;

/// How long a query or a snapshot waits for a writer that is blocked on the disk.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The history of one server.
pub(crate) struct History {
    directory: PathBuf,
    bytes_max: u64,
    queue: Mutex<Queue>,
    filled: Condvar,
    /// `None` before the node has locked the data directory, if the files cannot be opened, and
    /// after the server has stopped.
    store: Mutex<Option<Store>>,
    writer: Mutex<Option<JoinHandle<()>>>,
    dropped: AtomicU64,
    /// The recorder's revocations. A checkpoint stores them, because a snapshot does not.
    revocations: Mutex<Revocations>,
}

/// What has not been written yet.
#[derive(Default)]
struct Queue {
    lines: Vec<(Series, Line)>,
    /// The period in which short holds exceeded their rate limit.
    omitted: Option<Gap>,
    /// The period in which `lines` was full.
    overflow: Option<Gap>,
    is_closed: bool,
}

impl History {
    pub(crate) fn new(directory: PathBuf, bytes_max: u64) -> Self {
        Self {
            directory,
            bytes_max,
            queue: Mutex::new(Queue { is_closed: true, ..Queue::default() }),
            filled: Condvar::new(),
            store: Mutex::default(),
            writer: Mutex::default(),
            dropped: AtomicU64::new(0),
            revocations: Mutex::default(),
        }
    }

    /// Returns the number of records that were lost to a full queue or a write error.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Returns who has revoked a current hold or its session, and why.
    pub(crate) fn revocation(&self, session: u64, token: u64) -> Option<(String, String)> {
        let all = self.revocations.lock();
        let revoked = all.get(&(session, token)).or_else(|| all.get(&(session, 0)))?;
        Some((revoked.by.clone(), revoked.reason.clone()))
    }

    /// Opens the files and starts the writer. The state is the one after log entry `index`, at time
    /// `at`. Returns the position of the last stored record of each series.
    fn open(self: &Arc<Self>, index: u64, at: u64) -> [Position; 2] {
        let opened = Store::open(&self.directory, self.bytes_max, index, at);
        let started = opened.and_then(|(store, revocations)| {
            *self.revocations.lock() = revocations;
            let (last, this) = (store.last_positions(), Arc::clone(self));
            *self.store.lock() = Some(store);
            self.queue.lock().is_closed = false;
            let writer = thread::Builder::new().name("history".to_owned());
            *self.writer.lock() = Some(writer.spawn(move || this.write_until_closed())?);
            Ok(last)
        });
        started.unwrap_or_else(|error| {
            let directory = self.directory.display();
            tracing::error!(%directory, %error, "the lock history is off until the next start");
            self.close();
            Default::default()
        })
    }

    fn push(&self, series: Series, line: Line) {
        let queue = &mut *self.queue.lock();
        match &line {
            _ if queue.is_closed => return,
            Line::End(record) if queue.lines.len() >= QUEUED_MAX => {
                self.dropped.fetch_add(1, Ordering::Relaxed);
                return Gap::extend(&mut queue.overflow, GapCause::Overflow, record.position.at);
            }
            _ => queue.lines.push((series, line)),
        }
        if matches!(queue.lines.len(), 1 | BATCH) {
            self.filled.notify_one();
        }
    }

    /// Notes that a short hold that ended at time `at` is not recorded.
    fn omit(&self, at: u64) {
        let queue = &mut *self.queue.lock();
        if queue.omitted.is_none() {
            self.filled.notify_one();
        }
        Gap::extend(&mut queue.omitted, GapCause::RateLimit, at);
    }

    fn write_until_closed(&self) {
        loop {
            let mut queue = self.queue.lock();
            let is_idle = |it: &mut Queue| it.lines.is_empty() && it.omitted.is_none();
            self.filled.wait_while(&mut queue, |it| is_idle(it) && !it.is_closed);
            let is_small = |it: &mut Queue| it.lines.len() < BATCH && !it.is_closed;
            self.filled.wait_while_for(&mut queue, is_small, WRITE_INTERVAL);
            let is_closed = queue.is_closed;
            drop(queue);
            let mut store = self.store.lock();
            self.write(&mut store);
            if is_closed {
                *store = None;
                return;
            }
        }
    }

    /// Writes the queued records. The caller's lock on the store keeps them in order.
    fn write(&self, store: &mut Option<Store>) {
        let (mut lines, gaps) = {
            let queue = &mut *self.queue.lock();
            (std::mem::take(&mut queue.lines), [queue.omitted.take(), queue.overflow.take()])
        };
        lines.extend(gaps.into_iter().flatten().map(|gap| (gap.series(), Line::Gap(gap))));
        let dropped = store.as_mut().map_or(0, |store| store.append(&lines));
        self.dropped.fetch_add(dropped, Ordering::Relaxed);
    }

    /// Returns the store with all queued records in it, or `None` if the disk does not respond.
    fn current(&self) -> Option<MutexGuard<'_, Option<Store>>> {
        let mut store = self.store.try_lock_for(STORE_TIMEOUT)?;
        self.write(&mut store);
        Some(store)
    }

    /// Makes the records up to log entry `index`, at time `at`, durable. If that fails, the next
    /// start reports a gap. This method blocks.
    pub(crate) fn checkpoint(&self, index: u64, at: u64) {
        // Copy them first, so that the record of each hold that is missing here gets written.
        let revocations = self.revocations.lock().clone();
        if let Some(store) = self.current().as_mut().and_then(|store| store.as_mut())
            && let Err(error) = store.checkpoint(index, at, &revocations)
        {
            tracing::warn!(%error, "cannot sync the lock history");
        }
    }

    /// Tells the writer to write the queued records and to exit. Returns its thread.
    pub(crate) fn close(&self) -> Option<JoinHandle<()>> {
        self.queue.lock().is_closed = true;
        self.filled.notify_one();
        self.writer.lock().take()
    }
}
