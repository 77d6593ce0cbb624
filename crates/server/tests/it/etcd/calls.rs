//! What depends on time, on other calls, or on a restart.

use bytes::Bytes;
use lockkeeper_wire::etcd::{self as wire, watch_request::RequestUnion};
use lockkeeper_wire::native::{GetLock, GetSession, ListLocks, lock, request, response};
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
    let granted = client.ask(GRANT, wire::LeaseGrantRequest { ttl, id: 0 }).await;
    let granted: wire::LeaseGrantResponse = granted.unwrap();
    assert_eq!(granted.ttl, ttl);
    granted.id
}

pub(crate) async fn put(client: &mut Client, key: &'static str, lease: i64) -> i64 {
    let put = wire::PutRequest { key: key.into(), lease, ..Default::default() };
    let put: wire::PutResponse = client.ask("/etcdserverpb.KV/Put", put).await.unwrap();
    put.header.unwrap().revision
}

pub(crate) async fn count(client: &mut Client, key: &'static str) -> i64 {
    let (key, range_end) = (Bytes::from(key), Bytes::from_static(b"\0"));
    let range = wire::RangeRequest { key, range_end, ..Default::default() };
    let range: wire::RangeResponse = client.ask("/etcdserverpb.KV/Range", range).await.unwrap();
    range.count
}

pub(crate) async fn lock(client: &mut Client, lease: i64) -> Result<wire::LockResponse, Status> {
    client.ask(LOCK, wire::LockRequest { name: "l".into(), lease }).await
}

pub(crate) fn watch(create: wire::WatchCreateRequest) -> wire::WatchRequest {
    wire::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test]
async fn a_lease_that_is_not_renewed_ends_with_its_keys() {
    let server = start();
    let mut client = client(&server).await;
    let (kept, left) = (grant(&mut client, 1).await, grant(&mut client, 1).await);
    put(&mut client, "kept", kept).await;
    put(&mut client, "left", left).await;
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let renew = wire::LeaseKeepAliveRequest { id: kept };
    let (asks, mut answers) = client.stream::<_, wire::LeaseKeepAliveResponse>(path, renew).await;
    while count(&mut client, "left").await == 1 {
        assert_eq!(answers.next().await.ttl, 1);
        asks.send(renew).await.unwrap();
    }
    assert_eq!((answers.next().await.ttl, count(&mut client, "kept").await), (1, 1));
    // The client says its last, and is answered all the same.
    for id in [left, kept] {
        asks.send(wire::LeaseKeepAliveRequest { id }).await.unwrap();
    }
    drop(asks);
    assert_eq!((answers.next().await.ttl, answers.next().await.ttl), (0, 1));
    assert!(answers.end().await.is_none());
}

#[tokio::test]
async fn locks_stand_in_line_and_hear_of_the_end_of_their_lease() {
    let server = start();
    let mut client = client(&server).await;
    let mut leases = Vec::new();
    for _ in 0..4 {
        leases.push(grant(&mut client, 600).await);
    }
    let first = lock(&mut client, leases[0]).await.unwrap();
    // The same lease has the lock already.
    assert_eq!(lock(&mut client, leases[0]).await.unwrap().key, first.key);
    let mut waiting = Vec::new();
    for lease in &leases[1..] {
        let (mut own, lease) = (client.clone(), *lease);
        let before = count(&mut client, "l/").await;
        waiting.push(tokio::spawn(async move { lock(&mut own, lease).await }));
        let stands = async { while count(&mut client, "l/").await == before {} };
        soon("a place", stands).await;
    }
    // One gives up, and one's lease ends: both are gone at once.
    waiting.remove(0).abort();
    let left = async { while count(&mut client, "l/").await != 3 {} };
    soon("the place given up", left).await;
    let revoke = wire::LeaseRevokeRequest { id: leases[2] };
    let _: wire::LeaseRevokeResponse =
        client.ask("/etcdserverpb.Lease/LeaseRevoke", revoke).await.unwrap();
    let error = soon("the end of a wait", waiting.remove(0)).await.unwrap().unwrap_err();
    assert_eq!(error.message(), "mutex: session is expired");
    let unlock = wire::UnlockRequest { key: first.key };
    let _: wire::UnlockResponse = client.ask("/v3lockpb.Lock/Unlock", unlock).await.unwrap();
    let last = soon("the next holder", waiting.remove(0)).await.unwrap().unwrap();
    assert_eq!(last.key, format!("l/{:x}", leases[3]));
    assert_eq!(count(&mut client, "l/").await, 1);
}

#[tokio::test]
async fn a_watch_goes_on_after_a_restart_where_it_was() {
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
    let (_asks, mut answers) = client.stream(WATCH, watch(create)).await;
    let created: wire::WatchResponse = answers.next().await;
    assert!(created.created && created.events.is_empty());
    let events = answers.next().await.events;
    let revisions = events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision);
    assert_eq!(revisions.collect::<Vec<_>>(), [newest - 1, newest, newest + 1]);
    assert_eq!(events[1].kv.as_ref().unwrap().lease, lease);
}

#[tokio::test]
async fn a_watch_says_how_far_it_is_and_what_is_forgotten() {
    let server = start();
    let mut client = client(&server).await;
    for _ in 0..3 {
        put(&mut client, "a", 0).await;
    }
    let compact = wire::CompactionRequest { revision: 3, physical: false };
    let _: wire::CompactionResponse =
        client.ask("/etcdserverpb.KV/Compact", compact).await.unwrap();
    let create = |start_revision, progress_notify| {
        let key = "a".into();
        watch(wire::WatchCreateRequest {
            key,
            start_revision,
            progress_notify,
            ..Default::default()
        })
    };
    let (asks, mut answers) = client.stream(WATCH, create(2, false)).await;
    let (created, cancelled): (wire::WatchResponse, _) =
        (answers.next().await, answers.next().await);
    assert!(created.created && !created.canceled);
    assert!(cancelled.canceled && cancelled.compact_revision == 3, "{cancelled:?}");
    asks.send(create(0, true)).await.unwrap();
    assert!(answers.next().await.created);
    let progress = answers.next().await;
    assert!(progress.events.is_empty() && progress.watch_id == 1, "{progress:?}");
    assert_eq!(progress.header.unwrap().revision, 4);
}

#[tokio::test]
async fn users_may_do_what_their_roles_say() {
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
        made.push(anyone.ask("/etcdserverpb.Auth/UserAdd", add).await.unwrap());
        let add = wire::AuthRoleAddRequest { name: role.clone() };
        made.push(anyone.ask("/etcdserverpb.Auth/RoleAdd", add).await.unwrap());
        let grant = wire::AuthUserGrantRoleRequest { user, role };
        made.push(anyone.ask("/etcdserverpb.Auth/UserGrantRole", grant).await.unwrap());
    }
    let allow = wire::AuthRoleGrantPermissionRequest { name: name(), perm: Some(own) };
    made.push(anyone.ask("/etcdserverpb.Auth/RoleGrantPermission", allow).await.unwrap());
    let enable = wire::AuthEnableRequest {};
    made.push(anyone.ask("/etcdserverpb.Auth/AuthEnable", enable).await.unwrap());
    let mut log_in = async |password: &str| {
        let ask = wire::AuthenticateRequest { name: name(), password: password.to_owned() };
        let answer = anyone.ask("/etcdserverpb.Auth/Authenticate", ask).await;
        answer.map(|answer: wire::AuthenticateResponse| answer.token)
    };
    let error = log_in("ann").await.unwrap_err();
    assert!(error.message().ends_with("invalid user ID or password"), "{error}");
    ann.set_token(&log_in("ann's").await.unwrap());
    let put = |key: &'static str| wire::PutRequest { key: key.into(), ..Default::default() };
    let path = "/etcdserverpb.KV/Put";
    let told = async |client: &mut Client, key| {
        let put: Result<wire::PutResponse, _> = client.ask(path, put(key)).await;
        put.map_or_else(|status| status.message().to_owned(), |_| "done".to_owned())
    };
    assert_eq!(told(&mut ann, "ann/1").await, "done");
    assert_eq!(told(&mut ann, "bob/1").await, "etcdserver: permission denied");
    assert_eq!(told(&mut anyone, "ann/1").await, "etcdserver: user name is empty");
    ann.set_token("junk.1");
    assert_eq!(told(&mut ann, "ann/1").await, "etcdserver: invalid auth token");
}

/// As curl does within TLS.
#[tokio::test]
async fn pages_are_served_by_http_2_as_well() {
    use http_body_util::{BodyExt, Full};
    let server = start();
    let stream = tokio::net::TcpStream::connect(server.address).await.unwrap();
    let (executor, stream) =
        (hyper_util::rt::TokioExecutor::new(), hyper_util::rt::TokioIo::new(stream));
    let greeted = hyper::client::conn::http2::handshake(executor, stream).await;
    let (mut client, connection) = greeted.unwrap();
    tokio::spawn(connection);
    for (path, body, status, part) in [
        ("/v3/kv/put", r#"{"key":"YQ=="}"#, 200, r#""revision":"2""#),
        ("/v3/kv/put", "{}", 400, "key is not provided"),
        ("/nosuch", "", 404, "/metrics"),
    ] {
        let body = Full::new(Bytes::from_static(body.as_bytes()));
        let uri = format!("http://{}{path}", server.address);
        let request = hyper::Request::post(uri).body(body).unwrap();
        let answer = soon("an answer", client.send_request(request)).await.unwrap();
        assert_eq!(answer.status(), status, "{path}");
        let text = soon("a body", answer.into_body().collect()).await.unwrap().to_bytes();
        assert!(String::from_utf8_lossy(&text).contains(part), "{text:?}");
    }
}

#[tokio::test]
async fn lockkeepers_clients_see_the_line_of_a_lock() {
    let server = start();
    let mut client = client(&server).await;
    let leases = [grant(&mut client, 600).await, grant(&mut client, 600).await];
    lock(&mut client, leases[0]).await.unwrap();
    let mut own = client.clone();
    let waiting = tokio::spawn(async move { lock(&mut own, leases[1]).await });
    soon("a place", async { while count(&mut client, "l/").await != 2 {} }).await;
    let seen = tokio::task::spawn_blocking(move || {
        let mut native = server.connect();
        let get = GetLock { lock: "l".to_owned(), list_max: 10 };
        native.ask(1, request::Body::GetLock(get));
        native.ask(2, request::Body::ListLocks(ListLocks::default()));
        let session = leases[1].cast_unsigned();
        native.ask(3, request::Body::GetSession(GetSession { session }));
        ([1, 2, 3].map(|id| native.answer(id)), server)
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
async fn without_the_setting_grpc_is_refused_in_words() {
    let server = Running::start();
    let endpoint = format!("http://{}", server.address);
    let endpoint = tonic::transport::Endpoint::from_shared(endpoint).unwrap();
    // Whether it fails now or with the first call depends on who is quicker.
    if let Ok(channel) = soon("a connection", endpoint.connect()).await {
        let mut grpc = tonic::client::Grpc::new(channel);
        if grpc.ready().await.is_ok() {
            let path =
                tonic::codegen::http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Range");
            let codec = tonic_prost::ProstCodec::<_, wire::RangeResponse>::default();
            let ask = tonic::Request::new(wire::RangeRequest::default());
            let error = soon("an answer", grpc.unary(ask, path, codec)).await.unwrap_err();
            assert_ne!(error.code(), Code::Ok);
        }
    }
    let answer = crate::harness::http(&server, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    assert!(answer.contains("505") && answer.ends_with("start it with --etcd.\n"), "{answer}");
    server.assert_serves();
}
