//! Access control for every method of the etcd API.

use bytes::Bytes;
use lockkeeper_server::ETCD_METHODS;
use lockkeeper_wire::etcd::{self as wire, request_op};
use lockkeeper_wire::native::Right;
use tonic::{Code, Status};

use super::{Scopes, SecuredServer, compare, table};
use crate::etcd::calls::{self, WATCH, grant, put, watch};
use crate::etcd::client::Client;
use crate::harness::runtime;

const KEY: &str = "a/b";

/// The number of leases to create, each with a key under [`KEY`]. Testing a rule may revoke one of
/// them. They belong to another client, because a lease's owner needs no permission.
const LEASES: usize = 20;

async fn client(secured: &SecuredServer) -> Client {
    let mut client = calls::client(&secured.server).await;
    client.set_token(&secured.token);
    client
}

/// Calls a method, targeting either [`KEY`] or a lease that has a key under it. Methods that take
/// no key or lease get an empty request.
async fn call(
    client: &mut Client,
    path: &'static str,
    leases: &mut Vec<i64>,
) -> Result<Option<()>, Status> {
    let (key, id) = (Bytes::from(KEY), leases[0]);
    let put = wire::PutRequest { key: key.clone(), ..Default::default() };
    let leader = Some(wire::LeaderKey { key: key.clone(), rev: 1, ..Default::default() });
    match name(path) {
        // The key or name is the first field in all of these requests.
        "Range" | "Put" | "DeleteRange" | "Unlock" | "Leader" | "Observe" => {
            client.first_response(path, put).await
        }
        // The lease does not exist, so the call does not block.
        "Lock" | "Campaign" => {
            client.first_response(path, wire::LockRequest { name: key, lease: 1 }).await
        }
        "Proclaim" | "Resign" => client.first_response(path, wire::ResignRequest { leader }).await,
        "Txn" => {
            let failure =
                vec![wire::RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
            client.first_response(path, wire::TxnRequest { failure, ..Default::default() }).await
        }
        "LeaseKeepAlive" | "LeaseTimeToLive" => {
            client.first_response(path, wire::LeaseTimeToLiveRequest { id, keys: true }).await
        }
        "LeaseRevoke" => {
            client
                .first_response(path, wire::LeaseRevokeRequest { id: leases.pop().unwrap() })
                .await
        }
        "Watch" => {
            let create = watch(wire::WatchCreateRequest { key, ..Default::default() });
            let created: wire::WatchResponse = client.first_response(path, create).await?.unwrap();
            if created.canceled {
                Err(Status::permission_denied(created.cancel_reason))
            } else {
                Ok(None)
            }
        }
        _ => client.first_response(path, ()).await,
    }
}

fn name(path: &str) -> &str {
    path.strip_prefix("/grpc.health.v1.").or_else(|| path.rsplit('/').next()).unwrap()
}

#[test]
fn each_etcd_method_requires_the_expected_permission() {
    const SCOPES: Scopes = Scopes { itself: KEY, parent: "a", child: "a/b/c", sibling: "a/b2" };

    let (mut secured, runtime) = (SecuredServer::start(), runtime());
    let mut client = runtime.block_on(client(&secured));
    let mut owner = client.clone();
    owner.set_token(&secured.add_client("owner", Right::Write, KEY));
    let lease_with_key = |number| {
        let lease = runtime.block_on(grant(&mut owner, 600));
        runtime.block_on(put(&mut owner, format!("{KEY}/{number}").leak(), lease));
        lease
    };
    let mut leases = (0..LEASES).map(lease_with_key).collect();
    let names: Vec<String> = ETCD_METHODS.iter().map(|path| name(path).to_owned()).collect();
    let found = table(&mut secured, &SCOPES, &names, |_, method| {
        let path = ETCD_METHODS.iter().find(|path| name(path) == method).unwrap();
        let response = runtime.block_on(call(&mut client, path, &mut leases));
        !response.is_err_and(|status| status.code() == Code::PermissionDenied)
    });
    compare("etcd.txt", &found);
}

#[tokio::test]
async fn access_token_is_checked_per_call_and_revoking_access_cancels_the_watch() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((Right::Write, "a")));
    let mut without_token = calls::client(&secured.server).await;
    let mut client = without_token.clone();
    client.set_token(&secured.token);
    let create =
        wire::WatchCreateRequest { key: "a/".into(), range_end: "a0".into(), ..Default::default() };
    let (_requests, mut responses) =
        client.stream::<_, wire::WatchResponse>(WATCH, watch(create)).await;
    assert!(!responses.next().await.canceled);
    let refused = call(&mut without_token, "/etcdserverpb.KV/Range", &mut vec![0]).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);

    secured.allow_only(Some((Right::Write, KEY)));
    let end = responses.next().await;
    assert!(end.canceled && end.events.is_empty(), "{end:?}");
}

#[test]
fn reading_a_run_once_record_requires_write_permission() {
    const RECORD: &str = "lockkeeper-once/job";

    let mut secured = SecuredServer::start();
    let writer = secured.add_client("writer", Right::Write, "lockkeeper-once");
    secured.allow_only(Some((Right::Read, "*")));
    let (id, name) = (super::NAME.to_owned(), "own".to_owned());
    let rule = lockkeeper_wire::native::Rule { id, right: Right::Write.into(), name };
    secured.change(vec![super::Change::Allow(rule)]);
    runtime().block_on(async {
        let (mut reader, mut owner) = (client(&secured).await, client(&secured).await);
        owner.set_token(&writer);
        let prefix = ("lockkeeper-once/", "lockkeeper-once0");
        assert_eq!(reads_allowed(&mut reader, ("a", "\0")).await, [true; 4]);
        put(&mut owner, RECORD, 0).await;
        for is_deleted in [false, true] {
            if is_deleted {
                let delete = wire::DeleteRangeRequest { key: RECORD.into(), ..Default::default() };
                let deleted = owner.call("/etcdserverpb.KV/DeleteRange", delete).await;
                let _: wire::DeleteRangeResponse = deleted.unwrap();
            }
            for range in [(RECORD, ""), prefix, ("a", "\0"), ("lock", "lockkeeper-once/k")] {
                assert_eq!(reads_allowed(&mut reader, range).await, [false; 4], "{range:?}");
            }
            for range in [("a", ""), ("a", prefix.0), (prefix.1, "\0"), ("z", "a")] {
                assert_eq!(reads_allowed(&mut reader, range).await[..3], [true; 3], "{range:?}");
            }
            assert_eq!(reads_allowed(&mut owner, prefix).await[..2], [true; 2]);
        }
    });
}

/// Whether a range can be read directly, by a comparison, beside a write, and by a watch.
async fn reads_allowed(client: &mut Client, range: (&'static str, &'static str)) -> [bool; 4] {
    const TXN: &str = "/etcdserverpb.KV/Txn";

    let (key, range_end) = (Bytes::from(range.0), Bytes::from(range.1));
    let range =
        wire::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let compare =
        wire::Compare { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let compare = wire::TxnRequest { compare: vec![compare], ..Default::default() };
    let put = wire::PutRequest { key: "own".into(), ..Default::default() };
    let ops =
        [request_op::Request::RequestPut(put), request_op::Request::RequestRange(range.clone())];
    let success = ops.map(|op| wire::RequestOp { request: Some(op) }).to_vec();
    let write = wire::TxnRequest { success, ..Default::default() };
    let create = watch(wire::WatchCreateRequest { key, range_end, ..Default::default() });
    let watched = client.first_response::<wire::WatchResponse>(WATCH, create).await;
    [
        client.first_response::<()>("/etcdserverpb.KV/Range", range).await.is_ok(),
        client.first_response::<()>(TXN, compare).await.is_ok(),
        client.first_response::<()>(TXN, write).await.is_ok(),
        watched.is_ok_and(|response| response.is_some_and(|it| !it.canceled)),
    ]
}
