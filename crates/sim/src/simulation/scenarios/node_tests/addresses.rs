//! Members that change their peer address, or that the leader cannot connect to.

use std::time::Duration;

use lockkeeper_node::{MembershipError, NodeConfig, NodeId, Start};

use super::client::Client;
use super::cluster::Cluster;
use super::time::{Instant, eventually, sleep};
use crate::simulation::server::{host, member};

fn new_address(id: NodeId) -> String {
    format!("{}:4480", host(id))
}

#[derive(Clone, Copy, Debug)]
struct Move {
    voters: NodeId,
    /// The number of servers that stay down, and of servers that restart at a new address.
    down: usize,
    moving: usize,
    /// Whether the leader is among the servers that move.
    leader_moves: bool,
    /// Whether the leader appends an entry that the stopped servers lack.
    log_grows: bool,
    /// Whether connections to an old address hang instead of being refused.
    is_old_silent: bool,
}

impl Move {
    fn run(self) {
        let mut cluster = Cluster::bootstrap(self.voters);
        let (leader, followers) = (cluster.leader(), cluster.followers());
        let (down, rest) = followers.split_at(self.down);
        let moving = rest.iter().copied().take(self.moving - usize::from(self.leader_moves));
        let moving: Vec<_> = moving.chain(self.leader_moves.then_some(leader)).collect();
        let mut client = Client::open(cluster.node(leader));
        down.iter().for_each(|&id| cluster.kill(id));
        moving.iter().filter(|&&id| id != leader).for_each(|&id| cluster.kill(id));
        if self.log_grows {
            let _pending = client.spawn_large_acquire();
            sleep(Duration::from_millis(100));
        }
        if self.leader_moves {
            cluster.kill(leader);
        }
        sleep(Duration::from_secs(3));

        let restarted = Instant::now();
        for &id in &moving {
            if self.is_old_silent {
                cluster.network.silence_address(member(id).peer_address);
            }
            cluster.start_with(NodeConfig {
                listen_peer: Some(new_address(id)),
                ..cluster.config(id)
            });
        }
        Client::open(cluster.node(cluster.leader())).acquire_free("after the move");
        let took = restarted.elapsed();
        assert!(took < Duration::from_secs(15), "{self:?}: {took:?}");

        down.iter().for_each(|&id| cluster.start(id));
        eventually("every server has the new addresses", || {
            let addresses = |id| cluster.node(id).status().members.into_iter().map(|it| it.member);
            let mut members = (1..=self.voters).flat_map(addresses);
            members.all(|it| !moving.contains(&it.id) || it.peer_address == new_address(it.id))
        });
        Client::open(cluster.node(moving[0])).acquire_free("with all servers");
    }
}

/// Runs every combination of the conditions under which `moving` servers can change their address.
fn run_moves(voters: NodeId, down: usize, moving: usize) {
    for bits in 0..8 {
        let [leader_moves, log_grows, is_old_silent] = [1, 2, 4].map(|bit| bits & bit != 0);
        Move { voters, down, moving, leader_moves, log_grows, is_old_silent }.run();
    }
}

#[test]
fn server_that_completes_the_majority_can_change_its_address() {
    run_moves(3, 1, 1);
}

#[test]
fn majority_can_change_its_addresses_at_once() {
    run_moves(3, 0, 2);
}

#[test]
fn moved_servers_find_each_other_through_a_third() {
    run_moves(5, 2, 2);
}

#[test]
fn registered_address_stays_while_it_works() {
    let mut cluster = Cluster::bootstrap(3);
    let [down, translated] = cluster.followers()[..] else { panic!("expected two followers") };
    let leader = cluster.leader();
    [down, translated, leader].into_iter().for_each(|id| cluster.kill(id));
    // As behind NAT, peers cannot reach the address on which this server listens.
    let private = member(translated).peer_address.replace(&host(translated), "private");
    cluster.network.silence_address(private.clone());
    // Many routers also do not forward connections from the inside to the public address.
    cluster.network.refuse(translated, translated);
    cluster.start_with(NodeConfig { listen_peer: Some(private), ..cluster.config(translated) });
    sleep(Duration::from_secs(10));
    cluster.start(leader);
    Client::open(cluster.node(cluster.leader())).acquire_free("after the outage");
    sleep(Duration::from_secs(10));
    let members = cluster.node(cluster.leader()).status().members;
    assert!(members.iter().all(|it| it.member == member(it.member.id)), "{members:?}");
}

/// The connections to a server's proxy that fail.
#[derive(Clone, Copy, Debug)]
enum Blocked {
    FromOnePeer,
    FromAllPeers,
    InBothDirections,
}

/// Blocks the proxy of a server whose peers could also reach the address on which it listens.
fn block_proxy(is_leader: bool, blocked: Blocked, duration: Duration) {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        cluster.network.proxy(member(id).peer_address, new_address(id));
        cluster.start_with(NodeConfig {
            start: Start::Together((1..=3).map(member).collect()),
            listen_peer: Some(new_address(id)),
            ..cluster.config(id)
        });
    }
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let (server, peer) = if is_leader { (leader, followers[0]) } else { (followers[0], leader) };
    match blocked {
        Blocked::FromOnePeer => cluster.network.refuse(peer, server),
        Blocked::FromAllPeers => {
            [peer, followers[1]].into_iter().for_each(|id| cluster.network.refuse(id, server));
        }
        Blocked::InBothDirections => {
            cluster.network.refuse(peer, server);
            cluster.network.refuse(server, peer);
        }
    }
    sleep(duration);
    cluster.network.heal();
    sleep(Duration::from_secs(8));

    let case = (is_leader, blocked, duration);
    Client::open(cluster.node(server)).acquire_free("after the fault");
    let members = cluster.node(cluster.leader()).status().members;
    assert!(members.iter().all(|it| it.member == member(it.member.id)), "{case:?}: {members:?}");
    let direct: u64 = (1..=3).map(|id| cluster.network.attempts_at(&new_address(id))).sum();
    assert_eq!(direct, 0, "{case:?}: connections bypassed a proxy");
}

#[test]
fn partition_is_not_an_address_change() {
    for is_leader in [false, true] {
        for blocked in [Blocked::FromOnePeer, Blocked::FromAllPeers, Blocked::InBothDirections] {
            for seconds in [3, 12] {
                block_proxy(is_leader, blocked, Duration::from_secs(seconds));
            }
        }
    }
}

#[test]
fn leader_that_only_hears_from_the_majority_is_not_ready() {
    let mut cluster = Cluster::bootstrap(3);
    let [down, heard] = cluster.followers()[..] else { panic!("expected two followers") };
    let leader = cluster.leader();
    let mut client = Client::open(cluster.node(leader));
    cluster.kill(down);
    cluster.kill(heard);
    // With a shorter log, the follower keeps campaigning and cannot win.
    let _pending = client.spawn_large_acquire();
    sleep(Duration::from_millis(100));
    cluster.network.block_outbound(leader);
    cluster.start(heard);
    sleep(Duration::from_secs(6));
    let mut was_explained = false;
    for _ in 0..100 {
        let status = cluster.node(leader).status();
        assert!(!status.takes_locks(), "{status:?}");
        was_explained |= status.waits_for.is_some_and(|why| why.contains("peer addresses"));
        sleep(Duration::from_millis(100));
    }
    assert!(was_explained);
    cluster.network.heal();
    Client::open(cluster.node(cluster.leader())).acquire_free("after the fault");
}

#[test]
fn addition_ends_on_a_leader_without_a_majority() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let new = cluster.start_joining(4);
    (1..=3).filter(|&id| id != leader).for_each(|id| cluster.kill(id));
    sleep(Duration::from_secs(3));
    let started = Instant::now();
    let added = cluster.node(leader).run(async |node| node.add_member(new).await);
    assert_eq!(added, Err(MembershipError::Unknown));
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
}
