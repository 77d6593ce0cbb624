//! Tests responses that are larger than the limit on unread output. The server generates such
//! responses incrementally as the client reads them.

use bytes::BytesMut;
use lockkeeper_wire::native::{
    self as wire, ListLocks, OpenSession, Owner, Request, request::Body as RequestBody,
    response::Body,
};

use crate::harness::{Client, LONG_TTL_MS, Running, SECRET, acquire, fresh_id, resume};

/// Sends many requests in one write.
fn send_all(client: &mut Client, requests: impl IntoIterator<Item = (u64, RequestBody)>) {
    let mut bytes = BytesMut::new();
    for (id, body) in requests {
        let request = Request { id, floor: 1, body: Some(body) };
        wire::encode(&request, wire::REQUEST_BYTES_MAX, &mut bytes).unwrap();
    }
    std::io::Write::write_all(&mut client.stream, &bytes).unwrap();
}

#[test]
fn a_session_with_many_long_lock_names_is_resumed_and_listed() {
    const LOCKS: u64 = 6_000;
    const LISTS: u64 = 12;

    let server = Running::start();
    let session = fresh_id();
    let mut client = server.connect();
    client.open(session);
    let name = |id| format!("{id:-<1000}");
    for from in (2..LOCKS + 2).step_by(1_000) {
        let ids = from..from + 1_000;
        send_all(&mut client, ids.clone().map(|id| (id, acquire(&name(id)))));
        for id in ids {
            assert!(matches!(client.response(id), Body::Granted(_)));
        }
    }

    let mut client = server.connect();
    client.request(10_000, resume(session, &SECRET));
    let mut held = 0;
    loop {
        let part = client.session_state(10_000);
        held += part.holds.len() as u64;
        if !part.more {
            break;
        }
    }
    assert_eq!(held, LOCKS);
    // Each request lists up to 6 MB of lock names.
    let lists = 10_001..10_001 + LISTS;
    let list =
        |id| (id, RequestBody::ListLocks(ListLocks { count_max: 10_000, ..ListLocks::default() }));
    send_all(&mut client, lists.clone().map(list));
    for id in lists {
        let Body::Locks(page) = client.response(id) else { panic!("no page") };
        assert!(page.more && page.locks.len() > 400, "{} locks", page.locks.len());
    }
    client.request(20_000, RequestBody::Heartbeat(wire::Heartbeat {}));
    assert_eq!(
        client.response(20_000),
        Body::HeartbeatConfirmed(wire::HeartbeatConfirmed::default())
    );
}

#[test]
fn client_receives_empty_chunks_while_its_backup_waits_for_another() {
    let server = Running::start();
    let mut holder = server.connect();
    holder.open(fresh_id());
    send_all(&mut holder, (2..1_002).map(|id| (id, acquire(&format!("{id:-<1000}")))));
    for id in 2..1_002 {
        assert!(matches!(holder.response(id), Body::Granted(_)));
    }
    let backup = || RequestBody::TakeBackup(wire::TakeBackup {});
    // These backups exceed the socket buffers, so one of them stays in progress.
    let mut stalled = server.connect();
    send_all(&mut stalled, (1..=40).map(|id| (id, backup())));
    assert!(stalled.receive().is_some());

    let mut client = server.connect();
    client.request(1, backup());
    assert_eq!(client.response(1), Body::BackupChunk(wire::BackupChunk::default()));
    drop(stalled);
    let mut bytes = 0;
    loop {
        let Body::BackupChunk(chunk) = client.response(1) else { panic!("no chunk") };
        bytes += chunk.data.len();
        if chunk.last {
            break;
        }
    }
    assert!(bytes > 1_000_000, "{bytes} bytes");
}

#[test]
fn thousands_of_waiters_can_queue_behind_a_holder_with_large_metadata() {
    const WAITERS: u64 = 2_000;

    let server = Running::start();
    let mut holder = server.connect();
    let long = |length| "x".repeat(length);
    let label = |n| wire::Label { key: format!("{n:-<128}"), value: long(128) };
    let owner = Owner { labels: (0..16).map(label).collect(), host: long(256), ..Owner::default() };
    holder.request(
        1,
        RequestBody::OpenSession(OpenSession {
            session: fresh_id(),
            secret: SECRET.to_vec(),
            ttl_ms: LONG_TTL_MS,
            owner: Some(owner),
            supports_gateway: false,
        }),
    );
    holder.session_state(1);
    holder.acquire(2, "a");
    let mut client = server.connect();
    client.open(fresh_id());
    send_all(&mut client, (2..WAITERS + 2).map(|id| (id, acquire("a"))));
    for id in 2..WAITERS + 2 {
        let Body::Queued(queued) = client.response(id) else { panic!("not queued") };
        assert_eq!((u64::from(queued.place), queued.hold_count), (id - 1, 1));
        assert!(id > 100 || queued.holder.is_some(), "the first waiters must receive the holder");
    }
}
