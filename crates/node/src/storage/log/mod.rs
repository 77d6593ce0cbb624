//! The log on disk: a segmented write-ahead log, independent of Raft.
//!
//! A [`Log`] stores indexed entries and three small markers: the vote, the committed index and the
//! purged index. Their contents are opaque to the log.
//!
//! # Guarantees
//!
//! - **Order.** Changes take effect in call order, immediately in memory and later on disk.
//!   Callbacks run in the same order on the log thread.
//! - **Durability.** A callback receives `Ok` only after an fdatasync that covers its change and
//!   all earlier ones. Changes submitted during one fdatasync are synced together by the next one.
//!   There is no timer.
//! - **Corruption detection.** Either all durable data is recovered, or startup fails with a
//!   [`Fault`] that locates the corruption. The exception is the last batch after an unclean
//!   shutdown, where corruption is indistinguishable from a torn write.
//! - **No retries.** After the first failed write or fdatasync, nothing more is written and all
//!   later changes fail with the same [`Fault`].
//!
//! An entry may be lost in a crash until its callback has run. The log assumes that fdatasync is
//! reliable. It has no timeout for a hung disk, but a watchdog can monitor [`LogStats::sync_age`].
//! `docs/internals/log-format.md` lists all assumptions.
//!
//! `format.rs` defines the encoding, `segment.rs` manages files, and `persisted.rs` replays
//! records. `recovery.rs` opens the log, `writer.rs` is the log thread, and `shared.rs` connects
//! that thread to callers.

mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod persisted;
mod recovery;
mod segment;
mod shared;
mod writer;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::format::{Header, Kind, RECORD_HEADER_BYTES};
use self::persisted::Location;
use self::segment::{Name, Segment, SegmentAllocator, SegmentAllocatorHandle, disk_fault};
use self::shared::{Change, Done, Shared};
use self::writer::{Tail, Writer};
use crate::{Clock, Disk, Environment, Fault, Monotonic};

/// A log entry with an opaque body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogEntry {
    pub index: u64,
    pub body: Bytes,
}

/// Log options. They may change between restarts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOptions {
    /// The segment size in bytes, from [`SEGMENT_BYTES_MIN`] to 1 GiB.
    pub segment_bytes: u64,
    /// The size of the read cache for recent entries, in bytes. Entries that are not yet durable
    /// are cached even beyond this limit.
    pub cache_bytes: usize,
}

/// The minimum segment size, in bytes. Segments this small are meant for tests.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 4 << 10;

const SEGMENT_BYTES_MAX: u64 = 1 << 30;

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20, cache_bytes: 8 << 20 }
    }
}

/// The markers recovered from disk, in the caller's encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recovered {
    /// The latest vote.
    pub vote: Option<Bytes>,
    /// The latest commit marker.
    pub committed: Option<Bytes>,
    /// The latest purged index, and its marker.
    pub purged: Option<(u64, Bytes)>,
}

/// The log's index range and size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogState {
    /// The index of the oldest entry, or `next` if the log is empty.
    pub first: u64,
    /// The index that the next entry must have. A new log accepts any first index.
    pub next: u64,
    /// The on-disk size of all unpurged entries, in bytes.
    pub live_bytes: u64,
    /// The total size of the entry bodies appended since the log was opened.
    pub appended_bytes: u64,
}

impl LogState {
    /// Returns the index of the last entry, or `None` if the log is empty.
    pub(crate) fn last(&self) -> Option<u64> {
        (self.first < self.next).then(|| self.next - 1)
    }
}

/// Log write statistics.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogStats {
    /// The number of batches written and synced since the log was opened.
    pub syncs: u64,
    /// The mean duration of the latest fsyncs, if they were all slow.
    pub slow_sync: Option<Duration>,
    /// The total time spent writing and syncing batches.
    pub sync_time: Duration,
    /// How long the log thread has been waiting for the disk; `None` if it isn't waiting.
    pub sync_age: Option<Duration>,
    /// The fatal error that stopped the log, if any.
    pub fault: Option<Fault>,
}

/// A handle to the log. Cheap to clone and usable from any thread. The log shuts down on
/// [`Log::close`], or asynchronously after the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Log {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    clock: Arc<dyn Clock>,
    /// Completes once everything is written and the threads have ended.
    ended: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Log {
    /// Returns whether `directory` contains a segment.
    pub(crate) fn exists(directory: &Path, disk: &dyn Disk) -> Result<bool, Fault> {
        let files = disk.list(directory).map_err(|e| disk_fault(directory, "reading", &e))?;
        Ok(files.iter().any(|path| matches!(Name::of(path), Some(Name::Log(_)))))
    }

    /// Opens or creates the log in `directory`. Scans the whole log, which takes linear time and 16
    /// bytes of memory per entry. `held` is dropped only after the log threads have exited.
    ///
    /// # Errors
    ///
    /// Returns [`Fault::Corrupted`] if durable data is missing or damaged, or [`Fault::Disk`] on an
    /// I/O error.
    pub(crate) fn open(
        directory: &Path,
        options: LogOptions,
        environment: &Environment,
        held: impl Send + 'static,
    ) -> Result<(Self, Recovered), Fault> {
        let LogOptions { segment_bytes, cache_bytes } = options;
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&segment_bytes) {
            return Err(Fault::Internal(format!(
                "segment size {segment_bytes} is not between {SEGMENT_BYTES_MIN} and \
                 {SEGMENT_BYTES_MAX} bytes"
            )));
        }
        let disk = &environment.disk;
        let fault = |error| disk_fault(directory, "preparing", &error);
        disk.create_dir(directory).map_err(fault)?;
        let found = recovery::recover(directory, &**disk)?;

        let salt = (environment.random.next_u64() >> 32) as u32;
        let mut allocator = SegmentAllocator::new(directory, Arc::clone(disk), segment_bytes, salt);
        for spare in found.spares {
            allocator.adopt_spare(spare).map_err(fault)?;
        }
        let mut segments = found.segments;
        let segment = match segments.back() {
            Some(newest) => Arc::clone(newest),
            None => Arc::new(allocator.make(1).map_err(fault)?),
        };
        if segments.is_empty() {
            segments.push_back(Arc::clone(&segment));
        }
        let persisted = found.persisted;
        let recovered = Recovered {
            vote: persisted.vote.clone(),
            committed: persisted.committed.clone().map(|(_, body)| body),
            purged: persisted.purged.clone(),
        };
        let shared = Arc::new(Shared::new(persisted, segments, cache_bytes));
        let poisoned = Arc::clone(&shared);
        let allocator =
            SegmentAllocatorHandle::start(allocator, found.ready, environment, move |fault| {
                poisoned.poison(fault);
            })
            .map_err(fault)?;

        let clock = Arc::clone(&environment.clock);
        let tail = Tail { segment, offset: found.offset, batch: found.batch };
        let writer = Writer::new(Arc::clone(&shared), environment.clone(), allocator, tail);
        let (ends, ended) = oneshot::channel();
        let work = async move {
            writer.run().await;
            drop(held);
            // The receiver is only used while the log is being closed.
            let _ = ends.send(());
        };
        environment.run_on_thread("log", work).map_err(fault)?;
        let inner = Inner { shared, clock, ended: Mutex::new(Some(ended)) };
        Ok((Self { inner: Arc::new(inner) }, recovered))
    }

    /// Appends entries, whose indexes must continue the log. Never blocks.
    ///
    /// As with all other changes, `done` runs on the log thread and blocks it.
    pub(crate) fn append(
        &self,
        entries: Vec<LogEntry>,
        done: impl FnOnce(Result<(), Fault>) + Send + 'static,
    ) {
        self.submit(Change::Append(entries), Box::new(done));
    }

    /// Replaces the vote.
    pub(crate) fn save_vote(
        &self,
        vote: Bytes,
        done: impl FnOnce(Result<(), Fault>) + Send + 'static,
    ) {
        self.submit(Change::Vote(vote), Box::new(done));
    }

    /// Removes all entries after `index`. If `index` is `None`, removes all entries.
    pub(crate) fn truncate_after(
        &self,
        index: Option<u64>,
        done: impl FnOnce(Result<(), Fault>) + Send + 'static,
    ) {
        let from = index.map_or_else(|| self.state().first, |index| index.saturating_add(1));
        self.submit(Change::Truncate(from), Box::new(done));
    }

    /// Purges the entries up to and including `up_to`. If `up_to` is beyond the last entry, the
    /// next appended entry must follow `up_to`. Obsolete segment files are removed once the purge
    /// is durable.
    pub(crate) fn purge(
        &self,
        up_to: u64,
        marker: Bytes,
        done: impl FnOnce(Result<(), Fault>) + Send + 'static,
    ) {
        self.submit(Change::Purge(up_to, marker), Box::new(done));
    }

    /// Records that entries up to `index` are committed. The marker is written with the next
    /// change, once the log contains those entries. Recovery rejects a log that ends before its
    /// commit marker.
    pub(crate) fn record_committed(&self, index: u64, commit_marker: Bytes) {
        self.inner.shared.record_committed(index, commit_marker);
    }

    /// Reads about `bytes_max` bytes of contiguous entries from `range`, but at least one entry if
    /// any exists. Recent entries come from memory. Older entries require a blocking disk read.
    ///
    /// # Errors
    ///
    /// Returns an I/O error, or [`io::ErrorKind::InvalidData`] if an entry is corrupted, in which
    /// case the node must stop.
    pub(crate) fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let state = self.inner.shared.lock();
        let found = state.find(range, bytes_max);
        let mut runs = Vec::new();
        for run in found.locations.chunk_by(|(_, before), (_, after)| before.is_followed_by(after))
        {
            let segment = state.segment(run[0].1.segment);
            runs.push((
                segment.ok_or_else(|| io::Error::other("the log entry's segment was removed"))?,
                run,
            ));
        }
        drop(state);

        let mut entries = Vec::with_capacity(found.locations.len() + found.entries.len());
        for (segment, run) in runs {
            read_run(&segment, run, &mut entries)?;
        }
        entries.extend(found.entries);
        Ok(entries)
    }

    /// Returns the log's index range and size.
    pub(crate) fn state(&self) -> LogState {
        self.inner.shared.lock().summary()
    }

    /// Returns the log's write statistics.
    pub(crate) fn stats(&self) -> LogStats {
        let syncs = &self.inner.shared.syncs;
        let began_ns = syncs.began_ns.load(Ordering::Relaxed);
        let now_ns = self.inner.clock.monotonic().0;
        LogStats {
            syncs: syncs.count.load(Ordering::Relaxed),
            slow_sync: syncs.slow_mean(Monotonic(now_ns)),
            sync_time: Duration::from_nanos(syncs.total_ns.load(Ordering::Relaxed)),
            sync_age: (began_ns > 0).then(|| Duration::from_nanos(now_ns.saturating_sub(began_ns))),
            fault: self.inner.shared.lock().fault.clone(),
        }
    }

    /// Writes all pending changes and waits for the log threads to exit. Must not be called from
    /// a callback. Later changes fail.
    pub(crate) async fn close(&self) {
        self.inner.shared.close();
        let ended = self.inner.ended.lock().take();
        if let Some(ended) = ended {
            // The sender is dropped without a message only if the log thread panicked.
            let _ = ended.await;
        }
    }

    /// [`Log::close`] for callers without a runtime.
    #[cfg(test)]
    fn close_now(&self) {
        self.inner.shared.close();
        let ended = self.inner.ended.lock().take();
        ended.map(oneshot::Receiver::blocking_recv);
    }

    fn submit(&self, change: Change, done: Done) {
        self.inner.shared.submit(change, done);
    }
}

impl Drop for Inner {
    /// Closes the log without waiting, because the last handle may be dropped on the log thread.
    fn drop(&mut self) {
        self.shared.close();
    }
}

/// Reads contiguous entries with one disk read and verifies their checksums.
fn read_run(
    segment: &Segment,
    run: &[(u64, Location)],
    entries: &mut Vec<LogEntry>,
) -> io::Result<()> {
    let start = u64::from(run[0].1.offset);
    let bytes = run.iter().map(|(_, location)| location.bytes as usize).sum();
    let mut buffer = vec![0; bytes];
    let read = segment.file.read_at(&mut buffer, start)?;
    buffer.truncate(read);
    let mut rest = Bytes::from(buffer);
    for (index, location) in run {
        let mut record = rest.split_to(rest.len().min(location.bytes as usize));
        let is_intact = |header: &Header| {
            (header.kind, header.index) == (Kind::Entry, *index)
                && header.epoch == segment.header.epoch
                && header.matches_body(&record[RECORD_HEADER_BYTES..])
        };
        let header = Header::decode(&record).filter(is_intact).ok_or_else(|| {
            let (path, offset) = (segment.path.display(), location.offset);
            let what = format!("entry {index} at offset {offset} of {path} is corrupted");
            io::Error::new(io::ErrorKind::InvalidData, what)
        })?;
        let mut body = record.split_off(RECORD_HEADER_BYTES);
        body.truncate(header.body_bytes as usize);
        entries.push(LogEntry { index: *index, body });
    }
    Ok(())
}
