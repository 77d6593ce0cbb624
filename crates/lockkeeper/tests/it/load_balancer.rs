//! Clients that know only one address, which may lead to a different server each time.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Client, Guard};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_wire::native;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::peer::{Link, Peer, acquire, granted, soon};
use crate::real_servers::{Cluster, enqueue};

/// Holds a lock and queues twice behind it, and then applies `fault` to the client's server. The
/// load balancer chooses that server until the client has `misses` more connections to it.
async fn survive(misses: u64, fault: impl FnOnce(&FaultyProxy)) {
    let cluster = Cluster::start().await;
    let proxy = async |index: usize| {
        Arc::new(FaultyProxy::start_at("127.0.0.1:0", cluster.addresses[index].clone()).await)
    };
    let (faulty, healthy) = (proxy(0).await, proxy(1).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("lockkeeper://{}?discover=false", listener.local_addr().unwrap());
    let client = Client::builder().url(url).connect_lazy().unwrap();
    let mut connections = JoinSet::new();
    let mut balance = async |limit: u64| loop {
        let (stream, _) = listener.accept().await.unwrap();
        let server = Arc::clone(if faulty.connections() < limit { &faulty } else { &healthy });
        connections.spawn(async move { server.forward(stream).await });
    };
    let queue = async {
        let guard = granted(acquire(&client, "a")).await;
        (guard, enqueue(&client, "a").await, enqueue(&client, "a").await)
    };
    let (guard, first, second) = tokio::select! {
        queue = queue => queue,
        () = balance(u64::MAX) => unreachable!(),
    };
    fault(&faulty);
    let check = async {
        drop(granted(acquire(&client, "b")).await);
        guard.check().unwrap();
        drop(guard);
        drop(granted(first).await);
        drop(granted(second).await);
    };
    tokio::select! {
        () = check => {}
        () = balance(faulty.connections() + misses) => unreachable!(),
    }
}

#[tokio::test]
async fn holder_and_waiters_survive_repeated_connections_to_a_frozen_server() {
    survive(3, |server| server.freeze(true)).await;
}

#[tokio::test]
async fn holder_and_waiters_survive_a_reconnection_to_a_frozen_server() {
    survive(4, |server| {
        server.freeze(true);
        server.reset();
    })
    .await;
}

/// Returns a holder whose only address leaves a second request and its heartbeats unanswered.
async fn stalled_holder(peer: &Peer) -> (Client, Guard, Link) {
    let client = Peer::builder(&[peer]).connect_lazy().unwrap();
    let pending = acquire(&client, "a");
    let mut link = peer.accept_session().await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    let guard = granted(pending).await;
    drop(acquire(&client, "b"));
    link.acquire().await;
    (client, guard, link)
}

fn session_state() -> native::SessionState {
    let hold = native::HeldItem { acquire: 1, lock: "a".into(), token: 10, is_revoked: false };
    native::SessionState { holds: vec![hold], ..Default::default() }
}

#[tokio::test]
async fn late_resume_continues_while_the_next_one_starts() {
    let peer = Peer::listen().await;
    let (_client, guard, _link) = stalled_holder(&peer).await;
    let (mut late, mut next) = (peer.accept().await, peer.accept().await);
    next.next().await;
    late.confirm_session(session_state()).await;
    late.acquire().await;
    assert_eq!(soon("EOF", next.try_next()).await, None);
    guard.check().unwrap();
}

#[tokio::test]
async fn connection_to_a_slow_server_is_replaced_only_once() {
    let peer = Peer::listen().await;
    let (_client, guard, _link) = stalled_holder(&peer).await;
    let mut link = peer.accept().await;
    link.confirm_session(session_state()).await;
    link.acquire().await;
    link.heartbeat().await;
    assert!(timeout(Duration::from_millis(1200), peer.accept()).await.is_err());
    guard.check().unwrap();
}
