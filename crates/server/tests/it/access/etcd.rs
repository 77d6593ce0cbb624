//! Every method of etcd's API.

use bytes::Bytes;
use lockkeeper_server::ETCD_METHODS;
use lockkeeper_wire::etcd::{self as wire, request_op};
use lockkeeper_wire::native::Right;
use tonic::{Code, Status};

use super::{Checked, Places, compare, table};
use crate::etcd::calls::{self, WATCH, grant, put, watch};
use crate::etcd::client::Client;
use crate::harness::runtime;

const KEY: &str = "a/b";

/// Leases with a key below [`KEY`]: one for each rule under which a revocation may be tried.
const LEASES: usize = 20;

async fn client(checked: &Checked) -> Client {
    let mut client = calls::client(&checked.server).await;
    client.set_token(&checked.token);
    client
}

/// Calls a method about [`KEY`], or about a lease with a key there; others with an empty request.
async fn call(
    client: &mut Client,
    path: &'static str,
    leases: &mut Vec<i64>,
) -> Result<Option<()>, Status> {
    let (key, id) = (Bytes::from(KEY), leases[0]);
    let put = wire::PutRequest { key: key.clone(), ..Default::default() };
    let leader = Some(wire::LeaderKey { key: key.clone(), rev: 1, ..Default::default() });
    match name(path) {
        // The key, or the name, is the first field of all these.
        "Range" | "Put" | "DeleteRange" | "Unlock" | "Leader" | "Observe" => {
            client.first_answer(path, put).await
        }
        // There is no such lease, so it doesn't wait.
        "Lock" | "Campaign" => {
            client.first_answer(path, wire::LockRequest { name: key, lease: 1 }).await
        }
        "Proclaim" | "Resign" => client.first_answer(path, wire::ResignRequest { leader }).await,
        "Txn" => {
            let failure =
                vec![wire::RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
            client.first_answer(path, wire::TxnRequest { failure, ..Default::default() }).await
        }
        "LeaseKeepAlive" | "LeaseTimeToLive" => {
            client.first_answer(path, wire::LeaseTimeToLiveRequest { id, keys: true }).await
        }
        "LeaseRevoke" => {
            client.first_answer(path, wire::LeaseRevokeRequest { id: leases.pop().unwrap() }).await
        }
        "Watch" => {
            let create = watch(wire::WatchCreateRequest { key, ..Default::default() });
            let created: wire::WatchResponse = client.first_answer(path, create).await?.unwrap();
            if created.canceled {
                Err(Status::permission_denied(created.cancel_reason))
            } else {
                Ok(None)
            }
        }
        _ => client.first_answer(path, ()).await,
    }
}

fn name(path: &str) -> &str {
    path.strip_prefix("/grpc.health.v1.").or_else(|| path.rsplit('/').next()).unwrap()
}

#[test]
fn each_method_needs_its_right() {
    const PLACES: Places = Places { itself: KEY, parent: "a", child: "a/b/c", sibling: "a/b2" };

    let (mut checked, runtime) = (Checked::start(), runtime());
    checked.allow_only(Some((Right::Write, KEY)));
    let mut client = runtime.block_on(client(&checked));
    let lease_with_key = |number| {
        let lease = runtime.block_on(grant(&mut client, 600));
        runtime.block_on(put(&mut client, format!("{KEY}/{number}").leak(), lease));
        lease
    };
    let mut leases = (0..LEASES).map(lease_with_key).collect();
    let names: Vec<String> = ETCD_METHODS.iter().map(|path| name(path).to_owned()).collect();
    let found = table(&mut checked, &PLACES, &names, |_, method| {
        let path = ETCD_METHODS.iter().find(|path| name(path) == method).unwrap();
        let answer = runtime.block_on(call(&mut client, path, &mut leases));
        !answer.is_err_and(|status| status.code() == Code::PermissionDenied)
    });
    compare("etcd.txt", &found);
}

#[tokio::test]
async fn a_token_counts_for_its_call_and_a_watch_ends_with_its_rule() {
    let mut checked = Checked::start();
    checked.allow_only(Some((Right::Write, "a")));
    let mut without_token = calls::client(&checked.server).await;
    let mut client = without_token.clone();
    client.set_token(&checked.token);
    let create =
        wire::WatchCreateRequest { key: "a/".into(), range_end: "a0".into(), ..Default::default() };
    let (_asks, mut answers) = client.stream::<_, wire::WatchResponse>(WATCH, watch(create)).await;
    assert!(!answers.next().await.canceled);
    let refused = call(&mut without_token, "/etcdserverpb.KV/Range", &mut vec![0]).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);

    checked.allow_only(Some((Right::Write, KEY)));
    put(&mut client, KEY, 0).await;
    let end = answers.next().await;
    assert!(end.canceled && end.events.is_empty(), "{end:?}");
}
