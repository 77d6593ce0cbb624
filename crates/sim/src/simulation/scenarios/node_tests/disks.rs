//! Disks that are slow, stuck or full. The affected node reports the reason, and the other nodes
//! continue.

use std::time::Duration;

use lockkeeper_core::{Command, Number, Reply};
use lockkeeper_node::{Defect, NodeConfig, NodeHandle, NodeId, Timers, Unavailable};

use super::client::{Client, acquire};
use super::cluster::Cluster;
use super::time::{Instant, eventually, sleep};

#[test]
fn a_leader_with_a_stuck_disk_transfers_leadership_and_redirects_clients_until_it_recovers() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let mut client = Client::open(cluster.node(cluster.followers()[0]));
    client.acquire_free("kept");

    let stall = cluster.stall_disks(&[leader], Duration::from_secs(10));
    // Leader heartbeats do not wait for the disk, and the two followers form a quorum.
    let (other, mut count) = (cluster.followers()[0], 0);
    eventually("another node leads, and the old leader redirects its clients", || {
        count += 1;
        let (held, _) = client.acquire_free(&format!("lock-{count}"));
        client.release(held);
        cluster.node(other).status().leader.is_some_and(|now| now != leader)
            && cluster.node(leader).status().waits_for.is_some_and(|why| why.contains("its disk"))
            && cluster.node(leader).is_cut_off()
    });
    stall.wait_for_end();
    Client::open(cluster.node(leader)).acquire_free("afterwards");
}

#[test]
fn leader_with_a_stuck_disk_steps_down_although_it_cannot_reach_one_follower() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let [linked, cut] = cluster.followers()[..] else { panic!("expected two followers") };
    let mut client = Client::open(cluster.node(linked));
    cluster.network.partition(leader, cut);
    let stall = cluster.stall_disks(&[leader], Duration::from_secs(10));
    client.acquire_free("during the fault");
    assert_ne!(cluster.node(linked).status().leader, Some(leader));
    stall.wait_for_end();
}

#[test]
fn leader_with_a_stuck_disk_steps_down_although_it_reaches_only_a_witness() {
    let mut cluster = Cluster::bootstrap(3);
    let [witness, cut] = cluster.followers()[..] else { panic!("expected two followers") };
    cluster.stop(witness);
    cluster.start_with(NodeConfig { leader_priority: 0, ..cluster.config(witness) });
    let leader = cluster.leader();
    eventually("the leader knows the witness's priority", || {
        cluster.node(leader).status().members.iter().any(|it| it.leader_priority == Some(0))
    });
    let mut client = Client::open(cluster.node(witness));
    cluster.network.partition(leader, cut);
    let stall = cluster.stall_disks(&[leader], Duration::from_secs(10));
    client.acquire_free("during the fault");
    eventually("the healthy server leads", || cluster.node(witness).status().leader == Some(cut));
    stall.wait_for_end();
}

#[test]
fn sessions_are_renewed_while_all_disks_stall() {
    let cluster = Cluster::bootstrap(3);
    let leadership = cluster.leadership();
    let mut writer = Client::open(cluster.node(leadership.0));
    let clients = [1, 2, 3].map(|id| Client::open(cluster.node(id)));
    let stall = cluster.stall_disks(&[1, 2, 3], Duration::from_secs(10));
    let acquiring = writer.spawn_acquire("after the stall");
    let has_stalled =
        |seconds| (1..=3).all(|id| cluster.node(id).write_stall().as_secs() >= seconds);
    eventually("all disks have stalled", || has_stalled(2));
    let to = Some(cluster.followers()[0]);
    let moved =
        cluster.node(leadership.0).run(async move |node| node.transfer_leadership(to).await);
    assert!(moved.unwrap_err().to_string().contains("its disk is slow"));
    eventually("the stall has lasted for 6 s", || has_stalled(6));
    clients.iter().for_each(Client::heartbeat_until_confirmed);
    assert!((1..=3).all(|id| cluster.node(id).status().takes_locks()));
    assert!(!acquiring.is_finished(), "a grant must wait until a quorum has stored it");
    stall.wait_for_end();
    acquiring.join("the lock is granted once the disks are back");
    assert_eq!(cluster.leadership(), leadership);
}

#[test]
fn transfer_to_the_only_working_disk_is_rejected() {
    let cluster = Cluster::bootstrap(3);
    let (leadership, followers) = (cluster.leadership(), cluster.followers());
    let (stalled, healthy) = ([leadership.0, followers[0]], followers[1]);
    let mut writer = Client::open(cluster.node(healthy));
    let stall = cluster.stall_disks(&stalled, Duration::from_secs(10));
    let acquiring = writer.spawn_acquire("after the stall");
    eventually("the write is stalled", || cluster.node(healthy).write_stall().as_secs() >= 1);
    let moved =
        cluster.node(healthy).run(async move |node| node.transfer_leadership(Some(healthy)).await);
    stall.wait_for_end();
    assert!(moved.unwrap_err().to_string().contains("too many disks are stalled"));
    acquiring.join("the lock is granted once the disks are back");
    assert_eq!(cluster.leadership(), leadership);
}

#[test]
fn leader_with_the_only_slow_disk_transfers_leadership() {
    let cluster = Cluster::bootstrap(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let mut client = Client::open(cluster.node(follower));
    cluster.set_sync_latency(&[leader], Duration::from_secs(2));
    let mut count = 0;
    eventually("another node leads", || {
        count += 1;
        client.acquire_free(&format!("lock-{count}"));
        cluster.node(follower).status().leader.is_some_and(|now| now != leader)
    });
}

#[test]
fn a_leader_is_elected_with_disks_slower_than_the_election_timeout() {
    let mut cluster = Cluster::bootstrap(3);
    let (leader, survivors) = (cluster.leader(), cluster.followers());
    let mut client = Client::open(cluster.node(survivors[0]));
    let (held, _) = client.acquire_free("kept");
    // All disks are equally slow, so every vote arrives after the election timeout.
    let latency = Timers::LAN.election_max;
    cluster.set_sync_latency(&[1, 2, 3], latency);
    cluster.kill(leader);
    let mut next = Client::open(cluster.node(survivors[1]));
    next.acquire_free("afterwards");
    client.release(held);
}

#[test]
fn leader_with_a_slow_disk_keeps_leading_if_all_disks_are_slow() {
    let cluster = Cluster::bootstrap(3);
    let leadership = cluster.leadership();
    let mut client = Client::open(cluster.node(leadership.0));
    // Above the latency at which a leader transfers leadership to a node with a faster disk.
    cluster.set_sync_latency(&[1, 2, 3], Duration::from_millis(1_300));
    for lock in ["a", "b", "c"] {
        client.acquire_free(lock);
    }
    assert_eq!(cluster.leadership(), leadership);
}

#[test]
fn requests_wait_for_slow_disks_while_there_is_a_quorum() {
    let cluster = Cluster::bootstrap(3);
    let mut client = Client::open(cluster.node(cluster.leader()));
    // Longer than a request waits for a leader, and shorter than it waits for a disk.
    let latency = 2 * Timers::LAN.election_max + Duration::from_millis(600);
    cluster.set_sync_latency(&cluster.followers(), latency);
    let (session, floor, number) = (client.session, Number(1), Number(client.next_number()));
    let request = acquire("slow");
    let began = Instant::now();
    let reply = client.try_execute(&Command::Request { session, number, floor, request });
    assert!(matches!(reply, Ok(Reply::Granted { .. })), "{reply:?}");
    // A simulated clock runs up to 0.5% fast.
    assert!(began.elapsed() >= latency * 995 / 1_000, "{:?}", began.elapsed());
}

#[test]
fn adding_a_server_with_a_stuck_disk_fails_and_leaves_the_membership_unchanged() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let member = cluster.start_joining(4);
    let stall = cluster.stall_disks(&[4], Duration::from_secs(40));
    let added = cluster.node(leader).run(async |node| node.add_member(member).await);
    stall.wait_for_end();
    let error = added.unwrap_err().to_string();
    assert!(error.contains("server 4 has stalled") && error.contains("for 30 s"), "{error}");
    eventually("only the original members remain", || {
        let members = cluster.node(leader).status().members;
        members.iter().map(|it| (it.member.id, it.is_voter)).eq([1, 2, 3].map(|id| (id, true)))
    });
    Client::open(cluster.node(leader)).acquire_free("afterwards");
}

#[test]
fn single_node_waits_for_a_stuck_disk_instead_of_stopping() {
    let cluster = Cluster::single();
    let mut client = Client::open(cluster.node(1));
    let stall = cluster.stall_disks(&[1], Duration::from_secs(40));
    let (handle, writes) = (cluster.node(1), cluster.disk(1).log_writes());
    let acquiring = client.spawn_acquire("delayed");
    eventually("the node is blocked in a write", || cluster.disk(1).log_writes() > writes);
    let before = handle.status().fsyncs;
    // No other node can take over, so the time limits for a stuck disk do not apply.
    sleep(Duration::from_secs(30));
    assert!(!acquiring.is_finished(), "a grant must wait until it is on disk");
    assert_eq!(handle.status().fsyncs, before);
    stall.wait_for_end();
    acquiring.join("the lock is granted once the disk is back");
}

#[test]
fn all_nodes_reject_acquires_but_renew_sessions_when_all_disks_are_full() {
    let cluster = Cluster::bootstrap(3);
    let mut clients: Vec<Client> = (1..=3).map(|id| Client::open(cluster.node(id))).collect();
    let (held, _) = clients[0].acquire_free("held");

    (1..=3).for_each(|id| cluster.disk(id).report_low_space());
    eventually("all nodes have noticed", || {
        (1..=3).all(|id| cluster.node(id).defect() == Some(Defect::LowSpace))
    });
    let leader = cluster.leader();
    for client in &mut clients {
        eventually("acquires are rejected", || rejected_by_full_disk(client, "before").is_some());
        assert!(rejected_by_full_disk(client, "after").is_some());
        assert!(!client.node().is_cut_off());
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
    cluster.node(leader).run(async |node| node.read_index().await).unwrap();
    let is_known = |lock| cluster.node(leader).query(|state, _| state.lock(lock, 0).is_some());
    assert!(!is_known("after") && !is_known("held"));

    (1..=3).for_each(|id| cluster.disk(id).heal());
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
    cluster.disk(full).report_low_space();
    eventually("another node leads, and the defect is known", || {
        let (leader, health) = (cluster.node(other).status().leader, cluster.node(other).health());
        leader.is_some_and(|leader| leader != full)
            && health.iter().any(|it| (it.id, it.defect) == (full, Some(Defect::LowSpace)))
    });
    eventually("acquires are accepted", || rejected_by_full_disk(&mut client, "a").is_none());
    eventually("a transfer back is rejected", || {
        let transfer = async move |node: NodeHandle| node.transfer_leadership(Some(full)).await;
        cluster.node(other).run(transfer).is_err_and(|why| why.to_string().contains("nearly full"))
    });
}

#[test]
fn leader_rejects_acquires_only_when_full_follower_disks_prevent_a_quorum() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let mut client = Client::open(cluster.node(leader));
    let &[first, second] = &cluster.followers()[..] else { panic!("the cluster has three nodes") };
    let mut near_first = Client::open(cluster.node(first));

    cluster.disk(first).report_low_space();
    eventually("the follower is unfit, but forwards acquires", || {
        cluster.node(first).defect() == Some(Defect::LowSpace)
            && rejected_by_full_disk(&mut near_first, "a").is_none()
    });
    assert_eq!(rejected_by_full_disk(&mut client, "b"), None);

    cluster.disk(second).report_low_space();
    eventually("the leader rejects acquires", || rejected_by_full_disk(&mut client, "d").is_some());
    cluster.disk(first).heal();
    eventually("one follower with free space suffices", || {
        rejected_by_full_disk(&mut client, "e").is_none()
    });
}

#[test]
fn former_leader_accepts_acquires_after_its_followers_have_freed_disk_space() {
    let cluster = Cluster::bootstrap(3);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let mut client = Client::open(cluster.node(leader));
    followers.iter().for_each(|&id| cluster.disk(id).report_low_space());
    eventually("the leader rejects acquires", || rejected_by_full_disk(&mut client, "a").is_some());

    // The followers send their next reports only to the new leader.
    let next = followers[0];
    let moved =
        cluster.node(leader).run(async move |node| node.transfer_leadership(Some(next)).await);
    assert_eq!(moved, Ok(next));
    cluster.leader();
    followers.iter().for_each(|&id| cluster.disk(id).heal());
    eventually("the former leader accepts acquires", || {
        rejected_by_full_disk(&mut client, "b").is_none()
    });
}

/// Requests a lock. If a full disk causes a rejection, returns the ID of that disk's node.
fn rejected_by_full_disk(client: &mut Client, lock: &str) -> Option<NodeId> {
    let number = Number(client.next_number());
    let request = acquire(lock);
    let command = Command::Request { session: client.session, number, floor: number, request };
    match client.try_execute(&command) {
        Ok(Reply::Granted { .. } | Reply::Queued { .. } | Reply::Refused(_)) => None,
        Err(Unavailable::DiskFull { node, .. }) => Some(node),
        other => panic!("{other:?}"),
    }
}

#[test]
fn disks_that_are_all_slow_are_reported_until_they_recover() {
    let cluster = Cluster::bootstrap(3);
    let mut client = Client::open(cluster.node(cluster.leader()));
    let slow_count =
        || (1..=3).filter(|id| cluster.node(*id).status().slow_fsync.is_some()).count();
    let mut names = (0..).map(|number| format!("lock-{number}"));
    for (latency_ms, expected) in [(100, 0), (800, 3), (0, 0)] {
        cluster.set_sync_latency(&[1, 2, 3], Duration::from_millis(latency_ms));
        for name in names.by_ref().take(4) {
            client.acquire_free(&name);
        }
        eventually("the disks are reported as they are", || slow_count() == expected);
    }
}
