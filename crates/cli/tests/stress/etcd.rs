//! The workload for the etcd API, which runs over both gRPC and the JSON gateway.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use lockkeeper_wire::etcd::request_op::Request as Op;
use lockkeeper_wire::etcd::watch_create_request::FilterType;
use lockkeeper_wire::etcd::watch_request::RequestUnion;
use lockkeeper_wire::etcd::{
    DeleteRangeRequest, HashKvRequest, LeaderRequest, LeaderResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LockRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, SnapshotRequest,
    TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::etcd_client::{Grpc, Method, Rejected, Responses, Transport};
use crate::native::{self, Connection};
use crate::runner::{Load, Workload, phase};
use crate::sockets::{STALL, allow_disconnect};

const RANGE: Method = Method("/etcdserverpb.KV/Range", "/v3/kv/range");
const PUT: Method = Method("/etcdserverpb.KV/Put", "/v3/kv/put");
const DELETE: Method = Method("/etcdserverpb.KV/DeleteRange", "/v3/kv/deleterange");
const TXN: Method = Method("/etcdserverpb.KV/Txn", "/v3/kv/txn");
const WATCH: Method = Method("/etcdserverpb.Watch/Watch", "/v3/watch");
const GRANT: Method = Method("/etcdserverpb.Lease/LeaseGrant", "/v3/lease/grant");
const REVOKE: Method = Method("/etcdserverpb.Lease/LeaseRevoke", "/v3/lease/revoke");
const KEEP_ALIVE: Method = Method("/etcdserverpb.Lease/LeaseKeepAlive", "/v3/lease/keepalive");
const SNAPSHOT: Method = Method("/etcdserverpb.Maintenance/Snapshot", "/v3/maintenance/snapshot");
const HASH: Method = Method("/etcdserverpb.Maintenance/HashKV", "/v3/maintenance/hashkv");
const LEADER: Method = Method("/v3electionpb.Election/Leader", "/v3/election/leader");
const LOCK: Method = Method("/v3lockpb.Lock/Lock", "/v3/lock/lock");

/// The number of keys with 200-byte values under `small/`.
const SMALL_KEYS: usize = 20_000;
/// The number of keys with 1 MB values under `large/`.
const LARGE_KEYS: usize = 8;

pub(crate) fn workload<T: Transport>(name: &'static str) -> Workload {
    let phases = vec![
        phase!(large_requests::<T>),
        phase!(parallel_requests::<T>),
        phase!(cancelled_requests::<T>),
        phase!(unread_responses::<T>),
        phase!(unread_watches::<T>),
        phase!(unread_snapshots::<T>),
        phase!(many_scans::<T>),
        phase!(many_leases::<T>),
        phase!(many_watches::<T>),
        phase!(lagging_watches::<T>),
        phase!(many_ranges::<T>),
        phase!(expensive_transactions::<T>),
        phase!(expensive_history::<T>),
        phase!(expensive_parsing::<T>),
        phase!(expensive_queue::<T>),
    ];
    Workload { name, fill: phase!(fill::<T>), phases, verify: phase!(verify::<T>) }
}

/// Acquires a lock, and returns a future that renews its lease until the lease is lost.
pub(crate) async fn hold(
    address: &str,
    name: &str,
    ttl: Duration,
) -> Result<impl Future<Output = anyhow::Error> + use<>> {
    // A grant waits for the first election, which may take almost the whole TTL.
    probe(address, name).await?;
    let mut deadline = Instant::now() + ttl;
    let (client, id) = lock(address, name, ttl).await?;
    Ok(async move {
        loop {
            let (sent, request) = (Instant::now(), LeaseKeepAliveRequest { id });
            let renewal = client.query::<LeaseKeepAliveResponse>(KEEP_ALIVE, &request);
            match timeout_at(deadline, renewal).await {
                Ok(Ok(response)) if response.ttl > 0 => deadline = sent + ttl,
                Ok(Ok(_)) => return anyhow::anyhow!("the lease has expired"),
                Ok(Err(error)) if error.is::<Rejected>() && sent < deadline => {}
                Ok(Err(error)) => return error,
                Err(_) => {
                    let waited = sent.elapsed();
                    return anyhow::anyhow!(
                        "a keep-alive was pending for {waited:?} at the deadline"
                    );
                }
            }
            sleep(ttl / 6).await;
        }
    })
}

/// Acquires and releases a lock on a new connection.
pub(crate) async fn probe(address: &str, name: &str) -> Result<()> {
    let (client, id) = lock(address, name, Duration::from_secs(600)).await?;
    client.call(REVOKE, &LeaseRevokeRequest { id }).await
}

async fn lock(address: &str, name: &str, ttl: Duration) -> Result<(Grpc, i64)> {
    let client = Grpc::connect(address).await?;
    let grant = LeaseGrantRequest { ttl: ttl.as_secs_f64().ceil() as i64, id: 0 };
    let lease = client.query::<LeaseGrantResponse>(GRANT, &grant).await?.id;
    client.call(LOCK, &LockRequest { name: name.to_owned().into(), lease }).await?;
    Ok((client, lease))
}

async fn fill<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    for first in (0..SMALL_KEYS).step_by(125) {
        let puts = (first..first + 125).map(|index| put(format!("small/{index}"), 200));
        client.call(TXN, &txn(puts.map(Op::RequestPut))).await?;
    }
    for index in 0..LARGE_KEYS {
        client.call(PUT, &put(format!("large/{index}"), 1_000_000)).await?;
    }
    Ok(())
}

async fn verify<T: Transport>(load: &Load) -> Result<()> {
    for server in &load.servers {
        let client = T::connect(&server.client).await?;
        for (name, expected) in [("small", SMALL_KEYS), ("large", LARGE_KEYS)] {
            let count = count(&client, name).await?;
            ensure!(count == expected, "{} has {count} keys under {name}/", server.client);
        }
    }
    Ok(())
}

/// One client sends more 1 MB values at once than fit in the memory budget. The server may reject
/// some of them as overload, but their retries must succeed.
async fn large_requests<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let request = T::encode(&put("scratch".to_owned(), 1_000_000));
    let puts = (0..load.between(34, 40)).map(async |_| {
        loop {
            match client.call_encoded(PUT, request.clone()).await {
                Err(error) if error.downcast_ref().is_some_and(Rejected::is_overload) => {
                    sleep(Duration::from_millis(load.between(50, 500) as u64)).await;
                }
                result => return result,
            }
        }
    });
    try_join_all(puts).await?;
    client.call(RANGE, &prefix("large")).await
}

async fn parallel_requests<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    for (count, bytes) in [(load.between(64, 100), 100_000), (load.between(200, 300), 20_000)] {
        let request = T::encode(&put("scratch".to_owned(), bytes));
        try_join_all((0..count).map(|_| client.call_encoded(PUT, request.clone()))).await?;
    }
    Ok(())
}

/// Calls time out together, which must not affect the same client's other calls.
async fn cancelled_requests<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let read = T::encode(&RangeRequest { limit: 100, ..prefix("small") });
    let write = T::encode(&put("scratch".to_owned(), 20_000));
    for round in 0..20 {
        let deadline = Duration::from_millis(load.between(5, 40) as u64);
        let calls = (0..100).map(|index| {
            let (method, request) = if index % 10 == 0 { (PUT, &write) } else { (RANGE, &read) };
            timeout(deadline, client.call_encoded(method, request.clone()))
        });
        let cancel = async {
            // A paused server reads all requests together with their cancellations.
            if round % 4 == 0 {
                load.while_paused(async { (join_all(calls).await, sleep(deadline).await) }).await
            } else {
                join_all(calls).await;
                Ok(())
            }
        };
        let (cancelled, unrelated) = tokio::join!(cancel, client.call_encoded(PUT, write.clone()));
        cancelled?;
        unrelated.context("a call without a deadline failed")?;
    }
    Ok(())
}

async fn unread_responses<T: Transport>(load: &Load) -> Result<()> {
    stall::<T>(load, RANGE, T::encode(&prefix("large"))).await
}

async fn unread_watches<T: Transport>(load: &Load) -> Result<()> {
    stall::<T>(load, WATCH, T::encode(&watch("large", 1))).await
}

async fn unread_snapshots<T: Transport>(load: &Load) -> Result<()> {
    stall::<T>(load, SNAPSHOT, T::encode(&SnapshotRequest {})).await
}

/// Starts at least 100 calls that return at least 8 MB each, and reads none of them.
async fn stall<T: Transport>(load: &Load, method: Method, request: Bytes) -> Result<()> {
    let clients = try_join_all((0..10).map(|_| T::connect(&load.target.client))).await?;
    let calls = clients.iter().cycle().take(load.between(100, 120));
    let calls = calls.map(|client| timeout(STALL, client.start(method, vec![request.clone()])));
    // The server may delay or reject these calls, so their results are only kept open.
    let _open = tokio::join!(join_all(calls), sleep(STALL));
    Ok(())
}

/// One client renews all of its leases at once.
async fn many_leases<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let leases = grant_leases(load, &client, 8_000).await?;
    let renewals = leases.iter().map(|&id| T::encode(&LeaseKeepAliveRequest { id }));
    let mut responses = client.start(KEEP_ALIVE, renewals.collect()).await?;
    for _ in &leases {
        let response: LeaseKeepAliveResponse = T::decode(responses.next().await?)?;
        ensure!(response.ttl > 0, "lease {} was not renewed", response.id);
    }
    Ok(())
}

/// One stream has thousands of watches, and each of them must receive an event.
async fn many_watches<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let count = load.between(4_000, 6_000);
    let mut responses = client.start(WATCH, vec![T::encode(&watch("watched", 0)); count]).await?;
    for _ in 0..count {
        let response: WatchResponse = T::decode(responses.next().await?)?;
        ensure!(response.created && !response.canceled, "unexpected response: {response:?}");
    }
    client.call(PUT, &put("watched/key".to_owned(), 10)).await?;
    for _ in 0..count {
        let response: WatchResponse = T::decode(responses.next().await?)?;
        ensure!(response.events.len() == 1, "unexpected response: {response:?}");
    }
    Ok(())
}

/// Watches of one key and of thousands of keys start before all of the stored data.
async fn lagging_watches<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let name = format!("small/2{:x}", load.id());
    let put = put(format!("{name}/key"), 10);
    let first = client.query::<PutResponse>(PUT, &put).await?.header.context("no header")?.revision;
    let wide = WatchCreateRequest {
        key: "small/".into(),
        range_end: "small0".into(),
        start_revision: 1,
        filters: vec![FilterType::Noput.into()],
        ..Default::default()
    };
    let wide = WatchRequest { request_union: Some(RequestUnion::CreateRequest(wide)) };
    let requests = [vec![T::encode(&watch(&name, 1)); 80], vec![T::encode(&wide); 2]].concat();
    let streams = (0..load.between(150, 200)).map(|_| client.start(WATCH, requests.clone()));
    let streams = try_join_all(streams).await?;
    let delete = DeleteRangeRequest { key: put.key, ..Default::default() };
    client.call(DELETE, &delete).await?;
    let read = async |mut responses: Responses| {
        // Each narrow watch receives the put and the deletion, and each wide one the deletion.
        let mut missing = 2 * 80 + 2;
        while missing > 0 {
            let response: WatchResponse = T::decode(responses.next().await?)?;
            ensure!(!response.canceled, "unexpected response: {response:?}");
            let revisions = response.events.iter().flat_map(|it| &it.kv).map(|it| it.mod_revision);
            missing -= revisions.filter(|revision| *revision >= first).count();
        }
        Ok(())
    };
    try_join_all(streams.into_iter().map(read)).await.map(drop)
}

/// A burst of reads that each visit about 3,000 keys.
async fn many_ranges<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let (key, range_end) = ("small/2".into(), "small/5".into());
    let read = T::encode(&RangeRequest { key, range_end, limit: 1, ..Default::default() });
    let count = if T::IS_MULTIPLEXED { 1_200 } else { 500 };
    try_join_all((0..count).map(|_| client.call_encoded(RANGE, read.clone()))).await.map(drop)
}

/// A burst of calls other than `Range` that each visit all stored keys.
async fn many_scans<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let scan = async |index| {
        if index % 4 == 0 {
            return client.call(HASH, &HashKvRequest { revision: 0 }).await;
        }
        let request = LeaderRequest { name: "small".into() };
        let leader = client.query::<LeaderResponse>(LEADER, &request).await?.kv;
        let key = leader.context("the response has no key")?.key;
        ensure!(key == "small/0", "{key:?} is not the oldest key");
        Ok(())
    };
    try_join_all((0..600).map(scan)).await.map(drop)
}

/// Small transactions that visit millions of keys or return gigabytes.
async fn expensive_transactions<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let ranges = |range, count| vec![Op::RequestRange(range); count];
    let nested = |range| vec![Op::RequestTxn(txn(ranges(range, 64))); load.between(50, 63)];
    let one_value = RangeRequest { key: "large/0".into(), ..RangeRequest::default() };
    let counts = ranges(RangeRequest { count_only: true, ..prefix("small") }, 127);
    for reads in [counts, ranges(prefix("large"), 127), nested(one_value), nested(prefix("small"))]
    {
        allow_rejection(client.call(TXN, &txn(reads.clone())).await)?;
        // With a write, every replica executes the transaction, and replays it after a restart.
        let write = Op::RequestPut(put("scratch".to_owned(), 1));
        allow_rejection(client.call(TXN, &txn([write].into_iter().chain(reads))).await)?;
    }
    Ok(())
}

/// Reads at an old revision of keys that have many later versions.
async fn expensive_history<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let first: PutResponse = client.query(PUT, &put("history/0".to_owned(), 1)).await?;
    let puts = (0..20).map(|index| Op::RequestPut(put(format!("history/{index}"), 1)));
    let update = T::encode(&txn(puts));
    concurrently((0..5_000).map(|_| client.call_encoded(TXN, update.clone()))).await?;
    let revision = first.header.context("the response has no header")?.revision;
    let read = T::encode(&RangeRequest { revision, ..prefix("history") });
    let reads =
        (0..50).map(async |_| allow_rejection(client.call_encoded(RANGE, read.clone()).await));
    try_join_all(reads).await.map(drop)
}

/// Requests that are costly to decode or to validate.
async fn expensive_parsing<T: Transport>(load: &Load) -> Result<()> {
    let client = T::connect(&load.target.client).await?;
    let half = load.between(300_000, 350_000);
    let key = "/".repeat(2 * half).into();
    let range_end = ("/".repeat(half) + &"x".repeat(half)).into();
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    allow_rejection(client.call(DELETE, &delete).await)?;
    let success = vec![RequestOp::default(); if T::IS_MULTIPLEXED { 2_000_000 } else { 500_000 }];
    allow_rejection(client.call(TXN, &TxnRequest { success, ..TxnRequest::default() }).await)?;
    let padded = vec![Bytes::from(vec![b' '; 30 << 20]), T::encode(&watch("watched", 0))];
    allow_rejection(async { client.start(WATCH, padded).await?.next().await }.await)
}

/// Thousands of waiters join and leave the queue of a lock that a native client watches.
async fn expensive_queue<T: Transport>(load: &Load) -> Result<()> {
    let mut watcher = Connection::open(&load.target.client).await?;
    watcher.exchange([native::watch("queue")]).await?;
    let client = T::connect(&load.target.client).await?;
    let leases = grant_leases(load, &client, if T::IS_MULTIPLEXED { 3_000 } else { 500 }).await?;
    // The memory limit allows about 1,500 open calls on one connection. The other waiters store
    // their own keys, as the Go client's `Mutex` does.
    let (calling, storing) = leases.split_at(leases.len() / 3);
    let store = async |&lease| {
        client.call(PUT, &PutRequest { lease, ..put(format!("queue/{lease:x}"), 0) }).await
    };
    concurrently(storing.iter().map(store)).await?;
    let waiters = calling
        .iter()
        .map(async |&lease| client.call(LOCK, &LockRequest { name: "queue".into(), lease }).await);
    let observer = T::connect(&load.target.client).await?;
    let wait_for_keys = async |expected| {
        while count(&observer, "queue").await? != expected {
            sleep(Duration::from_millis(100)).await;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = waiters.collect::<FuturesUnordered<_>>().try_collect::<()>() => {
            result?;
            bail!("all waiters acquired the lock");
        }
        result = wait_for_keys(leases.len()) => result?,
    }
    // The calls have been dropped, so only the stored keys may remain.
    wait_for_keys(storing.len()).await?;
    let revoke = async |&id| client.call(REVOKE, &LeaseRevokeRequest { id }).await;
    concurrently(storing.iter().map(revoke)).await?;
    wait_for_keys(0).await
}

async fn grant_leases(load: &Load, client: &impl Transport, count: usize) -> Result<Vec<i64>> {
    let leases: Vec<_> = (0..count).map(|_| load.id() as i64).collect();
    let grant = async |&id| client.call(GRANT, &LeaseGrantRequest { ttl: 3_600, id }).await;
    concurrently(leases.iter().map(grant)).await.map(|()| leases)
}

/// Runs the calls 64 at a time.
async fn concurrently(calls: impl Iterator<Item: Future<Output = Result<()>>>) -> Result<()> {
    stream::iter(calls).buffer_unordered(64).try_collect().await
}

async fn count(client: &impl Transport, name: &str) -> Result<usize> {
    let request = RangeRequest { count_only: true, ..prefix(name) };
    Ok(client.query::<RangeResponse>(RANGE, &request).await?.count as usize)
}

fn allow_rejection<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.is::<Rejected>() => Ok(()),
        other => allow_disconnect(other),
    }
}

fn put(key: String, value_bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![b'v'; value_bytes].into(), ..PutRequest::default() }
}

/// Returns a request for all keys under `name/`.
fn prefix(name: &str) -> RangeRequest {
    let (key, range_end) = (format!("{name}/").into(), format!("{name}0").into());
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

fn watch(name: &str, start_revision: i64) -> WatchRequest {
    let RangeRequest { key, range_end, .. } = prefix(name);
    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}
