//! State shared between the log's callers and the log thread.
//!
//! There are two views of the log. *Memory* includes every submitted change, and *persisted*
//! includes only durable changes. Reads prefer the cache, which holds every entry that is not yet
//! durable, so callers never observe the lag:
//!
//! ```text
//!            first                     cached               next
//!  memory      |  (evicted: on disk)     |  cached bodies     |
//!  persisted   |  record locations             |  waiting     |
//! ```

use std::collections::VecDeque;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::persisted::{Location, Persisted};
use super::segment::Segment;
use super::{LogEntry, LogState};
use crate::{Fault, Monotonic};

/// Called on the log thread with the outcome of a change.
pub(super) type Done = Box<dyn FnOnce(Result<(), Fault>) + Send>;

/// A change to be written.
pub(super) enum Change {
    Append(Vec<LogEntry>),
    Vote(Bytes),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including this index.
    Purge(u64, Bytes),
}

/// A queued change with its sequence number and callback.
pub(super) struct Work {
    pub number: u64,
    pub change: Change,
    pub done: Done,
}

/// The additional state that the log thread receives with each group of changes.
pub(super) struct Taken {
    /// The latest commit marker, to be written after the changes.
    pub commit_marker: Option<(u64, Bytes)>,
    /// The fatal error that forbids further writes, if any.
    pub fault: Option<Fault>,
}

/// The state shared between callers and the log thread.
pub(super) struct Shared {
    state: Mutex<State>,
    work_ready: Notify,
    pub syncs: SyncCounters,
}

/// A disk is slow once this many consecutive fsyncs have each taken this long.
const SLOW_DISK_COUNT: u32 = 3;
const SLOW_DISK_SYNC: Duration = Duration::from_millis(500);

/// An idle disk counts as slow for this long, because only a write can show that it has recovered.
const SLOW_DISK_MEMORY: Duration = Duration::from_secs(600);

/// Statistics on fsyncs and on the current wait for the disk. Any thread may read them.
#[derive(Default)]
pub(super) struct SyncCounters {
    pub count: AtomicU64,
    pub total_ns: AtomicU64,
    /// The monotonic time in nanoseconds at which the current disk wait began, or 0 if idle.
    pub began_ns: AtomicU64,
    /// The number and the total time of the slow fsyncs since the last fast one, and their end.
    slow: Mutex<(u32, Duration, Monotonic)>,
}

/// The mutex-protected part of [`Shared`].
pub(super) struct State {
    pub memory: Memory,
    pub persisted: Persisted,
    /// The contiguous segments that may still be needed. The last is the active segment.
    pub segments: VecDeque<Arc<Segment>>,
    work: VecDeque<Work>,
    /// The latest commit marker that has not been written yet.
    commit_marker: Option<(u64, Bytes)>,
    changes: u64,
    closing: bool,
    pub fault: Option<Fault>,
}

/// The in-memory view of the log, including changes that are not yet durable.
pub(super) struct Memory {
    /// Whether the log has had an entry, truncation or purge. Until then, any first index is
    /// accepted.
    started: bool,
    first: u64,
    next: u64,
    /// A contiguous cache of the most recent entry bodies.
    cache: VecDeque<Cached>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    /// The sequence number of the last change that is on disk. Entries added by this or earlier
    /// changes may be evicted from the cache.
    written: u64,
    appended_bytes: u64,
}

struct Cached {
    body: Bytes,
    /// The sequence number of the change that appended the entry.
    change: u64,
}

impl Shared {
    /// Creates the initial state from the recovered log.
    pub(super) fn new(
        persisted: Persisted,
        segments: VecDeque<Arc<Segment>>,
        cache_bytes_max: usize,
    ) -> Self {
        let memory = Memory {
            started: persisted.started(),
            first: persisted.first(),
            next: persisted.next(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            written: 0,
            appended_bytes: 0,
        };
        let state = State {
            memory,
            persisted,
            segments,
            work: VecDeque::new(),
            commit_marker: None,
            changes: 0,
            closing: false,
            fault: None,
        };
        Self { state: Mutex::new(state), work_ready: Notify::new(), syncs: SyncCounters::default() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Makes a change in memory, and queues it for the log thread.
    pub(super) fn submit(&self, change: Change, done: Done) {
        let mut state = self.state.lock();
        if state.closing {
            drop(state);
            return done(Err(Fault::Internal("the log is closed".to_owned())));
        }
        state.changes += 1;
        let number = state.changes;
        if state.fault.is_none()
            && let Err(contradiction) = state.memory.change(&change, number)
        {
            // Writing this change would make the log unrecoverable.
            state.fault = Some(Fault::Internal(format!("invalid log operation: {contradiction}")));
        }
        state.work.push_back(Work { number, change, done });
        // The thread sleeps only while the queue is empty.
        if state.work.len() == 1 {
            self.work_ready.notify_one();
        }
    }

    /// Stores a commit marker, which is written with the next change.
    pub(super) fn record_committed(&self, index: u64, body: Bytes) {
        self.state.lock().commit_marker = Some((index, body));
    }

    /// Waits for changes and takes all of them. Returns `None` once the log is closed and drained.
    pub(super) async fn take_work(&self, work: &mut VecDeque<Work>) -> Option<Taken> {
        while self.is_idle() {
            self.work_ready.notified().await;
        }
        let mut state = self.state.lock();
        mem::swap(&mut state.work, work);
        // During a snapshot install, the marker may be ahead of the log. Defer it until then.
        let next = state.memory.next;
        let commit_marker = state.commit_marker.take_if(|(index, _)| *index < next);
        let fault = state.fault.clone();
        (!work.is_empty()).then_some(Taken { commit_marker, fault })
    }

    /// Returns whether changes are waiting for the log thread.
    pub(super) fn has_work(&self) -> bool {
        !self.state.lock().work.is_empty()
    }

    fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.work.is_empty() && !state.closing
    }

    /// Tells the log thread to exit after writing the pending changes.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.work_ready.notify_one();
    }

    /// Records a fatal error unless one is already set, and returns the recorded error.
    pub(super) fn poison(&self, fault: Fault) -> Fault {
        self.state.lock().fault.get_or_insert(fault).clone()
    }
}

impl State {
    /// Returns the log's index range and size.
    pub(super) fn summary(&self) -> LogState {
        LogState {
            first: self.memory.first,
            next: self.memory.next,
            live_bytes: self.persisted.live_bytes(),
            appended_bytes: self.memory.appended_bytes,
        }
    }

    /// Returns the segment with this number, unless it has been retired.
    pub(super) fn segment(&self, number: u64) -> Option<Arc<Segment>> {
        let first = self.segments.front()?.header.number;
        let position = usize::try_from(number.checked_sub(first)?).ok()?;
        self.segments.get(position).cloned()
    }

    /// Removes and returns the oldest segment if it has no live records. Never removes the active
    /// segment.
    pub(super) fn unneeded(&mut self) -> Option<Arc<Segment>> {
        let (oldest, newest) = (self.segments.front()?, self.segments.back()?);
        let needed = self.persisted.first_segment().unwrap_or(newest.header.number);
        let is_needed = oldest.header.number >= needed.min(newest.header.number);
        if is_needed { None } else { self.segments.pop_front() }
    }
}

/// The entries that match a read, split into on-disk and cached entries.
pub(super) struct Found {
    /// Entries on disk, oldest first, with their indexes.
    pub locations: Vec<(u64, Location)>,
    /// The cached entries, which follow the on-disk entries.
    pub entries: Vec<LogEntry>,
}

impl State {
    /// Locates up to `bytes_max` bytes of entries in `range`, but at least one entry if any exists.
    pub(super) fn find(&self, range: Range<u64>, bytes_max: usize) -> Found {
        let mut found = Found { locations: Vec::new(), entries: Vec::new() };
        let mut left = bytes_max;
        let memory = &self.memory;
        for index in range.start.max(memory.first)..range.end.min(memory.next) {
            let cached = memory.cached(index);
            let location = self.persisted.location(index);
            let bytes = match (cached, location) {
                (Some(body), _) => body.len(),
                (None, Some(location)) => location.bytes as usize,
                (None, None) => unreachable!("entry {index} is neither in memory nor on disk"),
            };
            let is_first = found.locations.is_empty() && found.entries.is_empty();
            if bytes > left && !is_first {
                break;
            }
            left = left.saturating_sub(bytes);
            match (cached, location) {
                (Some(body), _) => found.entries.push(LogEntry { index, body: body.clone() }),
                (None, location) => {
                    found.locations.extend(location.map(|location| (index, location)))
                }
            }
        }
        found
    }
}

impl Memory {
    /// Records that all changes up to `number` are durable, and evicts entries from the cache.
    pub(super) fn written(&mut self, number: u64) {
        self.written = number;
        self.evict();
    }

    fn cached_from(&self) -> u64 {
        self.next - self.cache.len() as u64
    }

    fn cached(&self, index: u64) -> Option<&Bytes> {
        let position = usize::try_from(index.checked_sub(self.cached_from())?).ok()?;
        self.cache.get(position).map(|cached| &cached.body)
    }

    fn change(&mut self, change: &Change, number: u64) -> Result<(), String> {
        match change {
            Change::Append(entries) => self.append(entries, number),
            Change::Vote(_) => Ok(()),
            Change::Truncate(from) => self.truncate(*from),
            Change::Purge(up_to, _) => {
                self.purge(*up_to);
                Ok(())
            }
        }
    }

    fn append(&mut self, entries: &[LogEntry], change: u64) -> Result<(), String> {
        for entry in entries {
            if !self.started {
                self.started = true;
                self.first = entry.index;
                self.next = entry.index;
            }
            if entry.index != self.next {
                return Err(format!("got entry {}, expected entry {}", entry.index, self.next));
            }
            self.next += 1;
            self.cache_bytes += entry.body.len();
            self.appended_bytes += entry.body.len() as u64;
            self.cache.push_back(Cached { body: entry.body.clone(), change });
        }
        self.evict();
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> Result<(), String> {
        if !(self.first..=self.next).contains(&from) {
            return Err(format!(
                "truncation index {from} is outside {}..={}",
                self.first, self.next
            ));
        }
        self.started = true;
        while self.next > from {
            if let Some(cached) = self.cache.pop_back() {
                self.cache_bytes -= cached.body.len();
            }
            self.next -= 1;
        }
        Ok(())
    }

    fn purge(&mut self, up_to: u64) {
        self.started = true;
        self.first = self.first.max(up_to.saturating_add(1));
        if self.first > self.next {
            // The snapshot extends beyond the log, so the next entry follows the snapshot.
            self.next = self.first;
            self.cache.clear();
            self.cache_bytes = 0;
        }
        while self.cached_from() < self.first {
            let Some(cached) = self.cache.pop_front() else { break };
            self.cache_bytes -= cached.body.len();
        }
    }

    fn evict(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            match self.cache.front() {
                Some(oldest) if oldest.change <= self.written => {
                    self.cache_bytes -= oldest.body.len();
                    self.cache.pop_front();
                }
                _ => break,
            }
        }
    }
}

impl SyncCounters {
    /// Records that the log thread has started waiting for the disk.
    pub(super) fn begin(&self, now: Monotonic) {
        self.began_ns.store(now.0.max(1), Ordering::Relaxed);
    }

    /// Records that the log thread has finished waiting for the disk. `is_sync` is set if it was
    /// waiting for a batch to be written and synced.
    pub(super) fn end(&self, now: Monotonic, is_sync: bool) {
        let began_ns = self.began_ns.swap(0, Ordering::Relaxed);
        if is_sync {
            self.count.fetch_add(1, Ordering::Relaxed);
            self.total_ns.fetch_add(now.0.saturating_sub(began_ns), Ordering::Relaxed);
            let (took, slow) = (now.since(Monotonic(began_ns)), &mut *self.slow.lock());
            *slow = match took >= SLOW_DISK_SYNC {
                true => (slow.0 + 1, slow.1 + took, now),
                false => Default::default(),
            };
        }
    }

    /// Returns the mean duration of the latest fsyncs if they show that the disk is slow.
    pub(super) fn slow_mean(&self, now: Monotonic) -> Option<Duration> {
        let (count, total, ended) = *self.slow.lock();
        (count >= SLOW_DISK_COUNT && now.since(ended) < SLOW_DISK_MEMORY).then(|| total / count)
    }
}
