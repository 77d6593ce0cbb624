//! Tests adding, removing and moving servers with the CLI, using real server processes.

use std::fs;

use lockkeeper_test_support::cluster::Cluster;
use rustix::process::Signal;

use crate::home::{LOCKKEEPER, wait_for};

#[test]
fn failed_server_must_be_removed_before_a_healthy_one() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    group.kill(3);
    group.assert_lock_works();
    for healthy in ["1", "2"] {
        let refused = group.run(&["cluster", "remove", healthy]);
        refused.assert(75, &["server 3 is not responding", "lockkeeper cluster remove 3"]);
    }
    group.assert_lock_works();
    group.run(&["cluster", "remove", "3"]).assert(0, &[]);
    group.run(&["cluster", "remove", "2"]).assert(0, &[]);
    group.assert_lock_works();
    assert_eq!(group.voters(1), [1]);
}

/// Two of three servers have failed. Neither can be removed, because that would need the vote of
/// the other failed server.
#[test]
fn error_for_member_removal_without_quorum_suggests_a_restore() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    group.kill(2);
    group.kill(3);
    for dead in ["2", "3"] {
        let refused = group.run(&["cluster", "remove", dead]);
        assert_ne!(refused.code, Some(0), "{refused:?}");
        assert!(refused.stderr.contains("cluster restore --help"), "{refused:?}");
        assert!(!refused.stderr.contains("remove it first"), "{refused:?}");
    }
}

#[test]
fn cluster_grows_from_one_server_to_three_with_one_command() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 1);
    group.assert_lock_works();
    group.start(2, &["--join"]);
    group.start(3, &["--join"]);
    let new = [group.member(2), group.member(3)];
    let added = std::thread::scope(|scope| {
        let adding = scope.spawn(|| group.run(&["cluster", "add", &new[0], &new[1]]));
        wait_for("there are three voters", || {
            let voters = group.voters(1);
            assert!(voters.len() != 2, "the cluster must never have exactly two voters");
            (voters.len() == 3).then_some(())
        });
        adding.join().expect("the command runs")
    });
    added.assert(0, &[]);
    let list = format!("--cluster {},{},{}", group.member(1), new[0], new[1]);
    assert!(added.stdout.contains(&list), "{list:?} is not in {added:?}");
    group.kill(1);
    group.assert_lock_works();
}

/// Runs the commands without waiting in between, as a script would.
#[test]
fn cluster_can_grow_immediately_after_its_first_start() {
    let mut group = Cluster::new(LOCKKEEPER);
    group.start(1, &[]);
    group.start(2, &["--join"]);
    group.start(3, &["--join"]);
    group.run(&["cluster", "add", &group.member(2), &group.member(3)]).assert(0, &[]);
}

#[test]
fn cluster_add_warns_about_having_only_two_voters() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 1);
    group.start(2, &["--join"]);
    let added = group.run(&["cluster", "add", &group.member(2)]);
    added.assert(0, &[]);
    assert!(added.stdout.contains("two voters"), "{added:?}");
}

#[test]
fn new_server_becomes_a_voter_only_after_catching_up() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    (0..20).for_each(|_| group.assert_lock_works());
    group.start(4, &["--join"]);
    let leader = group.wait_for_leader(1);
    let stored = |id: u64| {
        let status = group.status(leader)?;
        let members = status["members"].as_array()?.clone();
        let member = members.into_iter().find(|member| member["node"] == id)?;
        Some((member["is_voter"] == true, member["matched_index"].as_u64()))
    };
    let (_, before) = stored(leader).expect("the leader is in its member list");
    assert!(before.is_some(), "the leader must report its matched index");
    std::thread::scope(|scope| {
        let adding = scope.spawn(|| group.run(&["cluster", "add", &group.member(4)]));
        wait_for("the new member is a voter", || {
            let (votes, stored) = stored(4)?;
            assert!(
                !votes || stored >= before,
                "the new member is a voter at index {stored:?} of {before:?}"
            );
            votes.then_some(())
        });
        adding.join().expect("the command runs").assert(0, &[]);
    });
}

#[test]
fn server_restarted_at_a_new_address_updates_its_membership() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    // Move a follower first, then the leader.
    for turn in 0..2 {
        let leader = group.wait_for_leader(1);
        let moving = if turn == 0 { 1 + leader % 3 } else { leader };
        let address = format!("{}:{}", group.host(moving), 2481 + turn);
        group.kill(moving);
        group.start(moving, &["--listen-peer", &address]);
        for id in 1..=3 {
            wait_for("the new address is in the member list", || {
                let status = group.status(id)?;
                let mut members = status["members"].as_array()?.iter();
                members.any(|member| member["peer_address"] == *address).then_some(())
            });
        }
        // The new address must also work when the server is the leader.
        group.run(&["cluster", "transfer", &moving.to_string()]).assert(0, &[]);
        group.assert_lock_works();
    }
}

#[test]
fn server_can_change_its_address_while_another_is_down() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    let leader = group.wait_for_leader(1);
    let (down, moving) = (1 + leader % 3, 1 + (leader + 1) % 3);
    group.kill(down);
    group.kill(moving);
    // The moved server's log is then too short for it to become the leader.
    group.run(&["lock", "pending", "--wait", "1s", "--", "true"]).assert(69, &[]);
    let address = format!("{}:2481", group.host(moving));
    group.start(moving, &["--listen-peer", &address]);
    wait_for("the new address is in the member list", || {
        let status = group.status(leader)?;
        let mut members = status["members"].as_array()?.iter();
        members.any(|member| member["peer_address"] == *address).then_some(())
    });
    group.assert_lock_works();

    let mut voters = [group.member(leader), format!("{moving}={address}")];
    voters.sort();
    let list = format!("--cluster {}\n", voters.join(","));
    let removed = group.run(&["cluster", "remove", &down.to_string()]);
    removed.assert(0, &[]);
    assert!(removed.stdout.ends_with(&list), "{removed:?}");
}

#[test]
fn single_server_can_add_members_after_changing_its_address() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 1);
    group.kill(1);
    let address = format!("{}:2481", group.host(1));
    group.start(1, &["--listen-peer", &address]);
    group.wait_for_leader(1);
    for id in [2, 3] {
        group.start(id, &["--join"]);
    }
    group.run(&["cluster", "add", &group.member(2), &group.member(3)]).assert(0, &[]);
    group.run(&["cluster", "transfer", "2"]).assert(0, &[]);
    group.assert_lock_works();
}

#[test]
fn cluster_add_updates_the_address_of_a_moved_member() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    let address = format!("{}:2481", group.host(3));
    group
        .run(&["cluster", "add", &format!("3={address}")])
        .assert(75, &[&format!("3 at {address}")]);
    group.kill(3);
    group.start(3, &["--listen-peer", &address]);
    group.run(&["cluster", "add", &format!("3={address}")]).assert(0, &[]);
    group.run(&["cluster", "transfer", "3"]).assert(0, &[]);
    group.assert_lock_works();
}

#[test]
fn removed_server_reports_its_removal() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    group.run(&["cluster", "remove", "3"]).assert(0, &[]);
    let wait_for_removal_log = |group: &Cluster, id: u64, times: usize| {
        wait_for("the server logs its removal", || {
            let printed = group.log(id).matches(&format!("server {id} was removed")).count();
            (printed >= times).then_some(())
        });
    };
    wait_for_removal_log(&group, 3, 1);
    group.kill(3);
    group.start(3, &[]);
    wait_for_removal_log(&group, 3, 2);
    group.wait_for_readyz(3, "server 3 was removed");
    group.kill(3);

    // A server that was down during its removal learns about it after a restart.
    group.start(4, &["--join"]);
    group.run(&["cluster", "add", &group.member(4)]).assert(0, &[]);
    group.kill(4);
    group.run(&["cluster", "remove", "4"]).assert(0, &[]);
    group.start(4, &[]);
    wait_for_removal_log(&group, 4, 1);
    assert_eq!(group.voters(1), [1, 2], "the removed server must not rejoin");
}

/// The other servers still respond to the removed leader, but no longer replicate to it.
#[test]
fn leader_removed_while_suspended_reports_its_removal() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    group.run(&["cluster", "transfer", "3"]).assert(0, &[]);
    group.signal(3, Signal::STOP);
    let others = format!("lockkeeper://{}:2479,{}:2479", group.host(1), group.host(2));
    wait_for("server 3 can be removed", || {
        (group.run_at(&others, &["cluster", "remove", "3"]).code == Some(0)).then_some(())
    });
    group.signal(3, Signal::CONT);
    group.wait_for_readyz(3, "server 3 was removed from the cluster");
    group.kill(3);
    group.assert_lock_works();
}

#[test]
fn removed_id_can_rejoin_with_an_empty_data_directory() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    group.kill(3);
    fs::remove_dir_all(group.data_dir(3)).expect("remove the data directory");
    group.run(&["cluster", "remove", "3"]).assert(0, &[]);
    group.start(3, &["--join"]);
    group.run(&["cluster", "add", &group.member(3)]).assert(0, &[]);
    group.kill(1);
    group.assert_lock_works();
}

#[test]
fn using_the_client_port_as_the_peer_port_or_vice_versa_is_reported() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 1);
    group.start(2, &["--join"]);
    let clients = format!("2={}:2479", group.host(2));
    group.run(&["cluster", "add", &clients]).assert(75, &["the client port"]);
    let peers = format!("lockkeeper://{}", group.peer(1));
    group.run_at(&peers, &["status"]).assert(69, &["this is the peer port"]);
}

#[test]
fn every_server_reports_a_dead_or_frozen_member() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    let leader = group.wait_for_leader(1);
    let lost = leader % 3 + 1;
    let assert_reported = |group: &Cluster| {
        for id in (1..=3).filter(|id| *id != lost) {
            let url = group.url_of(&[id]);
            for command in [&["status"][..], &["cluster", "status"]] {
                let shown = group.run_at(&url, command).stdout;
                assert!(shown.contains(&format!("server {lost} is down")), "{shown}");
                assert!(!shown.contains(&format!("server {id} is down")), "{shown}");
            }
            let status = group.status(id).unwrap();
            assert_eq!(status["members"][usize::try_from(lost - 1).unwrap()]["is_down"], true);
        }
    };
    wait_for("no server is down", || {
        (!group.run(&["status"]).stdout.contains("down")).then_some(())
    });
    group.signal(lost, Signal::STOP);
    assert_reported(&group);
    group.kill(lost);
    assert_reported(&group);
}
