//! Locks on a real ZooKeeper server, sharing a queue with other clients' lock recipes.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::Child;
use std::time::Duration;

use lockkeeper::{Client, ClientBuilder, Error, LossReason, Notice, RefusedCode};
use lockkeeper_test_support::ensemble::Ensemble;
use lockkeeper_test_support::zookeeper::ZooKeeper;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::kazoo::kazoo;
use crate::partition::assert_exclusion_during_partition;
use crate::peer::soon;

/// ZooKeeper's minimum session timeout with the default tick time.
const TTL: Duration = Duration::from_secs(4);

fn builder(url: &str) -> ClientBuilder {
    Client::builder().url(url).ttl(TTL).connect_timeout(Duration::from_secs(60))
}

async fn client(server: &ZooKeeper) -> Client {
    soon("ZooKeeper", builder(&server.url()).connect()).await.unwrap()
}

/// Reads the first line of a child process's stdout.
async fn read_line(child: &mut Child) -> String {
    let output = child.stdout.take().unwrap();
    let line = tokio::task::spawn_blocking(move || {
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).unwrap();
        line.trim().to_owned()
    });
    soon("a line", line).await.unwrap()
}

async fn wait_for_waiters(client: &Client, lock: &str, count: usize) {
    let look = async {
        while client.admin().lock(lock, 0).await.unwrap().unwrap().waiter_count as usize != count {
            sleep(Duration::from_millis(10)).await;
        }
    };
    soon("the expected number of waiters", look).await;
}

#[tokio::test]
async fn client_shares_a_queue_with_kazoo() {
    let server = ZooKeeper::start("", "");
    let client = client(&server).await;
    let capabilities = client.promises();
    assert_eq!((capabilities.engine, capabilities.is_fair), ("zookeeper", true));
    let first = soon("a lock", client.lock("deploy/prod").acquire()).await.unwrap();
    soon("a confirmation", first.confirm()).await.unwrap();
    // Kazoo queues behind the first client, and the third client queues behind Kazoo.
    let mut theirs = kazoo(&server, "Lock", "/deploy/prod").spawn().unwrap();
    wait_for_waiters(&client, "deploy/prod", 1).await;
    let third = client.clone();
    let third = tokio::spawn(async move { third.lock("deploy/prod").acquire().await });
    wait_for_waiters(&client, "deploy/prod", 2).await;
    let busy = client.lock("deploy/prod").try_acquire().await.unwrap_err();
    assert!(matches!(busy, Error::Busy { holder: Some(_), .. }), "{busy:?}");
    let token = first.token();
    soon("a release", first.release()).await.unwrap();
    let second: u64 = read_line(&mut theirs).await.parse().unwrap();
    let view = client.admin().lock("deploy/prod", 0).await.unwrap().unwrap();
    assert_eq!((view.holders[0].token, view.holders[0].owner.host.as_str()), (second, "kazoo"));
    drop(theirs.stdin.take());
    let third = soon("the third client's grant", third).await.unwrap().unwrap();
    assert!([token, second, third.token()].is_sorted_by(|one, next| one < next));
    assert!(theirs.wait().unwrap().success());
    // A nested name is an independent lock.
    drop(soon("the next request", client.lock("deploy/prod/db").try_acquire()).await.unwrap());
    drop(third);
    client.close().await;
}

#[tokio::test]
async fn wait_during_a_zookeeper_outage_is_not_reported_as_a_lock_timeout() {
    for signal in [Signal::STOP, Signal::KILL] {
        let server = ZooKeeper::start("", "");
        // With a long TTL, the wait times out before a heartbeat is missed.
        let connect = builder(&server.url()).ttl(Duration::from_secs(30)).connect();
        let client = soon("a client", connect).await.unwrap();
        let _guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
        let waits = tokio::spawn(client.lock("x").wait_at_most(Duration::from_secs(4)).acquire());
        wait_for_waiters(&client, "x", 1).await;
        server.signal(signal);
        let error = soon("the end of the wait", waits).await.unwrap().unwrap_err();
        assert!(!matches!(error, Error::TimedOut { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn dropped_acquire_leaves_no_znode() {
    let server = ZooKeeper::start("", "");
    let client = client(&server).await;
    for round in 0..100 {
        let limit = Duration::from_micros(60 * round);
        let _ = timeout(limit, client.lock("x").acquire()).await;
    }
    let guard = soon("a free lock", client.lock("x").acquire()).await.unwrap();
    let again = soon("a re-entry", guard.reenter()).await.unwrap();
    assert_eq!(soon("one handle", guard.release()).await.unwrap().remaining, 1);
    again.check().unwrap();
    // Deleting the holder's znode revokes the lock.
    assert!(kazoo(&server, "delete", "/x").status().unwrap().success());
    assert_eq!(soon("the lock is lost", again.lost()).await, LossReason::Forced);
    let readers = [client.lock("x").shared(), client.lock("x").shared()];
    let mut guards = Vec::new();
    for reader in readers {
        guards.push(soon("a shared lock", reader.acquire()).await.unwrap());
    }
    assert!(client.lock("x").try_acquire().await.is_err());
    drop(guards);
    drop(soon("a free lock", client.lock("x").acquire()).await.unwrap());
}

#[tokio::test]
async fn guard_is_lost_before_zookeeper_grants_the_lock_to_a_waiter() {
    let server = ZooKeeper::start("", "");
    let (one, other) = (client(&server).await, client(&server).await);
    let guard = soon("a lock", one.lock("x").acquire()).await.unwrap();
    let waits = tokio::spawn(async move { other.lock("x").acquire().await });
    wait_for_waiters(&one, "x", 1).await;
    server.signal(Signal::STOP);
    let stopped = Instant::now();
    let reason = soon("the lock is lost", guard.lost()).await;
    assert!(matches!(reason, LossReason::Expired { .. }), "{reason:?}");
    assert!(stopped.elapsed() <= TTL + Duration::from_secs(1));
    assert!(!waits.is_finished());
    server.signal(Signal::CONT);
    drop(soon("the next holder", waits).await.unwrap().unwrap());
}

#[tokio::test]
async fn waiter_detects_that_its_session_ended_while_another_client_holds_the_lock() {
    let server = ZooKeeper::start("", "");
    let one = client(&server).await;
    let guard = soon("a lock", one.lock("x").acquire()).await.unwrap();
    // Use a long TTL, so that the notice cannot come from lease expiry.
    let lease = Duration::from_secs(30);
    let other = soon("a client", builder(&server.url()).ttl(lease).connect()).await.unwrap();
    let (sender, mut notices) = tokio::sync::mpsc::unbounded_channel();
    let waits = other.lock("x").on_notice(move |notice| {
        if matches!(notice, Notice::PlaceLost(_)) {
            let _ = sender.send(());
        }
    });
    let waits = tokio::spawn(waits.acquire());
    wait_for_waiters(&one, "x", 1).await;
    let session = other.session().unwrap();
    let (ended, url) = (Instant::now(), server.url());
    let end = lockkeeper::end_session(&url, session.id, session.secret);
    soon("completion", end).await.unwrap();
    soon("a notice", notices.recv()).await.unwrap();
    assert!(ended.elapsed() < lease, "{:?}", ended.elapsed());
    // The waiter queues again, and the holder is unaffected.
    wait_for_waiters(&one, "x", 1).await;
    guard.check().unwrap();
    drop(guard);
    drop(soon("the next holder", waits).await.unwrap().unwrap());
}

#[tokio::test]
async fn unsupported_operations_and_invalid_zookeeper_targets_are_reported() {
    let server = ZooKeeper::start("", "");
    let client = client(&server).await;
    let refused = |error: Error| match error {
        Error::Refused(no) => (no.code, no.message),
        other => panic!("{other:?}"),
    };
    let (code, why) = refused(client.admin().revoke("x", 1, true).await.unwrap_err());
    assert!(code == RefusedCode::Unsupported && why.contains("zookeeper"), "{why}");
    let mut theirs = kazoo(&server, "make", "/theirs").spawn().unwrap();
    assert_eq!(read_line(&mut theirs).await, "made");
    let (_, why) = refused(soon("a rejection", client.lock("theirs").acquire()).await.unwrap_err());
    assert!(why.contains("/theirs: an ephemeral znode cannot be used"), "{why}");
    drop(theirs.stdin.take());
    theirs.wait().unwrap();
    let long = builder(&server.url()).ttl(Duration::from_secs(60));
    let long = soon("a connection", long.connect()).await.unwrap();
    let (_, why) = refused(soon("a rejection", long.lock("x").acquire()).await.unwrap_err());
    assert!(why.contains("at most 40 s"), "{why}");
    // Try a chroot that does not exist, and a listener that never responds.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let unresponsive = format!("zookeeper://{}", listener.local_addr().unwrap());
    for (url, what) in [
        (format!("{}/no/such", server.url()), "/no/such does not exist"),
        (unresponsive.clone(), &unresponsive["zookeeper://".len()..]),
    ] {
        let connecting =
            Client::builder().url(url).connect_timeout(Duration::from_secs(2)).connect();
        let error = soon("an error", connecting).await.unwrap_err().to_string();
        assert!(error.contains(what), "{error}");
    }
}

#[tokio::test]
async fn partitioned_zookeeper_server_preserves_mutual_exclusion() {
    let ensemble = Ensemble::start().await;
    assert_exclusion_during_partition(&ensemble.urls(), TTL, || ensemble.freeze(true)).await;
}

/// Runs a kazoo command to completion and returns the words that it prints.
fn run_kazoo(server: &ZooKeeper, command: &str, path: &str) -> Vec<String> {
    let output = kazoo(server, command, path).output().unwrap();
    assert!(output.status.success(), "{command} {path}: {output:?}");
    String::from_utf8(output.stdout).unwrap().split_whitespace().map(str::to_owned).collect()
}

#[tokio::test]
async fn parent_lock_stays_held_when_a_nested_lock_name_sorts_before_its_znode() {
    let server = ZooKeeper::start("", "");
    let client = soon("a client", builder(&server.url()).ttl(5 * TTL).connect()).await.unwrap();
    let acquire = async |name| soon("a lock", client.lock(name).acquire()).await.unwrap();
    // Advances the directory's sequence number beyond the nested lock's name.
    acquire("invoice").await.release().await.unwrap();
    let guard = acquire("invoice").await;
    let nested = acquire("invoice/0000000001").await;
    // Makes the holder read the queue again, as it does after a reconnect.
    run_kazoo(&server, "touch", "/invoice");
    let confirmed = soon("a confirmation", guard.confirm()).await;
    nested.release().await.unwrap();
    run_kazoo(&server, "remove", "/invoice/0000000001");
    let contender = client.lock("invoice").try_acquire().await;
    assert!(matches!(contender, Err(Error::Busy { .. })), "{contender:?}");
    confirmed.unwrap();
    soon("the release", guard.release()).await.unwrap();
}

#[tokio::test]
async fn leftover_znode_of_a_lost_lock_blocks_other_clients_until_the_guard_is_dropped() {
    let server = ZooKeeper::start("", "");
    let client = soon("a client", builder(&server.url()).ttl(5 * TTL).connect()).await.unwrap();
    let mut guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
    for kind in ["-lock-", "__WRIT__", "__lock__"] {
        let children = run_kazoo(&server, "ls", "/x");
        let child = children.iter().find(|name| name.contains(kind)).unwrap();
        run_kazoo(&server, "remove", &format!("/x/{child}"));
        assert_eq!(soon("the lock is lost", guard.lost()).await, LossReason::Forced);
        let contender = client.lock("x").wait_at_most(Duration::from_millis(500)).acquire().await;
        assert!(contender.is_err(), "{contender:?}");
        drop(guard);
        guard = soon("the next holder", client.lock("x").acquire()).await.unwrap();
    }
}
