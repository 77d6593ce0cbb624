//! etcd API behaviour that depends on time, concurrent calls or a restart.

use bytes::Bytes;
use lockkeeper_wire::etcd::{self as wire, watch_request::RequestUnion};
use lockkeeper_wire::native::{
    GetLock, GetSession, ListLocks, RevokeSession, lock, request, response,
};
use tonic::{Code, Status};

use super::client::{Client, soon, start};
use crate::harness::Running;

const LOCK: &str = "/v3lockpb.Lock/Lock";
pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";

pub(crate) async fn client(server: &Running) -> Client {
    Client::connect(&server.address.to_string()).await
}

pub(crate) async fn grant(client: &mut Client, ttl: i64) -> i64 {
    let granted = client.call(GRANT, wire::LeaseGrantRequest { ttl, id: 0 }).await;
    let granted: wire::LeaseGrantResponse = granted.unwrap();
    assert_eq!(granted.ttl, ttl);
    granted.id
}

pub(crate) async fn put(client: &mut Client, key: &'static str, lease: i64) -> i64 {
    let put = wire::PutRequest { key: key.into(), lease, ..Default::default() };
    let put: wire::PutResponse = client.call("/etcdserverpb.KV/Put", put).await.unwrap();
    put.header.unwrap().revision
}

pub(crate) async fn count(client: &mut Client, key: &'static str) -> i64 {
    let (key, range_end) = (Bytes::from(key), Bytes::from_static(b"\0"));
    let range = wire::RangeRequest { key, range_end, ..Default::default() };
    let range: wire::RangeResponse = client.call("/etcdserverpb.KV/Range", range).await.unwrap();
    range.count
}

pub(crate) async fn lock(client: &mut Client, lease: i64) -> Result<wire::LockResponse, Status> {
    client.call(LOCK, wire::LockRequest { name: "l".into(), lease }).await
}

pub(crate) fn watch(create: wire::WatchCreateRequest) -> wire::WatchRequest {
    wire::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test]
async fn expired_lease_deletes_its_keys() {
    let server = start();
    let mut client = client(&server).await;
    let (kept, left) = (grant(&mut client, 1).await, grant(&mut client, 1).await);
    put(&mut client, "kept", kept).await;
    put(&mut client, "left", left).await;
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let renew = wire::LeaseKeepAliveRequest { id: kept };
    let (requests, mut responses) =
        client.stream::<_, wire::LeaseKeepAliveResponse>(path, renew).await;
    while count(&mut client, "left").await == 1 {
        assert_eq!(responses.next().await.ttl, 1);
        requests.send(renew).await.unwrap();
    }
    assert_eq!((responses.next().await.ttl, count(&mut client, "kept").await), (1, 1));
    // Requests sent just before the client closes its stream still get responses.
    for id in [left, kept] {
        requests.send(wire::LeaseKeepAliveRequest { id }).await.unwrap();
    }
    drop(requests);
    assert_eq!((responses.next().await.ttl, responses.next().await.ttl), (0, 1));
    assert!(responses.end().await.is_none());
}

#[tokio::test]
async fn revoked_lease_is_reported_as_ended_and_does_not_delay_others_on_its_stream() {
    let server = start();
    let (mut client, mut operator) = (client(&server).await, server.connect());
    let (revoked, kept) = (grant(&mut client, 600).await, grant(&mut client, 600).await);
    put(&mut client, "held", revoked).await;
    let revoke =
        RevokeSession { session: revoked.cast_unsigned(), now: false, reason: String::new() };
    operator.request(1, request::Body::RevokeSession(revoke));
    assert!(!matches!(operator.response(1), response::Body::Refused(_)));

    let renew = |id| wire::LeaseKeepAliveRequest { id };
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let (requests, mut responses) =
        client.stream::<_, wire::LeaseKeepAliveResponse>(path, renew(revoked)).await;
    requests.send(renew(kept)).await.unwrap();
    assert_eq!((responses.next().await.ttl, responses.next().await.ttl), (0, 600));
    assert_eq!(count(&mut client, "held").await, 1, "the key remains until the lease expires");
}

#[tokio::test]
async fn lock_waiters_queue_in_order_and_fail_when_their_lease_ends() {
    let server = start();
    let mut client = client(&server).await;
    let mut leases = Vec::new();
    for _ in 0..4 {
        leases.push(grant(&mut client, 600).await);
    }
    let first = lock(&mut client, leases[0]).await.unwrap();
    // The same lease already holds the lock.
    assert_eq!(lock(&mut client, leases[0]).await.unwrap().key, first.key);
    let mut waiting = Vec::new();
    for lease in &leases[1..] {
        let (mut own, lease) = (client.clone(), *lease);
        let before = count(&mut client, "l/").await;
        waiting.push(tokio::spawn(async move { lock(&mut own, lease).await }));
        let queued = async { while count(&mut client, "l/").await == before {} };
        soon("a queue entry", queued).await;
    }
    // Cancel one waiter and revoke another waiter's lease. Both leave the queue immediately.
    waiting.remove(0).abort();
    let left = async { while count(&mut client, "l/").await != 3 {} };
    soon("the queue entry is cancelled", left).await;
    let revoke = wire::LeaseRevokeRequest { id: leases[2] };
    let _: wire::LeaseRevokeResponse =
        client.call("/etcdserverpb.Lease/LeaseRevoke", revoke).await.unwrap();
    let error = soon("the end of a wait", waiting.remove(0)).await.unwrap().unwrap_err();
    assert_eq!(error.message(), "mutex: session is expired");
    let unlock = wire::UnlockRequest { key: first.key };
    let _: wire::UnlockResponse = client.call("/v3lockpb.Lock/Unlock", unlock).await.unwrap();
    let last = soon("the next holder", waiting.remove(0)).await.unwrap().unwrap();
    assert_eq!(last.key, format!("l/{:x}", leases[3]));
    assert_eq!(count(&mut client, "l/").await, 1);
}

#[tokio::test]
async fn watch_resumes_from_a_revision_after_a_restart() {
    let server = start();
    let mut client = client(&server).await;
    for _ in 0..3 {
        put(&mut client, "a", 0).await;
    }
    let lease = grant(&mut client, 600).await;
    let newest = put(&mut client, "b", lease).await;
    let data = server.stop();
    let server = Running::start_in(data, |config| config.etcd = Some(Default::default()));
    let mut client = self::client(&server).await;
    assert_eq!(put(&mut client, "a", 0).await, newest + 1);
    let (key, range_end, start_revision) = ("a".into(), "c".into(), newest - 1);
    let create = wire::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let (_requests, mut responses) = client.stream(WATCH, watch(create)).await;
    let created: wire::WatchResponse = responses.next().await;
    assert!(created.created && created.events.is_empty());
    let events = responses.next().await.events;
    let revisions = events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision);
    assert_eq!(revisions.collect::<Vec<_>>(), [newest - 1, newest, newest + 1]);
    assert_eq!(events[1].kv.as_ref().unwrap().lease, lease);
}

#[tokio::test]
async fn watch_reports_progress_and_compaction() {
    let server = start();
    let mut client = client(&server).await;
    for _ in 0..3 {
        put(&mut client, "a", 0).await;
    }
    let compact = wire::CompactionRequest { revision: 3, physical: false };
    let _: wire::CompactionResponse =
        client.call("/etcdserverpb.KV/Compact", compact).await.unwrap();
    let create = |start_revision, progress_notify| {
        let key = "a".into();
        watch(wire::WatchCreateRequest {
            key,
            start_revision,
            progress_notify,
            ..Default::default()
        })
    };
    let (requests, mut responses) = client.stream(WATCH, create(2, false)).await;
    let (created, cancelled): (wire::WatchResponse, _) =
        (responses.next().await, responses.next().await);
    assert!(created.created && !created.canceled);
    assert!(cancelled.canceled && cancelled.compact_revision == 3, "{cancelled:?}");
    requests.send(create(0, true)).await.unwrap();
    assert!(responses.next().await.created);
    let progress = responses.next().await;
    assert!(progress.events.is_empty() && progress.watch_id == 1, "{progress:?}");
    assert_eq!(progress.header.unwrap().revision, 4);
}

#[tokio::test]
async fn etcd_users_have_the_permissions_of_their_roles() {
    let server = start();
    let (mut anyone, mut ann) = (client(&server).await, client(&server).await);
    let name = || "ann".to_owned();
    let own = wire::Permission {
        perm_type: wire::permission::Type::Readwrite.into(),
        key: "ann/".into(),
        range_end: "ann0".into(),
    };
    let mut made = Vec::<wire::AuthResponse>::new();
    for user in ["root", "ann"] {
        let (user, role) = (user.to_owned(), user.to_owned());
        let add = wire::AuthUserAddRequest {
            name: user.clone(),
            password: format!("{user}'s"),
            ..Default::default()
        };
        made.push(anyone.call("/etcdserverpb.Auth/UserAdd", add).await.unwrap());
        let add = wire::AuthRoleAddRequest { name: role.clone() };
        made.push(anyone.call("/etcdserverpb.Auth/RoleAdd", add).await.unwrap());
        let grant = wire::AuthUserGrantRoleRequest { user, role };
        made.push(anyone.call("/etcdserverpb.Auth/UserGrantRole", grant).await.unwrap());
    }
    let allow = wire::AuthRoleGrantPermissionRequest { name: name(), perm: Some(own) };
    made.push(anyone.call("/etcdserverpb.Auth/RoleGrantPermission", allow).await.unwrap());
    let enable = wire::AuthEnableRequest {};
    made.push(anyone.call("/etcdserverpb.Auth/AuthEnable", enable).await.unwrap());
    let mut log_in = async |password: &str| {
        let request = wire::AuthenticateRequest { name: name(), password: password.to_owned() };
        let response = anyone.call("/etcdserverpb.Auth/Authenticate", request).await;
        response.map(|response: wire::AuthenticateResponse| response.token)
    };
    let error = log_in("ann").await.unwrap_err();
    assert!(error.message().ends_with("invalid user ID or password"), "{error}");
    ann.set_token(&log_in("ann's").await.unwrap());
    let put = |key: &'static str| wire::PutRequest { key: key.into(), ..Default::default() };
    let path = "/etcdserverpb.KV/Put";
    let try_put = async |client: &mut Client, key| {
        let put: Result<wire::PutResponse, _> = client.call(path, put(key)).await;
        put.map_or_else(|status| status.message().to_owned(), |_| "done".to_owned())
    };
    assert_eq!(try_put(&mut ann, "ann/1").await, "done");
    assert_eq!(try_put(&mut ann, "bob/1").await, "etcdserver: permission denied");
    assert_eq!(try_put(&mut anyone, "ann/1").await, "etcdserver: user name is empty");
    ann.set_token("junk.1");
    assert_eq!(try_put(&mut ann, "ann/1").await, "etcdserver: invalid auth token");
}

/// curl uses HTTP/2 by default over TLS.
#[tokio::test]
async fn http_endpoints_are_also_served_over_http2() {
    use http_body_util::{BodyExt, Full};
    let server = start();
    let stream = tokio::net::TcpStream::connect(server.address).await.unwrap();
    let (executor, stream) =
        (hyper_util::rt::TokioExecutor::new(), hyper_util::rt::TokioIo::new(stream));
    let handshake = hyper::client::conn::http2::handshake(executor, stream).await;
    let (mut client, connection) = handshake.unwrap();
    tokio::spawn(connection);
    for (path, body, status, part) in [
        ("/v3/kv/put", r#"{"key":"YQ=="}"#, 200, r#""revision":"2""#),
        ("/v3/kv/put", "{}", 400, "key is not provided"),
        ("/nosuch", "", 404, "/metrics"),
    ] {
        let body = Full::new(Bytes::from_static(body.as_bytes()));
        let uri = format!("http://{}{path}", server.address);
        let request = hyper::Request::post(uri).body(body).unwrap();
        let response = soon("a response", client.send_request(request)).await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        let text = soon("a body", response.into_body().collect()).await.unwrap().to_bytes();
        assert!(String::from_utf8_lossy(&text).contains(part), "{text:?}");
    }
}

#[tokio::test]
async fn etcd_locks_are_listed_in_name_order_across_pages() {
    let server = start();
    let mut client = client(&server).await;
    let leases = [grant(&mut client, 600).await, grant(&mut client, 600).await];
    // The order of these names differs from the order of their keys.
    let names = ["a", "a-b", "a/0", "a/z", "ab", "b"];
    let entries = names.map(|name| (name, leases[0]));
    for (name, lease) in entries.into_iter().chain([("a-b", leases[1]), ("b", leases[1])]) {
        for key in [format!("{name}/{lease:x}"), format!("{name}/other/data")] {
            put(&mut client, key.leak(), lease).await;
        }
    }
    let listed = tokio::task::spawn_blocking(move || {
        let (mut native, mut ids) = (server.connect(), 1..);
        let mut list = |prefix: &str, only_awaited| {
            let mut names = Vec::<String>::new();
            loop {
                let (id, after) = (ids.next().unwrap(), names.last().cloned().unwrap_or_default());
                let query = ListLocks {
                    prefix: prefix.into(),
                    after,
                    count_max: 1,
                    only_awaited,
                    compact: false,
                };
                native.request(id, request::Body::ListLocks(query));
                let response::Body::Locks(page) = native.response(id) else { panic!("no locks") };
                names.extend(page.locks.into_iter().map(|lock| lock.name));
                if !page.more {
                    return names.join(" ");
                }
            }
        };
        [list("", false), list("a/", false), list("", true), list("a", true)]
    });
    assert_eq!(listed.await.unwrap(), [&names.join(" "), "a/0 a/z", "a-b b", "a-b"]);
}

#[tokio::test]
async fn native_queries_show_the_queue_of_an_etcd_lock() {
    let server = start();
    let mut client = client(&server).await;
    let leases = [grant(&mut client, 600).await, grant(&mut client, 600).await];
    lock(&mut client, leases[0]).await.unwrap();
    let mut own = client.clone();
    let waiting = tokio::spawn(async move { lock(&mut own, leases[1]).await });
    soon("a queue entry", async { while count(&mut client, "l/").await != 2 {} }).await;
    let seen = tokio::task::spawn_blocking(move || {
        let mut native = server.connect();
        let get = GetLock { lock: "l".to_owned(), list_max: 10, with_same_name: false };
        native.request(1, request::Body::GetLock(get));
        native.request(2, request::Body::ListLocks(ListLocks::default()));
        let session = leases[1].cast_unsigned();
        native.request(3, request::Body::GetSession(GetSession { session }));
        ([1, 2, 3].map(|id| native.response(id)), server)
    });
    let (seen, _server) = seen.await.unwrap();
    let [
        response::Body::Lock(lock),
        response::Body::Locks(locks),
        response::Body::Session(waiting_one),
    ] = seen
    else {
        panic!("{seen:?}")
    };
    let sessions = [lock.holds[0].session, lock.waiters[0].session];
    assert_eq!(sessions.map(u64::cast_signed), leases);
    assert_eq!(locks.locks.len(), 1);
    assert_eq!((&*locks.locks[0].name, locks.locks[0].kind()), ("l", lock::Kind::Etcd));
    assert_eq!((&*waiting_one.waits[0].lock, waiting_one.waits[0].place), ("l", 1));
    waiting.abort();
}

#[tokio::test]
async fn grpc_is_rejected_with_a_hint_when_the_etcd_api_is_disabled() {
    let server = Running::start();
    let endpoint = format!("http://{}", server.address);
    let endpoint = tonic::transport::Endpoint::from_shared(endpoint).unwrap();
    // The failure occurs either on connecting or on the first call, depending on timing.
    if let Ok(channel) = soon("a connection", endpoint.connect()).await {
        let mut grpc = tonic::client::Grpc::new(channel);
        if grpc.ready().await.is_ok() {
            let path =
                tonic::codegen::http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Range");
            let codec = tonic_prost::ProstCodec::<_, wire::RangeResponse>::default();
            let request = tonic::Request::new(wire::RangeRequest::default());
            let error = soon("a response", grpc.unary(request, path, codec)).await.unwrap_err();
            assert_ne!(error.code(), Code::Ok);
        }
    }
    let response = crate::harness::http(&server, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    assert!(
        response.contains("505") && response.ends_with("start it with --etcd.\n"),
        "{response}"
    );
    server.assert_serves();
}
