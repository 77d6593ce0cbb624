//! Locks of ZooKeeper clients as seen through native protocol queries.

use lockkeeper_wire::native::{
    self as wire, Owner, lock::Kind, mode, request::Body as RequestBody, response::Body,
};

use super::client::Zk;
use super::{connect, start};
use crate::harness::{Client, Running, fresh_id};

/// A native protocol client that sends each query on a new connection.
struct Operator<'a>(&'a Running);

impl Operator<'_> {
    fn call(&self, body: RequestBody) -> Body {
        let mut client: Client = self.0.connect();
        client.request(1, body);
        client.response(1)
    }

    fn lock(&self, lock: &str) -> wire::Lock {
        let query = wire::GetLock { lock: lock.to_owned(), list_max: 0, with_same_name: false };
        let Body::Lock(lock) = self.call(RequestBody::GetLock(query)) else { panic!("a lock") };
        lock
    }

    fn locks(&self, prefix: &str, after: &str, count_max: u32) -> wire::Locks {
        let (prefix, after) = (prefix.to_owned(), after.to_owned());
        let query = wire::ListLocks { prefix, after, count_max, ..Default::default() };
        let Body::Locks(locks) = self.call(RequestBody::ListLocks(query)) else { panic!("locks") };
        locks
    }

    fn session(&self, session: i64) -> wire::Session {
        let query = wire::GetSession { session: session.cast_unsigned() };
        let Body::Session(session) = self.call(RequestBody::GetSession(query)) else {
            panic!("a session")
        };
        session
    }
}

/// Creates an ephemeral sequential child.
fn enqueue(zk: &mut Zk, stem: &str) -> String {
    zk.create(stem, 3)
}

fn sessions<'a>(of: impl IntoIterator<Item = &'a u64>) -> Vec<i64> {
    of.into_iter().map(|session| session.cast_signed()).collect()
}

#[test]
fn zookeeper_lock_is_shown_with_its_holder_waiters_and_metadata() {
    let server = start();
    let operator = Operator(&server);
    let (mut first, mut second) = (connect(&server), connect(&server));
    first.create("/l", 0);
    assert_eq!(operator.lock("/l").kind(), Kind::Native, "a znode without children is not a lock");
    // The second child's name sorts first, although its sequence number is higher.
    let held = enqueue(&mut first, "/l/_c_ffff-lock-");
    let waiting = enqueue(&mut second, "/l/_c_0000-lock-");
    first.create("/l/not-in-line", 1);

    let lock = operator.lock("/l");
    assert_eq!((lock.kind(), lock.name.as_str()), (Kind::Zookeeper, "/l"));
    assert_eq!((lock.hold_count, lock.waiter_count), (1, 1));
    let (hold, waiter) = (&lock.holds[0], &lock.waiters[0]);
    let stat = first.stat(&held).unwrap();
    assert_eq!(hold.session.cast_signed(), first.session);
    assert_eq!(hold.token, stat.czxid.cast_unsigned());
    assert_eq!(hold.since_stamp_ms, stat.ctime.cast_unsigned());
    assert_eq!(format!("/l/{}", hold.znode), held);
    // The session expires at the end of a tick, so the remaining lease may exceed the timeout.
    assert_eq!((hold.acquire, hold.ttl_ms), (0, 30_000));
    assert!(hold.lease_left_ms.is_some_and(|left| left <= 32_000), "{hold:?}");
    let owner = Some(Owner {
        host: "127.0.0.1".to_owned(),
        program: "zookeeper".to_owned(),
        ..Owner::default()
    });
    assert_eq!((&hold.owner, &waiter.owner), (&owner, &owner));
    assert_eq!((waiter.session.cast_signed(), waiter.place), (second.session, 1));
    assert_eq!(format!("/l/{}", waiter.znode), waiting);

    let session = operator.session(second.session);
    assert_eq!((session.item_count, session.holds.len(), session.waits.len()), (1, 0, 1));
    first.delete(&held);
    let lock = operator.lock("/l");
    assert_eq!(sessions(lock.holds.iter().map(|hold| &hold.session)), [second.session]);
    assert!(lock.holds[0].token > stat.czxid.cast_unsigned());
    let session = operator.session(second.session);
    assert_eq!((session.holds[0].lock.as_str(), session.waits.len()), ("/l", 0));
    second.close();
    let lock = operator.lock("/l");
    assert_eq!((lock.hold_count, lock.waiter_count), (0, 0));
    first.close();
}

/// Returns the kind, session and details of each of the next `count` watch events.
fn receive(watching: &mut Client, count: usize) -> Vec<(String, i64, String)> {
    let events = (0..count).map(|_| {
        let Body::WatchEvent(event) = watching.receive().unwrap().body.unwrap() else {
            panic!("an event")
        };
        assert_eq!(event.lock, "/l");
        let describe = match event.event.as_str() {
            "queued" => format!("place {}", event.place),
            "granted" | "released" => format!("token {}", event.token),
            _ => event.reason,
        };
        (event.event, event.session.cast_signed(), describe)
    });
    events.collect()
}

#[test]
fn a_watch_reports_transitions_of_zookeeper_locks() {
    let server = start();
    let mut watching = server.connect();
    for (id, prefix) in (1..).zip(["/l", "/other", "l"]) {
        watching.request(id, RequestBody::Watch(wire::Watch { prefix: prefix.to_owned() }));
        watching.response(id);
    }
    let (mut first, mut second, mut third) = (connect(&server), connect(&server), connect(&server));
    first.create("/l", 0);
    let [held, next] = [&mut first, &mut second].map(|zk| enqueue(zk, "/l/_c_0b13-lock-"));
    let left = enqueue(&mut third, "/l/_c_0b13-lock-");
    let mut token = |path: &str| format!("token {}", first.stat(path).unwrap().czxid);
    let (first_token, second_token) = (token(&held), token(&next));
    let describe =
        |what: &str, session, detail: &str| (what.to_owned(), session, detail.to_owned());
    let received = receive(&mut watching, 3);
    assert_eq!(received[0], describe("granted", first.session, &first_token));
    assert_eq!(received[1], describe("queued", second.session, "place 1"));
    assert_eq!(received[2], describe("queued", third.session, "place 2"));
    third.delete(&left);
    first.delete(&held);
    let received = receive(&mut watching, 3);
    assert_eq!(received[0], describe("cancelled", third.session, ""));
    assert_eq!(received[1], describe("released", first.session, &first_token));
    assert_eq!(received[2], describe("granted", second.session, &second_token));
    // Closing the session reports the hold as lost, with the reason.
    second.close();
    assert_eq!(receive(&mut watching, 1), [describe("lost", second.session, "closed")]);
    // An unrelated connection that closes does not affect the watch.
    drop(server.connect());
    watching.request(9, RequestBody::StopWatch(wire::StopWatch { watch: 1 }));
    watching.response(9);
    enqueue(&mut first, "/l/_c_0b13-lock-");
    watching.request(10, RequestBody::ClusterStatus(wire::ClusterStatus::default()));
    watching.response(10);
}

#[test]
fn zookeeper_read_and_write_locks_are_shown_with_their_modes() {
    let server = start();
    let operator = Operator(&server);
    let mut zk: Vec<_> = (0..4).map(|_| connect(&server)).collect();
    zk[0].create("/rw", 0);
    for (zk, kind) in zk.iter_mut().zip(["__READ__", "__READ__", "__WRIT__", "__READ__"]) {
        enqueue(zk, &format!("/rw/_c_0b13-{kind}"));
    }
    let lock = operator.lock("/rw");
    let holders = sessions(lock.holds.iter().map(|hold| &hold.session));
    assert_eq!(holders, [zk[0].session, zk[1].session]);
    let waiters = sessions(lock.waiters.iter().map(|waiter| &waiter.session));
    assert_eq!(waiters, [zk[2].session, zk[3].session]);
    let is_shared = |mode: &Option<wire::Mode>| {
        matches!(mode.as_ref().and_then(|mode| mode.kind.as_ref()), Some(mode::Kind::Shared(_)))
    };
    assert!(lock.holds.iter().all(|hold| is_shared(&hold.mode)));
    assert!(!is_shared(&lock.waiters[0].mode) && is_shared(&lock.waiters[1].mode));
}

#[test]
fn native_and_zookeeper_locks_are_paginated_in_one_list() {
    let server = start();
    let operator = Operator(&server);
    let mut zk = connect(&server);
    let mut names = vec!["!a".to_owned(), "b".to_owned(), "c/d".to_owned()];
    let mut native = server.connect();
    native.open(fresh_id());
    for (id, name) in (2..).zip(&names) {
        native.acquire(id, name);
    }
    zk.create("/locks", 0);
    for number in 0..20 {
        let path = format!("/locks/{number:02}");
        zk.create(&path, 0);
        enqueue(&mut zk, &format!("{path}/x-"));
        names.push(path);
    }
    // A znode without lock children is not listed.
    zk.create("/locks/none", 0);
    names.sort_unstable();
    let (mut listed, mut after, mut pages) = (Vec::new(), String::new(), 0);
    loop {
        let page = operator.locks("", &after, 4);
        pages += 1;
        listed.extend(page.locks.iter().map(|lock| lock.name.clone()));
        after = listed.last().unwrap().clone();
        let is_kind = |lock: &wire::Lock| {
            let kind = if lock.name.starts_with('/') { Kind::Zookeeper } else { Kind::Native };
            lock.kind() == kind && lock.hold_count == 1 && lock.holds[0].lease_left_ms.is_some()
        };
        assert!(page.locks.iter().all(is_kind), "{page:?}");
        if !page.more {
            break;
        }
    }
    assert_eq!((listed, pages), (names, 6));
    let few = operator.locks("/locks/1", "", 0);
    assert_eq!((few.locks.len(), few.more), (10, false));
    zk.close();
    assert_eq!(operator.locks("/", "", 0), wire::Locks::default());
}

#[test]
fn zookeeper_lock_can_be_revoked_only_by_ending_the_session_of_its_holder() {
    let server = start();
    let operator = Operator(&server);
    let (mut zk, mut other) = (connect(&server), connect(&server));
    zk.create("/l", 0);
    enqueue(&mut zk, "/l/x-");
    enqueue(&mut other, "/l/x-");
    let if_token = operator.lock("/l").holds[0].token;
    let revoke = wire::Revoke { lock: "/l".to_owned(), if_token, now: true, reason: String::new() };
    let Body::Refused(refused) = operator.call(RequestBody::Revoke(revoke)) else {
        panic!("a rejection")
    };
    assert_eq!(refused.code(), wire::refused::Code::BadRequest);
    assert!(refused.message.contains("end the holder's session"), "{}", refused.message);

    let session = zk.session.cast_unsigned();
    let end = wire::RevokeSession { session, now: true, reason: String::new() };
    assert_eq!(operator.call(RequestBody::RevokeSession(end)), Body::Done(wire::Done {}));
    let lock = operator.lock("/l");
    assert_eq!(sessions(lock.holds.iter().map(|hold| &hold.session)), [other.session]);
    zk.assert_closed();
    other.close();
}
