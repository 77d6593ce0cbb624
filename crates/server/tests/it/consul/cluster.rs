//! The Consul API on three servers.

use std::time::{Duration, Instant};

use super::{connect, connect_when_ready, enable};
use crate::harness::{Members, Running, eventually};

fn start_three() -> Vec<Running> {
    let members = Members::three();
    let servers: Vec<_> = (1..=3).map(|id| members.start(id, enable)).collect();
    servers.iter().for_each(|server| drop(connect_when_ready(server)));
    servers
}

/// Returns the position of the leader.
fn leader(servers: &[Running]) -> usize {
    let mut client = connect(&servers[0]);
    let (leader, peers) = (client.get("status/leader").json(), client.get("status/peers").json());
    peers.as_array().unwrap().iter().position(|peer| *peer == leader).unwrap()
}

#[test]
fn lock_and_lock_delay_outlive_the_leader_that_granted_them() {
    let mut servers = start_three();
    let first = servers.remove(leader(&servers));
    let mut client = connect(&first);
    let fields = r#"{"TTL":"60s","LockDelay":"3s"}"#;
    let [holder, ended, waiter] = [(); 3].map(|()| client.create_session(fields));
    assert!(client.acquire("held", &holder) && client.acquire("delayed", &ended));
    let ended_at = Instant::now();
    assert!(client.put(&format!("session/destroy/{ended}"), ""));
    drop(first);
    let mut client = connect_when_ready(&servers[0]);
    eventually("the lock-delay ends", || client.acquire("delayed", &waiter));
    assert!(ended_at.elapsed() >= Duration::from_secs(3));
    assert_eq!(client.call("PUT", &format!("session/renew/{holder}"), "").status, 200);
    assert!(!client.acquire("held", &waiter));
}

#[test]
fn leader_without_a_quorum_confirms_nothing_and_ends_blocking_queries() {
    let mut servers = start_three();
    let last = servers.remove(leader(&servers));
    let mut monitor = connect(&last);
    let session = monitor.create_session(r#"{"TTL":"60s"}"#);
    assert!(monitor.acquire("a", &session));
    monitor.send("GET", "kv/a?consistent&index=9999999999999999999", "");
    drop(servers);
    let renewal = format!("session/renew/{session}");
    let clients = [("PUT", &*renewal), ("PUT", "kv/b"), ("GET", "kv/a")].map(|(method, path)| {
        let mut client = connect(&last);
        client.send(method, path, "");
        client
    });
    for mut client in clients.into_iter().chain([monitor]) {
        let response = client.receive();
        assert_eq!(response.status, 500, "{response:?}");
    }
    let stale = connect(&last).get("kv/a?stale");
    assert_eq!((stale.status, &*stale.headers["x-consul-knownleader"]), (200, "false"));
}
