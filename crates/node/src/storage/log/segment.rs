//! Log segment files, and the thread that preallocates and recycles them.
//!
//! A file starts as `N.spare`, whose contents are ignored. It is renamed to `N.log` once its header
//! is durable, so a `.log` file with an invalid header is always corrupted. When its records are no
//! longer needed, it becomes a spare again, or is deleted if there are enough spares.
//!
//! Each file is zero-filled before its first use, 1 MiB at a time. Syncing a record then changes
//! neither the file length nor the block map, which makes it about a third faster. A full disk is
//! also detected during preallocation instead of during a record write.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;

use super::format::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::{Disk, DiskFile, DiskStep, Environment, Fault};

/// The maximum number of spare files. A log that is purged as fast as it grows needs only one.
const SPARES_MAX: usize = 2;

/// The number of bytes written between fdatasyncs during preallocation. Limits the delay of
/// concurrent log writes.
const STEP_BYTES: usize = 1 << 20;

/// The size of one write during preallocation. Linux may cache each write as one large folio, and
/// every later sync of a record then scans that whole folio.
const WRITE_BYTES: usize = 16 << 10;

/// A log segment file.
pub(super) struct Segment {
    pub header: SegmentHeader,
    pub path: PathBuf,
    pub file: Box<dyn DiskFile>,
}

/// A parsed log file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    /// A segment that may hold records.
    Log(u64),
    /// A spare file, whose contents are ignored.
    Spare(u64),
}

impl Name {
    /// Parses a file's name; `None` for other files.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let number = path.file_stem()?.to_str()?;
        let is_plain = number.len() == 20 && number.bytes().all(|byte| byte.is_ascii_digit());
        let number = is_plain.then(|| number.parse().ok())??;
        match path.extension()?.to_str()? {
            "log" => Some(Self::Log(number)),
            "spare" => Some(Self::Spare(number)),
            _ => None,
        }
    }

    fn within(self, directory: &Path) -> PathBuf {
        directory.join(match self {
            Self::Log(number) => format!("{number:020}.log"),
            Self::Spare(number) => format!("{number:020}.spare"),
        })
    }
}

/// Creates segments on the calling thread, reusing spare files when possible.
pub(super) struct SegmentAllocator {
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    /// The upper 32 bits of every segment epoch. The value is secret, so clients cannot craft entry
    /// data that recovery would mistake for a record.
    salt: u32,
    spares: Vec<(PathBuf, Box<dyn DiskFile>)>,
}

impl SegmentAllocator {
    pub(super) fn new(
        directory: &Path,
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        salt: u32,
    ) -> Self {
        Self { directory: directory.to_owned(), disk, segment_bytes, salt, spares: Vec::new() }
    }

    /// Reuses a spare file from a previous run, or deletes it if it is not usable.
    pub(super) fn adopt_spare(&mut self, path: PathBuf) -> io::Result<()> {
        let file = self.disk.open(&path, false)?;
        if self.spares.len() < SPARES_MAX && file.len()? == self.segment_bytes {
            self.spares.push((path, file));
            return Ok(());
        }
        drop(file);
        self.disk.remove(&path)
    }

    /// Creates a durable, empty segment.
    pub(super) fn make(&mut self, number: u64) -> io::Result<Segment> {
        let (spare, file) = match self.spares.pop() {
            Some(spare) => spare,
            None => self.make_spare(number)?,
        };
        let epoch = u64::from(self.salt) << 32 | (number & u64::from(u32::MAX));
        let header = SegmentHeader { number, epoch, bytes: self.segment_bytes };
        file.write_all_at(&header.encode(), 0)?;
        file.sync_data()?;
        let path = Name::Log(number).within(&self.directory);
        self.disk.rename(&spare, &path)?;
        self.disk.sync_dir(&self.directory)?;
        Ok(Segment { header, path, file })
    }

    /// Recycles an obsolete segment as a spare, or deletes it. Segments must be retired in order.
    /// Each step is synced, so that a crash never leaves a gap.
    pub(super) fn retire(&mut self, segment: Arc<Segment>) -> io::Result<()> {
        let path = segment.path.clone();
        let spare = Name::Spare(segment.header.number).within(&self.directory);
        let is_wanted = self.spares.len() < SPARES_MAX
            && segment.file.len()? == self.segment_bytes
            && self.spares.iter().all(|(other, _)| *other != spare);
        // If a reader still uses the segment, only the file's name is removed, and its bytes stay
        // readable.
        let removed = match Arc::into_inner(segment) {
            Some(Segment { file, .. }) if is_wanted => {
                self.disk.rename(&path, &spare)?;
                self.spares.push((spare, file));
                None
            }
            unread => {
                self.disk.remove(&path)?;
                unread
            }
        };
        self.disk.sync_dir(&self.directory)?;
        removed.inspect(|segment| segment.file.free_gradually());
        Ok(())
    }

    fn make_spare(&self, number: u64) -> io::Result<(PathBuf, Box<dyn DiskFile>)> {
        let path = Name::Spare(number).within(&self.directory);
        let file = self.disk.open(&path, true)?;
        match self.fill(&*file) {
            Ok(()) => Ok((path, file)),
            Err(error) => {
                drop(file);
                // Delete the incomplete spare to free its space. If that fails, the next startup
                // deletes it.
                let _ = self.disk.remove(&path);
                Err(error)
            }
        }
    }

    fn fill(&self, file: &dyn DiskFile) -> io::Result<()> {
        let zeros = vec![0; WRITE_BYTES.min(self.segment_bytes as usize)];
        let mut offset = 0;
        while offset < self.segment_bytes {
            let step = zeros.len().min((self.segment_bytes - offset) as usize);
            file.write_all_at(&zeros[..step], offset)?;
            offset += step as u64;
            if offset.is_multiple_of(STEP_BYTES as u64) || offset == self.segment_bytes {
                file.sync_data()?;
            }
        }
        Ok(())
    }
}

/// A handle to a [`SegmentAllocator`] on a dedicated thread. The channels are unbounded but hold
/// few messages, because only one segment is requested at a time and only existing segments can be
/// retired.
pub(super) struct SegmentAllocatorHandle {
    tasks: mpsc::UnboundedSender<Task>,
    made: mpsc::UnboundedReceiver<io::Result<Segment>>,
    /// The sequence number of the segment that is being preallocated, if any.
    requested: Option<u64>,
}

enum Task {
    Make(u64),
    Retire(Arc<Segment>),
}

impl SegmentAllocatorHandle {
    /// Starts the thread. `ready` is an empty segment from a previous run. `on_fault` is called if
    /// a segment cannot be retired.
    pub(super) fn start(
        allocator: SegmentAllocator,
        ready: Option<Segment>,
        environment: &Environment,
        on_fault: impl Fn(Fault) + Send + 'static,
    ) -> io::Result<Self> {
        let (tasks, received) = mpsc::unbounded_channel();
        let (sender, made) = mpsc::unbounded_channel();
        let requested = ready.as_ref().map(|segment| segment.header.number);
        if let Some(segment) = ready {
            let _ = sender.send(Ok(segment));
        }
        let worker =
            Worker { allocator, environment: environment.clone(), obsolete: VecDeque::new() };
        let work = async move {
            if let Err(fault) = worker.run(received, sender).await {
                on_fault(fault);
            }
        };
        environment.run_on_thread("log-segments", work)?;
        Ok(Self { tasks, made, requested })
    }

    /// Requests a segment in advance. Repeating the request has no effect.
    pub(super) fn prepare(&mut self, number: u64) {
        if self.requested.is_none() {
            self.requested = Some(number);
            self.send(Task::Make(number));
        }
    }

    /// Waits for a preallocated segment. Retries once if the disk was full, since a purge may have
    /// freed space in the meantime.
    pub(super) async fn take(&mut self, number: u64) -> io::Result<Segment> {
        self.prepare(number);
        let first = self.receive().await;
        self.requested = None;
        match first {
            Err(error) if is_full(&error) => {
                self.send(Task::Make(number));
                self.receive().await
            }
            made => made,
        }
    }

    /// Queues a segment for recycling or deletion.
    pub(super) fn retire(&self, segment: Arc<Segment>) {
        self.send(Task::Retire(segment));
    }

    /// Ends the thread after its pending tasks.
    pub(super) async fn close(mut self) {
        drop(self.tasks);
        while self.made.recv().await.is_some() {}
    }

    fn send(&self, task: Task) {
        // The thread exits early only after reporting a fatal error, which fails the next write.
        let _ = self.tasks.send(task);
    }

    async fn receive(&mut self) -> io::Result<Segment> {
        let ended = || Err(io::Error::other("the segment allocator thread has stopped"));
        self.made.recv().await.unwrap_or_else(ended)
    }
}

/// The allocator's thread. A purge can make many segments obsolete at once, and the log writer may
/// be waiting for a new segment, so creating a segment takes priority over retiring old ones.
struct Worker {
    allocator: SegmentAllocator,
    environment: Environment,
    /// The segments that are yet to be retired, oldest first.
    obsolete: VecDeque<Arc<Segment>>,
}

impl Worker {
    async fn run(
        mut self,
        mut tasks: mpsc::UnboundedReceiver<Task>,
        made: mpsc::UnboundedSender<io::Result<Segment>>,
    ) -> Result<(), Fault> {
        loop {
            let task = match self.obsolete.is_empty() {
                true => tasks.recv().await,
                false => tasks.try_recv().ok(),
            };
            match task {
                Some(Task::Retire(segment)) => self.obsolete.push_back(segment),
                // If the log is already closed, the next startup finds the file.
                Some(Task::Make(number)) => drop(made.send(self.make(number).await?)),
                None if self.obsolete.is_empty() => return Ok(()),
                None => self.retire_oldest().await?,
            }
        }
    }

    async fn make(&mut self, number: u64) -> Result<io::Result<Segment>, Fault> {
        loop {
            // This provides a spare file, and keeps the number of obsolete segments from growing.
            self.retire_oldest().await?;
            self.environment.pause(DiskStep::Other).await;
            match self.allocator.make(number) {
                Err(error) if is_full(&error) && !self.obsolete.is_empty() => {}
                made => return Ok(made),
            }
        }
    }

    async fn retire_oldest(&mut self) -> Result<(), Fault> {
        let Some(segment) = self.obsolete.pop_front() else { return Ok(()) };
        self.environment.pause(DiskStep::Other).await;
        let path = segment.path.clone();
        let retired = self.allocator.retire(segment);
        retired.map_err(|error| disk_fault(&path, "recycling the segment", &error))
    }
}

/// Whether the error means a full disk.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Converts an I/O error to a [`Fault::Disk`].
pub(super) fn disk_fault(path: &Path, what: &str, error: &io::Error) -> Fault {
    Fault::Disk(format!("{what} {}: {error}", path.display()))
}

const _: () = assert!(STEP_BYTES as u64 >= SEGMENT_HEADER_BYTES);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Threads;

    #[tokio::test]
    async fn new_segment_does_not_wait_for_all_obsolete_segments_to_be_retired() {
        let directory = tempfile::tempdir().unwrap();
        let environment = Environment { threads: Threads::None, ..Environment::system() };
        let disk = Arc::clone(&environment.disk);
        let mut allocator = SegmentAllocator::new(directory.path(), disk, 4_096, 1);
        let old: Vec<_> = (1..=30).map(|number| allocator.make(number).unwrap()).collect();
        let last = old[29].path.clone();
        let on_fault = |fault| panic!("{fault}");
        let mut handle =
            SegmentAllocatorHandle::start(allocator, None, &environment, on_fault).unwrap();
        for segment in old {
            handle.retire(Arc::new(segment));
        }
        handle.take(31).await.unwrap();
        assert!(last.exists());
        handle.close().await;
        assert!(!last.exists());
    }
}
