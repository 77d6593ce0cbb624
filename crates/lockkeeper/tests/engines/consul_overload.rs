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
use tokio::io::{SimplexStream, WriteHalf, simplex, sink};
use tokio::time::{sleep, timeout};

use crate::consul_server::Consul;

const TTL: Duration = Duration::from_secs(10);

/// A network whose new connections can stay unserved, as they do in a long listen backlog.
#[derive(Debug, Default)]
struct Backlog {
    is_full: AtomicBool,
    unserved: Mutex<Vec<WriteHalf<SimplexStream>>>,
}

impl Network for Backlog {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        if self.is_full.load(Ordering::Relaxed) {
            let (reader, writer) = simplex(1);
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
/// Returns the number of their connection attempts in that time.
async fn hold_locks(delay: Duration) -> usize {
    let consul = Consul::start(json!({})).await;
    let proxies = join_all([consul.port(); 3].map(FaultyProxy::start)).await;
    let hosts: Vec<_> = proxies.iter().map(|it| format!("127.0.0.1:{}", it.port)).collect();
    let network = Arc::new(Backlog::default());
    let mut guards = Vec::new();
    for number in 0..20 {
        let builder = Client::builder().url(format!("consul://{}", hosts.join(","))).ttl(TTL);
        let client = soon("Consul", builder.network(Arc::clone(&network) as _).connect()).await;
        let request = client.unwrap().lock(format!("x{number}"));
        guards.push(soon("a lock", request.acquire()).await.unwrap());
        // The delay then starts at a different point of each client's renewal interval.
        sleep(TTL / 60).await;
    }
    network.is_full.store(true, Ordering::Relaxed);
    proxies.iter().for_each(|proxy| proxy.delay_replies(delay));
    for _ in 0..200 {
        sleep(TTL / 100).await;
        let remaining = guards.iter().map(|guard| guard.remaining()).min().unwrap();
        // `lockkeeper lock` stops its command when a quarter of the lease remains.
        assert!(remaining > TTL / 4, "{remaining:?}");
    }
    network.unserved.lock().len()
}

#[tokio::test]
async fn holders_open_no_connections_to_a_slow_agent() {
    assert_eq!(hold_locks(Duration::from_millis(200)).await, 0);
}

#[tokio::test]
async fn renewal_uses_a_freed_connection_if_a_new_one_hangs() {
    assert!(hold_locks(Duration::from_secs(1)).await > 0, "no renewal tried to connect");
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
