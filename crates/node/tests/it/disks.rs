//! Disks that fail, hang or fill up. The affected node reports the reason, and the other nodes
//! continue.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lockkeeper_core::{Command, EndReason, Number, Reply};
use lockkeeper_node::{
    Defect, DirectoryGuard, Disk, DiskFile, Fault, NodeConfig, NodeHandle, NodeId, StartError,
    Timers, Unavailable,
};
use parking_lot::{Condvar, Mutex};

use crate::client::{Client, acquire};
use crate::cluster::{Cluster, eventually};
use crate::members::joining;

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
    /// Every fsync takes this long.
    Slow(Duration),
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
            &mut Kind::Slow(duration) => {
                drop(kind);
                std::thread::sleep(duration);
                Ok(())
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
    let mut client = Client::open(cluster.node(cluster.followers()[0]));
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
    let other = cluster_follower(&cluster, leader);
    // The others may have committed the grant before this disk failed.
    eventually("another node leads", || {
        cluster.node(other).status().leader.is_some_and(|now| now != leader)
    });
    client.release(held);
}

#[test]
fn a_leader_with_a_stuck_disk_transfers_leadership_and_redirects_clients_until_it_recovers() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let mut client = Client::open(cluster.node(cluster.followers()[0]));
    client.acquire_free("kept");

    let faults = cluster.network.disk_faults(leader);
    faults.set(Kind::Stuck);
    // Leader heartbeats do not wait for the disk, and the two followers form a quorum.
    let (other, mut count) = (cluster_follower(&cluster, leader), 0);
    eventually("another node leads, and the old leader redirects its clients", || {
        count += 1;
        let (held, _) = client.acquire_free(&format!("lock-{count}"));
        client.release(held);
        cluster.node(other).status().leader.is_some_and(|now| now != leader)
            && cluster.node(leader).status().waits_for.is_some_and(|why| why.contains("its disk"))
            && *cluster.node(leader).cut_off().borrow()
    });
    faults.set(Kind::None);
    Client::open(cluster.node(leader)).acquire_free("afterwards");
}

#[test]
fn leader_with_a_stuck_disk_steps_down_although_it_cannot_reach_one_follower() {
    let cluster = Cluster::with_timers(&[Timers::LAN; 3]);
    let leader = cluster.leader();
    let [linked, cut] = cluster.followers()[..] else { panic!("expected two followers") };
    let mut client = Client::open(cluster.node(linked));
    cluster.network.partition(leader, cut);
    cluster.network.disk_faults(leader).set(Kind::Stuck);
    client.acquire_free("during the fault");
    assert_ne!(cluster.node(linked).status().leader, Some(leader));
    cluster.network.disk_faults(leader).set(Kind::None);
}

#[test]
fn leader_with_a_stuck_disk_steps_down_although_it_reaches_only_a_witness() {
    let mut cluster = Cluster::with_timers(&[Timers::LAN; 3]);
    let [witness, cut] = cluster.followers()[..] else { panic!("expected two followers") };
    cluster.stop(witness);
    cluster
        .start_with(cluster.config(witness), |config| NodeConfig { leader_priority: 0, ..config });
    let leader = cluster.leader();
    eventually("the leader knows the witness's priority", || {
        cluster.node(leader).status().members.iter().any(|it| it.leader_priority == Some(0))
    });
    let mut client = Client::open(cluster.node(witness));
    cluster.network.partition(leader, cut);
    cluster.network.disk_faults(leader).set(Kind::Stuck);
    client.acquire_free("during the fault");
    eventually("the healthy server leads", || cluster.node(witness).status().leader == Some(cut));
    cluster.network.disk_faults(leader).set(Kind::None);
}

#[test]
fn sessions_are_renewed_while_all_disks_stall() {
    let cluster = Cluster::with_timers(&[Timers::LAN; 3]);
    let leadership = cluster.leadership();
    let mut writer = Client::open(cluster.node(leadership.0));
    let clients = [1, 2, 3].map(|id| Client::open(cluster.node(id)));
    let set = |kind| (1..=3).for_each(|id| cluster.network.disk_faults(id).set(kind));
    set(Kind::Stuck);
    let acquiring = std::thread::spawn(move || writer.acquire_free("after the stall"));
    let has_stalled =
        |seconds| (1..=3).all(|id| cluster.node(id).write_stall().as_secs() >= seconds);
    eventually("all disks have stalled", || has_stalled(2));
    let to = Some(cluster.followers()[0]);
    let moved =
        cluster.nodes[&leadership.0].run(async move |node| node.transfer_leadership(to).await);
    assert!(moved.unwrap_err().to_string().contains("its disk is slow"));
    eventually("the stall has lasted for 6 s", || has_stalled(6));
    clients.iter().for_each(Client::heartbeat_until_confirmed);
    assert!((1..=3).all(|id| cluster.node(id).status().takes_locks()));
    assert!(!acquiring.is_finished(), "a grant must wait until a quorum has stored it");
    set(Kind::None);
    acquiring.join().expect("the lock is granted once the disks are back");
    assert_eq!(cluster.leadership(), leadership);
}

#[test]
fn transfer_to_the_only_working_disk_is_rejected() {
    let cluster = Cluster::with_timers(&[Timers::LAN; 3]);
    let (leadership, followers) = (cluster.leadership(), cluster.followers());
    let (stalled, healthy) = ([leadership.0, followers[0]], followers[1]);
    let mut writer = Client::open(cluster.node(healthy));
    let set = |kind| stalled.iter().for_each(|&id| cluster.network.disk_faults(id).set(kind));
    set(Kind::Stuck);
    let acquiring = std::thread::spawn(move || writer.acquire_free("after the stall"));
    eventually("the write is stalled", || cluster.node(healthy).write_stall().as_secs() >= 1);
    let moved = cluster.nodes[&healthy]
        .run(async move |node| node.transfer_leadership(Some(healthy)).await);
    set(Kind::None);
    assert!(moved.unwrap_err().to_string().contains("too many disks are stalled"));
    acquiring.join().expect("the lock is granted once the disks are back");
    assert_eq!(cluster.leadership(), leadership);
}

#[test]
fn leader_with_the_only_slow_disk_transfers_leadership() {
    let cluster = Cluster::bootstrap(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let mut client = Client::open(cluster.node(follower));
    let faults = cluster.network.disk_faults(leader);
    faults.set(Kind::Slow(Duration::from_secs(2)));
    let mut count = 0;
    eventually("another node leads", || {
        count += 1;
        client.acquire_free(&format!("lock-{count}"));
        cluster.node(follower).status().leader.is_some_and(|now| now != leader)
    });
    faults.set(Kind::None);
}

#[test]
fn a_leader_is_elected_with_disks_slower_than_the_election_timeout() {
    let mut cluster = Cluster::bootstrap(3);
    let (leader, survivors) = (cluster.leader(), cluster.followers());
    let mut client = Client::open(cluster.node(survivors[0]));
    let (held, _) = client.acquire_free("kept");
    // All disks are equally slow, so every vote arrives after the election timeout.
    let latency = Timers::RELAXED.election_max;
    for &id in cluster.nodes.keys() {
        cluster.network.disk_faults(id).set(Kind::Slow(latency));
    }
    cluster.kill(leader);
    let mut next = Client::open(cluster.node(survivors[1]));
    next.acquire_free("afterwards");
    client.release(held);
    for &id in &survivors {
        cluster.network.disk_faults(id).set(Kind::None);
    }
}

#[test]
fn leader_with_a_slow_disk_keeps_leading_if_all_disks_are_slow() {
    let cluster = Cluster::bootstrap(3);
    let leadership = cluster.leadership();
    let mut client = Client::open(cluster.node(leadership.0));
    let slow = |latency| {
        for &id in cluster.nodes.keys() {
            cluster.network.disk_faults(id).set(latency);
        }
    };
    // Above the latency at which a leader transfers leadership to a node with a faster disk.
    slow(Kind::Slow(Duration::from_millis(1_300)));
    for lock in ["a", "b", "c"] {
        client.acquire_free(lock);
    }
    assert_eq!(cluster.leadership(), leadership);
    slow(Kind::None);
}

#[test]
fn requests_wait_for_slow_disks_while_there_is_a_quorum() {
    let cluster = Cluster::bootstrap(3);
    let mut client = Client::open(cluster.node(cluster.leader()));
    // Longer than a request waits for a leader, and shorter than it waits for a disk.
    let latency = 5 * Timers::RELAXED.election_max + Duration::from_millis(600);
    let followers = cluster.followers().into_iter();
    let all_faults: Vec<_> = followers.map(|id| cluster.network.disk_faults(id)).collect();
    all_faults.iter().for_each(|faults| faults.set(Kind::Slow(latency)));
    // A machine stall can cause a request to fail, so retry.
    eventually("a request that succeeds slowly", || {
        let (session, floor, number) = (client.session, Number(1), Number(client.next_number()));
        let request = acquire("slow");
        let began = Instant::now();
        let reply = client.try_execute(&Command::Request { session, number, floor, request });
        reply.is_ok() && began.elapsed() >= latency
    });
    all_faults.iter().for_each(|faults| faults.set(Kind::None));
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
fn adding_a_server_with_a_stuck_disk_fails_and_leaves_the_membership_unchanged() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let (_node, member) = joining(&cluster, 4);
    let faults = cluster.network.disk_faults(4);
    faults.set(Kind::Stuck);
    let via = cluster.node(leader).clone();
    let added = cluster.nodes[&leader].runtime().block_on(async { via.add_member(member).await });
    faults.set(Kind::None);
    let error = added.unwrap_err().to_string();
    assert!(error.contains("server 4 has stalled") && error.contains("for 30 s"), "{error}");
    eventually("only the original members remain", || {
        let members = cluster.node(leader).status().members;
        members.iter().map(|it| (it.member.id, it.is_voter)).eq([1, 2, 3].map(|id| (id, true)))
    });
    Client::open(cluster.node(leader)).acquire_free("afterwards");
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

#[test]
fn single_node_waits_for_a_stuck_disk_instead_of_stopping() {
    let cluster = Cluster::single();
    let mut client = Client::open(cluster.node(1));
    let faults = cluster.network.disk_faults(1);
    faults.set(Kind::Stuck);
    let handle = cluster.node(1).clone();
    let acquiring = std::thread::spawn(move || client.acquire_free("delayed"));
    eventually("the node is blocked in fsync", || faults.stuck.load(Ordering::Relaxed) > 0);
    let before = handle.status().fsyncs;
    // No other node can take over, so the 1 s and 5 s limits for a stuck disk do not apply.
    std::thread::sleep(Duration::from_secs(6));
    assert!(!acquiring.is_finished(), "a grant must wait until it is on disk");
    assert_eq!(handle.status().fsyncs, before);
    faults.set(Kind::None);
    acquiring.join().expect("the lock is granted once the disk is back");
}

#[test]
fn all_nodes_reject_acquires_but_renew_sessions_when_all_disks_are_full() {
    let cluster = Cluster::bootstrap(3);
    let mut clients: Vec<Client> =
        cluster.nodes.values().map(|node| Client::open(node.handle())).collect();
    let (held, _) = clients[0].acquire_free("held");

    (1..=3).for_each(|id| cluster.network.disk_faults(id).set_full(true));
    eventually("all nodes have noticed", || {
        (1..=3).all(|id| cluster.node(id).defect() == Some(Defect::LowSpace))
    });
    let leader = cluster.leader();
    for client in &mut clients {
        eventually("acquires are rejected", || rejected_by_full_disk(client, "before").is_some());
        assert!(rejected_by_full_disk(client, "after").is_some());
        assert!(!*client.node().cut_off().borrow());
        client.heartbeat_until_confirmed();
    }
    // The leader reports that it does not accept acquires.
    eventually("the leader is ready but rejects acquires", || {
        let status = cluster.node(leader).status();
        assert!(!status.takes_locks());
        status.is_ready
    });
    // The rejected command had no effect, and the same node still serves releases.
    assert!(matches!(clients[0].release(held), Reply::Released { .. }));
    // The node that served the release may have applied it before the leader did.
    eventually("the leader has applied what was committed", || {
        cluster.nodes[&leader].run(async |node| node.read_index().await).is_ok()
    });
    let is_known = |lock| cluster.node(leader).query(|state, _| state.lock(lock, 0).is_some());
    assert!(!is_known("after") && !is_known("held"));

    (1..=3).for_each(|id| cluster.network.disk_faults(id).set_full(false));
    for client in &mut clients {
        eventually("acquires are accepted again", || {
            rejected_by_full_disk(client, "later").is_none()
        });
    }
    eventually("the leader reports that it accepts acquires", || {
        cluster.node(leader).status().takes_locks()
    });
    assert_eq!(clients[0].end(), Reply::Done);
}

#[test]
fn leader_with_the_only_full_disk_hands_over_and_keeps_serving_its_clients() {
    let cluster = Cluster::bootstrap(3);
    let (full, other) = (cluster.leader(), cluster.followers()[0]);
    let mut client = Client::open(cluster.node(full));
    cluster.network.disk_faults(full).set_full(true);
    eventually("another node leads, and the defect is known", || {
        let (leader, health) = (cluster.node(other).status().leader, cluster.node(other).health());
        leader.is_some_and(|leader| leader != full)
            && health.iter().any(|it| (it.id, it.defect) == (full, Some(Defect::LowSpace)))
    });
    eventually("acquires are accepted", || rejected_by_full_disk(&mut client, "a").is_none());
    eventually("a transfer back is rejected", || {
        let transfer = async move |node: NodeHandle| node.transfer_leadership(Some(full)).await;
        cluster.nodes[&other]
            .run(transfer)
            .is_err_and(|why| why.to_string().contains("nearly full"))
    });
}

#[test]
fn leader_rejects_acquires_only_when_full_follower_disks_prevent_a_quorum() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let mut client = Client::open(cluster.node(leader));
    let &[first, second] = &cluster.followers()[..] else { panic!("the cluster has three nodes") };
    let mut near_first = Client::open(cluster.node(first));

    cluster.network.disk_faults(first).set_full(true);
    eventually("the follower is unfit, but forwards acquires", || {
        cluster.node(first).defect() == Some(Defect::LowSpace)
            && rejected_by_full_disk(&mut near_first, "a").is_none()
    });
    // With slow disks, the node with the full disk may briefly be the leader, so retry.
    eventually("the leader accepts acquires", || rejected_by_full_disk(&mut client, "b").is_none());

    cluster.network.disk_faults(second).set_full(true);
    eventually("the leader rejects acquires", || rejected_by_full_disk(&mut client, "d").is_some());
    cluster.network.disk_faults(first).set_full(false);
    eventually("one follower with free space suffices", || {
        rejected_by_full_disk(&mut client, "e").is_none()
    });
}

#[test]
fn former_leader_accepts_acquires_after_its_followers_have_freed_disk_space() {
    let cluster = Cluster::bootstrap(3);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let mut client = Client::open(cluster.node(leader));
    followers.iter().for_each(|&id| cluster.network.disk_faults(id).set_full(true));
    eventually("the leader rejects acquires", || rejected_by_full_disk(&mut client, "a").is_some());

    // The followers send their next reports only to the new leader.
    let next = followers[0];
    eventually("the leadership is transferred", || {
        cluster.nodes[&leader]
            .run(async move |node| node.transfer_leadership(Some(next)).await)
            .is_ok()
    });
    cluster.leader();
    followers.iter().for_each(|&id| cluster.network.disk_faults(id).set_full(false));
    eventually("the former leader accepts acquires", || {
        rejected_by_full_disk(&mut client, "b").is_none()
    });
}

/// Requests a lock. If a full disk causes a rejection, returns the ID of that disk's node.
fn rejected_by_full_disk(client: &mut Client, lock: &str) -> Option<NodeId> {
    let number = Number(client.next_number());
    let mut refused = None;
    // Retry if there is no leader or the request times out.
    eventually("a response", || {
        let request = acquire(lock);
        let command = Command::Request { session: client.session, number, floor: number, request };
        match client.try_execute(&command) {
            Ok(Reply::Granted { .. } | Reply::Queued { .. } | Reply::Refused(_)) => true,
            Err(Unavailable::DiskFull { node, .. }) => {
                refused = Some(node);
                true
            }
            Ok(other) => panic!("{other:?}"),
            Err(_) => false,
        }
    });
    refused
}

/// Returns a running node other than `leader`.
fn cluster_follower(cluster: &Cluster, leader: u64) -> u64 {
    *cluster.nodes.keys().find(|&&id| id != leader).expect("the cluster has three nodes")
}
