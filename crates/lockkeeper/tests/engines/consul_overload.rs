//! Holders of locks on a slow Consul agent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::Client;
use lockkeeper::network::{Connecting, Network, SystemNetwork};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::wait::soon;
use serde_json::json;
use tokio::time::sleep;

use crate::consul_server::Consul;

const TTL: Duration = Duration::from_secs(10);

/// A network on which connection attempts can hang, as they do when a listen backlog is full.
#[derive(Debug, Default)]
struct Backlog {
    is_full: AtomicBool,
    hung_attempts: AtomicUsize,
}

impl Network for Backlog {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        if self.is_full.load(Ordering::Relaxed) {
            self.hung_attempts.fetch_add(1, Ordering::Relaxed);
            return Box::pin(std::future::pending());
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
    network.hung_attempts.load(Ordering::Relaxed)
}

#[tokio::test]
async fn holders_open_no_connections_to_a_slow_agent() {
    assert_eq!(hold_locks(Duration::from_millis(200)).await, 0);
}

#[tokio::test]
async fn renewal_uses_a_freed_connection_if_a_new_one_hangs() {
    assert!(hold_locks(Duration::from_secs(1)).await > 0, "no renewal tried to connect");
}
