//! Leader placement by priority and by request load.

use std::time::Duration;

use lockkeeper_node::{NodeConfig, NodeId, Start, Timers};

use super::client::Client;
use super::cluster::Cluster;
use super::time::{Instant, eventually, sleep};
use crate::simulation::server::member;

/// Restarts a node with a different leader priority.
fn restart(cluster: &mut Cluster, id: NodeId, leader_priority: u32) {
    cluster.stop(id);
    start(cluster, id, leader_priority);
}

fn start(cluster: &mut Cluster, id: NodeId, leader_priority: u32) {
    cluster.start_with(NodeConfig { leader_priority, ..cluster.config(id) });
}

#[test]
fn leadership_returns_to_the_preferred_server_without_losing_locks() {
    let mut cluster = Cluster::bootstrap(3);
    restart(&mut cluster, 3, 0);
    restart(&mut cluster, 1, 10);
    eventually("the preferred server leads", || cluster.leader() == 1);
    let mut client = Client::open(cluster.node(2));
    client.acquire_free("kept");

    cluster.kill(1);
    eventually("server 2 leads instead of the witness", || cluster.leader() == 2);
    start(&mut cluster, 1, 10);
    eventually("the preferred server leads again", || cluster.leader() == 1);
    assert_eq!(cluster.node(2).query(|state, _| state.counts().holds), 1, "the lock is held");

    eventually("the leader knows all priorities", || {
        let status = cluster.node(1).status();
        let priorities = status.members.iter().map(|member| member.leader_priority);
        priorities.eq([Some(10), Some(1), Some(0)])
    });
    let to_witness = cluster.node(1).run(async |node| node.transfer_leadership(Some(3)).await);
    assert!(to_witness.is_err(), "a transfer to a witness must fail");
}

#[test]
fn preferred_server_that_reaches_no_majority_causes_no_election() {
    let mut cluster = Cluster::bootstrap(5);
    let followers = cluster.followers();
    let (&preferred, others) = followers.split_first().unwrap();
    restart(&mut cluster, preferred, 10);
    eventually("the preferred server is ready", || cluster.node(preferred).status().is_ready);
    let before = cluster.leadership();
    others.iter().for_each(|&other| cluster.network.partition(preferred, other));
    sleep(Duration::from_secs(60));
    assert_eq!(cluster.leadership(), before);
    cluster.network.heal();
    eventually("the preferred server leads", || cluster.leader() == preferred);
}

#[test]
fn preferred_server_whose_connection_closes_during_the_fitness_probe_does_not_lead() {
    let mut cluster = Cluster::bootstrap(3);
    let (before, preferred) = (cluster.leadership(), cluster.followers()[0]);
    cluster.network.close_on_large_messages(preferred);
    restart(&mut cluster, preferred, 10);
    sleep(Duration::from_secs(60));
    assert_eq!(cluster.leadership(), before);
}

#[test]
fn witness_remains_leader_only_until_another_node_has_caught_up() {
    let mut cluster = Cluster::bootstrap(3);
    restart(&mut cluster, 3, 0);
    eventually("another node leads", || cluster.leader() != 3);
    let leader = cluster.leader();
    let other = 3 - leader;
    cluster.kill(other);
    let mut client = Client::open(cluster.node(leader));
    client.acquire_free("known to the witness");
    eventually("the witness has applied the grant", || {
        cluster.node(3).query(|state, _| state.counts().holds) == 1
    });
    cluster.kill(leader);
    // This node's log lacks the grant, so the witness does not vote for it.
    cluster.start(other);
    eventually("the restarted node is the leader", || cluster.leader() == other);
    assert_eq!(cluster.node(other).query(|state, _| state.counts().holds), 1);
}

#[test]
fn leadership_moves_to_the_server_that_receives_the_requests() {
    let cluster = Cluster::bootstrap(3);
    let busy = cluster.followers()[0];
    (1..=3).for_each(|id| cluster.network.slow_down(id, Duration::from_millis(5)));
    let mut client = Client::open_with_ttl(cluster.node(busy), 600_000);
    client.acquire_free("kept");
    eventually("the busy server leads and reports all requests", || {
        let (acquire, _) = client.acquire_free("busy");
        client.release(acquire);
        let members = cluster.node(busy).status().members;
        members.iter().any(|it| it.member.id == busy && it.request_percent == Some(100))
    });
    assert_eq!(cluster.leader(), busy);
    assert_eq!(cluster.node(busy).query(|state, _| state.counts().holds), 1, "the lock is held");
}

/// Starts a cluster that server 1 leads.
fn with_witness(size: NodeId, witness: NodeId, timers: Timers) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.timers = timers;
    for id in 1..=size {
        let start = if id == 1 { Start::Single } else { Start::Join };
        let leader_priority = u32::from(id != witness);
        cluster.start_with(NodeConfig { start, leader_priority, ..cluster.config(id) });
        if id > 1 {
            cluster
                .node(1)
                .run(async move |node| node.add_member(member(id)).await)
                .expect("the member is added");
        }
        cluster.leader();
    }
    cluster
}

#[test]
fn failover_after_a_crash_waits_for_no_timeout_if_a_voter_lags_behind_the_witness() {
    let election_min = Duration::from_secs(4);
    let timers = Timers { election_min, election_max: 2 * election_min, ..Timers::LAN };
    for size in [3, 5] {
        for (witness, lagging) in [(2, 3), (2, size), (3, 2), (size, 2)] {
            let mut cluster = with_witness(size, witness, timers);
            let holds = |it: &Cluster, id| it.node(id).query(|state, _| state.counts().holds);
            cluster.network.partition(1, lagging);
            Client::open_with_ttl(cluster.node(1), 600_000).acquire_free("known to the witness");
            eventually("the witness has the lock", || holds(&cluster, witness) == 1);
            cluster.network.sever(1);
            cluster.kill(1);
            cluster.network.heal();
            let crashed = Instant::now();
            let leader = cluster.leader();
            eventually("the lagging voter has the lock", || holds(&cluster, lagging) == 1);
            let (took, case) = (crashed.elapsed(), (size, witness, lagging));
            assert_ne!(leader, lagging, "{case:?}");
            assert!(took < Duration::from_millis(1_500), "{case:?} took {took:?}");
        }
    }
}

#[test]
fn witness_with_the_only_reachable_copy_of_an_entry_starts_an_election_immediately() {
    let timers = Timers { election_max: Duration::from_secs(7_200), ..Timers::LAN };
    let cluster = with_witness(3, 3, timers);
    cluster.network.partition(1, 2);
    Client::open_with_ttl(cluster.node(1), 600_000).acquire_free("known to the witness");
    cluster.network.cut_off(1);
    eventually("the other site has the lock", || {
        cluster.node(2).query(|state, _| state.counts().holds) == 1
    });
}

#[test]
fn distant_leader_transfers_leadership_even_if_the_best_successor_keeps_changing() {
    let cluster = Cluster::bootstrap(3);
    let far = cluster.leader();
    let near = cluster.followers();
    let mut clients: Vec<_> =
        near.iter().map(|id| Client::open_with_ttl(cluster.node(*id), 600_000)).collect();
    cluster.network.slow_down(far, Duration::from_millis(15));
    let mut turns = 0..;
    eventually("a near server leads", || {
        let client = &mut clients[turns.next().unwrap() / 15 % 2];
        let (acquire, _) = client.acquire_free("busy");
        client.release(acquire);
        !cluster.node(far).leads()
    });
}
