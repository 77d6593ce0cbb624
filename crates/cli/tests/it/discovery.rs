//! Tests that clients use servers that are not in their URL.

use std::time::Duration;

use lockkeeper::{Client, Error};
use lockkeeper_test_support::cluster::Cluster;
use tokio::runtime::Runtime;

use crate::home::{LOCKKEEPER, wait_for};

const TTL: Duration = Duration::from_secs(6);

fn advertised_cluster(count: u64) -> Cluster {
    let mut group = Cluster::new(LOCKKEEPER);
    group.start(1, &["--advertise", &group.client_address(1)]);
    group.wait_for_leader(1);
    for id in 2..=count {
        add(&mut group, id);
    }
    group
}

fn add(group: &mut Cluster, id: u64) {
    group.start(id, &["--join", "--advertise", &group.client_address(id)]);
    group.run(&["cluster", "add", &group.member(id)]).assert(0, &[]);
}

async fn connect(url: &str) -> Client {
    Client::builder().url(url).ttl(TTL).connect_timeout(TTL).connect().await.unwrap()
}

/// Waits until a heartbeat that was sent after this call has been confirmed.
fn wait_for_renewal(guard: &lockkeeper::Guard) {
    for _ in 0..2 {
        let mut left = guard.remaining();
        wait_for("the lease is renewed", || {
            let before = std::mem::replace(&mut left, guard.remaining());
            (left > before).then_some(())
        });
    }
}

#[test]
fn lock_survives_the_loss_of_the_only_server_in_the_url() {
    let (mut group, runtime) = (advertised_cluster(1), Runtime::new().unwrap());
    let url = group.url();
    let client = runtime.block_on(connect(&url));
    let fixed = runtime.block_on(connect(&format!("{url}?discover=false")));
    let guard = runtime.block_on(client.lock("kept").acquire()).unwrap();
    let lost = runtime.block_on(fixed.lock("lost").acquire()).unwrap();
    add(&mut group, 2);
    add(&mut group, 3);
    wait_for_renewal(&guard);
    group.kill(1);
    group.run(&["lock", "lost", "--wait", "60s", "--", "true"]).assert(0, &[]);
    lost.check().unwrap_err();
    wait_for_renewal(&guard);
    group.run(&["try", "kept", "--", "true"]).assert(75, &[]);
    runtime.block_on(guard.release()).unwrap();
    group.run(&["try", "kept", "--", "true"]).assert(0, &[]);
}

#[test]
fn advertised_address_of_another_cluster_is_not_used() {
    let (other, mut group) = (Cluster::grown_to(LOCKKEEPER, 1), Cluster::new(LOCKKEEPER));
    group.start(1, &["--advertise", &other.client_address(1)]);
    group.wait_for_leader(1);
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(connect(&group.url()));
    let guard = runtime.block_on(client.lock("first").acquire()).unwrap();
    wait_for_renewal(&guard);
    group.kill(1);
    wait_for("the lease expires", || guard.check().err());
    let error = runtime.block_on(client.lock("second").try_acquire()).unwrap_err();
    assert!(error.to_string().contains("does not belong to this client's cluster"), "{error}");
}

/// A client knows only server 1, whose address is then reused by a new cluster of `voters` servers.
/// Returns the client's attempt to acquire, in a new session, a lock that the old cluster holds.
fn acquire_after_address_reuse(voters: u64) -> Result<(), Error> {
    let (mut group, runtime) = (advertised_cluster(3), Runtime::new().unwrap());
    let url = format!("lockkeeper://{}", group.client_address(1));
    let client = runtime.block_on(connect(&url));
    let guard = runtime.block_on(client.lock("first").acquire()).unwrap();
    wait_for_renewal(&guard);
    group.run(&["cluster", "remove", "1"]).assert(0, &[]);
    group.kill(1);
    let old_cluster = group.url();
    let rival = runtime.block_on(connect(&format!("{old_cluster}?discover=false")));
    let _held = runtime.block_on(rival.lock("second").acquire()).unwrap();
    wait_for_renewal(&guard);
    std::fs::remove_dir_all(group.data_dir(1)).unwrap();
    let list = format!("{},2={}", group.member(1), group.peer(4));
    if voters == 1 {
        group.start(1, &["--cluster", &group.member(1)]);
    } else {
        group.start(1, &["--cluster", &list]);
        group.start(4, &["--id", "2", "--cluster", &list]);
    }
    group.wait_for_leader(1);
    // The client falls back to the discovered servers while this one is not ready.
    group.wait_for_readyz(1, "200 OK");
    let session = guard.session().id.to_string();
    group.run_at(&old_cluster, &["session", "end", &session, "--yes", "--now"]).assert(0, &[]);
    wait_for("the session ends", || client.session().is_none().then_some(()));
    runtime.block_on(client.lock("second").try_acquire()).map(drop)
}

#[test]
fn new_session_stays_in_the_cluster_that_the_discovered_servers_report() {
    for voters in [1, 2] {
        let result = acquire_after_address_reuse(voters);
        assert!(matches!(result, Err(Error::Busy { .. })), "{voters} voters: {result:?}");
    }
}

#[test]
fn server_withdraws_an_address_that_it_no_longer_advertises() {
    let (mut group, runtime) = (advertised_cluster(1), Runtime::new().unwrap());
    let client = runtime.block_on(connect(&group.url()));
    let guard = runtime.block_on(client.lock("kept").acquire()).unwrap();
    for id in [2, 3] {
        group.start(id, &["--join", "--advertise", &group.client_address(id + 2)]);
        group.run(&["cluster", "add", &group.member(id)]).assert(0, &[]);
    }
    wait_for_renewal(&guard);
    for id in [2, 3] {
        group.kill(id);
        group.start(id, &["--join"]);
        group.wait_for_readyz(id, "ok");
    }
    wait_for_renewal(&guard);
    group.kill(1);
    wait_for_renewal(&guard);
    runtime.block_on(guard.release()).unwrap();
}

#[test]
fn changed_url_file_discards_the_discovered_servers() {
    let (mut old, new) = (advertised_cluster(3), Cluster::new(LOCKKEEPER));
    let (file, runtime) = (tempfile::NamedTempFile::new().unwrap(), Runtime::new().unwrap());
    std::fs::write(&file, format!("lockkeeper://{}", old.client_address(1))).unwrap();
    let client = runtime.block_on(connect(&format!("file:{}", file.path().display())));
    let guard = runtime.block_on(client.lock("first").acquire()).unwrap();
    wait_for_renewal(&guard);
    std::fs::write(&file, format!("lockkeeper://{}", new.client_address(1))).unwrap();
    old.kill(1);
    old.run(&["lock", "first", "--wait", "60s", "--", "true"]).assert(0, &[]);
    guard.check().unwrap_err();
}
