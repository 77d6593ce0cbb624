//! Native protocol sessions: locks, events, resumption, queries and operator requests.

use lockkeeper_wire::native::{
    self as wire, Cancel, GetLock, Release, Released, Revoke, refused::Code,
    request::Body as RequestBody, response::Body,
};

use crate::harness::{Client, LONG_TTL_MS, Running, SECRET, acquire, fresh_id, resume};

#[test]
fn a_released_lock_is_granted_to_the_next_waiter() {
    let server = Running::start();
    let mut holder = server.connect();
    let mut waiter = server.connect();
    let holder_id = fresh_id();
    holder.open(holder_id);
    waiter.open(fresh_id());

    let token = holder.acquire(2, "deploy/prod");
    waiter.request(2, acquire("deploy/prod"));
    let Body::Queued(queued) = waiter.response(2) else { panic!("not queued") };
    assert_eq!((queued.place, queued.hold_count), (1, 1));
    let hold = queued.holder.unwrap();
    assert_eq!((hold.session, hold.acquire, hold.token), (holder_id, 2, token));

    holder.request(3, RequestBody::Release(Release { acquire: 2 }));
    assert_eq!(holder.response(3), Body::Released(Released { token, remaining: 0 }));
    let Body::GrantedEvent(granted) = waiter.response(0) else { panic!("not granted") };
    assert_eq!(granted.acquire, 2);
    assert!(granted.token > token);

    // A repeated release does not release the new holder's lock.
    holder.request(3, RequestBody::Release(Release { acquire: 2 }));
    assert_eq!(holder.response(3), Body::Released(Released { token, remaining: 0 }));
    assert!(confirm(&mut waiter, 4, 2).is_ok());
    assert_eq!(confirm(&mut holder, 4, 2), Err(Code::NotHeld));
}

#[test]
fn busy_rejection_includes_the_holder() {
    let server = Running::start();
    let mut holder = server.connect();
    let holder_id = fresh_id();
    holder.open(holder_id);
    let token = holder.acquire(2, "a");
    let mut other = server.connect();
    other.open(fresh_id());
    let try_acquire = wire::Acquire { lock: "a".to_owned(), ..wire::Acquire::default() };
    other.request(2, RequestBody::Acquire(try_acquire));
    let refused = other.rejection(2);
    assert_eq!(refused.code(), Code::Busy);
    let hold = refused.holder.unwrap();
    assert_eq!((hold.session, hold.token), (holder_id, token));
}

#[test]
fn pipelined_requests_get_responses_in_order() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    let mut bytes = bytes::BytesMut::new();
    for id in 2..1_002 {
        let body = if id % 2 == 0 {
            acquire("a")
        } else {
            RequestBody::Release(Release { acquire: id - 1 })
        };
        let request = wire::Request { id, floor: 1, body: Some(body) };
        wire::encode(&request, wire::REQUEST_BYTES_MAX, &mut bytes).unwrap();
    }
    std::io::Write::write_all(&mut client.stream, &bytes).unwrap();
    let mut newest = 0;
    for id in 2..1_002 {
        match client.response(id) {
            Body::Granted(granted) => {
                assert!(granted.token > newest);
                newest = granted.token;
            }
            Body::Released(released) => assert_eq!(released.token, newest),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn heartbeat_confirmation_carries_the_request_id() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    for id in [2, 3] {
        client.request(id, RequestBody::Heartbeat(wire::Heartbeat {}));
        assert_eq!(
            client.response(id),
            Body::HeartbeatConfirmed(wire::HeartbeatConfirmed::default())
        );
    }
}

#[test]
fn resumed_session_keeps_its_held_locks_and_queued_requests() {
    let server = Running::start();
    let session = fresh_id();
    let mut first = server.connect();
    first.open(session);
    let token = first.acquire(2, "mine");
    let mut other = server.connect();
    other.open(fresh_id());
    other.acquire(2, "theirs");
    first.request(3, acquire("theirs"));
    assert!(matches!(first.response(3), Body::Queued(_)));

    let mut second = server.connect();
    second.request(4, resume(session, &SECRET));
    let state = second.session_state(4);
    assert_eq!(state.session, session);
    let held = wire::HeldItem { acquire: 2, lock: "mine".to_owned(), token, is_revoked: false };
    assert_eq!(state.holds, [held]);
    let waits = wire::WaitingItem { acquire: 3, lock: "theirs".to_owned(), place: 1 };
    assert_eq!(state.waits, [waits]);
    assert!(state.token_now >= token && !state.more);
    first.goodbye();

    // Later events arrive on the new connection.
    other.request(3, RequestBody::Release(Release { acquire: 2 }));
    other.response(3);
    let Body::GrantedEvent(granted) = second.response(0) else { panic!("not granted") };
    assert_eq!(granted.acquire, 3);
}

#[test]
fn ending_a_session_releases_its_locks() {
    let server = Running::start();
    let mut holder = server.connect();
    let session = fresh_id();
    holder.open(session);
    holder.acquire(2, "a");
    let mut waiter = server.connect();
    waiter.open(fresh_id());
    waiter.request(2, acquire("a"));
    waiter.response(2);

    // Another client ends the session with its secret.
    let mut helper = server.connect();
    let secret = SECRET.to_vec();
    helper.request(1, RequestBody::EndSession(wire::EndSession { session, secret }));
    assert_eq!(helper.response(1), Body::Done(wire::Done {}));
    let lost = wire::LostEvent { acquire: 2, reason: "closed".to_owned() };
    assert_eq!(holder.response(0), Body::LostEvent(lost));
    let ended = wire::SessionEndedEvent { reason: "closed".to_owned() };
    assert_eq!(holder.response(0), Body::SessionEndedEvent(ended));
    assert!(matches!(waiter.response(0), Body::GrantedEvent(_)));
    // The connection stays open and can open another session.
    holder.request(3, acquire("b"));
    assert_eq!(holder.rejection(3).code(), Code::UnknownSession);
    holder.open(fresh_id());
    holder.acquire(4, "b");
}

#[test]
fn a_waiting_acquire_can_be_cancelled() {
    let server = Running::start();
    let mut holder = server.connect();
    holder.open(fresh_id());
    holder.acquire(2, "a");
    let mut waiter = server.connect();
    waiter.open(fresh_id());
    waiter.request(2, acquire("a"));
    waiter.response(2);
    waiter.request(3, RequestBody::Cancel(Cancel { acquire: 2, undo: false }));
    assert_eq!(waiter.response(3), Body::Done(wire::Done {}));
    let lock = get_lock(&mut waiter, 4, "a");
    assert_eq!((lock.hold_count, lock.waiter_count), (1, 0));
}

#[test]
fn queries_show_holders_and_waiters() {
    let server = Running::start();
    let (holder_id, waiter_id) = (fresh_id(), fresh_id());
    let mut holder = server.connect();
    holder.open(holder_id);
    let token = holder.acquire(2, "deploy/prod");
    holder.acquire(3, "deploy/test");
    holder.acquire(4, "other");
    let mut waiter = server.connect();
    waiter.open(waiter_id);
    waiter.request(2, acquire("deploy/prod"));
    waiter.response(2);

    // Queries need no session.
    let mut visitor = server.connect();
    let lock = get_lock(&mut visitor, 1, "deploy/prod");
    assert_eq!((lock.holds[0].session, lock.holds[0].token), (holder_id, token));
    assert!(lock.holds[0].lease_left_ms.is_some_and(|left_ms| left_ms <= LONG_TTL_MS));
    assert_eq!((lock.waiters[0].session, lock.waiters[0].place), (waiter_id, 1));
    assert_eq!(get_lock(&mut visitor, 2, "nobody/knows/it").hold_count, 0);

    let list = |after: &str, count_max| {
        let (prefix, after) = ("deploy/".to_owned(), after.to_owned());
        RequestBody::ListLocks(wire::ListLocks { prefix, after, count_max, ..Default::default() })
    };
    visitor.request(3, list("", 1));
    let Body::Locks(page) = visitor.response(3) else { panic!("no locks") };
    assert_eq!((page.locks[0].name.as_str(), page.more), ("deploy/prod", true));
    visitor.request(4, list("deploy/prod", 1));
    let Body::Locks(page) = visitor.response(4) else { panic!("no locks") };
    assert_eq!((page.locks[0].name.as_str(), page.more), ("deploy/test", false));

    visitor.request(5, RequestBody::GetSession(wire::GetSession { session: holder_id }));
    let Body::Session(session) = visitor.response(5) else { panic!("no session") };
    assert_eq!((session.item_count, session.holds.len()), (3, 3));
    visitor.request(6, RequestBody::GetSession(wire::GetSession { session: 1 }));
    assert_eq!(visitor.rejection(6).code(), Code::NotFound);
    visitor.request(7, RequestBody::ListSessions(wire::ListSessions { after: 0, count_max: 0 }));
    let Body::Sessions(page) = visitor.response(7) else { panic!("no sessions") };
    assert_eq!(page.sessions.len(), 2);
    // A new cluster may be assigned its ID only after its first requests.
    let cluster = (8..)
        .map(|id| {
            visitor.request(id, RequestBody::ClusterStatus(wire::ClusterStatus::default()));
            let Body::Cluster(cluster) = visitor.response(id) else { panic!("no cluster") };
            cluster
        })
        .find(|cluster| !cluster.cluster_id.is_empty())
        .unwrap();
    assert_eq!(cluster.cluster_id.len(), 32);
    assert_eq!((cluster.node, cluster.leader, cluster.session_count), (1, 1, 2));
    assert_eq!((cluster.hold_count, cluster.waiter_count), (3, 1));
}

#[test]
fn a_watch_reports_every_transition_until_it_is_stopped() {
    let server = Running::start();
    let mut watcher = server.connect();
    watcher.request(7, RequestBody::Watch(wire::Watch { prefix: "a/".to_owned() }));
    assert_eq!(watcher.response(7), Body::Done(wire::Done {}));
    let session = fresh_id();
    let mut client = server.connect();
    client.open(session);
    let token = client.acquire(2, "a/b");
    client.acquire(3, "b/a");
    client.request(4, RequestBody::Release(Release { acquire: 2 }));
    client.response(4);
    for event in ["granted", "released"] {
        let Body::WatchEvent(received) = watcher.response(7) else { panic!("no event") };
        assert_eq!((received.event.as_str(), received.lock.as_str()), (event, "a/b"));
        assert_eq!((received.session, received.acquire, received.token), (session, 2, token));
    }
    watcher.request(8, RequestBody::StopWatch(wire::StopWatch { watch: 7 }));
    assert_eq!(watcher.response(8), Body::Done(wire::Done {}));
    client.acquire(5, "a/b");
    // The next message is the query response, so no event was sent.
    assert_eq!(get_lock(&mut watcher, 9, "a/b").hold_count, 1);
}

#[test]
fn revoking_a_lock_requires_the_current_fencing_token_and_notifies_the_holder() {
    let server = Running::start();
    let mut holder = server.connect();
    holder.open(fresh_id());
    let token = holder.acquire(2, "a");
    let mut operator = server.connect();
    let revoke = |if_token, now| {
        RequestBody::Revoke(Revoke { lock: "a".to_owned(), if_token, now, reason: String::new() })
    };

    operator.request(1, revoke(token - 1, false));
    let refused = operator.rejection(1);
    assert_eq!((refused.code(), refused.current_token), (Code::StaleToken, token));
    operator.request(2, revoke(token, false));
    assert_eq!(operator.response(2), Body::Done(wire::Done {}));
    assert_eq!(holder.response(0), Body::RevokedEvent(wire::RevokedEvent { acquire: 2 }));
    operator.request(3, revoke(token, true));
    assert_eq!(operator.response(3), Body::Done(wire::Done {}));
    let lost = wire::LostEvent { acquire: 2, reason: "forced".to_owned() };
    assert_eq!(holder.response(0), Body::LostEvent(lost));
}

#[test]
fn backup_is_streamed_in_chunks() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    client.acquire(2, "a");
    client.request(3, RequestBody::TakeBackup(wire::TakeBackup {}));
    let mut bytes = 0;
    loop {
        let Body::BackupChunk(chunk) = client.response(3) else { panic!("no chunk") };
        bytes += chunk.data.len();
        if chunk.last {
            break;
        }
    }
    assert!(bytes > 0);
}

fn confirm(client: &mut Client, id: u64, acquire: u64) -> Result<u64, Code> {
    client.request(id, RequestBody::Confirm(wire::Confirm { acquire }));
    match client.response(id) {
        Body::Granted(granted) => Ok(granted.token),
        Body::Refused(refused) => Err(refused.code()),
        other => panic!("{other:?}"),
    }
}

fn get_lock(client: &mut Client, id: u64, lock: &str) -> wire::Lock {
    client.request(
        id,
        RequestBody::GetLock(GetLock { lock: lock.to_owned(), list_max: 0, with_same_name: false }),
    );
    match client.response(id) {
        Body::Lock(lock) => lock,
        other => panic!("{other:?}"),
    }
}
