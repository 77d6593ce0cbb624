//! Withdrawn rights and invalidated access tokens end watches and waits in every protocol, while
//! holders can still renew and release.

use std::thread;

use lockkeeper_test_support::wait::eventually;
use lockkeeper_wire::etcd;
use lockkeeper_wire::jute::ErrorCode;
use lockkeeper_wire::native::access_change::Change;
use lockkeeper_wire::native::{
    self as wire, Right, refused::Code, request::Body as RequestBody, response::Body,
};

use super::zookeeper::logged_in;
use super::{NAME, SecuredServer};
use crate::etcd::calls;
use crate::etcd::gateway::Gateway;
use crate::harness::{acquire, fresh_id};
use crate::zookeeper::client::{children, delete};

/// The ways in which the test client can lose its `write` permission on `a`.
const LOSSES: [fn(&mut SecuredServer); 3] =
    [withdraw, |secured| secured.allow_only(Some((Right::Write, "b"))), invalidate_token];

fn withdraw(secured: &mut SecuredServer) {
    secured.allow_only(None);
}

fn invalidate_token(secured: &mut SecuredServer) {
    secured.change(vec![Change::RemoveTokens(NAME.to_owned())]);
}

fn writer_of(name: &str) -> SecuredServer {
    let mut secured = SecuredServer::start().at_newest_level();
    secured.allow_only(Some((Right::Write, name)));
    secured
}

#[test]
fn invalidating_a_token_closes_an_idle_native_watch() {
    let mut secured = writer_of("a");
    let mut client = secured.connect_as(&secured.token);
    client.request(1, RequestBody::Watch(wire::Watch { prefix: "a".to_owned() }));
    assert_eq!(client.response(1), Body::Done(wire::Done {}));
    invalidate_token(&mut secured);
    assert!(client.goodbye().contains("access token is not valid"));
}

#[test]
fn native_waiter_is_told_and_removed_while_the_holder_keeps_its_lock() {
    let mut secured = writer_of("a");
    let other = secured.add_client("other", Right::Write, "a");
    let tokens = [&secured.token, &secured.token, &other];
    let [mut holder, mut waiter, mut next] = tokens.map(|token| secured.connect_as(token));
    for client in [&mut holder, &mut waiter, &mut next] {
        client.open(fresh_id());
        client.request(2, acquire("a"));
        assert!(matches!(client.response(2), Body::Granted(_) | Body::Queued(_)));
    }
    secured.allow_only(Some((Right::Read, "a")));
    assert_eq!(waiter.rejection(2).code(), Code::NotAllowed);
    assert!(matches!(waiter.response(0), Body::LostEvent(lost) if lost.acquire == 2));
    holder.request(3, RequestBody::Release(wire::Release { acquire: 2 }));
    assert!(matches!(holder.response(3), Body::Released(_)));
    assert!(matches!(next.response(0), Body::GrantedEvent(_)));
}

#[test]
fn etcd_waiter_is_told_and_removed() {
    const COUNT: &str = r#"kv/range {"key":<a/>,"range_end":<a0>,"count_only":true}"#;

    for (path, lose) in
        ["lock/lock", "election/campaign"].iter().flat_map(|it| LOSSES.map(|lose| (it, lose)))
    {
        let mut secured = writer_of("a");
        let other = secured.add_client("other", Right::Write, "a");
        let [holder, waiter] =
            [&other, &secured.token].map(|it| Gateway::with_token(&secured.server, it));
        let request = format!(r#"{path} {{"name":<a>}}"#);
        holder.ok(&request);
        let waiting = thread::spawn(move || waiter.send(&request));
        eventually("the waiter is queued", || holder.send(COUNT).contains(r#""count":"2""#));
        lose(&mut secured);
        let response = waiting.join().unwrap();
        assert!(response.contains("permission denied"), "{response}");
        eventually("the waiter is removed", || holder.send(COUNT).contains(r#""count":"1""#));
    }
}

#[tokio::test]
async fn idle_etcd_watch_and_observer_end_when_access_is_lost() {
    for lose in LOSSES {
        let mut secured = writer_of("a");
        let mut client = calls::client(&secured.server).await;
        client.set_token(&secured.token);
        calls::put(&mut client, "a/leader", 0).await;
        let create =
            calls::watch(etcd::WatchCreateRequest { key: "a".into(), ..Default::default() });
        let (_requests, mut watch) =
            client.stream::<_, etcd::WatchResponse>(calls::WATCH, create).await;
        let (path, name) = ("/v3electionpb.Election/Observe", "a".into());
        let (_, mut observer) =
            client.stream::<_, etcd::LeaderResponse>(path, etcd::LeaderRequest { name }).await;
        assert!(watch.next().await.created && observer.next().await.kv.is_some());
        lose(&mut secured);
        assert!(watch.next().await.cancel_reason.contains("permission denied"));
        assert_eq!(observer.failure().await.code(), tonic::Code::PermissionDenied);
    }
}

#[test]
fn etcd_holder_without_any_right_can_renew_and_release() {
    let mut secured = writer_of("a");
    let [other, admin] = [("other", Right::Write, "b"), ("me", Right::Admin, "*")]
        .map(|(name, right, on)| secured.add_client(name, right, on));
    let [holder, other, admin] =
        [&secured.token, &other, &admin].map(|it| Gateway::with_token(&secured.server, it));
    holder.ok(r#"lease/grant {"ID":1,"TTL":600}"#);
    holder.ok(r#"election/campaign {"name":<a/elected>,"lease":1}"#);
    for name in ["unlocked", "deleted", "revoked"] {
        holder.ok(&format!(r#"lock/lock {{"name":<a/{name}>,"lease":1}}"#));
    }
    withdraw(&mut secured);
    for denied in [
        r#"lock/lock {"name":<a/new>,"lease":1}"#,
        r#"election/proclaim {"leader":{"key":<a/elected/1>,"rev":2,"lease":1}}"#,
        r#"kv/txn {"success":[{"request_put":{"key":<a/deleted/1>,"lease":1}}]}"#,
        r#"kv/txn {"success":[{"request_range":{"key":<a/deleted/1>}}]}"#,
        r#"kv/deleterange {"key":<a/>,"range_end":<a0>}"#,
    ] {
        holder.expect(denied, "permission denied");
    }
    for (request, expected, key_count) in [
        (r#"lease/keepalive {"ID":1}"#, r#""TTL":"600""#, 4),
        (r#"election/resign {"leader":{"key":<a/elected/1>,"rev":2}}"#, "200 OK", 3),
        (r#"lock/unlock {"key":<a/unlocked/1>}"#, "200 OK", 2),
        (r#"kv/deleterange {"key":<a/deleted/1>}"#, "200 OK", 1),
    ] {
        other.expect(request, "permission denied");
        holder.expect(request, expected);
        admin.expect(
            r#"kv/range {"key":<a/>,"range_end":<a0>}"#,
            &format!(r#""count":"{key_count}""#),
        );
    }
    holder.ok(r#"lease/revoke {"ID":1}"#);
    // The lease is reported as expired.
    holder.expect(r#"lease/keepalive {"ID":1}"#, r#""ID":"1"}"#);
}

#[test]
fn zookeeper_waiter_is_disconnected_and_both_contenders_can_delete_only_their_own_znode() {
    const EPHEMERAL_SEQUENTIAL: i32 = 3;

    let mut secured = writer_of("/a");
    let (mut holder, mut waiter) = (logged_in(&secured), logged_in(&secured));
    holder.create("/a", 0);
    let held = holder.create("/a/lock-", EPHEMERAL_SEQUENTIAL);
    let queued = waiter.create("/a/lock-", EPHEMERAL_SEQUENTIAL);
    withdraw(&mut secured);
    waiter.assert_closed();
    let mut waiter = waiter.resumed(secured.server.zookeeper.unwrap()).expect("a live session");
    assert_eq!(waiter.auth("digest", &format!("{NAME}:{}", secured.token)), ErrorCode::OK);
    assert_eq!(waiter.fails(&children("/a", false)), ErrorCode::NO_AUTH);
    assert_eq!(waiter.fails(&delete(&held)), ErrorCode::NO_AUTH);
    waiter.delete(&queued);
    holder.delete(&held);
    assert_eq!(holder.fails(&delete("/a")), ErrorCode::NO_AUTH);
}
