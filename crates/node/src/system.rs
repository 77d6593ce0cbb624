//! The operating system's implementations of the clock, RNG, disk and network, and the data
//! directory's lock file.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock, statvfs};
use rustix::net::sockopt;
use rustix::time::{Timespec, clock_gettime};
use tokio::net::{TcpListener, TcpStream};

use crate::resolver::Resolver;
use crate::{
    BoxFuture, Clock, DirectoryGuard, Disk, DiskFile, Environment, Monotonic, PeerStream, Random,
    StartError, Threads, Transport, TransportListener, platform,
};

impl Environment {
    /// Returns the production environment, backed by the operating system.
    #[must_use]
    pub fn system() -> Self {
        Self {
            clock: Arc::new(SystemClock),
            random: Arc::new(SystemRandom),
            disk: Arc::new(SystemDisk),
            transport: Arc::new(SystemTransport::default()),
            threads: Threads::Own,
            observer: None,
        }
    }
}

/// The lock file of a data directory. The kernel releases the lock when the process exits, so the
/// lock cannot become stale.
#[derive(Debug)]
pub(crate) struct LockFile {
    _file: File,
}

impl LockFile {
    /// Creates `directory` if necessary and acquires its lock.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::InUse`] if another process holds the lock, or [`StartError::Io`].
    pub(crate) fn take(directory: &Path) -> Result<Self, StartError> {
        let path = directory.join("lock");
        let fail = |error| StartError::Io(format!("cannot lock {}: {error}", path.display()));
        fs::create_dir_all(directory).map_err(fail)?;
        let file = open(&path, true).map_err(fail)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { _file: file }),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                Err(StartError::InUse(directory.display().to_string()))
            }
            Err(error) => Err(fail(error.into())),
        }
    }
}

struct SystemClock;

impl Clock for SystemClock {
    /// Returns a monotonic time that includes time spent in system suspend, as client deadlines do.
    fn monotonic(&self) -> Monotonic {
        let Timespec { tv_sec, tv_nsec } = clock_gettime(platform::LEASE_CLOCK);
        // Both are positive on this clock, and 2^64 ns are 584 years.
        Monotonic(tv_sec.unsigned_abs() * 1_000_000_000 + tv_nsec.unsigned_abs())
    }

    fn wall_ms(&self) -> u64 {
        // The standard library calls the C library, where tests intercept it to move the clock.
        // Times before 1970 are clamped to the epoch.
        let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }
}

struct SystemRandom;

impl Random for SystemRandom {
    fn next_u64(&self) -> u64 {
        // Without a secure RNG, IDs and secrets would be predictable, so panic.
        getrandom::u64().expect("the operating system's RNG is available")
    }
}

struct SystemDisk;

impl Disk for SystemDisk {
    fn take_dir(&self, directory: &Path) -> io::Result<Option<DirectoryGuard>> {
        self.create_dir(directory)?;
        match LockFile::take(directory) {
            Ok(lock) => Ok(Some(Box::new(lock))),
            Err(StartError::InUse(_)) => Ok(None),
            Err(error) => Err(io::Error::other(error.to_string())),
        }
    }

    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(SystemFile(open(path, create)?)))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut paths = Vec::new();
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                paths.push(entry.path());
            }
        }
        paths.sort_unstable();
        Ok(paths)
    }

    fn create_dir(&self, directory: &Path) -> io::Result<()> {
        if directory.is_dir() {
            return Ok(());
        }
        // Create the parent first, so that each new entry is synced into a durable directory.
        let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(parent) = parent {
            self.create_dir(parent)?;
        }
        match fs::create_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made?,
        }
        self.sync_dir(parent.unwrap_or_else(|| Path::new(".")))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        File::open(directory)?.sync_all()
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let stats = statvfs(directory)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }
}

/// Opens a file that only its owner can read: the log contains session secrets.
fn open(path: &Path, create: bool) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(create).mode(0o600).open(path)
}

struct SystemFile(File);

impl DiskFile for SystemFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_and_yield(&self) -> io::Result<()> {
        paced(|| self.sync_data())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn free_gradually(&self) {
        // A hard link, for example in a copy of the directory, keeps the contents.
        let removed = self.0.metadata().ok().filter(|metadata| metadata.nlink() == 0);
        let steps = removed.map_or(0, |metadata| metadata.len().div_ceil(FREE_STEP_BYTES));
        // Closing the file frees the rest, also after an error.
        let _ =
            (1..steps).rev().try_for_each(|left| paced(|| self.set_len(left * FREE_STEP_BYTES)));
    }
}

/// The amount of a removed file that is freed at once.
const FREE_STEP_BYTES: u64 = 2 << 20;

/// The limits of a pause between steps. The minimum is for file systems that defer the work to
/// their next journal commit.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Runs one step of background I/O, and then leaves the disk to the log for as long.
fn paced(step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let begun = Instant::now();
    step()?;
    std::thread::sleep(begun.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
    Ok(())
}

#[derive(Default)]
struct SystemTransport {
    resolver: Resolver,
}

impl Transport for SystemTransport {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let addresses = self.resolver.resolve(address).await?;
            peer_stream(TcpStream::connect(addresses.as_slice()).await?)
        })
    }

    fn listen<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn TransportListener>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            let address = listener.local_addr()?.to_string();
            Ok(Box::new(SystemListener { listener, address }) as Box<dyn TransportListener>)
        })
    }
}

struct SystemListener {
    listener: TcpListener,
    address: String,
}

impl TransportListener for SystemListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn PeerStream>, String)>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            Ok((peer_stream(stream)?, from.to_string()))
        })
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

/// The idle time before the first TCP keepalive probe. Without keepalives, a connection that only
/// reads would never detect that the remote host is gone.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of unacknowledged keepalive probes after which the connection is closed.
const KEEPALIVES_MAX: u32 = 3;

/// Enables keepalives and disables Nagle's algorithm, since frames are already batched.
fn peer_stream(stream: TcpStream) -> io::Result<Box<dyn PeerStream>> {
    stream.set_nodelay(true)?;
    // With few packets in flight, every loss costs a retransmission timeout. Exponential backoff
    // would turn three losses in a row into an election.
    platform::retransmit_without_backoff(&stream);
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(&stream, KEEPALIVES_MAX)?;
    Ok(Box::new(stream))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn data_directory_cannot_be_locked_twice() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/b");
        let lock = LockFile::take(&directory).unwrap();
        let refused = LockFile::take(&directory).unwrap_err();
        assert!(matches!(&refused, StartError::InUse(path) if path.ends_with("a/b")), "{refused}");
        drop(lock);
        LockFile::take(&directory).unwrap();
    }

    #[test]
    fn system_disk_supports_basic_file_operations() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("deep/down");
        let disk = SystemDisk;
        assert_eq!(disk.list(&directory).unwrap(), Vec::<PathBuf>::new());
        disk.create_dir(&directory).unwrap();
        disk.create_dir(&directory).unwrap();
        let (old, new) = (directory.join("b"), directory.join("a"));
        assert!(disk.open(&old, false).is_err(), "the file does not exist yet");
        let file = disk.open(&old, true).unwrap();
        file.write_all_at(b"0123456789", 5).unwrap();
        file.sync_data().unwrap();
        disk.open(&new, true).unwrap();
        disk.rename(&old, &new).unwrap();
        disk.sync_dir(&directory).unwrap();
        assert_eq!(disk.list(&directory).unwrap(), std::slice::from_ref(&new));

        let mut buffer = [0xff; 8];
        assert_eq!(file.read_at(&mut buffer, 10).unwrap(), 5);
        assert_eq!(&buffer[..5], b"56789");
        file.set_len(3).unwrap();
        assert_eq!((file.len().unwrap(), file.read_at(&mut buffer, 3).unwrap()), (3, 0));
        disk.remove(&new).unwrap();
        assert!(disk.free_bytes(&directory).unwrap() > 0);
    }

    #[test]
    fn file_is_freed_only_after_its_last_name_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let names = [root.path().join("file"), root.path().join("link")];
        let file = SystemDisk.open(&names[0], true).unwrap();
        fs::hard_link(&names[0], &names[1]).unwrap();
        file.set_len(3 * FREE_STEP_BYTES + 1).unwrap();
        for name in names {
            file.free_gradually();
            assert_eq!(file.len().unwrap(), 3 * FREE_STEP_BYTES + 1);
            SystemDisk.remove(&name).unwrap();
        }
        file.free_gradually();
        assert_eq!(file.len().unwrap(), FREE_STEP_BYTES);
    }

    #[tokio::test]
    async fn tcp_transport_connects_and_transfers_data() {
        let environment = Environment::system();
        let mut listener = environment.transport.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_address();
        let mut out = environment.transport.connect(&address).await.unwrap();
        let (mut incoming, _) = listener.accept().await.unwrap();
        out.write_all(b"hello").await.unwrap();
        let mut buffer = [0; 5];
        incoming.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"hello");
        assert!(environment.transport.listen(&address).await.is_err(), "the port is in use");
    }

    #[test]
    fn the_clock_advances_and_random_numbers_differ() {
        let environment = Environment::system();
        let before = environment.clock.monotonic();
        assert!(environment.clock.monotonic() >= before);
        assert!(environment.clock.wall_ms() > 1_700_000_000_000, "the date is after 2023");
        assert_ne!(environment.random.next_u64(), environment.random.next_u64());
    }
}
