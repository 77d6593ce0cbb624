//! Regression tests for bugs reported in other lock services. The prefixes of the test names are
//! explained under "Bugs of other lock services" in docs/internals/testing.md.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::network::SystemNetwork;
use lockkeeper::{Client, Guard};
use lockkeeper_sim::Rng;
use lockkeeper_sim::workload::zookeeper::{self as zk, NullMachine};
use lockkeeper_wire::jute::{CreateOp, ErrorCode, OpCode, Read, Reply, Request, SetData};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::Harness;
use crate::proxy::{Endpoint, Flow, Link, WORKERS, ZOOKEEPER_WORKERS};
use crate::rng::TestRng;
use crate::runs;
use crate::servers::{INITIAL_SERVERS, health, leader, listener, url_for};
use crate::zookeeper::{compare_trees, servers_of, tree_of};

/// The clients' network endpoints. Each test has its own cluster.
const FIRST: Endpoint = WORKERS;
const SECOND: Endpoint = WORKERS + 1;
const THIRD: Endpoint = WORKERS + 2;

async fn harness(case: &str) -> Arc<Harness> {
    Harness::start(case, &[], &mut TestRng::new(1)).await
}

/// Connects a client through its own proxies.
async fn client(harness: &Harness, endpoint: Endpoint, ttl: Duration) -> Client {
    let url = url_for(&harness.net, endpoint).await;
    let builder = Client::builder().url(url).ttl(ttl).connect_timeout(Duration::from_secs(20));
    builder.connect().await.expect("failed to connect")
}

fn set_flows(harness: &Harness, endpoint: Endpoint, flow: Flow) {
    for id in INITIAL_SERVERS {
        harness.net.set_flow(endpoint, id, flow);
        harness.net.set_flow(id, endpoint, flow);
    }
}

/// How long to wait for an expected event. The timeout is generous, because these tests do not
/// measure latency.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn acquire(client: &Client, lock: &str) -> Guard {
    let request = client.lock(lock).wait_at_most(TIMEOUT);
    request.acquire().await.expect("failed to acquire the lock")
}

/// Starts proxies for a ZooKeeper client and returns their addresses.
async fn zookeeper_servers(harness: &Harness, endpoint: Endpoint) -> Vec<(String, u16)> {
    let url = url_for(&harness.net, endpoint).await;
    servers_of(&url).expect("expected a zookeeper:// URL")
}

/// Opens a ZooKeeper session.
async fn zookeeper(servers: Vec<(String, u16)>, timeout: Duration, seed: u64) -> zk::Client {
    let network = Arc::new(SystemNetwork);
    let open = zk::Client::open(Arc::new(NullMachine), network, servers, timeout, Rng::new(seed));
    open.await.expect("failed to open a ZooKeeper session")
}

/// Creates a znode, retrying after connection loss. A server closes the connection if the leader's
/// lease has lapsed, which a busy machine can cause without any injected fault.
async fn create_node(client: &mut zk::Client, path: &str, flags: i32) {
    let deadline = Instant::now() + TIMEOUT;
    let mut may_exist = false;
    loop {
        let response = client.call(zk::create(path, CreateOp::Create, flags)).await;
        match response.map(|response| response.header.err) {
            Ok(ErrorCode::OK) => return,
            Ok(ErrorCode::NODE_EXISTS) if may_exist => return,
            Err(zk::ClientError::Connection) if Instant::now() < deadline => may_exist = true,
            other => panic!("cannot create {path}: {other:?}"),
        }
    }
}

/// Waits until `lock` has `count` waiters.
async fn until_waiting(client: &Client, lock: &str, count: u32) {
    let limit = Instant::now() + TIMEOUT;
    while Instant::now() < limit {
        if let Ok(Some(view)) = client.admin().get_lock(lock, 1).await
            && view.waiter_count == count
        {
            return;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("{lock} never had {count} waiters");
}

/// Waits until `lock` has no holders or waiters.
async fn until_unused(client: &Client, lock: &str) {
    let begun = Instant::now();
    while begun.elapsed() < TIMEOUT {
        if let Ok(None) = client.admin().get_lock(lock, 1).await {
            return;
        }
        sleep(Duration::from_millis(5)).await;
    }
    panic!("{lock} is still in use");
}

/// A waiter whose lease expires is skipped, and the next client gets the lock. The waiter queues
/// again after it reconnects.
pub(crate) async fn me_1() {
    let harness = harness("me-1").await;
    let (long, short) = (Duration::from_secs(60), Duration::from_secs(6));
    let holder = client(&harness, FIRST, long).await;
    let waiter = client(&harness, SECOND, short).await;
    let guard = acquire(&holder, "x").await;
    let waiting = tokio::spawn(async move { waiter.lock("x").acquire().await });
    until_waiting(&holder, "x", 1).await;
    set_flows(&harness, SECOND, Flow::Hold);
    until_waiting(&holder, "x", 0).await;
    let first_token = guard.token();
    guard.release().await.expect("the lock should be held");
    let third = client(&harness, THIRD, long).await;
    let next = acquire(&third, "x").await;
    assert!(next.token() > first_token);
    set_flows(&harness, SECOND, Flow::Pass);
    until_waiting(&third, "x", 1).await;
    next.check().expect("the lock should be held");
    let next_token = next.token();
    next.release().await.expect("the lock should be held");
    let last = waiting.await.expect("the task panicked").expect("the waiter should get the lock");
    assert!(last.token() > next_token);
}

/// When a grant is delayed, its lease is still measured from the time of the request. The client
/// therefore never returns a guard that has already expired.
pub(crate) async fn me_7() {
    let harness = harness("me-7").await;
    let slow = client(&harness, FIRST, Duration::from_secs(1)).await;
    let other = client(&harness, SECOND, Duration::from_secs(10)).await;
    drop(acquire(&slow, "warm").await);
    for (from, to) in INITIAL_SERVERS.iter().flat_map(|&id| [(FIRST, id), (id, FIRST)]) {
        harness.net.set_flow(from, to, Flow::Delay(Duration::from_millis(1_500)));
        let task = tokio::spawn({
            let slow = slow.clone();
            async move {
                let requesting = timeout(Duration::from_secs(4), slow.lock("x").acquire());
                let guard = requesting.await.ok()?.ok()?;
                guard.check().expect("a returned guard should be held");
                Some(guard)
            }
        });
        // Let most of the lease pass without a renewal before the other client tries.
        sleep(Duration::from_millis(800)).await;
        if let Some(guard) = task.await.expect("the task panicked") {
            let taken = other.lock("x").try_acquire().await;
            assert!(taken.is_err() || guard.check().is_err(), "two clients hold the lock");
        }
        harness.net.set_flow(from, to, Flow::Pass);
    }
    until_unused(&other, "x").await;
}

/// If the response to a non-blocking acquire request is lost, no hold or queue entry remains after
/// the network heals.
pub(crate) async fn st_2() {
    let harness = harness("st-2").await;
    let holder = client(&harness, FIRST, Duration::from_secs(20)).await;
    let trying = client(&harness, SECOND, Duration::from_secs(10)).await;
    drop(acquire(&trying, "warm").await);
    let guard = acquire(&holder, "x").await;
    for id in INITIAL_SERVERS {
        harness.net.set_link(SECOND, id, Link::NoReplies);
    }
    let tried = timeout(Duration::from_millis(700), trying.lock("x").try_acquire()).await;
    assert!(tried.is_err(), "{tried:?}");
    // Give the client time to retry and then to clean up. There is no event to wait for, because
    // the test expects nothing to happen.
    sleep(Duration::from_millis(1_300)).await;
    harness.net.heal();
    sleep(Duration::from_secs(2)).await;
    let view = holder
        .admin()
        .get_lock("x", 10)
        .await
        .expect("the query failed")
        .expect("the lock should be held");
    assert_eq!((view.hold_count, view.waiter_count), (1, 0));
    guard.release().await.expect("the lock should be held");
    until_unused(&holder, "x").await;
}

/// A lost release request is retried after the network heals, both for an explicit release and for
/// a dropped guard.
pub(crate) async fn st_4() {
    let harness = harness("st-4").await;
    let holder = client(&harness, FIRST, Duration::from_secs(15)).await;
    let next = client(&harness, SECOND, Duration::from_secs(15)).await;
    for is_dropped in [false, true] {
        let guard = acquire(&holder, "x").await;
        let session = guard.session().id;
        set_flows(&harness, FIRST, Flow::Swallow);
        if is_dropped {
            drop(guard);
        } else {
            let released = timeout(Duration::from_millis(300), guard.release()).await;
            assert!(released.is_err(), "{released:?}");
        }
        // Wait until the release has been sent and lost.
        sleep(Duration::from_millis(1_500)).await;
        set_flows(&harness, FIRST, Flow::Pass);
        until_unused(&next, "x").await;
        let lives = next.admin().get_session(session).await.expect("the query failed").is_some();
        assert!(lives, "the lock was freed by session expiry instead of the release");
    }
}

/// Dropping an acquire future does not leak a queue entry, a hold or a session. This is true at any
/// point, even during a lease renewal.
pub(crate) async fn st_5_and_st_6() {
    let harness = harness("st-5").await;
    let busy = client(&harness, FIRST, Duration::from_secs(6)).await;
    let other = client(&harness, SECOND, Duration::from_secs(60)).await;
    let session = acquire(&busy, "x").await.session().id;
    let mut rng = TestRng::new(5);
    for id in INITIAL_SERVERS {
        harness.net.set_flow(id, FIRST, Flow::Delay(Duration::from_millis(5)));
    }
    for _ in 0..500 {
        let got = timeout(rng.millis(0, 20), busy.lock("x").acquire()).await;
        if let Ok(Ok(guard)) = got
            && rng.percent(50)
        {
            std::thread::spawn(move || drop(guard));
        }
    }
    until_unused(&other, "x").await;
    let guard = acquire(&busy, "x").await;
    assert_eq!(guard.session().id, session, "the session should have survived");
    drop(guard);
    busy.close().await;
    let sessions = other.admin().list_sessions(None, 0).await.expect("the query failed").items;
    assert!(sessions.is_empty(), "{sessions:?}");
}

/// Two clients pass a lock back and forth without lost wakeups.
pub(crate) async fn wk_1() {
    let harness = harness("wk-1").await;
    let mut players = JoinSet::new();
    for endpoint in [FIRST, SECOND] {
        let player = client(&harness, endpoint, TIMEOUT).await;
        players.spawn(async move {
            let mut rng = TestRng::new(u64::from(endpoint));
            let mut longest = Duration::ZERO;
            for _ in 0..1_000 {
                let task = Instant::now();
                let guard = acquire(&player, "x").await;
                longest = longest.max(task.elapsed());
                sleep(rng.millis(0, 2)).await;
                guard.release().await.expect("the lock should be held");
            }
            longest
        });
    }
    while let Some(longest) = players.join_next().await {
        let longest = longest.expect("a client task panicked");
        // With a 60 s lease, a lost wakeup causes a much longer delay than a busy machine does.
        assert!(longest < Duration::from_secs(15), "a client waited for {longest:?}");
    }
}

/// A waiter whose server is paused switches to another server and keeps its queue position.
pub(crate) async fn wk_5() {
    let harness = harness("wk-5").await;
    let holder = client(&harness, FIRST, Duration::from_secs(20)).await;
    let waiter = client(&harness, SECOND, Duration::from_secs(6)).await;
    drop(acquire(&waiter, "warm").await);
    let session = waiter.session().expect("the session should be open").id;
    let guard = acquire(&holder, "x").await;
    let task = waiter.clone();
    let waiting = tokio::spawn(async move { acquire(&task, "x").await });
    until_waiting(&holder, "x", 1).await;
    // The waiter's server is unknown, so pause each server in turn.
    for id in INITIAL_SERVERS {
        harness.servers.lock().pause(id);
        // Longer than the client's timeout for an unresponsive server, but shorter than the lease.
        sleep(Duration::from_millis(2_500)).await;
        harness.servers.lock().resume(id);
        harness.wait_for_leader().await;
    }
    guard.release().await.expect("the lock should be held");
    let guard = waiting.await.expect("the task panicked");
    assert_eq!(guard.session().id, session);
}

/// When many waiters are cut off by the same partition, the waiter behind them is delayed by one
/// lease duration, not by the sum of their leases.
pub(crate) async fn fa_1() {
    let harness = harness("fa-1").await;
    let ttl = Duration::from_secs(6);
    let holder = client(&harness, FIRST, Duration::from_secs(20)).await;
    let run_sessions = client(&harness, THIRD, Duration::from_secs(20)).await;
    let guard = acquire(&holder, "x").await;
    let url = url_for(&harness.net, SECOND).await;
    let mut dead = JoinSet::new();
    for _ in 0..50 {
        let url = url.clone();
        dead.spawn(async move {
            let client = Client::builder().url(url).ttl(ttl).connect().await?;
            client.lock("x").acquire().await
        });
    }
    until_waiting(&holder, "x", 50).await;
    let requesting = run_sessions.clone();
    let waiting = tokio::spawn(async move { acquire(&requesting, "x").await });
    until_waiting(&holder, "x", 51).await;
    set_flows(&harness, SECOND, Flow::Hold);
    let died = Instant::now();
    guard.release().await.expect("the lock should be held");
    drop(waiting.await.expect("the task panicked"));
    // The first partitioned waiter gets the lock, and all 50 leases expire together. Consecutive
    // expiries would take 5 minutes.
    assert!(died.elapsed() < 8 * ttl, "{:?}", died.elapsed());
}

/// A leader that was replaced while it was paused does not serve stale reads after it resumes.
pub(crate) async fn lc_2() {
    let harness = harness("lc-2").await;
    // The lease outlasts an election, but is short enough for the client to leave a paused server
    // quickly.
    let writer = client(&harness, FIRST, Duration::from_secs(9)).await;
    let mut guard = acquire(&writer, "x").await;
    for _ in 0..3 {
        let old = harness.wait_for_leader().await.expect("no leader was elected");
        let url = format!("lockkeeper://{}", listener(old));
        let reader = Client::builder().url(url).connect_timeout(TIMEOUT);
        let reader = reader.connect().await.expect("failed to connect to the leader");
        harness.servers.lock().pause(old);
        let others: Vec<Endpoint> = INITIAL_SERVERS.into_iter().filter(|&id| id != old).collect();
        let limit = Instant::now() + TIMEOUT;
        while leader(&others).await.is_none() {
            assert!(Instant::now() < limit, "no new leader");
        }
        guard.release().await.expect("the lock should be held");
        guard = acquire(&writer, "x").await;
        harness.servers.lock().resume(old);
        let view = reader.admin().get_lock("x", 10).await.expect("the query failed");
        let tokens: Vec<u64> = view.iter().flat_map(|view| &view.holds).map(|h| h.token).collect();
        assert_eq!(tokens, [guard.token()]);
    }
}

/// Acknowledged grants survive when all servers are killed just after an election, even if the old
/// leader does not return.
pub(crate) async fn lc_4() {
    let harness = harness("lc-4").await;
    let writer = client(&harness, FIRST, Duration::from_secs(60)).await;
    let mut held = Vec::new();
    for round in 0..4 {
        held.push(acquire(&writer, &format!("before/{round}")).await);
        let old = harness.wait_for_leader().await.expect("no leader was elected");
        harness.servers.lock().kill(old);
        held.push(acquire(&writer, &format!("after/{round}")).await);
        for id in INITIAL_SERVERS {
            harness.servers.lock().kill(id);
        }
        for id in INITIAL_SERVERS.into_iter().filter(|&id| id != old) {
            harness.servers.lock().start(id);
        }
        harness.wait_for_leader().await.expect("no leader was elected");
        for guard in &held {
            guard.confirm().await.expect("an acknowledged grant was lost");
        }
        harness.servers.lock().start(old);
    }
}

/// A server can be restarted no matter at which point of its first startup it was killed.
pub(crate) async fn di_4() {
    let harness = harness("di-4").await;
    let mut rng = TestRng::new(4);
    for _ in 0..10 {
        let id = harness.next_server();
        harness.servers.lock().start(id);
        sleep(rng.millis(0, 80)).await;
        harness.servers.lock().kill(id);
        harness.servers.lock().start(id);
        let limit = Instant::now() + TIMEOUT;
        while TcpStream::connect(listener(id)).await.is_err() {
            assert!(Instant::now() < limit, "server {id} did not start");
            assert_eq!(harness.servers.lock().supervise(), [], "server {id} exited");
            sleep(Duration::from_millis(10)).await;
        }
        harness.servers.lock().forget(id);
    }
}

/// A server without a quorum passes the liveness check but fails the readiness check, and reports
/// the reason.
pub(crate) async fn op_1() {
    let harness = harness("op-1").await;
    let limit = Instant::now() + TIMEOUT;
    for id in INITIAL_SERVERS {
        // Followers may learn of the leader slightly after its election.
        while !health(id, "/readyz").await.starts_with("HTTP/1.1 200") {
            assert!(Instant::now() < limit, "server {id} is not ready");
            sleep(Duration::from_millis(50)).await;
        }
    }
    harness.servers.lock().kill(1);
    harness.servers.lock().kill(2);
    let limit = Instant::now() + TIMEOUT;
    loop {
        let ready = health(3, "/readyz").await;
        // The killed follower may count as reachable slightly longer than the killed leader.
        if ready.starts_with("HTTP/1.1 503") && ready.contains("no majority") {
            break;
        }
        assert!(Instant::now() < limit, "no quorum loss reported: {ready}");
        sleep(Duration::from_millis(50)).await;
    }
    let alive = health(3, "/livez").await;
    assert!(alive.starts_with("HTTP/1.1 200"), "{alive}");
}

/// Clients that use the ZooKeeper lock recipe are repeatedly partitioned. Some partitions are
/// shorter than the session timeout, and some are longer. The checkers verify that two clients
/// never hold the same lock and that every waiter is served.
pub(crate) async fn me_2() {
    let mut rng = TestRng::new(2);
    let candidates = [0, 1, 2].map(|candidate| ZOOKEEPER_WORKERS + candidate);
    let harness = Harness::start("me-2", &candidates, &mut rng).await;
    for _ in 0..25 {
        let mut cut = candidates;
        rng.shuffle(&mut cut);
        let cut = &cut[..1 + usize::try_from(rng.below(3)).unwrap_or(0)];
        let all = |link| {
            for &candidate in cut {
                INITIAL_SERVERS.iter().for_each(|&id| harness.net.set_link(candidate, id, link));
            }
        };
        all(Link::Cut);
        sleep(rng.millis(100, 1_500)).await;
        all(Link::Open);
        sleep(rng.millis(0, 500)).await;
    }
    runs::finish(&harness, 2).await;
}

/// Many sessions end while the servers are killed and restarted in turn. Afterwards, no ephemeral
/// znodes remain and all servers have the same tree.
pub(crate) async fn se_8() {
    const SESSIONS: u64 = 200;
    let harness = harness("se-8").await;
    let servers = zookeeper_servers(&harness, ZOOKEEPER_WORKERS).await;
    let (may_end, _) = watch::channel(false);
    let mut owners = JoinSet::new();
    // These clients retry without backoff. On a busy machine, 200 concurrent handshakes delay Raft
    // heartbeats beyond the election timeout, and the retries then sustain the overload.
    let connecting = Arc::new(Semaphore::new(10));
    for number in 0..SESSIONS {
        let (servers, mut ending) = (servers.clone(), may_end.subscribe());
        let connecting = Arc::clone(&connecting);
        owners.spawn(async move {
            let permit = connecting.acquire().await.expect("the semaphore is never closed");
            let mut own = zookeeper(servers, Duration::from_secs(10), number).await;
            create_node(&mut own, &format!("/e-{number}"), zk::EPHEMERAL).await;
            drop(permit);
            while !*ending.borrow_and_update() {
                own.idle(Duration::from_millis(100), false)
                    .await
                    .expect("the session should be alive");
            }
            drop(ending);
            // Some sessions expire before they are closed.
            let rest = Duration::from_millis(TestRng::new(number).below(8_000));
            if own.idle(rest, false).await.is_ok() {
                own.close().await;
            }
        });
    }
    let limit = Instant::now() + TIMEOUT;
    loop {
        let tree = tree_of(1).await.unwrap_or_default();
        let own = tree.iter().filter(|(path, _)| path.starts_with("/e-")).count() as u64;
        if own == SESSIONS {
            break;
        }
        if let Some(ended) = owners.try_join_next() {
            panic!("a client failed before the restarts: {ended:?}");
        }
        assert!(Instant::now() < limit, "only {own} of {SESSIONS} znodes exist");
        sleep(Duration::from_millis(100)).await;
    }
    may_end.send_replace(true);
    // Every session must be alive before the first kill. Afterwards, the restarts can overlap and
    // leave the cluster without a quorum for longer than a client retries.
    timeout(TIMEOUT, may_end.closed()).await.expect("a client did not finish its setup");
    for id in INITIAL_SERVERS.into_iter().cycle().take(9) {
        // Sessions keep ending while the server is down and while it recovers.
        harness.servers.lock().kill(id);
        sleep(Duration::from_millis(300)).await;
        harness.servers.lock().start(id);
        sleep(Duration::from_millis(700)).await;
    }
    while let Some(ended) = owners.join_next().await {
        ended.expect("a client task panicked");
    }
    harness.wait_for_leader().await;
    compare_trees(&harness).await;
    assert_eq!(*harness.violations.lock(), [""; 0]);
}

/// A partitioned follower does not serve a client that has seen a newer zxid. The client can resume
/// its session on that follower once the follower has caught up.
pub(crate) async fn rc_2() {
    let harness = harness("rc-2").await;
    let endpoint = ZOOKEEPER_WORKERS;
    let servers = zookeeper_servers(&harness, endpoint).await;
    let mut client = zookeeper(servers, Duration::from_secs(30), 1).await;
    create_node(&mut client, "/x", zk::PERSISTENT).await;
    let read = Read { path: Some("/x"), watch: false };
    for round in 0_u8..3 {
        let leader = harness.wait_for_leader().await.expect("no leader was elected");
        let lagging = INITIAL_SERVERS.into_iter().find(|&id| id != leader).expect("no follower");
        let others: Vec<Endpoint> =
            INITIAL_SERVERS.into_iter().filter(|&id| id != lagging).collect();
        let between = |flow| {
            for &other in &others {
                harness.net.set_flow(lagging, other, flow);
                harness.net.set_flow(other, lagging, flow);
            }
        };
        harness.net.set_link(endpoint, lagging, Link::Cut);
        between(Flow::Hold);
        let data = [round];
        let set = SetData { path: Some("/x"), data: Some(&data), version: -1 };
        while client.call(Request::SetData(set)).await.is_err() {}
        others.iter().for_each(|&id| harness.net.set_link(endpoint, id, Link::Cut));
        harness.net.set_link(endpoint, lagging, Link::Open);
        // The timeout covers the periods before and after the follower detects the partition.
        let early = timeout(Duration::from_secs(4), client.call(Request::GetData(read))).await;
        assert!(!matches!(early, Ok(Ok(_))), "the follower served a stale read");
        between(Flow::Pass);
        let response = loop {
            match client.call(Request::GetData(read)).await {
                Ok(response) => break response,
                Err(gone) => {
                    assert_eq!(gone, zk::ClientError::Connection, "the session should survive")
                }
            }
        };
        let Some(Reply::DataStat(shown, _)) = response.reply(OpCode::GET_DATA) else {
            panic!("{:?}", response.header)
        };
        assert_eq!(shown, Some(&data[..]));
        harness.net.heal();
    }
}
