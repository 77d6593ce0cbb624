//! Real disks on which fsync fails or blocks the writer thread.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lockkeeper_core::{Command, EndReason};
use lockkeeper_node::{DirectoryGuard, Disk, DiskFile, Fault, StartError};
use parking_lot::{Condvar, Mutex};

use crate::client::Client;
use crate::cluster::{Cluster, eventually};

/// Fault controls for a node's disk, which a test can change while the node runs.
#[derive(Default)]
pub(crate) struct DiskFaults {
    kind: Mutex<Kind>,
    changed: Condvar,
    /// The number of fsync calls that are currently blocked.
    stuck: AtomicUsize,
    /// The free space to report instead of the real one.
    pub(crate) free_bytes: Mutex<Option<u64>>,
    /// The files that have been closed.
    pub(crate) closed: Mutex<Vec<FileUse>>,
}

/// How a node has used a file.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileUse {
    /// The path with which the file was opened.
    pub(crate) path: PathBuf,
    pub(crate) closing_thread: String,
    pub(crate) unsynced_bytes_max: usize,
    unsynced_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    None,
    /// Every fsync fails.
    Failing,
    /// Every fsync fails after this many have succeeded.
    FailingAfter(u32),
    /// Every fsync blocks.
    Stuck,
}

impl DiskFaults {
    fn set(&self, kind: Kind) {
        *self.kind.lock() = kind;
        self.changed.notify_all();
    }

    /// Makes the disk report no free space. Writes still succeed.
    pub(crate) fn set_full(&self, is_full: bool) {
        *self.free_bytes.lock() = is_full.then_some(0);
    }

    /// Applies the active fault to one fsync call.
    fn sync(&self) -> io::Result<()> {
        let mut kind = self.kind.lock();
        self.stuck.fetch_add(1, Ordering::Relaxed);
        while *kind == Kind::Stuck {
            self.changed.wait(&mut kind);
        }
        self.stuck.fetch_sub(1, Ordering::Relaxed);
        match &mut *kind {
            Kind::FailingAfter(left) if *left > 0 => {
                *left -= 1;
                Ok(())
            }
            Kind::Failing | Kind::FailingAfter(_) => {
                Err(io::Error::other("injected fsync failure"))
            }
            Kind::None | Kind::Stuck => Ok(()),
        }
    }
}

/// A real disk with injected faults.
pub(crate) struct FaultyDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) faults: Arc<DiskFaults>,
}

impl Disk for FaultyDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(path, create)?;
        let used = Mutex::new(FileUse { path: path.to_owned(), ..FileUse::default() });
        Ok(Box::new(FaultyFile { file, faults: Arc::clone(&self.faults), used }))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(directory)
    }

    fn create_dir(&self, directory: &Path) -> io::Result<()> {
        self.disk.create_dir(directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        self.disk.sync_dir(directory)
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        self.faults.free_bytes.lock().map_or_else(|| self.disk.free_bytes(directory), Ok)
    }

    fn take_dir(&self, directory: &Path) -> io::Result<Option<DirectoryGuard>> {
        self.disk.take_dir(directory)
    }
}

struct FaultyFile {
    file: Box<dyn DiskFile>,
    faults: Arc<DiskFaults>,
    used: Mutex<FileUse>,
}

impl Drop for FaultyFile {
    fn drop(&mut self) {
        let closing_thread = std::thread::current().name().unwrap_or_default().to_owned();
        self.faults.closed.lock().push(FileUse { closing_thread, ..self.used.get_mut().clone() });
    }
}

impl DiskFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut used = self.used.lock();
        used.unsynced_bytes += bytes.len();
        used.unsynced_bytes_max = used.unsynced_bytes_max.max(used.unsynced_bytes);
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.faults.sync()?;
        self.used.lock().unsynced_bytes = 0;
        self.file.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}

#[test]
fn leader_with_a_failed_disk_stops_and_another_node_takes_over() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let other = cluster.followers()[0];
    let mut client = Client::open(cluster.node(other));
    let (held, token) = client.acquire_free("kept");

    cluster.network.disk_faults(leader).set(Kind::Failing);
    // Trigger a write. The other nodes eventually commit it.
    let (_, later) = client.acquire_free("later");
    assert!(later > token);
    let fault = cluster.nodes[&leader].run(async |node| node.fault().await);
    assert!(matches!(fault, Fault::Disk(_)), "{fault:?}");
    let message = fault.to_string();
    assert!(
        message.contains("injected fsync failure") && message.contains("replace the disk"),
        "{message}"
    );
    // The others may have committed the grant before this disk failed.
    eventually("another node leads", || {
        cluster.node(other).status().leader.is_some_and(|now| now != leader)
    });
    client.release(held);
}

#[test]
fn followers_with_stuck_disks_still_respond_to_heartbeats() {
    let cluster = Cluster::bootstrap(3);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let mut client = Client::open(cluster.node(leader));
    let sessions = Client::open(cluster.node(followers[0]));
    let all_faults = followers.iter().map(|&id| cluster.network.disk_faults(id));
    let all_faults: Vec<_> = all_faults.collect();
    all_faults.iter().for_each(|faults| faults.set(Kind::Stuck));
    let acquiring = std::thread::spawn(move || client.acquire_free("on two disks"));
    eventually("the followers are blocked in fsync", || {
        all_faults.iter().all(|faults| faults.stuck.load(Ordering::Relaxed) > 0)
    });

    let read = cluster.nodes[&leader].run(async |node| node.read_index().await);
    assert!(read.is_ok(), "{read:?}");
    sessions.heartbeat_until_confirmed();
    assert!(!acquiring.is_finished(), "a grant must wait until a quorum has stored it");
    assert!(cluster.node(leader).status().is_ready);

    all_faults.iter().for_each(|faults| faults.set(Kind::None));
    acquiring.join().expect("the lock is granted once the disks are back");
}

#[test]
fn disk_failure_during_startup_is_not_reported_as_corruption() {
    let mut cluster = Cluster::single();
    let mut client = Client::open(cluster.node(1));
    for lock in ["a", "b", "c"] {
        client.acquire_free(lock);
    }
    client.disconnect();
    let faults = cluster.network.disk_faults(1);
    let mut failures = 0;
    cluster.kill(1);
    for works in 0.. {
        faults.set(Kind::FailingAfter(works));
        match cluster.try_start(cluster.config(1)) {
            // Startup succeeded. Later fsync failures are handled as on any running node.
            Ok(node) => {
                cluster.nodes.insert(1, node);
                cluster.kill(1);
                break;
            }
            Err(StartError::Io(message) | StartError::Fault(Fault::Disk(message))) => {
                assert!(message.contains("injected fsync failure"), "{message}");
                failures += 1;
            }
            Err(other) => panic!("after {works} fsyncs: {other}"),
        }
    }
    assert!(failures > 0, "startup performed no fsync");
    faults.set(Kind::None);
    cluster.start(1);
    client.switch_to(cluster.node(1));
    client.acquire_free("d");
}

#[test]
fn data_directory_stays_locked_until_the_writer_thread_exits() {
    let mut cluster = Cluster::single();
    let client = Client::open(cluster.node(1));
    let faults = cluster.network.disk_faults(1);
    faults.set(Kind::Stuck);
    let (session, reason) = (client.session, EndReason::Closed);
    client.node().propose(&Command::EndSession { session, reason }, 0, &client.sink());
    eventually("the node is blocked in fsync", || faults.stuck.load(Ordering::Relaxed) > 0);
    // Drop the node with its runtime, without a graceful stop.
    drop(client);
    cluster.nodes.remove(&1);
    let taken = cluster.try_start(cluster.config(1)).map(|_| ());
    assert!(matches!(taken, Err(StartError::InUse(_))), "{taken:?}");
    faults.set(Kind::None);
    eventually("the node's threads have exited", || match cluster.try_start(cluster.config(1)) {
        Err(StartError::InUse(_)) => false,
        Err(other) => panic!("{other}"),
        Ok(node) => node.handle().status().members.len() == 1,
    });
}
