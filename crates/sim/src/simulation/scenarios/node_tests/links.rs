//! Unreachable peers: reconnect backoff, recovery and elections.

use std::time::Duration;

use lockkeeper_node::{Timers, Unavailable};

use super::cluster::Cluster;
use super::time::{Instant, eventually};

#[test]
fn reconnects_to_a_stopped_follower_use_backoff() {
    let mut cluster = Cluster::bootstrap(3);
    let down = cluster.followers()[0];
    cluster.kill(down);
    let (begun, before) = (Instant::now(), cluster.network.connection_attempts(down));
    eventually("ten more connection attempts", || {
        cluster.network.connection_attempts(down) >= before + 10
    });
    // Without backoff, each attempt would take only a few milliseconds.
    assert!(begun.elapsed() >= Duration::from_millis(500), "{:?}", begun.elapsed());
    cluster.start(down);
    cluster.leader();
}

#[test]
fn leadership_is_transferred_to_the_nearest_follower() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let [near, far] = cluster.followers()[..] else { panic!("expected two followers") };
    let delay = Duration::from_millis(50);
    cluster.network.slow_down(far, delay);
    eventually("the leader has measured both round-trip times", || {
        let status = cluster.node(leader).status();
        let round_trip = |id| {
            let member = status.members.iter().find(|member| member.member.id == id)?;
            member.round_trip_micros.map(Duration::from_micros)
        };
        round_trip(far) >= Some(delay) && round_trip(near).is_some_and(|near| near < delay / 2)
    });
    let next = cluster.node(leader).run(async |node| node.transfer_leadership(None).await);
    assert_eq!(next, Ok(near));
}

/// Starts three nodes with a leader lease of two hours.
fn long_leases(election_min: Duration) -> Cluster {
    let election_max = Duration::from_secs(7_200);
    let mut cluster = Cluster::empty();
    cluster.timers = Timers { election_min, election_max, ..Timers::LAN };
    // A single node elects itself immediately, and the other nodes then join it.
    cluster.start(1);
    cluster.leader();
    for id in [2, 3] {
        let member = cluster.start_joining(id);
        let added = cluster.node(1).run(async |node| node.add_member(member).await);
        added.expect("the member is added");
    }
    cluster
}

#[test]
fn crashed_leader_is_replaced_without_waiting_for_the_election_timeout() {
    let mut cluster = long_leases(Duration::from_secs(3_600));
    let (leader, term) = cluster.leadership();
    cluster.kill(leader);
    assert!(cluster.leadership().1 > term);
}

#[test]
fn unresponsive_leader_is_replaced_before_its_lease_expires() {
    let cluster = long_leases(Timers::LAN.election_min);
    let (leader, other) = (cluster.leader(), cluster.followers()[0]);
    cluster.network.cut_off(leader);
    eventually("another node leads", || {
        let status = cluster.node(other).status();
        status.is_ready && status.leader.is_some_and(|next| next != leader)
    });
}

#[test]
fn follower_that_reconnects_to_its_leader_does_not_vote_for_other_candidates() {
    let cluster = Cluster::bootstrap(3);
    let (leader, term) = cluster.leadership();
    // Each follower expires the leader's lease while it is partitioned, and openraft does not renew
    // it.
    for follower in cluster.followers() {
        cluster.network.partition(leader, follower);
        eventually("the follower detects the partition", || cluster.node(follower).is_cut_off());
        assert_eq!(cluster.node(leader).status().term, term, "no election was needed");
        cluster.network.heal();
        eventually("the node has rejoined the cluster", || {
            !cluster.node(follower).is_cut_off() && cluster.node(follower).status().is_ready
        });
    }
    assert_eq!(cluster.leadership(), (leader, term));
}

#[test]
fn leader_without_quorum_does_not_block_an_election() {
    let mut cluster = Cluster::bootstrap(5);
    let leader = cluster.leader();
    let [_, one, other, down] = cluster.followers()[..] else { panic!("expected four followers") };
    cluster.kill(down);
    cluster.network.partition(leader, one);
    cluster.network.partition(leader, other);
    eventually("another node leads", || {
        let status = cluster.node(one).status();
        status.is_ready && status.leader.is_some_and(|next| next != leader)
    });
}

#[test]
fn only_the_follower_partitioned_from_the_leader_reports_being_isolated() {
    let cluster = Cluster::bootstrap(3);
    let (leader, term) = cluster.leadership();
    let [cut, other] = cluster.followers()[..] else { panic!("expected two followers") };
    let is_cut_off = |id| cluster.node(id).is_cut_off();
    cluster.network.partition(leader, cut);
    eventually("the follower detects that only it is partitioned", || is_cut_off(cut));
    assert!(!is_cut_off(leader) && !is_cut_off(other));
    assert!(!cluster.node(cut).status().is_ready);
    let read = cluster.node(cut).run(async |node| node.read_index().await);
    assert_eq!(read, Err(Unavailable::CutOff), "requests must be rejected immediately");
    assert_eq!(cluster.node(other).status().term, term, "no election was needed");

    cluster.network.heal();
    eventually("the follower is ready again", || {
        !is_cut_off(cut) && cluster.node(cut).status().is_ready
    });
}
