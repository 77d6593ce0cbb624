//! Requests that would visit too many keys or return too much data.

use lockkeeper_wire::etcd::{self as wire, request_op::Request};
use tonic::{Code, Status};

use super::calls::{client, count};
use super::client::{Client, start};

fn op(request: Request) -> wire::RequestOp {
    wire::RequestOp { request: Some(request) }
}

fn put(key: String, bytes: usize) -> wire::RequestOp {
    let (key, value) = (key.into(), vec![0; bytes].into());
    op(Request::RequestPut(wire::PutRequest { key, value, ..Default::default() }))
}

fn read_all() -> wire::RequestOp {
    let (key, range_end) = ("k".into(), "l".into());
    op(Request::RequestRange(wire::RangeRequest { key, range_end, ..Default::default() }))
}

fn nest(inner: wire::RequestOp, count: usize) -> wire::RequestOp {
    op(Request::RequestTxn(wire::TxnRequest { success: vec![inner; count], ..Default::default() }))
}

async fn txn(
    client: &mut Client,
    success: Vec<wire::RequestOp>,
) -> Result<wire::TxnResponse, Status> {
    let request = wire::TxnRequest { success, ..Default::default() };
    client.call("/etcdserverpb.KV/Txn", request).await
}

#[tokio::test]
async fn transaction_over_the_budget_is_rejected_without_effect() {
    let server = start();
    let mut client = client(&server).await;
    for batch in 0..50 {
        let puts = (0..100).map(|at| put(format!("k{batch}/{at}"), 100)).collect();
        txn(&mut client, puts).await.unwrap();
    }
    let reads = nest(nest(read_all(), 36), 36);
    for ops in [vec![put("x".into(), 0), reads.clone()], vec![reads.clone()]] {
        let status = txn(&mut client, ops).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        assert!(status.message().contains("visits too many keys"), "{status}");
    }
    let status = txn(&mut client, vec![put("x".into(), 0), nest(reads, 36)]).await.unwrap_err();
    assert!(status.message().contains("too many operations"), "{status}");
    assert_eq!(count(&mut client, "x").await, 0);

    // This transaction is too long for the node's thread, but within the budget.
    let reply = txn(&mut client, vec![put("x".into(), 0), read_all()]).await.unwrap();
    let Some(wire::response_op::Response::ResponseRange(read)) = &reply.responses[1].response
    else {
        panic!("no range response");
    };
    assert_eq!((read.kvs.len(), count(&mut client, "x").await), (5_000, 1));
}

#[tokio::test]
async fn one_large_value_cannot_be_returned_thousands_of_times() {
    let server = start();
    let mut client = client(&server).await;
    txn(&mut client, vec![put("k".into(), 1 << 20)]).await.unwrap();
    let status = txn(&mut client, vec![nest(nest(read_all(), 60), 60)]).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
}
