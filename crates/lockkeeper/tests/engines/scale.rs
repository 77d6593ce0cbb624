//! Long queues and many run-once records.

use std::io::{Seek, Write};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Begun, Client, Error, Guard, LockRequest};
use lockkeeper_test_support::etcd::Etcd;
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::wait::soon;
use lockkeeper_test_support::zookeeper::ZooKeeper;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::consul_server::Consul;
use crate::kazoo::kazoo;

const WAITERS: usize = 1_000;
const RECORDS: usize = 100_000;

async fn connect(url: &str) -> Client {
    Client::builder().url(url).ttl(Duration::from_secs(20)).connect().await.unwrap()
}

/// Queues 1,000 waiters from 20 clients. Checks the traffic of the idle queue, and that every
/// waiter gets its turn.
#[expect(clippy::print_stdout, reason = "prints the measured traffic")]
async fn check_long_queue(scheme: &str, port: u16, mode: fn(LockRequest) -> LockRequest) {
    let proxy = FaultyProxy::start(port).await;
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(connect(&format!("{scheme}://127.0.0.1:{}", proxy.port)).await);
    }
    let guard = mode(clients[0].lock("x")).acquire().await.unwrap();
    let (order, mut waiters) = (Arc::new(Mutex::new(Vec::new())), Vec::new());
    for number in 0..WAITERS {
        let (order, is_queued) = (Arc::clone(&order), Arc::new(Notify::new()));
        let queued = Arc::clone(&is_queued);
        let request = mode(clients[number % 20].lock("x")).on_wait(move |_| queued.notify_one());
        waiters.push(tokio::spawn(async move {
            let guard = request.acquire().await.unwrap();
            order.lock().push(number);
            guard.release().await.unwrap();
        }));
        soon("a queue position", is_queued.notified()).await;
    }
    sleep(Duration::from_secs(1)).await;
    let before = proxy.bytes();
    sleep(Duration::from_secs(15)).await;
    let idle = proxy.bytes() - before;
    println!("{scheme}: {idle} bytes in 15 s with {WAITERS} idle waiters");
    assert!(idle < 100 * WAITERS as u64);
    guard.release().await.unwrap();
    for waiter in waiters {
        soon("every waiter's turn", waiter).await.unwrap();
    }
    assert!(!clients[0].promises().is_fair || order.lock().is_sorted());
    for client in clients {
        assert_eq!(client.stats().sessions_lost, 0);
        client.close().await;
    }
}

type SetMode = fn(LockRequest) -> LockRequest;

/// Returns the traffic per grant when `count` requests queue behind a holder, and then take turns.
async fn traffic_per_grant(port: u16, count: u32, [holder, waiter]: [SetMode; 2]) -> u64 {
    let proxy = FaultyProxy::start(port).await;
    let client = connect(&Etcd::url_at(&format!("127.0.0.1:{}", proxy.port))).await;
    let (guard, mut waiters) = (holder(client.lock("x")).acquire().await.unwrap(), Vec::new());
    for expected in 1..=count {
        let (sender, mut positions) = tokio::sync::mpsc::unbounded_channel();
        let request = waiter(client.lock("x")).on_wait(move |it| _ = sender.send(it.place));
        waiters.push(tokio::spawn(async move { request.acquire().await?.release().await }));
        assert_eq!(soon("a queue position", positions.recv()).await, Some(expected));
    }
    guard.release().await.unwrap();
    for waiter in waiters {
        soon("every waiter's turn", waiter).await.unwrap().unwrap();
    }
    client.close().await;
    proxy.bytes() / u64::from(count)
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::print_stdout, reason = "prints the measured traffic")]
async fn traffic_per_grant_on_etcd_grows_slowly_with_the_queue() {
    let etcd = Etcd::start();
    let cases: [(&str, [SetMode; 2]); 2] = [
        ("exclusive", [|it| it, |it| it]),
        ("semaphore", [|it| it.permits(10, 10), |it| it.permits(1, 10)]),
    ];
    for (name, modes) in cases {
        let short = traffic_per_grant(etcd.port(), 100, modes).await;
        let long = traffic_per_grant(etcd.port(), 1_000, modes).await;
        println!("{name}: {short} bytes per grant with 100 waiters, {long} with 1,000");
        assert!(long <= 2 * short, "{name}");
    }
}

/// Starts a request, and returns once it is queued.
async fn enqueue(request: LockRequest) -> JoinHandle<Result<Guard, Error>> {
    let is_queued = Arc::new(Notify::new());
    let queued = Arc::clone(&is_queued);
    let waiter = tokio::spawn(request.on_wait(move |_| queued.notify_one()).acquire());
    soon("a queue position", is_queued.notified()).await;
    waiter
}

#[tokio::test(flavor = "multi_thread")]
async fn long_queue_of_readers_on_etcd_excludes_writers() {
    let etcd = Etcd::start();
    let client = connect(&etcd.url()).await;
    let mut readers = Vec::new();
    for _ in 0..200 {
        readers.push(client.lock("x").shared().try_acquire().await.unwrap());
    }
    let (writer, mut later) = (enqueue(client.lock("x")).await, Vec::new());
    for _ in 0..200 {
        later.push(enqueue(client.lock("x").shared()).await);
    }
    for reader in readers {
        assert!(!writer.is_finished());
        reader.release().await.unwrap();
    }
    let writer = soon("the writer's turn", writer).await.unwrap().unwrap();
    assert!(!later.iter().any(|reader| reader.is_finished()));
    writer.release().await.unwrap();
    let later = soon("every reader's turn", futures_util::future::try_join_all(later)).await;
    assert!(later.unwrap().iter().all(Result::is_ok));
}

fn output(command: &mut std::process::Command) -> String {
    String::from_utf8(command.output().unwrap().stdout).unwrap().trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_queue_of_1000_waiters_is_cheap_and_leaves_nothing_on_etcd() {
    let etcd = Etcd::start();
    check_long_queue("etcd", etcd.port(), |request| request).await;
    check_long_queue("etcd", etcd.port(), |request| request.permits(2, 3)).await;
    assert_eq!(output(&mut etcd.etcdctl(&["get", "--from-key", ""])), "");
    assert_eq!(output(&mut etcd.etcdctl(&["lease", "list"])), "found 0 leases");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_queue_of_1000_waiters_is_cheap_and_leaves_nothing_on_zookeeper() {
    let server = ZooKeeper::start("", "");
    check_long_queue("zookeeper", server.port(), |request| request).await;
    assert_eq!(output(&mut kazoo(&server, "ls", "/x")), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_queue_of_1000_waiters_is_cheap_and_leaves_nothing_on_consul() {
    let consul = Consul::start(serde_json::json!({})).await;
    check_long_queue("consul", consul.port(), |request| request).await;
    assert_eq!(output(&mut consul.cli(&["kv", "get", "-keys", "x"])), "");
}

async fn complete(client: &Client, key: &str, keep: Duration) {
    let begun = client.once(key).keep(keep).begin::<u8>().await.unwrap();
    let Begun::Now(attempt) = begun else { panic!("{key}: {begun:?}") };
    attempt.done(&1).await.unwrap();
}

/// Lets `copy` add 100,000 copies of the record `job`. Checks that a listing finds an interrupted
/// run behind them, and that the client keeps its lock meanwhile.
#[expect(clippy::print_stdout, reason = "prints the duration of the listing")]
async fn check_many_records(url: &str, copy: impl FnOnce()) {
    let client = connect(url).await;
    complete(&client, "job", Duration::from_secs(3_600)).await;
    drop(client.once("last").keep(Duration::MAX).begin::<u8>().await.unwrap());
    copy();
    let (guard, begun) = (client.lock("x").acquire().await.unwrap(), Instant::now());
    let noted = client.admin().list_onces("", None, true, 0).await.unwrap();
    println!("{url}: scanned {RECORDS} records in {:?}", begun.elapsed());
    assert_eq!((noted.items.len(), &*noted.items[0].name, noted.more), (1, "last", false));
    let (mut count, mut after) = (0, None);
    loop {
        let page =
            client.admin().list_onces("job-", after.as_deref(), false, 10_000).await.unwrap();
        assert!(page.items.is_sorted_by(|one, next| one.name < next.name));
        (count, after) = (count + page.items.len(), page.items.last().map(|it| it.name.clone()));
        if !page.more {
            break;
        }
    }
    assert_eq!(count, RECORDS);
    complete(&client, "new", Duration::from_secs(3_600)).await;
    guard.confirm().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_handles_100_000_records_on_etcd() {
    let etcd = Etcd::start_with(|_| vec!["--max-txn-ops=2000".to_owned()]);
    check_many_records(&etcd.url(), || {
        let record =
            output(&mut etcd.etcdctl(&["get", "--print-value-only", "lockkeeper-once/job"]));
        for first in (0..RECORDS).step_by(2_000) {
            let put = |n| format!("put lockkeeper-once/job-{n:06} {record:?}\n");
            let mut script = tempfile::tempfile().unwrap();
            write!(script, "\n{}\n\n", (first..first + 2_000).map(put).collect::<String>())
                .unwrap();
            script.rewind().unwrap();
            assert!(output(etcd.etcdctl(&["txn"]).stdin(script)).starts_with("SUCCESS"));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_handles_100_000_records_on_zookeeper() {
    let server = ZooKeeper::start("", "-Dzookeeper.extendedTypesEnabled=true");
    let mut copy = kazoo(&server, "copy", "/lockkeeper-once/job");
    check_many_records(&server.url(), || {
        assert!(copy.arg(RECORDS.to_string()).status().unwrap().success());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn record_expires_although_etcd_restarts_keep_resetting_its_lease() {
    let (mut etcd, keep) = (Etcd::start(), Duration::from_secs(15));
    let run = async |url: String, key: String, keep| {
        let client = connect(&url).await;
        complete(&client, &key, keep).await;
        client.close().await;
    };
    let record = |etcd: &Etcd, key: &str| {
        output(&mut etcd.etcdctl(&["get", "--print-value-only", &format!("lockkeeper-once/{key}")]))
    };
    // This record looks overdue, as all records do to a client whose clock is far ahead.
    run(etcd.url(), "young".to_owned(), 100 * keep).await;
    let mut young: serde_json::Value = serde_json::from_str(&record(&etcd, "young")).unwrap();
    young["done"]["at_ms"] = 1.into();
    let put = ["put", "--ignore-lease", "lockkeeper-once/young", &young.to_string()];
    assert_eq!(output(&mut etcd.etcdctl(&put)), "OK");
    let begun = Instant::now();
    run(etcd.url(), "old".to_owned(), keep).await;
    for round in (0..).take_while(|_| begun.elapsed() < 8 * keep) {
        etcd.restart();
        sleep(keep / 2).await;
        run(etcd.url(), format!("other-{round}"), keep).await;
        if record(&etcd, "old").is_empty() {
            break;
        }
    }
    assert!(record(&etcd, "old").is_empty() && begun.elapsed() > keep);
    assert!(!record(&etcd, "young").is_empty());
}
