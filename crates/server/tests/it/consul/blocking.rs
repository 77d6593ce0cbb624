//! Blocking queries.

use std::time::{Duration, Instant};

use super::{connect, connect_when_ready, enable, start};
use crate::harness::{Running, eventually};

#[test]
fn every_kind_of_change_wakes_the_queries_that_cover_it() {
    let (server, mut client) = start();
    let session = client.create_session(r#"{"Behavior":"delete"}"#);
    for (method, path) in [
        ("PUT", "kv/a/b".to_owned()),
        ("PUT", "kv/a/b?flags=1".to_owned()),
        ("DELETE", "kv/a/b".to_owned()),
        ("PUT", format!("kv/a/b?acquire={session}")),
        ("PUT", format!("kv/a/b?release={session}")),
        ("DELETE", "kv/a?recurse".to_owned()),
        ("PUT", format!("kv/a/b?acquire={session}")),
        ("PUT", format!("session/destroy/{session}")),
    ] {
        let queries = ["kv/a/b?", "kv/a/?recurse&", "kv/?keys&"].map(|query| {
            let (mut waiter, seen) = (connect(&server), client.get(query).index());
            waiter.send("GET", &format!("{query}index={seen}"), "");
            (query, waiter, seen)
        });
        assert!(!client.put("kv/a/b?cas=999999", ""));
        assert!(queries.iter().all(|(_, waiter, _)| !waiter.has_response()), "before {path}");
        assert_eq!(client.call(method, &path, "").text, "true");
        for (query, mut waiter, seen) in queries {
            let woken = waiter.receive();
            assert!(woken.index() > seen, "{query} after {path}");
            assert_eq!(woken.text, client.get(query).text, "{query} after {path}");
        }
    }
}

#[test]
fn query_without_a_change_ends_after_its_wait_with_the_same_index() {
    let (_server, mut client) = start();
    let (seen, started) = (client.get("kv/a").index(), Instant::now());
    let response = client.get(&format!("kv/a?index={seen}&wait=300ms"));
    assert_eq!((response.status, response.index()), (404, seen));
    assert!(started.elapsed() >= Duration::from_millis(300));
}

#[test]
fn read_only_transaction_never_blocks() {
    let (_server, mut client) = start();
    assert_eq!(client.call("PUT", "txn?index=9999999999999999999", "[]").status, 200);
}

#[test]
fn stopping_server_ends_its_queries_with_a_status_that_clients_retry() {
    let (server, mut client) = start();
    let mut other = connect(&server);
    client.send("GET", "kv/a?index=9999999999999999999", "");
    // The write takes a round through the log, during which the server reads the query.
    assert!(other.put("kv/b", ""));
    drop(server);
    assert_eq!(client.receive().status, 500);
}

/// A query that kept its result during the wait would keep an old version of the store in memory.
#[test]
fn query_that_waits_for_memory_reads_again() {
    let server = Running::start_with(|config| {
        enable(config);
        config.client_bytes_max = 16 << 20;
    });
    let mut client = connect_when_ready(&server);
    assert!((0..20).all(|n| client.put(&format!("kv/a/{n}"), &"x".repeat(500_000))));
    let mut round = 0;
    // A round fails if the stalled client is evicted before the write.
    eventually("a waiting query returns a later write", || {
        let (mut stalled, mut waiter) = (connect(&server), connect(&server));
        stalled.send("GET", "kv/a/?recurse", "");
        eventually("the response has begun", || stalled.has_response());
        waiter.send("GET", "kv/a/?recurse&index=1", "");
        client.get("kv/other");
        round += 1;
        assert!(client.put(&format!("kv/a/round-{round}"), ""));
        drop(stalled);
        waiter.receive().text.contains(&format!("a/round-{round}"))
    });
}

#[test]
fn oversized_responses_are_streamed_completely() {
    let server = Running::start_with(|config| {
        enable(config);
        config.client_bytes_max = 8 << 20;
    });
    let mut client = connect_when_ready(&server);
    assert!((0..4).all(|n| client.put(&format!("kv/a/{n}"), &n.to_string().repeat(300_000))));
    let list = client.get("kv/a/?recurse&pretty");
    let tree = client.call("PUT", "txn", r#"[{"KV":{"Verb":"get-tree","Key":"a/"}}]"#);
    assert!([&list, &tree].iter().all(|it| it.headers["transfer-encoding"] == "chunked"));
    let (list, tree) = (list.json(), tree.json());
    for n in 0..4 {
        let entry = &client.get(&format!("kv/a/{n}")).json()[0];
        assert!(list[n] == *entry && tree["Results"][n]["KV"] == *entry, "key {n}");
    }
}

#[test]
fn one_write_wakes_more_queries_than_resume_at_once() {
    let (server, mut client) = start();
    let mut waiters: Vec<_> = (0..200).map(|_| connect(&server)).collect();
    waiters.iter_mut().for_each(|it| it.send("GET", "kv/a/?keys&index=1", ""));
    assert!(client.put("kv/b", "") && client.put("kv/a/b", ""));
    assert!(waiters.iter_mut().all(|it| it.receive().text == r#"["a/b"]"#));
}
