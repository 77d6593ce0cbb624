//! Expiry, lock-delay and persistence of sessions, and how their locks appear to operators.

use std::time::{Duration, Instant};

use lockkeeper_wire::native::{self as wire, request::Body as RequestBody, response::Body};

use super::{connect_when_ready, enable, start};
use crate::harness::{Running, eventually};

#[test]
fn lock_passes_on_only_after_twice_the_ttl_and_the_lock_delay() {
    let (_server, mut client) = start();
    let waiter = client.create_session("");
    let holder = client.create_session(r#"{"TTL":"2s","LockDelay":"1s"}"#);
    assert!(client.acquire("a", &holder));
    let (renewal, renewed_at) = (format!("session/renew/{holder}"), Instant::now());
    assert_eq!(client.call("PUT", &renewal, "").json()[0]["TTL"], "2s");
    eventually("the lock passes on", || client.acquire("a", &waiter));
    assert!(renewed_at.elapsed() >= Duration::from_secs(5), "{:?}", renewed_at.elapsed());
    assert_eq!(client.call("PUT", &renewal, "").status, 404);
    assert_eq!(client.get("kv/a").json()[0]["LockIndex"], 2);
}

#[test]
fn fencing_token_increases_although_the_key_is_deleted() {
    let (_server, mut client) = start();
    let tokens = [(); 3].map(|()| {
        let session = client.create_session(r#"{"Behavior":"delete","LockDelay":"0s"}"#);
        let granted = client.call("PUT", &format!("kv/a?acquire={session}"), "");
        assert!(client.put(&format!("session/destroy/{session}"), ""));
        assert_eq!(client.get("kv/a").status, 404);
        granted.headers["x-lockkeeper-token"].parse::<u64>().unwrap()
    });
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn keys_sessions_and_lock_delays_survive_a_restart() {
    let (server, mut client) = start();
    let [holder, ended] = [(); 2].map(|()| client.create_session(r#"{"LockDelay":"60s"}"#));
    assert!(client.acquire("held", &holder) && client.acquire("delayed", &ended));
    assert!(client.put(&format!("session/destroy/{ended}"), ""));
    let pages = ["kv/?recurse", "session/list"];
    let before = pages.map(|page| client.get(page).text);
    let server = Running::start_in(server.stop(), enable);
    let mut client = connect_when_ready(&server);
    assert_eq!(pages.map(|page| client.get(page).text), before);
    assert!(!client.acquire("delayed", &holder));
}

#[test]
fn lock_is_listed_with_its_protocol_and_is_separate_from_native_locks() {
    let (server, mut client) = start();
    let session = client.create_session(r#"{"Name":"deploy"}"#);
    assert!(client.acquire("a", &session) && client.put("kv/unlocked", ""));
    let mut native = server.connect();
    native.open(7);
    native.acquire(2, "a");
    assert!(client.acquire("b", &session));
    native.request(3, RequestBody::ListLocks(wire::ListLocks::default()));
    let Body::Locks(listed) = native.response(3) else { panic!("expected a list") };
    let found: Vec<_> = listed.locks.iter().map(|lock| (&*lock.name, lock.kind())).collect();
    let (native, consul) = (wire::lock::Kind::Native, wire::lock::Kind::Consul);
    assert_eq!(found, [("a", native), ("a", consul), ("b", consul)]);
    assert_eq!(listed.locks[2].holds[0].owner.as_ref().unwrap().purpose, "deploy");
}
