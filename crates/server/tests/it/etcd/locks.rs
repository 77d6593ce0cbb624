//! Tests retried calls to the etcd Lock service, and how a native watch reports etcd locks.

use bytes::Bytes;
use lockkeeper_wire::etcd as wire;
use lockkeeper_wire::native::{RevokeSession, Watch, request, response};
use tokio::task::JoinHandle;

use super::calls::{client, count, grant, lock};
use super::client::{Client, soon, start};
use crate::harness::Running;

async fn unlock(client: &mut Client, key: &Bytes) {
    let unlock = wire::UnlockRequest { key: key.clone() };
    let _: wire::UnlockResponse = client.call("/v3lockpb.Lock/Unlock", unlock).await.unwrap();
}

async fn revision(client: &mut Client) -> i64 {
    let status: wire::StatusResponse =
        client.call("/etcdserverpb.Maintenance/Status", ()).await.unwrap();
    status.header.unwrap().revision
}

/// Starts a `Lock` call that must wait, and returns once the call is queued.
async fn queue(client: &mut Client, lease: i64) -> JoinHandle<Option<Bytes>> {
    let (mut own, before) = (client.clone(), revision(client).await);
    let waiting = tokio::spawn(async move { Some(lock(&mut own, lease).await.ok()?.key) });
    soon("a queue entry", async { while revision(client).await == before {} }).await;
    waiting
}

#[tokio::test]
async fn repeated_unlock_does_not_release_a_lock_that_was_acquired_again() {
    let server = start();
    let mut client = client(&server).await;
    let lease = grant(&mut client, 600).await;
    let mut earlier = Vec::new();
    for _ in 0..3 {
        let key = lock(&mut client, lease).await.unwrap().key;
        for key in &earlier {
            unlock(&mut client, key).await;
        }
        assert_eq!(count(&mut client, "l/").await, 1);
        assert_eq!(
            lock(&mut client, lease).await.unwrap().key,
            key,
            "a lease must keep its queue entry"
        );
        unlock(&mut client, &key).await;
        earlier.push(key);
    }
}

#[tokio::test]
async fn waiter_with_a_revoked_lease_is_not_granted_the_lock() {
    let server = start();
    let (mut client, mut operator) = (client(&server).await, server.connect());
    let lease = grant(&mut client, 600).await;
    let held = lock(&mut client, lease).await.unwrap();
    let leases = [grant(&mut client, 600).await, grant(&mut client, 600).await];
    let revoked = queue(&mut client, leases[0]).await;
    let next = queue(&mut client, leases[1]).await;
    let revoke = RevokeSession { session: leases[0].cast_unsigned(), ..Default::default() };
    operator.request(1, request::Body::RevokeSession(revoke));
    assert!(!matches!(operator.response(1), response::Body::Refused(_)));
    unlock(&mut client, &held.key).await;
    assert_eq!(soon("the failure", revoked).await.unwrap(), None);
    assert!(soon("the lock", next).await.unwrap().is_some());
}

#[tokio::test]
async fn cancelling_a_lock_call_keeps_the_key_that_a_concurrent_retry_uses() {
    let server = start();
    let mut client = client(&server).await;
    let leases = [grant(&mut client, 600).await, grant(&mut client, 600).await];
    let held = lock(&mut client, leases[0]).await.unwrap();
    let (first, repeated) =
        (queue(&mut client, leases[1]).await, queue(&mut client, leases[1]).await);
    first.abort();
    // Commands on one connection run in order, so the cleanup has finished after these calls.
    for _ in 0..3 {
        grant(&mut client, 600).await;
    }
    unlock(&mut client, &held.key).await;
    assert!(soon("the lock", repeated).await.unwrap().is_some());
    assert_eq!(count(&mut client, "l/").await, 1);
}

#[tokio::test]
async fn lock_is_granted_in_order_when_its_queue_is_too_long_for_the_node_thread() {
    let server = start();
    let mut client = client(&server).await;
    let mut leases = [0; 4];
    for lease in &mut leases {
        *lease = grant(&mut client, 600).await;
    }
    let held = lock(&mut client, leases[0]).await.unwrap();
    let second = queue(&mut client, leases[1]).await;
    for batch in 0..40 {
        let put = |index| {
            let key = format!("l/{batch}-{index}").into();
            let put = wire::PutRequest { key, lease: leases[2], ..Default::default() };
            wire::RequestOp { request: Some(wire::request_op::Request::RequestPut(put)) }
        };
        let txn = wire::TxnRequest { success: (0..125).map(put).collect(), ..Default::default() };
        let () = client.call("/etcdserverpb.KV/Txn", txn).await.unwrap();
    }
    let last = queue(&mut client, leases[3]).await;
    unlock(&mut client, &held.key).await;
    let key = soon("the second waiter", second).await.unwrap().unwrap();
    unlock(&mut client, &key).await;
    assert_eq!((count(&mut client, "l/").await, last.is_finished()), (5_001, false));
    let revoke = wire::LeaseRevokeRequest { id: leases[2] };
    let () = client.call("/etcdserverpb.Lease/LeaseRevoke", revoke).await.unwrap();
    assert!(soon("the last waiter", last).await.unwrap().is_some());
}

#[test]
fn stopping_a_server_deletes_the_keys_of_its_waiters_and_keeps_that_of_the_holder() {
    let (server, runtime) = (start(), crate::harness::runtime());
    let (waiting, _client) = runtime.block_on(async {
        let mut client = client(&server).await;
        let leases = [grant(&mut client, 600).await, grant(&mut client, 600).await];
        lock(&mut client, leases[0]).await.unwrap();
        (queue(&mut client, leases[1]).await, client)
    });
    let data_dir = server.stop();
    assert_eq!(runtime.block_on(waiting).unwrap(), None);
    let server = Running::start_in(data_dir, |config| config.etcd = Some(Default::default()));
    assert_eq!(runtime.block_on(async { count(&mut client(&server).await, "l/").await }), 1);
}

#[tokio::test]
async fn native_watch_reports_every_transition_of_an_etcd_lock() {
    let server = start();
    let (mut client, mut native) = (client(&server).await, server.connect());
    native.request(1, request::Body::Watch(Watch { prefix: "l".to_owned() }));
    native.response(1);
    let mut leases = [0; 3];
    for lease in &mut leases {
        *lease = grant(&mut client, 600).await;
    }
    let [a, b, c] = leases;
    let held = lock(&mut client, a).await.unwrap();
    let _waiting = (queue(&mut client, b).await, queue(&mut client, c).await);
    unlock(&mut client, &held.key).await;
    for id in [c, b] {
        let () = client
            .call("/etcdserverpb.Lease/LeaseRevoke", wire::LeaseRevokeRequest { id })
            .await
            .unwrap();
    }
    for expected in [
        ("granted", a, 2, 0),
        ("queued", b, 0, 1),
        ("queued", c, 0, 2),
        ("released", a, 2, 0),
        ("granted", b, 3, 0),
        ("cancelled", c, 0, 0),
        ("lost", b, 3, 0),
    ] {
        let response::Body::WatchEvent(it) = native.response(1) else { panic!("no event") };
        assert_eq!((&*it.event, it.session.cast_signed(), it.token, it.place), expected);
    }
}
