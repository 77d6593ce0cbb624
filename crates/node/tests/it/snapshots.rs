//! Tests that snapshots bound the restart time and do not delay requests.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockkeeper_core::Reply;
use lockkeeper_node::{
    Applied, Clock, Environment, Monotonic, NodeConfig, NodeHandle, NodeId, Observer,
};

use crate::client::Client;
use crate::cluster::{Cluster, eventually, start_node};
use crate::disks::FileUse;
use crate::tree::{create, tree};

/// A clock on which each entry that contains "slow" takes a second to apply.
struct SlowEntries {
    system: Arc<dyn Clock>,
    seconds: AtomicU64,
}

impl Clock for SlowEntries {
    fn monotonic(&self) -> Monotonic {
        self.system.monotonic().plus(Duration::from_secs(self.seconds.load(Ordering::Relaxed)))
    }

    fn wall_ms(&self) -> u64 {
        self.system.wall_ms()
    }
}

impl Observer for SlowEntries {
    fn applied(&self, entry: Applied<'_>) {
        let is_slow = entry.bytes.windows(4).any(|word| word == b"slow");
        self.seconds.fetch_add(is_slow.into(), Ordering::Relaxed);
    }

    fn leads(&self, _: u64) {}
}

fn has_snapshot(cluster: &Cluster, id: NodeId) -> bool {
    fs::read_dir(cluster.directory(id).join("snapshots")).unwrap().count() > 0
}

fn take_snapshot(cluster: &Cluster, id: NodeId) {
    cluster.nodes[&id].run(async |node| node.snapshot().await).unwrap();
}

/// Waits until node `id` has closed a file that it opened under a name with this prefix.
fn closed_file(cluster: &Cluster, id: NodeId, prefix: &str) -> FileUse {
    let disk = cluster.network.disk_faults(id);
    let matches =
        |it: &&FileUse| it.path.file_name().unwrap().to_str().unwrap().starts_with(prefix);
    let find = || disk.closed.lock().iter().find(matches).cloned();
    eventually("the file is closed", || find().is_some());
    find().unwrap()
}

#[test]
fn small_log_that_is_slow_to_apply_triggers_a_snapshot() {
    let (mut cluster, system) = (Cluster::empty(), Environment::system());
    let slow = Arc::new(SlowEntries { system: system.clock, seconds: AtomicU64::new(0) });
    let environment = Environment { clock: Arc::clone(&slow) as _, observer: Some(slow), ..system };
    cluster.nodes.insert(1, start_node(cluster.config(1), environment).unwrap());
    let mut client = Client::open_with_ttl(cluster.node(cluster.leader()), 120_000);
    (0..10).for_each(|lock| _ = client.acquire_free(&format!("slow-{lock}")));
    assert!(!has_snapshot(&cluster, 1));
    (10..20).for_each(|lock| _ = client.acquire_free(&format!("slow-{lock}")));
    eventually("a snapshot is written", || has_snapshot(&cluster, 1));
}

#[test]
fn snapshot_waits_until_it_fits_on_the_disk() {
    let mut cluster = Cluster::empty();
    let disk = cluster.network.disk_faults(1);
    disk.set_full(true);
    cluster.start_with(cluster.config(1), |config| NodeConfig {
        snapshot_log_bytes: 1,
        free_space_bytes_min: 0,
        ..config
    });
    let mut client = Client::open(cluster.node(cluster.leader()));
    (0..200).for_each(|lock| _ = client.acquire_free(&format!("lock-{lock}")));
    assert!(!has_snapshot(&cluster, 1));
    // The snapshot needs less space than this rejected write or a log segment.
    let data = vec![0; 512 << 10];
    client.execute(|| tree(client.session, 0, vec![create("/no/parent", &data)]));
    *disk.free_bytes.lock() = Some(256 << 10);
    eventually("a snapshot is written", || has_snapshot(&cluster, 1));
}

#[test]
fn replaced_snapshot_is_not_closed_on_the_thread_of_the_node() {
    let cluster = Cluster::single();
    for lock in ["first", "second"] {
        Client::open(cluster.node(1)).acquire_free(lock);
        take_snapshot(&cluster, 1);
    }
    assert_eq!(closed_file(&cluster, 1, "building").closing_thread, "discard");
}

#[test]
fn received_snapshot_is_synced_in_small_steps() {
    let mut cluster = Cluster::bootstrap(3);
    let late = cluster.followers()[0];
    Client::open(cluster.node(late));
    cluster.stop(late);
    let client = Client::open(cluster.node(cluster.leader()));
    for number in 0..10 {
        let (path, data) = (format!("/{number}"), vec![0; 512 << 10]);
        let made = client.execute(|| tree(client.session, 0, vec![create(&path, &data)]));
        assert!(matches!(made, Reply::Tree(_)), "{made:?}");
    }
    for id in (1..=3).filter(|id| *id != late) {
        Client::open(cluster.node(id));
        take_snapshot(&cluster, id);
    }
    // The leader postpones its purge while it tries to send entries. The follower has purged.
    let follower = cluster.followers()[0];
    let transfer = async move |node: NodeHandle| node.transfer_leadership(Some(follower)).await;
    assert_eq!(cluster.nodes[&follower].run(transfer), Ok(follower));
    cluster.start(late);
    Client::open(cluster.node(late));
    assert!(has_snapshot(&cluster, late), "the node caught up from the log");
    cluster.stop(late);
    assert_eq!(closed_file(&cluster, late, "receiving").unsynced_bytes_max, 1 << 20);
}
