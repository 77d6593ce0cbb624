//! Differential test: the same random requests must produce equal responses, errors and events in
//! etcd and in Lockkeeper.

use std::fmt::Debug;

use futures_util::future::join_all;
use lockkeeper_test_support::etcd::Etcd;
use lockkeeper_wire::etcd::{
    self as wire, compare, compare::TargetUnion, range_request, request_op::Request as Op,
    response_op::Response, watch_request::RequestUnion,
};
use prost::Message;
use tonic::Status;

use super::client::{Client, Stream, start};
use crate::harness::Running;

struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
        (self.0 >> 33) % limit
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.below(all.len() as u64)).unwrap()].clone()
    }

    fn one_in(&mut self, of: u64) -> bool {
        self.below(of) == 0
    }

    fn number(&mut self, limit: u64) -> i64 {
        i64::try_from(self.below(limit)).unwrap()
    }

    fn key(&mut self) -> bytes::Bytes {
        self.pick(&["", "a", "a/1", "a/2", "a/2/x", "b", "c", "d"]).into()
    }

    fn end(&mut self) -> bytes::Bytes {
        self.pick(&["", "", "", "\0", "a0", "b", "c"]).into()
    }

    fn lease(&mut self) -> i64 {
        self.pick(&[0, 0, 0, 101, 102, 103])
    }
}

fn range(rng: &mut Rng, newest: i64) -> wire::RangeRequest {
    let revision = if rng.one_in(3) { newest - rng.number(8) + 1 } else { 0 };
    // etcd's order of ties is unspecified, so a limit is used only when sorting by key.
    let is_by_key = !rng.one_in(4);
    let bound = |rng: &mut Rng| if rng.one_in(8) { newest - rng.number(8) } else { 0 };
    wire::RangeRequest {
        key: rng.key(),
        range_end: rng.end(),
        limit: if is_by_key { rng.number(4) } else { 0 },
        revision,
        sort_order: if is_by_key { 0 } else { rng.pick(&[1, 2]) },
        sort_target: if is_by_key { 0 } else { rng.pick(&[1, 2, 3, 4]) },
        keys_only: rng.one_in(6),
        count_only: rng.one_in(6),
        min_mod_revision: bound(rng),
        max_create_revision: bound(rng),
        ..Default::default()
    }
}

fn put(rng: &mut Rng) -> wire::PutRequest {
    let (ignore_value, ignore_lease) = (rng.one_in(10), rng.one_in(10));
    wire::PutRequest {
        key: rng.key(),
        value: if ignore_value { "" } else { rng.pick(&["", "1", "2"]) }.into(),
        lease: if ignore_lease { 0 } else { rng.lease() },
        prev_kv: rng.one_in(2),
        ignore_value,
        ignore_lease,
    }
}

fn delete(rng: &mut Rng) -> wire::DeleteRangeRequest {
    let (key, range_end) = (rng.key(), rng.end());
    wire::DeleteRangeRequest { key, range_end, prev_kv: rng.one_in(2) }
}

fn condition(rng: &mut Rng, newest: i64) -> wire::Compare {
    let revision = newest - rng.number(6);
    let given = [
        TargetUnion::Version(rng.number(3)),
        TargetUnion::CreateRevision(rng.pick(&[0, revision])),
        TargetUnion::ModRevision(rng.pick(&[0, revision])),
        TargetUnion::Value("1".into()),
        TargetUnion::Lease(rng.lease()),
    ];
    let target = rng.below(5);
    wire::Compare {
        result: i32::try_from(rng.below(4)).unwrap(),
        target: i32::try_from(target).unwrap(),
        key: rng.key(),
        range_end: rng.end(),
        target_union: Some(given[usize::try_from(target).unwrap()].clone()),
    }
}

fn txn(rng: &mut Rng, newest: i64, depth: u64) -> wire::TxnRequest {
    let op = |rng: &mut Rng| {
        let op = match rng.below(10) {
            0..4 => Op::RequestPut(put(rng)),
            4..6 => Op::RequestDeleteRange(delete(rng)),
            6..9 => Op::RequestRange(range(rng, newest)),
            _ if depth < 2 => Op::RequestTxn(txn(rng, newest, depth + 1)),
            _ => return wire::RequestOp { request: None },
        };
        wire::RequestOp { request: Some(op) }
    };
    let ops = |rng: &mut Rng| (0..rng.below(4)).map(|_| op(rng)).collect();
    let compare = (0..rng.below(3)).map(|_| condition(rng, newest)).collect();
    let (success, failure) = (ops(rng), ops(rng));
    let mut txn = wire::TxnRequest { compare, success, failure };
    if depth == 0 {
        avoid_etcd_panic(&mut txn.success, &mut false);
        avoid_etcd_panic(&mut txn.failure, &mut false);
    }
    txn
}

/// Adjusts operations that would make etcd panic. etcd panics if a transaction deletes a key and
/// then writes it with a put that keeps the old value or lease. Its duplicate key check normally
/// rejects such a transaction, but misses deletes of open-ended ranges.
fn avoid_etcd_panic(ops: &mut [wire::RequestOp], has_open_delete: &mut bool) {
    for op in ops.iter_mut().filter_map(|op| op.request.as_mut()) {
        match op {
            Op::RequestDeleteRange(delete) => *has_open_delete |= delete.range_end == "\0",
            Op::RequestPut(put) if *has_open_delete => {
                (put.ignore_value, put.ignore_lease) = (false, false);
            }
            Op::RequestTxn(inner) => {
                avoid_etcd_panic(&mut inner.success, has_open_delete);
                avoid_etcd_panic(&mut inner.failure, has_open_delete);
            }
            Op::RequestPut(_) | Op::RequestRange(_) => {}
        }
    }
}

/// Clears all header fields except the revision, which is the only one comparable between servers.
fn normalize(header: &mut Option<wire::ResponseHeader>) {
    let revision = header.as_ref().expect("every response has a header").revision;
    *header = Some(wire::ResponseHeader { revision, ..Default::default() });
}

fn normalize_range(response: &mut wire::RangeResponse) {
    normalize(&mut response.header);
    response.kvs.sort_by(|one, other| one.key.cmp(&other.key));
}

fn normalize_txn(response: &mut wire::TxnResponse) {
    normalize(&mut response.header);
    for response in &mut response.responses {
        match response.response.as_mut().unwrap() {
            Response::ResponseRange(it) => normalize_range(it),
            Response::ResponsePut(it) => normalize(&mut it.header),
            Response::ResponseDeleteRange(it) => normalize(&mut it.header),
            Response::ResponseTxn(it) => {
                normalize_txn(it);
                // etcd sets the revision of a nested transaction only since 3.5.
                it.header = None;
            }
        }
    }
}

fn has_written(response: &wire::TxnResponse) -> bool {
    response.responses.iter().flat_map(|it| &it.response).any(|response| match response {
        Response::ResponseRange(_) => false,
        Response::ResponsePut(_) => true,
        Response::ResponseDeleteRange(it) => it.deleted > 0,
        Response::ResponseTxn(inner) => has_written(inner),
    })
}

struct Pair {
    clients: [Client; 2],
    watches: [Stream<wire::WatchResponse>; 2],
    seed: u64,
    /// The revision up to which events have been compared.
    seen: i64,
}

impl Pair {
    /// Sends a request to both servers and asserts that the responses are equal.
    async fn call<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
        normalize: fn(&mut A),
    ) -> Option<A>
    where
        Q: Message + Clone + Debug + 'static,
        A: Message + Default + Debug + PartialEq + 'static,
    {
        let mut responses = Vec::new();
        for client in &mut self.clients {
            let response: Result<A, Status> = client.call(path, request.clone()).await;
            responses.push(match response {
                Ok(mut response) => {
                    normalize(&mut response);
                    Ok(response)
                }
                Err(status) => Err((status.code(), status.message().to_owned())),
            });
        }
        assert_eq!(responses[1], responses[0], "seed {}: {path} {request:?}", self.seed);
        responses.pop().unwrap().ok()
    }

    /// Sends transactions to Lockkeeper concurrently, then replays them on etcd in revision order.
    /// Returns the latest revision.
    async fn call_concurrently(&mut self, txns: Vec<wire::TxnRequest>) -> i64 {
        let request = async |mut client: Client, txn: &wire::TxnRequest| {
            let mut response = client.call("/etcdserverpb.KV/Txn", txn.clone()).await.ok()?;
            normalize_txn(&mut response);
            Some(response)
        };
        let responses =
            join_all(txns.iter().map(|txn| request(self.clients[1].clone(), txn))).await;
        // Failed transactions have no revision. If one had an effect, later responses would differ.
        let completed =
            txns.iter().zip(responses).filter_map(|(txn, response)| Some((txn, response?)));
        let mut completed: Vec<_> = completed.collect();
        completed.sort_by_key(|(_, response)| {
            (response.header.unwrap().revision, !has_written(response))
        });
        for (txn, ours) in &completed {
            let theirs = request(self.clients[0].clone(), txn).await;
            assert_eq!(Some(ours), theirs.as_ref(), "seed {}: {txn:?}", self.seed);
        }
        completed.last().map_or(0, |(_, response)| response.header.unwrap().revision)
    }

    /// Compares the watch events of both servers up to revision `newest`.
    async fn watch(&mut self, newest: i64) {
        let mut all = Vec::new();
        for watch in &mut self.watches {
            let (mut events, mut seen) = (Vec::new(), self.seen);
            while seen < newest {
                let response = watch.next().await;
                assert!(!response.canceled, "{response:?}");
                events.extend(response.events);
                seen = events.last().map_or(seen, |it| it.kv.as_ref().unwrap().mod_revision);
            }
            all.push(events);
        }
        for (ours, theirs) in all[1].iter().zip(&all[0]) {
            assert_eq!(ours, theirs, "seed {}", self.seed);
        }
        assert_eq!(all[1].len(), all[0].len(), "seed {}", self.seed);
        self.seen = newest;
    }
}

/// Starts both servers, each with a client and a watch on all keys.
async fn start_both(seed: u64) -> (Pair, Etcd, Running) {
    let (theirs, ours) = (Etcd::start(), start());
    let theirs_at = theirs.address();
    let mut clients =
        [Client::connect(&theirs_at).await, Client::connect(&ours.address.to_string()).await];
    let mut watches = Vec::new();
    for client in &mut clients {
        let all = bytes::Bytes::from_static(b"\0");
        let (key, range_end, prev_kv) = (all.clone(), all, true);
        let create = wire::WatchCreateRequest { key, range_end, prev_kv, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let create = wire::WatchRequest { request_union };
        let (requests, mut responses) = client.stream("/etcdserverpb.Watch/Watch", create).await;
        let created: wire::WatchResponse = responses.next().await;
        assert!(created.created && created.header.unwrap().revision == 1);
        // Close the request stream. The watch continues to deliver events.
        drop(requests);
        watches.push(responses);
    }
    let watches = watches.try_into().unwrap_or_else(|_| unreachable!());
    (Pair { clients, watches, seed, seen: 1 }, theirs, ours)
}

async fn run(seed: u64) {
    let (mut pair, _theirs, _ours) = start_both(seed).await;
    let (mut rng, mut newest) = (Rng(seed), 1);
    for _ in 0..400 {
        if rng.one_in(20) {
            let txns = (0..16).map(|_| txn(&mut rng, newest, 0)).collect();
            newest = newest.max(pair.call_concurrently(txns).await);
        }
        let header = match rng.below(20) {
            0..6 => {
                let put = put(&mut rng);
                let normalize = |it: &mut wire::PutResponse| normalize(&mut it.header);
                pair.call("/etcdserverpb.KV/Put", put, normalize).await.and_then(|it| it.header)
            }
            6..8 => {
                let delete = delete(&mut rng);
                let normalize = |it: &mut wire::DeleteRangeResponse| normalize(&mut it.header);
                let deleted = pair.call("/etcdserverpb.KV/DeleteRange", delete, normalize);
                deleted.await.and_then(|it| it.header)
            }
            8..12 => {
                let range = range(&mut rng, newest);
                pair.call("/etcdserverpb.KV/Range", range, normalize_range)
                    .await
                    .and_then(|it| it.header)
            }
            12..17 => {
                let txn = txn(&mut rng, newest, 0);
                pair.call("/etcdserverpb.KV/Txn", txn, normalize_txn).await.and_then(|it| it.header)
            }
            17 => {
                pair.watch(newest).await;
                let revision = newest - rng.number(10) + 1;
                let compact = wire::CompactionRequest { revision, physical: true };
                let normalize = |it: &mut wire::CompactionResponse| normalize(&mut it.header);
                pair.call("/etcdserverpb.KV/Compact", compact, normalize)
                    .await
                    .and_then(|it| it.header)
            }
            18 => {
                let grant = wire::LeaseGrantRequest { id: rng.lease().max(101), ttl: 1_000 };
                let normalize = |it: &mut wire::LeaseGrantResponse| normalize(&mut it.header);
                pair.call("/etcdserverpb.Lease/LeaseGrant", grant, normalize)
                    .await
                    .and_then(|it| it.header)
            }
            _ => {
                let id = rng.lease();
                let normalize_ttl = |it: &mut wire::LeaseTimeToLiveResponse| {
                    normalize(&mut it.header);
                    // The remaining TTL may differ by a second between the servers.
                    it.ttl = it.ttl.signum();
                    it.keys.sort();
                };
                let left = wire::LeaseTimeToLiveRequest { id, keys: true };
                pair.call("/etcdserverpb.Lease/LeaseTimeToLive", left, normalize_ttl).await;
                let revoke = wire::LeaseRevokeRequest { id };
                let normalize = |it: &mut wire::LeaseRevokeResponse| normalize(&mut it.header);
                let revoked = pair.call("/etcdserverpb.Lease/LeaseRevoke", revoke, normalize);
                revoked.await.and_then(|it| it.header)
            }
        };
        newest = header.map_or(newest, |header| header.revision);
    }
    pair.watch(newest).await;
    assert!(newest > 50, "{newest}");
}

#[tokio::test]
#[expect(clippy::print_stdout, reason = "`make soak` counts the completed seeds")]
async fn random_requests_get_the_same_responses_as_from_etcd() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse().expect(name));
    // `make soak SOAK_STAGES=diff-etcd` runs more seeds.
    let (first, count) = (number("FIRST_SEED").unwrap_or(0), number("SEEDS").unwrap_or(3));
    for seed in first..first + count {
        run(seed).await;
        println!("seed {seed}: no difference");
    }
}

#[test]
fn generated_enum_values_match_the_protobuf_definitions() {
    assert_eq!(range_request::SortTarget::Value as i32, 4);
    assert_eq!(compare::CompareTarget::Lease as i32, 4);
}
