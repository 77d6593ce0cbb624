//! Tests a restore while the old cluster is unreachable but still running. The two clusters must
//! not grant the same locks.

use lockkeeper_test_support::cluster::Cluster;
use rustix::process::Signal;

use crate::home::{Home, LOCKKEEPER, wait_for};

#[test]
fn restored_cluster_grants_no_locks_while_the_old_cluster_is_running() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 3);
    let backup = group.data_dir(1).with_file_name("backup");
    let backup = backup.to_str().expect("UTF-8");
    group.run(&["cluster", "snapshot", backup]).assert(0, &[]);
    let old_host = group.host(1);
    group.kill(1);
    for id in [2, 3] {
        group.signal(id, Signal::STOP);
    }

    // Restore on machine 4, with the ID of the lost server.
    let new_dir = group.data_dir(4);
    let new_dir = new_dir.to_str().expect("UTF-8");
    let restore =
        ["cluster", "restore", "--drill", backup, "--data-dir", new_dir, "--clients-are-stopped"];
    group.run_at("lockkeeper://127.0.0.1:1", &restore).assert(0, &[]);
    group.start(4, &["--id", "1"]);
    let url = group.url_of(&[4]);
    group.run_at(&url, &["lock", "x", "--wait", "60s", "--", "true"]).assert(0, &[]);

    for id in [2, 3] {
        group.signal(id, Signal::CONT);
    }
    group.wait_for_readyz(4, "still running");
    let old = format!("server 2 at {}, server 3 at {}", group.peer(2), group.peer(3));
    let tried = group.run_at(&url, &["try", "x", "--", "true"]);
    tried.assert(69, &["still running", &old, "until its servers are stopped", "[LK-SILENT]"]);
    let waited = group.run_at(&url, &["lock", "x", "--wait", "1s", "--", "true"]);
    waited.assert(69, &["still running", "[LK-SILENT]"]);
    let status = group.run_at(&url, &["cluster", "status"]);
    assert!(status.stdout.contains(&old), "{status:?}");
    assert!(
        status.stdout.contains(&old_host),
        "the old address of server 1 must be listed: {status:?}"
    );
    let end_it = ["cluster", "end-silence", "--clients-are-stopped"];
    group.run_at(&url, &end_it).assert(69, &["still running"]);

    for id in [2, 3] {
        group.kill(id);
    }
    // The old cluster's clients may still hold its locks.
    group.wait_for_readyz(4, "no lock is granted until 2");
    group.run_at(&url, &end_it).assert(0, &[]);
    group.run_at(&url, &["try", "x", "--", "true"]).assert(0, &[]);
}

/// Stops a cluster of three, and restores server 1 at its address.
fn restore_in_place(group: &mut Cluster) {
    let backup = group.directory().join("backup").display().to_string();
    group.run(&["cluster", "snapshot", &backup]).assert(0, &[]);
    (1..=3).for_each(|id| group.kill(id));
    std::fs::remove_dir_all(group.data_dir(1)).expect("remove the old data");
    let directory = format!("--data-dir={}", group.data_dir(1).display());
    group
        .run(&["cluster", "restore", "--drill", &backup, &directory, "--clients-are-stopped"])
        .assert(0, &[]);
    group.start_member(1, &[]);
    group.wait_for_leader(1);
}

#[test]
fn old_servers_keep_waiting_while_the_restored_server_restarts() {
    let mut group = Cluster::of_three(LOCKKEEPER);
    restore_in_place(&mut group);
    for id in [2, 3] {
        group.start_member(id, &[]);
        group.wait_for_readyz(id, "which was restored from it");
    }
    group.kill(1);
    // This waits for longer than the old servers would need to elect a leader.
    let old = group.run_at(&group.url_of(&[2, 3]), &["lock", "x", "--wait=8s", "--", "true"]);
    old.assert(69, &[]);
    group.start_member(1, &[]);
    group.run_at(&group.url_of(&[1]), &["lock", "x", "--wait=60s", "--", "true"]).assert(0, &[]);

    // The old servers can join with empty directories and their old member list.
    group.kill(3);
    group.kill(2);
    std::fs::remove_dir_all(group.data_dir(2)).unwrap();
    group.start_member(2, &[]);
    group.run_at(&group.url_of(&[1]), &["cluster", "add", &group.member(2)]).assert(0, &[]);
    assert_eq!(group.wait_for_leader(2), 1);
}

#[test]
fn restored_server_restarts_the_grace_period_if_the_old_cluster_ran_while_it_was_down() {
    let mut group = Cluster::of_three(LOCKKEEPER);
    restore_in_place(&mut group);
    group.kill(1);
    [2, 3].into_iter().for_each(|id| group.start_member(id, &[]));
    group.wait_for_leader(2);
    group.start_member(1, &[]);
    group.wait_for_readyz(1, "Do not empty this directory");

    // This request is waiting when the restored server becomes the leader.
    let (home, url) = (Home::new(), group.url_of(&[1]));
    let mut waiter = home.spawn(&["lock", "x", "--url", &url, "--", "touch", "ran"]);
    [2, 3].into_iter().for_each(|id| group.kill(id));
    group.wait_for_readyz(1, "no lock is granted until 2");
    group.run_at(&url, &["try", "y", "--", "true"]).assert(69, &["[LK-SILENT]"]);
    assert!(!home.path("ran").exists());
    group.run_at(&url, &["cluster", "end-silence", "--clients-are-stopped"]).assert(0, &[]);
    assert_eq!(waiter.wait(), Some(0));
}

#[test]
fn scheduled_grace_period_survives_a_restart_and_applies_once() {
    let mut group = Cluster::of_three(LOCKKEEPER);
    restore_in_place(&mut group);
    group.kill(1);
    [2, 3].into_iter().for_each(|id| group.start_member(id, &[]));
    group.wait_for_leader(2);
    group.start_member(1, &[]);
    group.wait_for_readyz(1, "servers 2 and 3 are in cluster");
    (1..=3).for_each(|id| group.kill(id));

    group.start_member(1, &[]);
    group.wait_for_leader(1);
    group.run(&["try", "x", "--", "true"]).assert(69, &["[LK-SILENT]"]);
    group.wait_for_readyz(1, "no lock is granted until 2");
    group.run(&["cluster", "end-silence", "--clients-are-stopped"]).assert(0, &[]);
    group.kill(1);
    group.start_member(1, &[]);
    group.assert_lock_works();
}

#[test]
fn server_that_joined_a_restored_cluster_exits_without_its_log() {
    let mut group = Cluster::of_three(LOCKKEEPER);
    restore_in_place(&mut group);
    std::fs::remove_dir_all(group.data_dir(2)).unwrap();
    group.start_member(2, &[]);
    group.run_at(&group.url_of(&[1]), &["cluster", "add", &group.member(2)]).assert(0, &[]);
    [1, 2].into_iter().for_each(|id| group.kill(id));
    std::fs::remove_dir_all(group.data_dir(2).join("log")).unwrap();
    group.respawn(2);
    assert!(!wait_for("server 2 exits", || group.exit_status(2)).success());
    assert!(group.log(2).contains("the Raft log (log/*.log) is missing"));
}

#[test]
fn old_minority_does_not_restart_the_grace_period() {
    let mut group = Cluster::of_three(LOCKKEEPER);
    restore_in_place(&mut group);
    group.kill(1);
    group.start_member(2, &[]);
    // The restored server detects server 2 only after that server has opened its peer port.
    group.run_at(&group.url_of(&[2]), &["lock", "x", "--wait=5s", "--", "true"]).assert(69, &[]);
    group.start_member(1, &[]);
    group.wait_for_readyz(1, "Do not empty this directory");
    group.kill(2);
    group.assert_lock_works();
}

/// Restores a cluster as `servers`, stops them, and resumes a majority of the old cluster.
fn resume_the_old_cluster(servers: &[u64]) -> Cluster {
    let mut group = Cluster::of_three(LOCKKEEPER);
    let backup = group.directory().join("backup").display().to_string();
    group.run(&["cluster", "snapshot", &backup]).assert(0, &[]);
    (1..=3).for_each(|id| group.signal(id, Signal::STOP));
    let directory = format!("--data-dir={}", group.data_dir(4).display());
    let restore =
        ["cluster", "restore", "--drill", &backup, &directory, "--id=4", "--clients-are-stopped"];
    group.run(&restore).assert(0, &[]);
    group.start(4, &[]);
    group.wait_for_leader(4);
    let url = group.url_of(&[4]);
    for &id in &servers[1..] {
        group.start(id, &["--join"]);
        group.run_at(&url, &["cluster", "add", &group.member(id)]).assert(0, &[]);
    }
    servers.iter().for_each(|&id| group.kill(id));

    // Server 3 stays frozen, so its probe takes the full timeout.
    [1, 2].into_iter().for_each(|id| group.signal(id, Signal::CONT));
    group.wait_for_leader(1);
    group
}

fn has_marker(group: &Cluster, id: u64) -> bool {
    let mut files = std::fs::read_dir(group.data_dir(id)).unwrap().flatten();
    files.any(|file| file.file_name().to_string_lossy().starts_with("old-cluster-"))
}

/// Ends the grace period once none of `servers` will restart it.
fn end_grace_period(group: &Cluster, servers: &[u64]) {
    let has_markers = || servers.iter().any(|&id| has_marker(group, id));
    wait_for("the markers are removed", || (!has_markers()).then_some(()));
    group.wait_for_readyz(4, "no lock is granted until 2");
    let end = ["cluster", "end-silence", "--clients-are-stopped"];
    group.run_at(&group.url_of(&[4]), &end).assert(0, &[]);
}

#[test]
fn follower_that_found_the_old_cluster_restarts_the_grace_period() {
    assert_follower_restarts_the_grace_period(resume_the_old_cluster(&[4, 5, 6]));
}

#[test]
fn restart_that_a_follower_missed_does_not_cover_a_later_return_of_the_old_cluster() {
    let mut group = resume_the_old_cluster(&[4, 5, 6]);
    [4, 5].into_iter().for_each(|id| group.start(id, &[]));
    group.wait_for_readyz(4, "still running");
    [1, 2].into_iter().for_each(|id| group.signal(id, Signal::STOP));
    end_grace_period(&group, &[4, 5]);
    [4, 5].into_iter().for_each(|id| group.kill(id));
    [1, 2].into_iter().for_each(|id| group.signal(id, Signal::CONT));
    group.wait_for_leader(1);
    assert_follower_restarts_the_grace_period(group);
}

fn assert_follower_restarts_the_grace_period(mut group: Cluster) {
    group.start(6, &[]);
    wait_for("server 6 stores its marker", || has_marker(&group, 6).then_some(()));
    [6, 1, 2, 3].into_iter().for_each(|id| group.kill(id));
    [4, 5].into_iter().for_each(|id| group.start(id, &[]));
    group.run_at(&group.url_of(&[4]), &["lock", "x", "--wait=60s", "--", "true"]).assert(0, &[]);

    group.start(6, &[]);
    group.wait_for_readyz(4, "no lock is granted until 2");
    let url = group.url_of(&[6]);
    group.run_at(&url, &["cluster", "end-silence", "--clients-are-stopped"]).assert(0, &[]);
    group.run_at(&url, &["try", "x", "--", "true"]).assert(0, &[]);
}

/// Restarts a restored cluster at new addresses, while a client waits for each of its `servers`.
fn restart_beside_the_old_cluster(servers: &[u64]) {
    let mut group = resume_the_old_cluster(servers);
    let home = Home::new();
    let wait_at = |&id: &u64| {
        home.spawn(&[
            "lock",
            "x",
            "--url",
            &group.url_of(&[id]),
            "--wait=90s",
            "--",
            "touch",
            "ran",
        ])
    };
    let waiters: Vec<_> = servers.iter().map(wait_at).collect();
    servers.iter().for_each(|&id| group.start(id, &[]));
    group.wait_for_readyz(4, "still running");
    (1..=3).for_each(|id| group.kill(id));
    group.wait_for_readyz(4, "no lock is granted until 2");
    assert!(!home.path("ran").exists(), "a lock was granted while the old cluster was running");
    end_grace_period(&group, servers);
    for mut waiter in waiters {
        assert_eq!(waiter.wait(), Some(0));
    }
}

#[test]
fn restored_server_probes_the_old_cluster_before_its_first_grant() {
    restart_beside_the_old_cluster(&[4]);
}

#[test]
fn three_restored_servers_probe_the_old_cluster_before_their_first_grant() {
    restart_beside_the_old_cluster(&[4, 5, 6]);
}

#[test]
fn separately_restored_servers_do_not_both_serve() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 1);
    let backup = group.data_dir(1).with_file_name("backup").display().to_string();
    group.run(&["cluster", "snapshot", &backup]).assert(0, &[]);
    group.kill(1);
    for id in [2, 3] {
        let (directory, id) =
            (format!("--data-dir={}", group.data_dir(id).display()), format!("--id={id}"));
        group
            .run(&[
                "cluster",
                "restore",
                "--drill",
                &backup,
                &directory,
                &id,
                "--clients-are-stopped",
            ])
            .assert(0, &[]);
    }
    let list = format!("--cluster={},{}", group.member(2), group.member(3));
    [2, 3].into_iter().for_each(|id| group.start(id, &[&list]));
    let waits = |id: &u64| group.log(*id).contains("the data directory belongs to cluster");
    let waiting = wait_for("one restored server waits", || [2, 3].into_iter().find(waits));
    assert!(group.log(waiting).contains("check which cluster has the newer data"));
    assert!(!group.log(waiting).contains("became leader"));
}
