//! The log thread. It writes all pending changes together, syncs once, and runs their callbacks in
//! order.
//!
//! Changes submitted during one fdatasync form the next batch; there is no timer. A batch occupies
//! a contiguous range of one segment, and each of its records carries the batch number. After a
//! failed write or sync, the state of the page cache is unknown, so nothing is retried and all
//! later changes fail with the same error.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};

use super::format::{self, BODY_BYTES_MAX, Kind, SEGMENT_HEADER_BYTES};
use super::persisted::{Location, Record};
use super::segment::{Segment, SegmentAllocatorHandle, disk_fault};
use super::shared::{Change, Done, Shared, Taken, Work};
use crate::{DiskStep, Environment, Fault};

/// The maximum size of a write batch. It bounds the buffer size and the latency of the first change
/// in the batch.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The state of the log thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    environment: Environment,
    allocator: SegmentAllocatorHandle,
    segment: Arc<Segment>,
    /// The offset of the next batch in the segment's file.
    offset: u64,
    /// The sequence number of the next batch.
    batch: u64,
    /// The next batch: its bytes, its records, and its callbacks.
    buffer: Vec<u8>,
    records: Vec<Record>,
    waiting: Vec<(u64, Done)>,
}

/// The log position at which writing resumes after recovery.
pub(super) struct Tail {
    pub segment: Arc<Segment>,
    pub offset: u64,
    pub batch: u64,
}

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        environment: Environment,
        allocator: SegmentAllocatorHandle,
        tail: Tail,
    ) -> Self {
        let Tail { segment, offset, batch } = tail;
        Self {
            shared,
            environment,
            allocator,
            segment,
            offset,
            batch,
            buffer: Vec::new(),
            records: Vec::new(),
            waiting: Vec::new(),
        }
    }

    /// Runs until the log is closed and all pending changes are written.
    pub(super) async fn run(mut self) {
        let mut work = VecDeque::new();
        while let Some(Taken { commit_marker, fault }) = self.shared.take_work(&mut work).await {
            let outcome = match fault {
                None => self.write_all(&mut work, commit_marker).await,
                Some(fault) => Err(fault),
            };
            if let Err(fault) = outcome {
                self.fail_pending(&mut work, fault);
            }
        }
        self.write_closed_mark().await;
        self.allocator.close().await;
    }

    /// Writes all changes, in as few batches as possible. If more changes arrive during a sync or
    /// a switch to the next segment, the next call completes and writes the last batch.
    async fn write_all(
        &mut self,
        work: &mut VecDeque<Work>,
        commit_marker: Option<(u64, Bytes)>,
    ) -> Result<(), Fault> {
        let start = (self.segment.header.number, self.batch);
        while let Some(Work { number, change, done }) = work.pop_front() {
            let outcome = self.encode(change).await;
            self.waiting.push((number, done));
            outcome?;
        }
        // Write the commit marker last. The entries that it covers then precede it on disk, so a
        // log that has the marker without them has lost data.
        if let Some((index, body)) = commit_marker {
            self.put(Kind::Committed, index, &body).await?;
        }
        let has_waited = (self.segment.header.number, self.batch) != start;
        if has_waited && self.shared.has_work() {
            return Ok(());
        }
        self.flush().await
    }

    async fn encode(&mut self, change: Change) -> Result<(), Fault> {
        match change {
            Change::Append(entries) => {
                for entry in entries {
                    self.put(Kind::Entry, entry.index, &entry.body).await?;
                }
                Ok(())
            }
            Change::Vote(body) => self.put(Kind::Vote, 0, &body).await,
            Change::Truncate(from) => self.put(Kind::Truncate, from, &Bytes::new()).await,
            Change::Purge(up_to, marker) => self.put(Kind::Purge, up_to, &marker).await,
        }
    }

    /// Adds a record to the batch, flushing the batch first if the record does not fit.
    async fn put(&mut self, kind: Kind, index: u64, body: &Bytes) -> Result<(), Fault> {
        if body.len() > BODY_BYTES_MAX {
            let bytes = body.len();
            return Err(Fault::Internal(format!(
                "a log record of {bytes} bytes exceeds the limit of {BODY_BYTES_MAX}"
            )));
        }
        let bytes = format::record_bytes(body.len());
        if self.buffer.len() + bytes > BATCH_BYTES_MAX {
            self.flush().await?;
        }
        if !self.fits(bytes) {
            self.flush().await?;
            self.go_to_next_segment().await?;
        }
        self.add(kind, index, body);
        Ok(())
    }

    /// Returns whether a record fits into the segment. A segment grows to fit its first batch, so
    /// that the segment size limits neither a record nor the throughput.
    fn fits(&self, bytes: usize) -> bool {
        let end = self.offset + self.buffer.len() as u64;
        end + bytes as u64 <= self.segment.header.bytes || self.offset == SEGMENT_HEADER_BYTES
    }

    fn add(&mut self, kind: Kind, index: u64, body: &Bytes) {
        let start = self.buffer.len();
        let epoch = self.segment.header.epoch;
        format::encode(&mut self.buffer, (kind, index), (epoch, self.batch), body);
        let location = Location {
            segment: self.segment.header.number,
            // `Log::open` rejects segments whose offsets would not fit in a `u32`.
            offset: (self.offset + start as u64) as u32,
            bytes: (self.buffer.len() - start) as u32,
        };
        let body = if kind == Kind::Entry { Bytes::new() } else { body.clone() };
        self.records.push(Record { kind, index, location, body });
    }

    /// Writes the batch, makes it durable, and calls its callbacks.
    async fn flush(&mut self) -> Result<(), Fault> {
        if let Some(last) = self.records.last() {
            let start = (u64::from(last.location.offset) - self.offset) as usize;
            format::end_batch(&mut self.buffer[start..]);
            self.sync().await?;
            self.publish()?;
        }
        for (_, done) in self.waiting.drain(..) {
            done(Ok(()));
        }
        Ok(())
    }

    async fn sync(&mut self) -> Result<(), Fault> {
        let Segment { file, path, .. } = &*self.segment;
        self.shared.syncs.begin(self.environment.clock.monotonic());
        self.environment.pause(DiskStep::LogWrite).await;
        file.write_all_at(&self.buffer, self.offset)
            .map_err(|error| disk_fault(path, "writing to", &error))?;
        self.environment.pause(DiskStep::LogSync).await;
        #[cfg(feature = "mutations")]
        if mutated(Mutation::AcknowledgeBeforeSync) {
            return Ok(());
        }
        file.sync_data().map_err(|error| disk_fault(path, "syncing", &error))?;
        self.shared.syncs.end(self.environment.clock.monotonic(), true);
        Ok(())
    }

    /// Publishes the durable records to readers, and retires segments that are no longer needed.
    fn publish(&mut self) -> Result<(), Fault> {
        let bytes = self.buffer.len() as u64;
        let mut state = self.shared.lock();
        for record in self.records.drain(..) {
            state.persisted.replay(record).map_err(|contradiction| {
                Fault::Internal(format!("wrote an inconsistent log record: {contradiction}"))
            })?;
        }
        if let Some(&(number, _)) = self.waiting.last() {
            state.memory.written(number);
        }
        while let Some(segment) = state.unneeded() {
            self.allocator.retire(segment);
        }
        drop(state);

        self.buffer.clear();
        self.offset += bytes;
        self.batch += 1;
        // This must follow the sync, because recovery rejects a log with two empty segments.
        if self.offset > self.segment.header.bytes / 2 {
            self.allocator.prepare(self.segment.header.number + 1);
        }
        Ok(())
    }

    /// Switches to the next segment and copies the current markers into it, so that earlier
    /// segments can be removed.
    async fn go_to_next_segment(&mut self) -> Result<(), Fault> {
        let number = self.segment.header.number + 1;
        self.shared.syncs.begin(self.environment.clock.monotonic());
        let segment = self.allocator.take(number).await.map_err(|error| {
            disk_fault(&self.segment.path, "creating the segment after", &error)
        })?;
        self.shared.syncs.end(self.environment.clock.monotonic(), false);
        self.segment = Arc::new(segment);
        self.offset = SEGMENT_HEADER_BYTES;

        let mut state = self.shared.lock();
        state.segments.push_back(Arc::clone(&self.segment));
        let vote = state.persisted.vote.clone();
        let committed = state.persisted.committed.clone();
        let purged = state.persisted.purged.clone();
        drop(state);
        if let Some(body) = vote {
            self.add(Kind::Vote, 0, &body);
        }
        if let Some((index, body)) = committed {
            self.add(Kind::Committed, index, &body);
        }
        if let Some((index, body)) = purged {
            self.add(Kind::Purge, index, &body);
        }
        Ok(())
    }

    /// Writes the clean shutdown marker. It proves that the preceding batch was durable, so that
    /// corruption of that batch can be distinguished from a crash.
    async fn write_closed_mark(&mut self) {
        let is_needed = {
            let state = self.shared.lock();
            state.fault.is_none() && !state.persisted.closed
        };
        if !is_needed {
            return;
        }
        let outcome = match self.put(Kind::Closed, 0, &Bytes::new()).await {
            Ok(()) => self.flush().await,
            refused => refused,
        };
        if let Err(fault) = outcome {
            self.shared.poison(fault);
        }
    }

    /// Fails all pending and future changes with `fault`.
    fn fail_pending(&mut self, work: &mut VecDeque<Work>, fault: Fault) {
        let fault = self.shared.poison(fault);
        self.shared.syncs.end(self.environment.clock.monotonic(), false);
        self.buffer.clear();
        self.records.clear();
        let left = work.drain(..).map(|work| work.done);
        for done in mem::take(&mut self.waiting).into_iter().map(|(_, done)| done).chain(left) {
            done(Err(fault.clone()));
        }
    }
}
