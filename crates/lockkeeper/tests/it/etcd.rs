//! Locks on a real etcd server, sharing a queue with `etcdctl lock`.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use lockkeeper::{Client, ClientBuilder, Error, LossReason, Mode, RefusedCode};
use lockkeeper_test_support::etcd::Etcd;
use lockkeeper_test_support::wait::{Poller, TIMEOUT};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::peer::soon;

/// etcd's minimum lease TTL.
const TTL: Duration = Duration::from_secs(2);

fn builder(etcd: &Etcd) -> ClientBuilder {
    Client::builder().url(etcd.url()).ttl(TTL).connect_timeout(Duration::from_secs(60))
}

async fn client(etcd: &Etcd) -> Client {
    soon("etcd", builder(etcd).connect()).await.unwrap()
}

fn is_lost(error: &Error) -> bool {
    matches!(error, Error::Lost(_))
}

#[tokio::test]
async fn client_shares_a_queue_with_etcdctl_lock() {
    let etcd = Etcd::start();
    let client = client(&etcd).await;
    let capabilities = client.promises();
    assert_eq!(
        (capabilities.engine, capabilities.is_fair, capabilities.has_once),
        ("etcd", true, true)
    );
    let first = soon("a lock", client.lock("deploy/prod").acquire()).await.unwrap();
    soon("a confirmation", first.confirm()).await.unwrap();
    // `etcdctl` queues behind the first client, and the third client queues behind `etcdctl`.
    let script = "echo $ETCD_LOCK_REV; sleep 0.2";
    let theirs = etcd.etcdctl(&["lock", "deploy/prod", "--", "sh", "-c", script]).spawn().unwrap();
    let admin = client.admin();
    while admin.lock("deploy/prod", 0).await.unwrap().unwrap().waiter_count == 0 {
        sleep(Duration::from_millis(10)).await;
    }
    let third = client.clone();
    let third = tokio::spawn(async move { third.lock("deploy/prod").acquire().await });
    while admin.lock("deploy/prod", 0).await.unwrap().unwrap().waiter_count < 2 {
        sleep(Duration::from_millis(10)).await;
    }
    let busy = client.lock("deploy/prod").try_acquire().await.unwrap_err();
    assert!(matches!(busy, Error::Busy { holder: Some(_), .. }), "{busy:?}");
    let tokens = [first.token()];
    soon("a release", first.release()).await.unwrap();
    let theirs = tokio::task::spawn_blocking(|| theirs.wait_with_output().unwrap());
    let theirs = soon("etcdctl", theirs).await.unwrap();
    let theirs: u64 = String::from_utf8(theirs.stdout).unwrap().trim().parse().unwrap();
    let third = soon("the third client's grant", third).await.unwrap().unwrap();
    assert!([tokens[0], theirs, third.token()].is_sorted_by(|one, next| one < next));
    // A nested name is an independent lock.
    drop(soon("the next request", client.lock("deploy/prod/db").try_acquire()).await.unwrap());
    drop(third);
    client.close().await;
}

#[tokio::test]
async fn dropped_acquire_leaves_no_key_in_etcd() {
    let etcd = Etcd::start();
    let client = client(&etcd).await;
    for round in 0..100 {
        let limit = Duration::from_micros(30 * round);
        let _ = timeout(limit, client.lock("x").acquire()).await;
    }
    let guard = soon("a free lock", client.lock("x").acquire()).await.unwrap();
    let again = soon("a re-entry", guard.reenter()).await.unwrap();
    assert_eq!(soon("one handle", guard.release()).await.unwrap().remaining, 1);
    again.check().unwrap();
    drop(again);
    drop(soon("a free lock", client.lock("x").acquire()).await.unwrap());
}

#[tokio::test]
async fn guard_is_lost_before_etcd_grants_the_lock_to_a_waiter() {
    let etcd = Etcd::start();
    let (one, other) = (client(&etcd).await, client(&etcd).await);
    let guard = soon("a lock", one.lock("x").acquire()).await.unwrap();
    let waits = tokio::spawn(async move { other.lock("x").acquire().await });
    etcd.signal(Signal::STOP);
    let stopped = Instant::now();
    let reason = soon("the lock is lost", guard.lost()).await;
    assert!(matches!(reason, LossReason::Expired { .. }), "{reason:?}");
    assert!(stopped.elapsed() <= TTL + Duration::from_secs(1));
    assert!(!waits.is_finished());
    etcd.signal(Signal::CONT);
    // The waiter's session has expired too, so it queues again.
    drop(soon("the next holder", waits).await.unwrap().unwrap());
}

#[tokio::test]
async fn wait_during_an_etcd_outage_is_not_reported_as_a_lock_timeout() {
    for signal in [Signal::STOP, Signal::KILL] {
        let etcd = Etcd::start();
        // With a long TTL, the wait times out before a heartbeat is missed.
        let connect = builder(&etcd).ttl(Duration::from_secs(30)).connect();
        let client = soon("a client", connect).await.unwrap();
        let _guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
        let waits = tokio::spawn(client.lock("x").wait_at_most(Duration::from_secs(4)).acquire());
        while client.admin().lock("x", 0).await.unwrap().unwrap().waiter_count == 0 {
            sleep(Duration::from_millis(10)).await;
        }
        etcd.signal(signal);
        let error = soon("the end of the wait", waits).await.unwrap().unwrap_err();
        assert!(!matches!(error, Error::TimedOut { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn holder_detects_deletion_of_its_key() {
    let etcd = Etcd::start();
    let client = client(&etcd).await;
    let guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
    let deleted = etcd.etcdctl(&["del", "--prefix", "x/"]).status().unwrap();
    assert!(deleted.success());
    assert_eq!(soon("the lock is lost", guard.lost()).await, LossReason::Forced);
}

#[tokio::test]
async fn etcd_backend_supports_shared_locks_and_permits() {
    let etcd = Etcd::start();
    let client = client(&etcd).await;
    let readers = [client.lock("x").shared(), client.lock("x").shared()];
    let mut guards = Vec::new();
    for reader in readers {
        guards.push(soon("a shared lock", reader.acquire()).await.unwrap());
    }
    assert!(client.lock("x").try_acquire().await.is_err());
    let pool = |take| client.lock("pool").permits(take, 3);
    let two = soon("two permits", pool(2).acquire()).await.unwrap();
    let one = soon("one permit", pool(1).try_acquire()).await.unwrap();
    assert!(pool(1).try_acquire().await.is_err());
    let view = client.admin().lock("pool", 0).await.unwrap().unwrap();
    assert_eq!((view.holder_count, view.holders[0].mode), (2, Mode::Permits { take: 2, of: 3 }));
    drop(one);
    drop(two);
    drop(soon("all permits", pool(3).acquire()).await.unwrap());
}

#[tokio::test]
async fn unsupported_operations_and_unreachable_etcd_are_reported() {
    let etcd = Etcd::start();
    let client = client(&etcd).await;
    let error = client.admin().revoke("x", 1, true).await.unwrap_err();
    assert!(matches!(&error, Error::Refused(no) if no.code == RefusedCode::Unsupported), "{error}");
    assert!(error.to_string().contains("etcd"), "{error}");
    // Try a listener that never responds, then a port that refuses connections.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for is_silent in [true, false] {
        let url = format!("etcd://127.0.0.1:{port}");
        let limit = Duration::from_secs(1);
        let connecting = Client::builder().url(url).connect_timeout(limit).connect().await;
        let error = connecting.unwrap_err();
        assert!(matches!(error, Error::Unreachable { .. }), "{is_silent}: {error:?}");
        assert!(!is_lost(&error) && error.to_string().contains(&port.to_string()), "{error}");
        if is_silent {
            // From now on connections are refused.
            rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).unwrap();
        }
    }
}

#[tokio::test]
async fn etcd_authentication_errors_are_reported() {
    let etcd = Etcd::start();
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("any"), "any").unwrap();
    let url =
        format!("{}&user=root&password_file={}", etcd.url(), folder.path().join("any").display());
    let early = Client::builder().url(url).connect_timeout(Duration::from_secs(2));
    let error = soon("an error", early.connect()).await.unwrap_err().to_string();
    assert!(error.contains("authentication is not enabled"), "{error}");
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        let words: Vec<&str> = line.split(' ').collect();
        // The root role may already exist, so ignore the result.
        let _ = etcd.etcdctl(&["role", "add", "root"]).output().unwrap();
        assert!(etcd.etcdctl(&words).status().unwrap().success(), "{line}");
    }
    let path = folder.path().join("password");
    let url = format!("{}&user=root&password_file={}", etcd.url(), path.display());
    let anonymous = Client::builder().url(etcd.url()).connect_timeout(Duration::from_secs(2));
    let error = soon("an error", anonymous.connect()).await.unwrap_err().to_string();
    assert!(error.contains("user name is empty"), "{error}");
    fs::write(&path, "wrong\n").unwrap();
    let wrong = Client::builder().url(&url).connect_timeout(Duration::from_secs(2));
    let error = wrong.connect().await.unwrap_err().to_string();
    assert!(error.contains("authentication failed") && !error.contains("wrong"), "{error}");
    fs::write(&path, "secret\r\n").unwrap();
    let client = soon("a login", Client::builder().url(&url).connect()).await.unwrap();
    drop(soon("a lock", client.lock("x").acquire()).await.unwrap());
}

#[tokio::test]
async fn holder_keeps_its_key_after_losing_read_permission() {
    let etcd = Etcd::start();
    let etcdctl = |line: &str| {
        let output = etcd.etcdctl(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    for name in ["root", "job"] {
        etcdctl(&format!("user add {name}:secret"));
        etcdctl(&format!("role add {name}"));
        etcdctl(&format!("user grant-role {name} {name}"));
    }
    etcdctl("role grant-permission job --prefix readwrite deploy/");
    etcdctl("auth enable");
    let password = tempfile::NamedTempFile::new().unwrap();
    fs::write(&password, "secret").unwrap();
    let login = async |user: &str| {
        let url = format!("{}&user={user}&password_file={}", etcd.url(), password.path().display());
        soon("a login", builder(&etcd).url(url).ttl(10 * TTL).connect()).await.unwrap()
    };
    let (job, root) = (login("job").await, login("root").await);
    let guard = soon("a lock", job.lock("deploy").acquire()).await.unwrap();
    etcdctl("--user root:secret role grant-permission job --prefix write deploy/");
    let contender = root.lock("deploy").wait_at_most(Duration::from_secs(7)).acquire().await;
    assert!(contender.is_err(), "two holders: {guard:?} and {contender:?}");
    let error = soon("a denied read", guard.confirm()).await.unwrap_err();
    assert!(error.to_string().contains("permission denied"), "{error}");
    soon("the release", guard.release()).await.unwrap();
    drop(soon("the next holder", root.lock("deploy").acquire()).await.unwrap());
}

/// Returns the number of calls of a gRPC method that etcd has started, and that are still open.
fn calls(etcd: &Etcd, method: &str) -> (u64, u64) {
    let (mut socket, mut text) =
        (TcpStream::connect(("127.0.0.1", etcd.port())).unwrap(), String::new());
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    socket.read_to_string(&mut text).unwrap();
    let label = format!("grpc_method=\"{method}\"");
    let [started, handled] =
        ["grpc_server_started_total", "grpc_server_handled_total"].map(|name| {
            let lines = text.lines().filter(|line| line.starts_with(name) && line.contains(&label));
            lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum::<u64>()
        });
    (started, started.saturating_sub(handled))
}

#[tokio::test]
async fn finished_renewals_and_watches_leave_no_open_call() {
    let etcd = Etcd::start();
    let poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(100) };
    let connect = || builder(&etcd).ttl(Duration::from_secs(10)).connect();
    let (holder, waiter) = (connect().await.unwrap(), connect().await.unwrap());
    let guard = soon("a free lock", holder.lock("x").acquire()).await.unwrap();
    let waiting = tokio::spawn(waiter.lock("x").acquire());
    poller.until_async("the waiter watches", async || calls(&etcd, "Watch").1 > 0).await;
    drop(guard);
    let _guard = soon("the handover", waiting).await.unwrap().unwrap();
    for method in ["Watch", "LeaseKeepAlive"] {
        poller.until_async(method, async || matches!(calls(&etcd, method), (1.., 0))).await;
    }
}
