//! Leader changes, partitions and the loss of the quorum.

use std::time::Duration;

use lockkeeper_core::{Command, Number, Reply, Request};
use lockkeeper_node::{Timers, Unavailable};

use super::client::{Client, acquire};
use super::cluster::Cluster;
use super::time::{eventually, sleep};

#[test]
fn request_sent_to_a_lost_leader_is_not_overtaken_by_the_next_request() {
    let cluster = Cluster::bootstrap(3);
    let (leader, survivors) = (cluster.leader(), cluster.followers());
    let clients: Vec<_> = survivors.iter().map(|&id| Client::open(cluster.node(id))).collect();
    let send = |client: &Client, number| {
        let (session, lock) = (client.session, format!("{}/{number}", client.session));
        let (floor, request) = (Number(1), acquire(&lock));
        let command = Command::Request { session, number: Number(number), floor, request };
        client.node().propose(&command, u64::MAX - number, &client.sink());
    };
    // Leave time between the election and the new leader's first commit.
    survivors.iter().for_each(|&id| cluster.network.slow_down(id, Duration::from_millis(10)));
    cluster.network.cut_off(leader);
    clients.iter().for_each(|client| send(client, 1));
    for client in &clients {
        eventually("an election begins", || client.node().status().leader != Some(leader));
        send(client, 2);
    }
    for client in &clients {
        let tokens = [1, 2].map(|number| match client.reply(u64::MAX - number) {
            Ok(Reply::Granted { token }) => token,
            other => panic!("request {number}: {other:?}"),
        });
        assert!(tokens.is_sorted(), "{tokens:?}");
    }
}

#[test]
fn quickly_restarted_leader_does_not_resume_its_old_term() {
    let mut cluster = Cluster::bootstrap(3);
    let mut client = Client::open(cluster.node(1));
    let (held, token) = client.acquire_free("kept");
    client.disconnect();
    let leader = cluster.leader();
    let term = cluster.node(leader).status().term;
    cluster.kill(leader);
    cluster.start(leader);
    cluster.leader();
    assert!(cluster.node(leader).status().term > term);
    client.switch_to(cluster.node(cluster.followers()[0]));
    assert_eq!(client.release(held), Reply::Released { token, remaining: 0 });
}

#[test]
fn waiters_keep_their_order_across_a_leader_change() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let survivors = cluster.followers();
    let mut holder = Client::open(cluster.node(survivors[0]));
    let (mut held, _) = holder.acquire_free("line");
    let mut waiters: Vec<_> =
        (0..4).map(|i| Client::open(cluster.node(survivors[i % 2]))).collect();
    let queued_numbers: Vec<_> = waiters.iter_mut().map(|waiter| waiter.queue("line")).collect();
    cluster.kill(leader);
    for (waiter, queued) in waiters.into_iter().zip(queued_numbers) {
        assert!(matches!(holder.release(held), Reply::Released { .. }));
        waiter.granted(queued);
        (holder, held) = (waiter, queued);
    }
}

#[test]
fn heartbeat_sent_during_a_leader_change_is_confirmed() {
    let cluster = Cluster::bootstrap(3);
    let clients: Vec<_> = (1..=3).map(|id| Client::open(cluster.node(id))).collect();
    for _ in 0..3 {
        let leader = cluster.leader();
        let heartbeats: Vec<_> = clients.iter().map(Client::heartbeat).collect();
        // A leader delays heartbeat confirmations during a transfer.
        cluster.node(leader).run(async |node| node.transfer_leadership(None).await).unwrap();
        eventually("every heartbeat is confirmed", || {
            clients
                .iter()
                .zip(&heartbeats)
                .all(|(client, heartbeat)| client.is_confirmed(*heartbeat))
        });
    }
}

#[test]
fn batches_interrupted_by_a_partition_are_applied_exactly_once() {
    let cluster = Cluster::bootstrap(3);
    let follower = cluster.followers()[0];
    let mut client = Client::open(cluster.node(follower));
    for round in 0..5u64 {
        // Partition the follower while its requests are in flight, for less than an election
        // timeout.
        let first = client.next_number();
        let session = client.session;
        let names: Vec<_> = (0..50).map(|i| format!("round-{round}-{i}")).collect();
        let ids: Vec<_> = (0..50).map(|i| 1_000_000 + round * 1_000 + i).collect();
        for (i, (name, id)) in names.iter().zip(&ids).enumerate() {
            let number = Number(first + i as u64);
            let request = acquire(name);
            let command = Command::Request { session, number, floor: Number(1), request };
            client.node().propose(&command, *id, &client.sink());
            if i == 20 {
                cluster.network.cut_off(follower);
            }
        }
        // Long enough to affect in-flight messages, but too short for an election.
        sleep(Duration::from_millis(200));
        cluster.network.heal();
        (1..50).for_each(|_| {
            client.next_number();
        });
        for (i, name) in names.iter().enumerate() {
            let reply = client.reply(ids[i]);
            let again = client.request(first + i as u64, &acquire(name));
            assert!(matches!(again, Reply::Granted { .. }), "{again:?}");
            if let Ok(reply) = reply {
                assert_eq!(reply, again, "a repeated request must get the same reply");
            }
        }
    }
}

#[test]
fn node_in_a_minority_reports_that_there_is_no_quorum() {
    assert_minority_reports_no_quorum(Timers::LAN);
}

#[test]
fn node_in_a_minority_reports_that_there_is_no_quorum_with_short_timers() {
    assert_minority_reports_no_quorum(Timers::RELAXED);
}

fn assert_minority_reports_no_quorum(timers: Timers) {
    let mut cluster = Cluster::with_timers(3, timers);
    let leader = cluster.leader();
    let followers = cluster.followers();
    let mut client = Client::open(cluster.node(leader));
    followers.into_iter().for_each(|id| cluster.kill(id));
    let session = client.session;
    let number = Number(client.next_number());
    let request = Request::Acquire {
        lock: "alone",
        mode: super::client::EXCLUSIVE,
        wait: false,
        purpose: "",
    };
    eventually("a NoQuorum error", || {
        let command =
            Command::Request { session, number, floor: Number(1), request: request.clone() };
        match client.try_execute(&command) {
            // A killed follower counts as reachable until the peer timeout has elapsed.
            Err(Unavailable::NoQuorum { reached: 1, of: 3 }) => true,
            Err(Unavailable::NoQuorum { .. } | Unavailable::Unknown) => false,
            other => panic!("a minority replied {other:?}"),
        }
    });
    let status = cluster.node(leader).status();
    assert!(!status.is_ready && status.voters_reached == 1, "{status:?}");
    let read = cluster.node(leader).run(async |node| node.read_index().await);
    assert!(read.is_err(), "a minority can't read");
}

#[test]
fn follower_that_cannot_connect_to_the_leader_is_not_ready() {
    let cluster = Cluster::bootstrap(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let mut client = Client::open(cluster.node(follower));
    cluster.network.block_outbound(follower);
    // Commands that were sent before may still be executed.
    eventually("nothing is proposed", || {
        let (session, floor, number) = (client.session, Number(1), Number(client.next_number()));
        let request = acquire("out of reach");
        let result = client.try_execute(&Command::Request { session, number, floor, request });
        match result {
            Ok(_) => false,
            Err(why) => {
                assert!(
                    matches!(why, Unavailable::NoQuorum { .. } | Unavailable::Unknown),
                    "{why}"
                );
                why != Unavailable::Unknown
            }
        }
    });
    let status = cluster.node(follower).status();
    assert!(!status.is_ready, "{status:?}");
    assert_eq!(status.leader, Some(leader));
    cluster.network.heal();
    eventually("the follower is ready again", || cluster.node(follower).status().is_ready);
}

#[test]
fn round_trip_time_above_the_heartbeat_interval_causes_no_election() {
    let cluster = Cluster::bootstrap(3);
    let leadership = cluster.leadership();
    let client = Client::open(cluster.node(leadership.0));
    // The round-trip time is longer than the heartbeat interval and shorter than the election
    // timeout.
    let Timers { heartbeat, election_min, .. } = Timers::LAN;
    let delay = heartbeat * 3 / 4;
    assert!(heartbeat < delay * 2 && delay * 2 < election_min / 2);
    for id in cluster.followers() {
        cluster.network.slow_down(id, delay);
    }
    for _ in 0..3 {
        client.heartbeat_until_confirmed();
    }
    assert_eq!(cluster.leadership(), leadership, "there was no election");
}

#[test]
fn node_is_ready_only_while_there_is_a_quorum() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let other = cluster.followers()[0];
    let becomes = |cluster: &Cluster, id, is_ready| {
        cluster.node(id).run(async move |node| {
            let mut serving = node.readiness();
            let became = serving.wait_for(|serving| serving.is_ready == is_ready).await;
            became.expect("the node runs").members_since
        })
    };
    let bootstrapped = becomes(&cluster, leader, true);
    for id in cluster.followers() {
        cluster.network.cut_off(id);
    }
    // Neither the isolated leader nor an isolated follower is ready.
    becomes(&cluster, leader, false);
    becomes(&cluster, other, false);
    cluster.network.heal();
    assert_eq!(becomes(&cluster, leader, true), bootstrapped);
    becomes(&cluster, other, true);
    cluster.leader();

    let removed = cluster.node(leader).run(async move |node| node.remove_member(other).await);
    removed.expect("the member is removed");
    cluster.kill(other);
    let changed = cluster.node(leader).run(async move |node| {
        let mut serving = node.readiness();
        serving.wait_for(|serving| serving.members_since > bootstrapped).await.is_ok()
    });
    assert!(changed);
}
