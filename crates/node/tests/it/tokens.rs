//! Fencing tokens are based on the wall clock, so they increase even if a cluster's data is lost.

use std::sync::Arc;
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use lockkeeper_core::{Revision, Stamp};
use lockkeeper_node::{Backup, Clock, Environment, Monotonic, OldClients};

use crate::client::Client;
use crate::cluster::{Cluster, eventually, start_node};

/// The revision for the current time.
fn current_revision() -> Revision {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970");
    Revision::of_clock(Stamp(u64::try_from(now.as_millis()).expect("the time fits in a u64")))
}

#[test]
fn fencing_tokens_become_clock_based_when_all_members_support_the_feature() {
    let start = current_revision();
    let cluster = Cluster::bootstrap(3);
    eventually("revisions are clock-based on all nodes", || {
        (1..=3).all(|id| cluster.node(id).query(|state, _| state.revision()) > start)
    });
    let (_, token) = Client::open(cluster.node(1)).acquire_free("x");
    assert!(token.0 > start.0 && token.0 < 1 << 53, "{token}");
}

/// Simulates losing all disks and bootstrapping a new cluster.
#[test]
fn newly_bootstrapped_cluster_issues_higher_fencing_tokens() {
    let mut newest = None;
    for _ in 0..2 {
        let cluster = Cluster::single();
        let (_, token) = Client::open(cluster.node(1)).acquire_free("x");
        assert!(newest < Some(token), "{token} after {newest:?}");
        newest = Some(token);
    }
}

#[test]
fn requests_that_wait_for_the_bootstrap_get_clock_based_fencing_tokens() {
    let start = current_revision();
    let cluster = Cluster::starting(3);
    thread::scope(|scope| {
        for id in 1..=3 {
            let node = cluster.node(id);
            scope.spawn(move || {
                let token = Client::open_and_acquire(node, &format!("lock-{id}"));
                assert!(token.0 > start.0, "node {id} granted fencing token {token}");
            });
        }
    });
}

#[test]
fn reads_that_wait_for_the_bootstrap_see_the_cluster_id() {
    for size in [1, 3] {
        let cluster = Cluster::starting(size);
        thread::scope(|scope| {
            for id in 1..=size {
                let node = &cluster.nodes[&id];
                scope.spawn(move || {
                    eventually("a read succeeds", || {
                        let read = node.run(async |node| {
                            node.read_index().await.map(|()| node.query(|state, _| state.cluster()))
                        });
                        assert!(!matches!(read, Ok(None)), "node {id} of {size} has no cluster ID");
                        read.is_ok()
                    });
                });
            }
        });
    }
}

#[test]
fn restoring_a_backup_twice_does_not_reuse_fencing_tokens() {
    let cluster = Cluster::single();
    let mut client = Client::open(cluster.node(1));
    let (_, mut newest) = client.acquire_free("x");
    let backup = cluster.nodes[&1].run(async |node| node.backup().await).expect("a backup");
    for _ in 0..2 {
        let mut restored = Cluster::empty();
        let config = restored.config(1);
        let backup = Backup::read(&backup).expect("a backup");
        let made = backup.restore(&config, &Environment::system(), OldClients::Stopped);
        assert!(!made.expect("the restore succeeds").is_clock_behind);
        restored.start_with(config, |config| config);
        restored.leader();
        let (_, token) = Client::open(restored.node(1)).acquire_free("x");
        assert!(token > newest, "{token} after {newest}");
        newest = token;
    }
}

/// A clock whose wall time is one day behind.
struct Yesterday(Arc<dyn Clock>);

impl Clock for Yesterday {
    fn monotonic(&self) -> Monotonic {
        self.0.monotonic()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms() - 86_400_000
    }
}

#[test]
fn restore_with_a_slow_clock_exceeds_the_tokens_issued_after_the_backup() {
    let mut cluster = Cluster::single();
    Client::open(cluster.node(1)).acquire_free("before");
    let backup = cluster.nodes[&1].run(async |node| node.backup().await).expect("a backup");
    cluster.stop(1);
    cluster.start(1);
    cluster.leader();
    let (_, newest) = Client::open(cluster.node(1)).acquire_free("x");

    let mut restored = Cluster::empty();
    let (config, mut environment) = (restored.config(1), Environment::system());
    environment.clock = Arc::new(Yesterday(environment.clock));
    let made = Backup::read(&backup).unwrap().restore(&config, &environment, OldClients::Stopped);
    assert!(made.expect("the restore succeeds").is_clock_behind);
    restored.nodes.insert(1, start_node(config, environment).expect("the node starts"));
    restored.leader();
    let (_, token) = Client::open(restored.node(1)).acquire_free("x");
    assert!(token > newest, "{token} after {newest}");
}
