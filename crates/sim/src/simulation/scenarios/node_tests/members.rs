//! Leadership transfers, and members that lag behind or have lost their data.

use std::time::Duration;

use super::client::{Client, Received};
use super::cluster::Cluster;
use super::node::Task;
use super::time::{eventually, sleep};

#[test]
fn leadership_is_transferred_to_the_named_node() {
    let cluster = Cluster::bootstrap(3);
    for to in cluster.followers() {
        let via = cluster.followers()[0];
        let moved =
            cluster.node(via).run(async move |node| node.transfer_leadership(Some(to)).await);
        assert_eq!((moved, cluster.leader()), (Ok(to), to));
    }
}

#[test]
fn concurrent_transfers_do_not_keep_reversing_each_other() {
    let cluster = Cluster::bootstrap(3);
    for _ in 0..5 {
        let (_, term) = cluster.leadership();
        let start =
            |id| cluster.node(id).spawn(async move |node| node.transfer_leadership(Some(id)).await);
        let transfers: Vec<_> = cluster.followers().into_iter().map(start).collect();
        eventually("both transfers end", || transfers.iter().all(Task::is_finished));
        // Three transfers are possible, and a transfer can take more than one term.
        let elections = cluster.leadership().1 - term;
        assert!(elections <= 8, "{elections} elections");
    }
}

#[test]
fn transfer_succeeds_through_a_starting_node_that_missed_several_terms() {
    let mut cluster = Cluster::bootstrap(3);
    let transfer = |cluster: &Cluster, through, to| {
        cluster.node(through).run(async move |node| node.transfer_leadership(Some(to)).await)
    };
    for remembered in [1, 2] {
        assert_eq!(transfer(&cluster, 3, remembered), Ok(remembered));
        cluster.stop(3);
        for to in [1, 2, 1, 2, 1] {
            assert_eq!(transfer(&cluster, to, to), Ok(to));
        }
        cluster.start(3);
        assert_eq!(transfer(&cluster, 3, 2).unwrap(), 2);
    }
}

#[test]
fn voter_that_lost_its_data_directory_is_rejected() {
    let mut cluster = Cluster::bootstrap(3);
    let lost = cluster.followers()[0];
    // Make sure that every node, including the followers, has stored the directory IDs of all
    // members.
    for id in 1..=3 {
        Client::open(cluster.node(id)).acquire_free(&format!("met-{id}"));
    }
    cluster.stop(lost);
    cluster.disk(lost).wipe();
    cluster.start(lost);
    // The rejection appears only in the logs, so wait for several election timeouts.
    sleep(Duration::from_secs(10));
    let status = cluster.node(lost).status();
    assert!(!status.is_ready, "{status:?}");
    assert_eq!(status.applied_index, 0, "the node must not have received any entry");

    // The other two nodes still form a quorum.
    cluster.kill(lost);
    Client::open(cluster.node(cluster.leader())).acquire_free("with-two");
}

#[test]
fn a_stopping_leader_transfers_its_leadership() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let mut client = Client::open(cluster.node(follower));
    let before = cluster.node(follower).status().term;
    cluster.stop(leader);
    let next = cluster.leader();
    let terms = cluster.node(next).status().term - before;
    client.acquire_free("afterwards");
    cluster.start(leader);
    cluster.leader();
    assert_eq!(terms, 1, "the transfer must need only one election");
}

#[test]
fn new_member_becomes_a_voter_only_after_catching_up() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let mut client = Client::open(cluster.node(leader));
    for number in 0..200 {
        client.acquire_free(&format!("{}-{number}", "long".repeat(200)));
    }
    // Take a snapshot, so that the new member receives its data as a snapshot.
    cluster.node(leader).run(async |node| node.snapshot().await).expect("a snapshot is taken");
    let before = cluster.node(leader).status().applied_index;
    let member = cluster.start_joining(4);
    cluster.network.slow_down(4, Duration::from_millis(20));
    let adding = cluster.node(leader).spawn(async |node| node.add_member(member).await);
    eventually("the new member is a voter", || {
        let members = cluster.node(leader).status().members;
        let new = members.iter().find(|member| member.member.id == 4);
        let is_voter = new.is_some_and(|new| new.is_voter);
        let stored = new.and_then(|new| new.matched_index);
        assert!(!is_voter || stored >= Some(before), "{new:?} lacks entries up to {before}");
        is_voter
    });
    adding.join("the membership change ends").expect("the member is added");
}

#[test]
fn installing_a_snapshot_closes_the_client_connections_of_a_node() {
    let cluster = Cluster::bootstrap(3);
    let late = cluster.followers()[0];
    let others: Vec<_> = (1..=3).filter(|id| *id != late).collect();
    let client = Client::open(cluster.node(late));
    cluster.network.sever(late);
    let mut busy = Client::open(cluster.node(others[0]));
    // Write more entries than the leader retains for slightly lagging peers.
    for _ in 0..300 {
        let (held, _) = busy.acquire_free("busy");
        busy.release(held);
    }
    for id in &others {
        cluster.node(*id).run(async |node| node.snapshot().await).unwrap();
    }
    busy.acquire_free("after-the-snapshot");
    // The leader retains the log for a peer until another connection attempt fails. The purge
    // is not observable, so sleep.
    sleep(Duration::from_secs(3));
    cluster.network.heal();
    eventually("the node has caught up", || {
        let applied = |id| cluster.node(id).query(|state, _| state.revision());
        applied(late) == applied(others[0])
    });
    assert!(client.sink.has(|received| *received == Received::Closed));
}
