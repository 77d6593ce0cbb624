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
