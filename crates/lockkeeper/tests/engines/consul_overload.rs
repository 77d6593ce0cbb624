//! Holders of locks on a slow Consul agent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::Client;
use lockkeeper::network::{Connecting, Connection, Network, SystemNetwork};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::wait::soon;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{DuplexStream, duplex, sink};
use tokio::time::{sleep, timeout};

use crate::consul_server::Consul;

const TTL: Duration = Duration::from_secs(10);

/// A network whose new connections can stay unserved, as they do in a long listen backlog.
#[derive(Debug, Default)]
struct Backlog {
    is_full: AtomicBool,
    unserved: Mutex<Vec<DuplexStream>>,
}

impl Network for Backlog {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        if self.is_full.load(Ordering::Relaxed) {
            let (reader, writer) = duplex(1);
            self.unserved.lock().push(writer);
            let connection = Connection { reader: Box::new(reader), writer: Box::new(sink()) };
            return Box::pin(async { Ok(connection) });
        }
        SystemNetwork.connect(host, port)
    }

    fn random(&self) -> io::Result<u64> {
        SystemNetwork.random()
    }
}

/// Checks that 20 clients keep their locks while responses are delayed and new connections hang.
/// Returns the number of their connection attempts after each of two TTLs.
async fn hold_locks(consul: &Consul, delay: Duration) -> [usize; 2] {
    let proxies = join_all([consul.port(); 3].map(FaultyProxy::start)).await;
    let hosts: Vec<_> = proxies.iter().map(|it| format!("127.0.0.1:{}", it.port)).collect();
    let network = Arc::new(Backlog::default());
    let mut guards = Vec::new();
    for number in 0..20 {
        let builder = Client::builder().url(format!("consul://{}", hosts.join(","))).ttl(TTL);
        let client = soon("Consul", builder.network(Arc::clone(&network) as _).connect()).await;
        let request = client.unwrap().lock(format!("x{number}-{delay:?}"));
        guards.push(soon("a lock", request.acquire()).await.unwrap());
        // The delay then starts at a different point of each client's renewal interval.
        sleep(TTL / 60).await;
    }
    network.is_full.store(true, Ordering::Relaxed);
    proxies.iter().for_each(|proxy| proxy.delay_replies(delay));
    let mut attempts = [0; 2];
    for count in &mut attempts {
        for _ in 0..100 {
            sleep(TTL / 100).await;
            let remaining = guards.iter().map(|guard| guard.remaining()).min().unwrap();
            // `lockkeeper lock` stops its command when a quarter of the lease remains.
            assert!(remaining > TTL / 4, "{delay:?}: {remaining:?}");
        }
        *count = network.unserved.lock().len();
    }
    attempts
}

#[tokio::test]
async fn holders_open_no_connections_to_a_slow_agent() {
    let consul = Consul::start(json!({})).await;
    // A renewal may wait for a poll, and is overdue if both together take 1/6 of the TTL.
    let runs = [200, 400, 700].map(|ms| hold_locks(&consul, Duration::from_millis(ms)));
    assert_eq!(join_all(runs).await, [[0, 0]; 3]);
}

#[tokio::test]
async fn holders_keep_their_locks_if_overdue_renewals_cannot_connect() {
    let consul = Consul::start(json!({})).await;
    // A poll and a renewal must both end in the 3.9 s that the lease can spare.
    let runs = [1_000, 1_400, 1_800].map(|ms| hold_locks(&consul, Duration::from_millis(ms)));
    let attempts = join_all(runs).await;
    assert!(attempts[2][0] > 0, "no renewal tried to connect");
    for [early, total] in attempts {
        assert_eq!(total, early, "the clients did not adapt to the delay");
    }
}

#[tokio::test]
async fn late_response_does_not_close_the_connection_to_the_next_agent() {
    let consul = Consul::start(json!({})).await;
    let (slow, next) =
        tokio::join!(FaultyProxy::start(consul.port()), FaultyProxy::start(consul.port()));
    let url = format!("consul://127.0.0.1:{},127.0.0.1:{}", slow.port, next.port);
    let client = soon("Consul", Client::builder().url(url).ttl(TTL).connect()).await.unwrap();
    let guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
    let before = next.connections();
    slow.freeze(true);
    // The request moves to the next agent, and the first one responds immediately afterwards.
    soon("the confirmation", guard.confirm()).await.unwrap();
    let opened = next.connections();
    assert!(opened > before);
    slow.freeze(false);
    sleep(TTL / 2).await;
    assert_eq!(next.connections(), opened);
}

#[tokio::test]
async fn deleted_key_is_detected_on_a_slow_or_silent_agent() {
    let consul = Consul::start(json!({})).await;
    // The delay of the first agent, and the time allowed for the detection, in milliseconds.
    for (delay, limit) in [(500, 4_500), (1_500, 15_000), (100_000, 3_000)] {
        let proxies = join_all([consul.port(); 2].map(FaultyProxy::start)).await;
        let url = format!("consul://127.0.0.1:{},127.0.0.1:{}", proxies[0].port, proxies[1].port);
        let client = soon("Consul", Client::builder().url(url).ttl(TTL).connect()).await.unwrap();
        let key = format!("x{delay}");
        let guard = soon("a lock", client.lock(&key).acquire()).await.unwrap();
        proxies[0].delay_replies(Duration::from_millis(delay));
        sleep(TTL).await;
        assert!(guard.remaining() > TTL / 4, "{delay}");
        assert!(consul.cli(&["kv", "delete", &key]).output().unwrap().status.success());
        timeout(Duration::from_millis(limit), guard.lost()).await.unwrap();
    }
}

#[tokio::test]
async fn one_slow_response_does_not_delay_the_detection_of_a_deleted_key() {
    let consul = Consul::start(json!({})).await;
    let proxy = FaultyProxy::start(consul.port()).await;
    let builder = Client::builder().url(format!("consul://127.0.0.1:{}", proxy.port)).ttl(6 * TTL);
    let client = soon("Consul", builder.connect()).await.unwrap();
    let guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
    // The first check of the lock is sent in this time, and takes about 1.5 s.
    proxy.freeze(true);
    sleep(Duration::from_millis(2_600)).await;
    proxy.freeze(false);
    sleep(Duration::from_millis(500)).await;
    assert!(consul.cli(&["kv", "delete", "x"]).output().unwrap().status.success());
    timeout(Duration::from_secs(4), guard.lost()).await.unwrap();
}
