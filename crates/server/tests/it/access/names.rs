//! One client's oversized name cannot break the listings and watches of other clients.

use lockkeeper_wire::etcd;
use lockkeeper_wire::native::{self as wire, Right, request::Body as RequestBody, response::Body};

use super::SecuredServer;
use super::zookeeper::logged_in;
use crate::etcd::calls;

#[tokio::test]
async fn oversized_lock_names_are_left_out_of_listings_and_watches() {
    const EPHEMERAL_SEQUENTIAL: i32 = 3;

    let mut secured = SecuredServer::start();
    secured.allow_only(Some((Right::Write, "*")));
    let mut native = secured.connect_as(&secured.token);
    native.request(1, RequestBody::Watch(wire::Watch::default()));
    native.response(1);
    let mut zk = logged_in(&secured);
    let path = zk.create(&format!("/{}", "p".repeat(10_000)), 0);
    zk.create(&format!("{path}/lock-"), EPHEMERAL_SEQUENTIAL);
    let mut client = calls::client(&secured.server).await;
    client.set_token(&secured.token);
    let lease = calls::grant(&mut client, 600).await;
    let key = format!("b/{}/{lease:x}", "n".repeat(1_100_000)).into();
    let put = etcd::PutRequest { key, lease, ..Default::default() };
    let _: etcd::PutResponse = client.call("/etcdserverpb.KV/Put", put).await.unwrap();
    calls::lock(&mut client, lease).await.unwrap();

    assert!(matches!(native.response(1), Body::WatchEvent(event) if event.lock == "l"));
    native.request(2, RequestBody::ListLocks(wire::ListLocks::default()));
    let Body::Locks(page) = native.response(2) else { panic!("no listing") };
    let names: Vec<_> = page.locks.iter().map(|lock| &*lock.name).collect();
    assert_eq!((names, page.more), (vec!["l"], false));
    // The lock is held, so it must not be reported as free.
    native.request(
        3,
        RequestBody::GetLock(wire::GetLock { lock: path, list_max: 0, with_same_name: false }),
    );
    assert!(native.rejection(3).message.contains("cannot be shown"));
}
