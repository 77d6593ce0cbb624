//! The node's interfaces to the clock, RNG, disk and network. Production uses the operating system;
//! the simulator supplies deterministic implementations.

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{Event, StateMachine};
use tokio::io::{AsyncRead, AsyncWrite};

/// A monotonic timestamp in nanoseconds. Only differences between timestamps are meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Monotonic(pub u64);

impl Monotonic {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Adds `duration` to this timestamp, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the next multiple of `tick` after this timestamp, or `self` if `tick` is zero.
    pub(crate) fn end_of(self, tick: Duration) -> Self {
        let nanos = u64::try_from(tick.as_nanos()).unwrap_or(u64::MAX);
        match self.0.checked_rem(nanos) {
            Some(passed) => Self(self.0.saturating_add(nanos - passed)),
            None => self,
        }
    }
}

/// A source of the current time. Timers use tokio's clock, which tests can pause.
pub trait Clock: Send + Sync + 'static {
    /// Returns the monotonic time, which all timeouts and deadlines use.
    fn monotonic(&self) -> Monotonic;
    /// Milliseconds since the Unix epoch, for display only.
    fn wall_ms(&self) -> u64;
}

/// The RNG for IDs, jitter and openraft's election timeouts.
pub trait Random: Send + Sync + 'static {
    /// Returns 64 random bits.
    fn next_u64(&self) -> u64;
}

/// Holds a directory lock until the guard is dropped or the process exits.
pub type DirectoryGuard = Box<dyn Send + Sync>;

/// Where blocking or long-running work is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threads {
    /// Run blocking work on separate threads, so that the node's runtime never blocks.
    Own,
    /// Run blocking work on the node's runtime, after the delay given by [`Disk::latency`]. For
    /// single-threaded simulations.
    None,
}

/// The kind of a disk operation, used to choose its simulated latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskStep {
    /// A write to the log.
    LogWrite,
    /// An fsync of the log.
    LogSync,
    /// Any other operation, such as creating a segment or reading a snapshot.
    Other,
}

/// The file system that stores the log and snapshots. All paths are inside the data directory.
///
/// All methods block. They are called from the log and snapshot threads. The node's thread calls
/// them only during startup or with [`Threads::None`].
pub trait Disk: Send + Sync + 'static {
    /// Creates and locks a directory. Returns `None` if another process holds the lock. The default
    /// implementation does not lock, which is sufficient for a disk with a single user.
    fn take_dir(&self, directory: &Path) -> io::Result<Option<DirectoryGuard>> {
        self.create_dir(directory)?;
        Ok(Some(Box::new(())))
    }
    /// Opens a file for reading and writing at arbitrary offsets. If `create` is set, a missing
    /// file is created.
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>>;
    /// Lists the files in a directory in sorted order. A missing directory yields an empty list.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;
    /// Creates a directory and its parents.
    fn create_dir(&self, directory: &Path) -> io::Result<()>;
    /// Renames a file atomically, replacing any existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, directory: &Path) -> io::Result<()>;
    /// Returns the free disk space available to this node, in bytes.
    fn free_bytes(&self, directory: &Path) -> io::Result<u64>;
    /// Returns the simulated latency of an operation. Used only with [`Threads::None`].
    fn latency(&self, _step: DiskStep) -> Duration {
        Duration::ZERO
    }
}

/// An open file of a [`Disk`].
pub trait DiskFile: Send + Sync {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Reads up to `buffer.len()` bytes at `offset`. A short read occurs only at end of file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Flushes written data and any increase in file length to disk.
    fn sync_data(&self) -> io::Result<()>;
    /// Like [`Self::sync_data`], but then leaves the disk to other files for a moment.
    fn sync_and_yield(&self) -> io::Result<()> {
        self.sync_data()
    }
    /// Truncates or extends the file to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Frees the space of a removed file in small steps, so that other files' fsyncs do not wait
    /// for all of it. The contents must no longer be needed, even after a crash.
    fn free_gradually(&self) {}
}

/// A boxed future.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A connection between two peers.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> PeerStream for T {}

/// The network between peers.
pub trait Transport: Send + Sync + 'static {
    /// Connects to a peer's listener.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>>;
    /// Listens for peers.
    fn listen<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn TransportListener>>>;
}

/// A listener for peers.
pub trait TransportListener: Send {
    /// Accepts the next connection and returns it with its remote address.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn PeerStream>, String)>>;
    /// Returns the bound address, including the port assigned by the operating system.
    fn local_address(&self) -> String;
}

/// A log entry that was just applied.
#[derive(Clone, Copy)]
pub struct Applied<'a> {
    /// The entry's log index.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The entry's payload. Empty for blank and membership entries.
    pub bytes: &'a [u8],
    /// The events that the entry produced, in order.
    pub events: &'a [Event],
    /// The state machine after the entry was applied.
    pub state: &'a StateMachine,
}

/// Lets the simulator's checkers observe a node. Methods are called on the node's thread with the
/// state machine locked.
pub trait Observer: Send + Sync + 'static {
    /// Called after an entry is applied. Entries are applied again after a restart.
    fn applied(&self, entry: Applied<'_>);
    /// Called once the node is the leader of `term` and has applied an entry from that term.
    fn leads(&self, term: u64);

    /// Called when the node reaches a coverage mark: a rare situation that a regression test must
    /// reproduce. The state machine is not necessarily locked.
    fn reached(&self, _mark: &'static str) {}
}

/// The clock, RNG, disk and network that a node uses.
#[derive(Clone)]
pub struct Environment {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The random number generator.
    pub random: Arc<dyn Random>,
    /// The disk for log and snapshots.
    pub disk: Arc<dyn Disk>,
    /// The network between peers.
    pub transport: Arc<dyn Transport>,
    /// Where blocking work runs.
    pub threads: Threads,
    /// The observer; `None` in production.
    pub observer: Option<Arc<dyn Observer>>,
}

impl std::fmt::Debug for Environment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Environment")
    }
}
