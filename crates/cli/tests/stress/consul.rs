//! The workload for the Consul API.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::runner::{Load, Workload, phase};
use crate::sockets::{self, Pending, abandon, allow_disconnect, overtakes, stall};

const STORED_KEYS: usize = 20_000;
const LARGE_BYTES: usize = 512 << 10;
const QUERIES: usize = 10_000;

pub(crate) fn workload() -> Workload {
    let phases = vec![
        phase!(large_requests),
        phase!(incomplete_requests),
        phase!(cancelled_requests),
        phase!(unread_responses),
        phase!(many_sessions),
        phase!(many_blocking_queries),
        phase!(watched_prefix),
        phase!(many_tree_reads),
        phase!(oversized_response),
        phase!(small_read_among_large_ones),
        phase!(expensive_reads),
        phase!(rejected_deletions),
    ];
    Workload { name: "consul", fill: phase!(fill), phases, verify: phase!(verify) }
}

/// Acquires a key, and returns a future that keeps its session alive until it is lost. The server
/// doubles the TTL, so the session asks for half of `ttl`.
pub(crate) async fn hold(
    address: &str,
    name: &str,
    ttl: Duration,
) -> Result<impl Future<Output = anyhow::Error> + use<>> {
    let mut client = Client::connect(address).await?;
    let renewal = format!("session/renew/{}", client.lock(name, ttl / 2).await?);
    Ok(async move {
        loop {
            match timeout(ttl * 2 / 3, client.call("PUT", &renewal, "")).await {
                Ok(Ok(_)) => sleep(ttl / 6).await,
                Ok(Err(error)) => return error,
                Err(elapsed) => return elapsed.into(),
            }
        }
    })
}

/// Acquires a key in a new session, and destroys the session.
pub(crate) async fn probe(address: &str, name: &str) -> Result<()> {
    let mut client = Client::connect(address).await?;
    let session = client.lock(name, Duration::from_secs(60)).await?;
    client.call("PUT", &format!("session/destroy/{session}"), "").await.map(drop)
}

async fn fill(load: &Load) -> Result<()> {
    let mut client = Client::connect(&load.target.consul).await?;
    client.call("PUT", "kv/large", vec![0; LARGE_BYTES]).await?;
    let set = |n: usize| json!({ "KV": { "Verb": "set", "Key": format!("stored/{n}") } });
    for first in (0..STORED_KEYS).step_by(100) {
        let ops: Value = (first..first + 100).map(set).collect();
        client.call("PUT", "txn", ops.to_string()).await?;
    }
    Ok(())
}

async fn verify(load: &Load) -> Result<()> {
    for server in &load.servers {
        let keys =
            Client::connect(&server.consul).await?.call("GET", "kv/stored/?keys", "").await?;
        let count = serde_json::from_slice::<Vec<String>>(&keys)?.len();
        ensure!(count == STORED_KEYS, "{} has {count} keys", server.consul);
    }
    Ok(())
}

/// The requests exceed the memory budget together, so clients retry after status 429.
async fn large_requests(load: &Load) -> Result<()> {
    let clients = (0..load.between(40, 60)).map(async |n| {
        loop {
            let mut client = Client::connect(&load.target.consul).await?;
            match client.call("PUT", "kv/large", vec![n as u8; LARGE_BYTES]).await {
                Ok(_) => return client.call("GET", "kv/large", "").await,
                Err(error) if error.to_string().contains("429 Too Many Requests") => {
                    sleep(Duration::from_millis(load.between(50, 500) as u64)).await;
                }
                Err(error) => return Err(error),
            }
        }
    });
    try_join_all(clients).await.map(drop)
}

/// Clients send all but the last byte of a large request. Together they exceed the memory budget.
async fn incomplete_requests(load: &Load) -> Result<()> {
    let mut request = encode("PUT", "kv/large", LARGE_BYTES);
    request.truncate(request.len() - 1);
    stall(prepare(load, load.between(800, 1_000), &request).await?).await;
    Ok(())
}

/// Clients disconnect in the middle of a batch.
async fn cancelled_requests(load: &Load) -> Result<()> {
    let batch = [encode("PUT", "kv/small", 10_000), encode("GET", "kv/large", 0)].concat();
    abandon(load, prepare(load, load.between(100, 150), &batch.repeat(30)).await?).await;
    Ok(())
}

async fn unread_responses(load: &Load) -> Result<()> {
    let batch = [encode("GET", "kv/stored/?recurse", 0), encode("GET", "kv/large", 0)].concat();
    stall(prepare(load, load.between(300, 400), &batch.repeat(20)).await?).await;
    Ok(())
}

/// Thousands of sessions expire at about the same time, and start lock-delays.
async fn many_sessions(load: &Load) -> Result<()> {
    let clients = (0..64).map(async |_| {
        let mut client = Client::connect(&load.target.consul).await?;
        for _ in 0..load.between(40, 60) {
            client.lock(&format!("many/{}", load.id()), Duration::from_secs(1)).await?;
        }
        anyhow::Ok(client)
    });
    let mut client = try_join_all(clients).await?.swap_remove(0);
    while !client.call("GET", "kv/many/?keys", "").await?.is_empty() {
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Of 10,000 blocking queries, one write wakes half. The others must keep waiting.
async fn many_blocking_queries(load: &Load) -> Result<()> {
    let (mut client, prefix) = (Client::connect(&load.target.consul).await?, load.id());
    let set = json!([{ "KV": { "Verb": "set", "Key": format!("{prefix}/first") } }]);
    let first: Value = serde_json::from_slice(&client.call("PUT", "txn", set.to_string()).await?)?;
    let index = &first["Results"][0]["KV"]["ModifyIndex"];
    let query = |n: usize| {
        let key = if n.is_multiple_of(2) { "shared".to_owned() } else { n.to_string() };
        format!("kv/{prefix}/{key}?index={index}")
    };
    let mut waiters = wait(load, (0..QUERIES).map(query).collect()).await?;
    client.call("PUT", &format!("kv/{prefix}/shared"), "").await?;
    expect_woken(waiters.iter_mut().step_by(2)).await?;
    let ended =
        waiters.iter().skip(1).step_by(2).filter(|it| it.try_read(&mut [0]).is_ok()).count();
    ensure!(ended == 0, "{ended} unrelated queries have ended");
    Ok(())
}

/// One write wakes 5,000 blocking queries for a prefix of 50 keys.
async fn watched_prefix(load: &Load) -> Result<()> {
    let mut client = Client::connect(&load.target.consul).await?;
    for key in 0..50 {
        client.call("PUT", &format!("kv/config/{key}"), vec![0; 100]).await?;
    }
    let last: Value = serde_json::from_slice(&client.call("GET", "kv/config/49", "").await?)?;
    let query = format!("kv/config/?recurse&index={}", last[0]["ModifyIndex"]);
    let mut waiters = wait(load, vec![query; QUERIES / 2]).await?;
    client.call("PUT", "kv/config/0", "changed").await?;
    expect_woken(waiters.iter_mut()).await
}

/// Sends each query on its own connection.
async fn wait(load: &Load, queries: Vec<String>) -> Result<Vec<TcpStream>> {
    let mut waiters = Vec::new();
    for query in queries {
        let mut socket = sockets::connect(&load.target.consul).await?;
        socket.write_all(&encode("GET", &query, 0)).await?;
        waiters.push(socket);
        if waiters.len() % 100 == 0 {
            // Let the server catch up, so that its accept queue does not overflow.
            Client::connect(&load.target.consul).await?.call("GET", "status/leader", "").await?;
        }
    }
    Ok(waiters)
}

async fn expect_woken(waiters: impl Iterator<Item = &mut TcpStream>) -> Result<()> {
    for socket in waiters {
        let mut status = [0; 12];
        socket.read_exact(&mut status).await?;
        ensure!(status == *b"HTTP/1.1 200", "{}", String::from_utf8_lossy(&status));
    }
    Ok(())
}

/// Each of 200 transactions reads almost 9,000 keys.
async fn many_tree_reads(load: &Load) -> Result<()> {
    let get = |digit| json!({ "KV": { "Verb": "get-tree", "Key": format!("stored/{digit}") } });
    let ops: Value = (2..10).map(get).collect();
    let clients = (0..200).map(async |_| {
        let mut client = Client::connect(&load.target.consul).await?;
        client.call("PUT", "txn", ops.to_string()).await.map(drop)
    });
    try_join_all(clients).await.map(drop)
}

/// One response of 447 MB exceeds a server's limit on resident memory.
async fn oversized_response(load: &Load) -> Result<()> {
    let mut client = Client::connect(&load.target.consul).await?;
    for key in 0..5 {
        client.call("PUT", &format!("kv/oversized/{key}"), vec![0; LARGE_BYTES]).await?;
    }
    let ops = json!(vec![json!({ "KV": { "Verb": "get-tree", "Key": "oversized/" } }); 128]);
    let request = Request::put("/v1/txn").body(Full::from(ops.to_string()))?;
    client.0.ready().await?;
    let (mut response, mut bytes) = (client.0.send_request(request).await?, 0);
    while let Some(frame) = response.frame().await {
        bytes += frame?.data_ref().map_or(0, Bytes::len);
    }
    ensure!(bytes > 128 * 5 * LARGE_BYTES / 3 * 4, "the response has only {bytes} bytes");
    Ok(())
}

async fn small_read_among_large_ones(load: &Load) -> Result<()> {
    let get = async |path| {
        Client::connect(&load.target.consul).await?.call("GET", path, "").await.map(drop)
    };
    let large = (0..200).map(|_| get("kv/stored/?keys"));
    overtakes(get("kv/stored/20?recurse"), large).await
}

async fn expensive_reads(load: &Load) -> Result<()> {
    let get = |verb, key| json!({ "KV": { "Verb": verb, "Key": key } });
    let (tree, large) =
        (json!([get("get-tree", "stored/2")]), json!(vec![get("get", "large"); 16]));
    let clients = (0..load.between(30, 50)).map(async |_| {
        let mut client = Client::connect(&load.target.consul).await?;
        let reads = async {
            client.call("GET", "kv/?keys&separator=/", "").await?;
            client.call("GET", "kv/stored/?recurse&pretty", "").await?;
            client.call("PUT", "txn", tree.to_string()).await?;
            client.call("PUT", "txn", large.to_string()).await
        };
        allow_disconnect(reads.await)
    });
    try_join_all(clients).await.map(drop)
}

/// Each transaction deletes over 5,000 keys before it is rolled back.
async fn rejected_deletions(load: &Load) -> Result<()> {
    let op = |verb, key: String| json!({ "KV": { "Verb": verb, "Key": key } });
    let deletions = (2..7).map(|digit| op("delete-tree", format!("stored/{digit}")));
    let ops: Value = deletions.chain([op("get", "missing".to_owned())]).collect();
    let clients = (0..load.between(400, 500)).map(async |_| {
        let mut client = Client::connect(&load.target.consul).await?;
        let error = client.call("PUT", "txn", ops.to_string()).await.err();
        let error = error.context("the transaction was not rejected")?;
        if error.to_string().contains("409 Conflict") { Ok(()) } else { Err(error) }
    });
    try_join_all(clients).await.map(drop)
}

/// Encodes a request whose body is `length` zeros.
fn encode(method: &str, path: &str, length: usize) -> Vec<u8> {
    let head = format!("{method} /v1/{path} HTTP/1.1\r\nContent-Length: {length}\r\n\r\n");
    [head.into_bytes(), vec![0; length]].concat()
}

async fn prepare(load: &Load, count: usize, bytes: &[u8]) -> Result<Vec<Pending>> {
    let mut connections = Vec::new();
    for _ in 0..count {
        connections.push((sockets::connect(&load.target.consul).await?, BytesMut::from(bytes)));
    }
    Ok(connections)
}

struct Client(SendRequest<Full<Bytes>>);

impl Client {
    async fn connect(address: &str) -> Result<Self> {
        let socket = TokioIo::new(sockets::connect(address).await?);
        let (sender, connection) = http1::handshake(socket).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Returns the body of the response. It is empty if there is no such key.
    async fn call(&mut self, method: &str, path: &str, body: impl Into<Bytes>) -> Result<Bytes> {
        let request = Request::builder().method(method).uri(format!("/v1/{path}"));
        self.0.ready().await?;
        let response = self.0.send_request(request.body(Full::new(body.into()))?).await?;
        let (status, body) = (response.status(), response.collect().await?.to_bytes());
        ensure!(
            status.is_success() || status == 404 && body.is_empty(),
            "{path}: {status} {body:?}"
        );
        Ok(body)
    }

    /// Acquires a key in a new session, and returns the session's ID.
    async fn lock(&mut self, key: &str, ttl: Duration) -> Result<String> {
        let ttl = format!("{}ms", ttl.as_millis());
        let fields = json!({ "TTL": ttl, "Behavior": "delete", "LockDelay": "1s" }).to_string();
        let created: Value =
            serde_json::from_slice(&self.call("PUT", "session/create", fields).await?)?;
        let session = created["ID"].as_str().context("no session ID")?;
        let is_held = self.call("PUT", &format!("kv/{key}?acquire={session}"), "").await?;
        ensure!(is_held == "true", "{key} was not acquired");
        Ok(session.to_owned())
    }
}
