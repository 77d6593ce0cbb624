//! Quotas, and revoking all sessions of an identity, in every protocol.

use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::StreamExt;
use lockkeeper_wire::jute::ErrorCode;
use lockkeeper_wire::native::{
    self as wire, access_change::Change, request::Body as RequestBody, response::Body,
};

use super::{NAME, SecuredServer};
use crate::etcd::gateway::Gateway;
use crate::harness::{Client, LONG_TTL_MS, fresh_id, open, runtime};
use crate::zookeeper::client::{Zk, create};

const EPHEMERAL: i32 = 1;

fn set_quota(sessions_max: Option<u32>) -> Change {
    Change::SetSessionQuota(wire::SessionQuota { id: NAME.to_owned(), sessions_max, sessions: 0 })
}

impl SecuredServer {
    fn with_writer() -> Self {
        let mut secured = Self::start();
        secured.allow_only(Some((wire::Right::Write, "*")));
        secured
    }

    fn administer(&mut self, request: RequestBody) -> Body {
        self.requests += 1;
        self.administrator.request(self.requests, request);
        self.administrator.response(self.requests)
    }

    fn revoke_all(&mut self, request: &wire::RevokeSessionsOf) -> wire::RevokedSessions {
        let request = wire::RevokeSessionsOf { id: NAME.to_owned(), ..request.clone() };
        match self.administer(RequestBody::RevokeSessionsOf(request)) {
            Body::RevokedSessions(revoked) => revoked,
            other => panic!("{other:?}"),
        }
    }

    fn sessions(&mut self) -> Vec<wire::Session> {
        match self.administer(RequestBody::ListSessions(wire::ListSessions::default())) {
            Body::Sessions(page) => page.sessions,
            other => panic!("{other:?}"),
        }
    }

    fn native_client(&self) -> Client {
        let mut client = self.server.connect();
        let token = self.token.clone();
        client.request(1_000, RequestBody::Authenticate(wire::Authenticate { token }));
        assert_eq!(client.response(1_000), Body::Done(wire::Done {}));
        client
    }

    fn zookeeper_client(&self) -> Zk {
        let mut zk = Zk::new(&self.server);
        assert_eq!(zk.auth("digest", &format!("{NAME}:{}", self.token)), ErrorCode::OK);
        zk
    }

    /// Opens one session in each protocol.
    fn three_sessions(&self) -> (Client, Zk, Gateway) {
        let (mut native, mut zk) = (self.native_client(), self.zookeeper_client());
        let etcd = Gateway::with_token(&self.server, &self.token);
        native.open(fresh_id());
        native.acquire(2, "a");
        zk.create("/a", EPHEMERAL);
        etcd.ok(r#"lease/grant {"ID":-1,"TTL":9000000000}"#);
        (native, zk, etcd)
    }
}

#[test]
fn session_quota_is_shared_by_all_protocols() {
    let mut secured = SecuredServer::with_writer();
    secured.change(vec![set_quota(Some(3))]);
    let (_native, mut first, etcd) = secured.three_sessions();

    let mut native = secured.native_client();
    native.request(1, open(fresh_id(), LONG_TTL_MS));
    let refused = native.rejection(1);
    assert_eq!((&*refused.limit, refused.limit_max), ("session_quota", 3), "{refused:?}");
    etcd.expect(r#"lease/grant {"TTL":60}"#, "quota of 3 leases and sessions");
    let mut second = secured.zookeeper_client();
    assert_eq!(second.fails(&create("/b", EPHEMERAL)), ErrorCode::QUOTA_EXCEEDED);

    // Existing sessions keep working, and ending one frees its share.
    first.create("/c", EPHEMERAL);
    etcd.expect(r#"lease/keepalive {"ID":-1}"#, r#""TTL":"9000000000""#);
    etcd.ok(r#"lease/revoke {"ID":-1}"#);
    second.create("/b", EPHEMERAL);
    etcd.expect(r#"lease/grant {"TTL":60}"#, "quota of 3");
    secured.change(vec![set_quota(None)]);
    etcd.ok(r#"lease/grant {"TTL":60}"#);
}

#[test]
fn byte_quota_is_shared_by_all_protocols_and_never_prevents_a_release() {
    let mut secured = SecuredServer::with_writer();
    let quota = wire::ByteQuota { id: NAME.to_owned(), bytes_max: Some(700), bytes: 0 };
    secured.change(vec![Change::SetByteQuota(quota)]);
    let (mut native, mut zk, etcd) = secured.three_sessions();
    etcd.ok(r#"lock/lock {"name":<lock>,"lease":-1}"#);

    etcd.expect(r#"kv/put {"key":<key>}"#, "quota of 700 stored bytes");
    assert_eq!(zk.fails(&create("/b", EPHEMERAL)), ErrorCode::QUOTA_EXCEEDED);
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    let begin = wire::BeginOnce {
        acquire: 2,
        asked_stamp_ms: now_ms,
        now_stamp_ms: now_ms,
        ..Default::default()
    };
    native.request(3, RequestBody::BeginOnce(begin));
    let refused = native.rejection(3);
    assert_eq!((&*refused.limit, refused.limit_max), ("byte_quota", 700), "{refused:?}");

    etcd.ok(r#"lease/revoke {"ID":-1}"#);
    zk.delete("/a");
    etcd.ok(r#"kv/put {"key":<key>}"#);
}

#[test]
fn revoked_sessions_of_an_identity_keep_their_locks_unless_ended_immediately() {
    let mut secured = SecuredServer::with_writer();
    let _clients = secured.three_sessions();
    let _anonymous = Zk::new(&secured.server);
    let revoked_count =
        |sessions: &[wire::Session]| sessions.iter().filter(|it| it.is_revoked).count();

    let found = secured.revoke_all(&wire::RevokeSessionsOf { dry_run: true, ..Default::default() });
    assert_eq!((found.count, found.longest_ttl_ms, found.next), (3, 9_000_000_000_000, None));
    assert_eq!(revoked_count(&secured.sessions()), 0);

    assert_eq!(secured.revoke_all(&wire::RevokeSessionsOf::default()), found);
    let sessions = secured.sessions();
    assert_eq!((sessions.len(), revoked_count(&sessions)), (4, 3));
    let lock = wire::GetLock { lock: "a".to_owned(), list_max: 0, with_same_name: false };
    let lock = secured.administer(RequestBody::GetLock(lock));
    assert!(matches!(&lock, Body::Lock(lock) if lock.hold_count == 1), "{lock:?}");

    secured.revoke_all(&wire::RevokeSessionsOf { now: true, ..Default::default() });
    let sessions = secured.sessions();
    assert_eq!((sessions.len(), revoked_count(&sessions)), (1, 0));
}

#[test]
fn thousands_of_leases_are_ended_in_batches() {
    let mut secured = SecuredServer::with_writer();
    runtime().block_on(async {
        let mut client = crate::etcd::calls::client(&secured.server).await;
        client.set_token(&secured.token);
        let grants = futures_util::stream::iter(0..2_100).for_each_concurrent(50, |_| {
            let mut client = client.clone();
            async move {
                let grant = lockkeeper_wire::etcd::LeaseGrantRequest { ttl: 100_000, id: 0 };
                client.call::<_, ()>("/etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();
            }
        });
        grants.await;
    });
    let mut request = wire::RevokeSessionsOf { now: true, ..Default::default() };
    for count in [1_000, 1_000, 100] {
        let revoked = secured.revoke_all(&request);
        assert_eq!(revoked.count, count);
        request.after = revoked.next;
    }
    assert_eq!((request.after, secured.sessions()), (None, Vec::new()));
}
