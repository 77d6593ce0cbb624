//! Tests a restore while the old cluster is unreachable but still running. The two clusters must
//! not grant the same locks.

use lockkeeper_test_support::cluster::Cluster;
use rustix::process::Signal;

use crate::home::{LOCKKEEPER, wait_for};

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
