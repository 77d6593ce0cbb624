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
    let restore = ["cluster", "restore", backup, "--data-dir", new_dir, "--clients-are-stopped"];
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
    group.run(&["cluster", "restore", &backup, &directory, "--clients-are-stopped"]).assert(0, &[]);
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
fn separately_restored_servers_do_not_both_serve() {
    let mut group = Cluster::grown_to(LOCKKEEPER, 1);
    let backup = group.data_dir(1).with_file_name("backup").display().to_string();
    group.run(&["cluster", "snapshot", &backup]).assert(0, &[]);
    group.kill(1);
    for id in [2, 3] {
        let (directory, id) =
            (format!("--data-dir={}", group.data_dir(id).display()), format!("--id={id}"));
        group
            .run(&["cluster", "restore", &backup, &directory, &id, "--clients-are-stopped"])
            .assert(0, &[]);
    }
    let list = format!("--cluster={},{}", group.member(2), group.member(3));
    [2, 3].into_iter().for_each(|id| group.start(id, &[&list]));
    let waits = |id: &u64| group.log(*id).contains("the data directory belongs to cluster");
    let waiting = wait_for("one restored server waits", || [2, 3].into_iter().find(waits));
    assert!(!group.log(waiting).contains("became leader"));
}
