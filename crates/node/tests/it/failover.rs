//! Failover with real threads and sockets: concurrent load, blocked threads and hung connections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockkeeper_core::{Command, Event, Number, Reply, Stamp, StateMachine, Token};
use lockkeeper_node::{Applied, NodeHandle, Observer, Sink, Timers, Unavailable, WatchId};

use crate::client::{Client, acquire};
use crate::cluster::{Cluster, eventually, start_node};

#[test]
fn leader_crash_loses_no_held_lock_and_executes_no_request_twice() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let survivors = cluster.followers();
    let is_over = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = survivors
        .iter()
        .cycle()
        .take(6)
        .enumerate()
        .map(|(worker, &node)| {
            let (node, is_over) = (cluster.node(node).clone(), Arc::clone(&is_over));
            let rounds = Arc::clone(&rounds);
            std::thread::spawn(move || work(&node, worker, &is_over, &rounds))
        })
        .collect();
    let mut holder = Client::open(cluster.node(survivors[0]));
    let (held, token) = holder.acquire_free("held-all-the-time");

    let wait_for_rounds = |count| {
        let goal = rounds.load(Ordering::Relaxed) + count;
        eventually("the workers make progress", || rounds.load(Ordering::Relaxed) >= goal);
    };
    wait_for_rounds(100);
    cluster.kill(leader);
    cluster.leader();
    wait_for_rounds(100);
    is_over.store(true, Ordering::Relaxed);
    let mut tokens = BTreeSet::new();
    for worker in workers {
        for token in worker.join().expect("a worker's checks hold") {
            assert!(tokens.insert(token), "token {token} was granted twice");
        }
    }
    assert_eq!(holder.request(held, &acquire("held-all-the-time")), Reply::Granted { token });
    assert_eq!(holder.release(held), Reply::Released { token, remaining: 0 });
}

/// Repeatedly acquires and releases one lock, retrying requests that get no reply. Every reply must
/// be consistent with a single execution of the request.
fn work(node: &NodeHandle, worker: usize, is_over: &AtomicBool, rounds: &AtomicU64) -> Vec<Token> {
    let mut client = Client::open(node);
    let name = format!("worker-{worker}");
    let mut tokens = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let (held, token) = client.acquire_free(&name);
        assert!(tokens.last().is_none_or(|&last| last < token));
        tokens.push(token);
        assert_eq!(client.release(held), Reply::Released { token, remaining: 0 });
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    tokens
}

#[test]
fn leadership_transfers_under_load_lose_no_requests() {
    let cluster = Cluster::bootstrap(3);
    let is_over = Arc::new(AtomicBool::new(false));
    let rounds: Vec<_> = (1..=3).map(|_| Arc::new(AtomicU64::new(0))).collect();
    let workers: Vec<_> = rounds
        .iter()
        .zip(1..)
        .map(|(rounds, id)| {
            let (node, is_over) = (cluster.node(id).clone(), Arc::clone(&is_over));
            let rounds = Arc::clone(rounds);
            std::thread::spawn(move || work(&node, id as usize, &is_over, &rounds))
        })
        .collect();
    let count = || rounds.iter().map(|rounds| rounds.load(Ordering::Relaxed)).collect::<Vec<_>>();
    for round in 0..3 {
        let so_far = count();
        eventually("all clients make progress", || count().iter().zip(&so_far).all(|(a, b)| a > b));
        // Send the request to each node in turn, including the leader. Retry if a machine stall
        // causes an election.
        let via = 1 + round % 3;
        eventually("another node leads", || {
            let before = cluster.leader();
            let to = cluster.nodes[&via].run(async |node| node.transfer_leadership(None).await);
            to.is_ok_and(|to| to != before && cluster.leader() == to)
        });
    }
    is_over.store(true, Ordering::Relaxed);
    for worker in workers {
        assert!(!worker.join().expect("a worker's checks hold").is_empty());
    }
}

/// A sink that sleeps on each event, which delays applying the entry.
struct SlowSink {
    time: Duration,
    sleeps: AtomicBool,
}

impl Sink for SlowSink {
    fn event(&self, _: Option<WatchId>, _: &Event, _: &StateMachine, _: Stamp) {
        self.sleeps.store(true, Ordering::Relaxed);
        std::thread::sleep(self.time);
    }

    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}
    fn confirmed(&self, _: u64) {}
    fn flush(&self) {}
    fn close(&self, _: &'static str) {}
}

#[test]
fn slowly_applied_entry_causes_no_election_and_fails_no_request() {
    let cluster = Cluster::bootstrap(3);
    let leadership = cluster.leadership();
    let mut clients: Vec<_> = (1..=3).map(|id| Client::open(cluster.node(id))).collect();
    // The delay exceeds both the request timeout and the leader lease, and is longest on the
    // leader.
    let time = |id| Timers::LAN.election_max * if id == leadership.0 { 11 } else { 9 } / 4;
    let sleeper = |id| Arc::new(SlowSink { time: time(id), sleeps: AtomicBool::new(false) });
    let sleepers: Vec<_> = (1..=3).map(sleeper).collect();
    for (id, sleeper) in (1..).zip(&sleepers) {
        let sink: Arc<dyn Sink> = sleeper.clone();
        cluster.node(id).watch("long", 1, &sink);
    }
    let mut first = clients.swap_remove(0);
    let taking = std::thread::spawn(move || first.acquire_free("long"));
    eventually("all nodes are applying the slow entry", || {
        sleepers.iter().all(|sleeper| sleeper.sleeps.load(Ordering::Relaxed))
    });
    for client in &mut clients {
        let (session, floor, number) = (client.session, Number(1), Number(client.next_number()));
        let request = acquire("other");
        client
            .try_execute(&Command::Request { session, number, floor, request })
            .expect("the request succeeds");
    }
    taking.join().expect("the lock is granted");
    assert_eq!(cluster.leadership(), leadership, "there was no election");
}

/// An observer that delays applying every entry.
struct SlowObserver(Duration);

impl Observer for SlowObserver {
    fn applied(&self, _: Applied<'_>) {
        std::thread::sleep(self.0);
    }
    fn leads(&self, _: u64) {}
}

#[test]
fn node_starts_even_if_log_replay_is_slow() {
    let mut cluster = Cluster::bootstrap(3);
    let mut client = Client::open(cluster.node(1));
    client.acquire_free("before");
    client.disconnect();
    cluster.stop(1);
    let mut environment = cluster.network.environment(1);
    environment.observer = Some(Arc::new(SlowObserver(Timers::LAN.election_min)));
    let node = start_node(cluster.config(1), environment).expect("the node starts");
    cluster.nodes.insert(1, node);
    eventually("the server is available", || cluster.node(1).status().is_ready);
}

#[test]
fn a_follower_reconnects_after_a_partition() {
    let cluster = Cluster::bootstrap(3);
    let cut = cluster.followers()[0];
    let mut client = Client::open(cluster.node(cut));
    client.acquire_free("before");
    cluster.network.lose(cut);
    eventually("the follower is no longer ready", || !cluster.node(cut).status().is_ready);
    cluster.network.heal();
    cluster.leader();
    client.acquire_free("after");
}

#[test]
fn new_leader_replaces_idle_connections_that_a_firewall_has_dropped() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let [one, other] = cluster.followers()[..] else { panic!("expected two followers") };
    let mut client = Client::open(cluster.node(one));
    // Each follower keeps two spare connections to the other, and one for health polls.
    cluster.network.forget_connections(one, other, 6);
    cluster.kill(leader);
    let killed_at = Instant::now();
    client.acquire_free("afterwards");
    let gap = killed_at.elapsed();
    assert!(gap < Duration::from_secs(9), "the leader waited for the 10 s timeout: {gap:?}");
}
