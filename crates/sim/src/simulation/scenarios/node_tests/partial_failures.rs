//! Lasting faults that leave the leader's heartbeats intact, and nodes with different timers.

use std::time::Duration;

use lockkeeper_node::{MembershipError, NodeConfig, Timers};

use super::client::Client;
use super::cluster::Cluster;
use super::time::{eventually, sleep};

#[test]
fn leader_that_accepts_no_connections_steps_down() {
    let cluster = Cluster::bootstrap(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let mut client = Client::open(cluster.node(follower));
    cluster.network.filter_inbound(leader);
    client.acquire_free("during the fault");
    assert_ne!(cluster.node(follower).status().leader, Some(leader));
    eventually("the old leader redirects its clients", || cluster.node(leader).is_cut_off());
}

#[test]
fn leader_that_cannot_send_large_messages_steps_down_and_redirects_clients() {
    let cluster = Cluster::bootstrap(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let mut client = Client::open(cluster.node(follower));
    let mut large = Client::open(cluster.node(leader));
    cluster.network.lose_large_messages(leader);
    let acquiring = large.spawn_large_acquire();
    eventually("the old leader redirects its clients", || cluster.node(leader).is_cut_off());
    client.acquire_free("during the fault");
    cluster.network.heal();
    acquiring.join("the lock is granted after the fault");
}

/// The successor needs the restarted node's vote, and its idle connection to that node is dead.
#[test]
fn leader_that_cannot_send_large_messages_is_replaced_in_one_election_after_a_power_loss() {
    let mut cluster = Cluster::bootstrap(3);
    let (leader, term) = cluster.leadership();
    let [restarted, other] = cluster.followers()[..] else { panic!("expected two followers") };
    let mut large = Client::open(cluster.node(leader));
    // The followers open their spare connections.
    sleep(Duration::from_secs(3));
    cluster.power_off(restarted);
    let mut client = Client::open(cluster.node(other));
    client.acquire_free("while one node is off");
    cluster.network.slow_down(restarted, Duration::from_millis(20));
    cluster.start(restarted);
    cluster.leader();
    cluster.network.lose_large_messages(leader);
    let acquiring = large.spawn_large_acquire();
    eventually("another node leads", || {
        cluster.node(other).leads() || cluster.node(restarted).leads()
    });
    assert!(cluster.node(other).leads());
    assert_eq!(cluster.node(other).status().term, term + 1);
    cluster.network.heal();
    acquiring.join("the lock is granted after the fault");
}

#[test]
fn leader_that_cannot_commit_says_why_and_stays_if_no_voter_can_do_better() {
    let cluster = Cluster::bootstrap(3);
    let (leader, term) = cluster.leadership();
    let holder = Client::open(cluster.node(cluster.followers()[0]));
    let mut large = Client::open(cluster.node(leader));
    (1..=3).for_each(|id| cluster.network.lose_large_messages(id));
    let acquiring = large.spawn_large_acquire();
    let node = cluster.node(leader);
    eventually("the leader has looked for a successor", || {
        node.write_stall() >= Duration::from_secs(7)
            && node.status().waits_for.is_some_and(|why| why.contains("MTU"))
    });
    holder.heartbeat_until_confirmed();
    assert_eq!((node.status().term, node.status().is_ready), (term, false));
    cluster.network.heal();
    acquiring.join("the lock is granted after the fault");
    cluster.leader();
}

#[test]
fn transfer_to_a_dead_server_is_rejected_without_an_election() {
    let mut cluster = Cluster::bootstrap(3);
    let leadership = cluster.leadership();
    let [dead, alive] = cluster.followers()[..] else { panic!("expected two followers") };
    cluster.kill(dead);
    let leader = cluster.node(leadership.0);
    let why = format!("cannot transfer leadership to server {dead}: it does not respond");
    let moved = leader.run(async move |node| node.transfer_leadership(Some(dead)).await);
    assert_eq!(moved, Err(MembershipError::Refused(why)));
    Client::open(cluster.node(alive)).acquire_free("afterwards");
    assert_eq!(cluster.leadership(), leadership);
    assert_eq!(leader.run(async |node| node.transfer_leadership(None).await), Ok(alive));
}

#[test]
fn followers_with_short_timers_keep_a_leader_with_rare_heartbeats() {
    let mut cluster = Cluster::bootstrap(3);
    let rare = cluster.followers()[0];
    let [heartbeat, election_min, election_max] = [600, 1_200, 2_400].map(Duration::from_secs);
    let timers = Timers { heartbeat, election_min, election_max };
    cluster.stop(rare);
    cluster.start_with(NodeConfig { timers, ..cluster.config(rare) });
    let leader = cluster.node(cluster.leader());
    assert_eq!(leader.run(async move |node| node.transfer_leadership(Some(rare)).await), Ok(rare));
    let leadership = cluster.leadership();
    let client = Client::open(cluster.node(cluster.followers()[0]));
    // Each confirmation needs one more heartbeat from the leader.
    (0..12).for_each(|_| client.heartbeat_until_confirmed());
    assert_eq!(cluster.leadership(), leadership);
}
