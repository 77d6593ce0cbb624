//! Invalid input on the native protocol. The server reports the error and keeps serving other
//! clients.

use std::io::{Read, Write};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use lockkeeper_wire::native::{
    self as wire, Cancel, OpenSession, Permits, REQUEST_BYTES_MAX, Release, Request, StopWatch,
    mode, refused::Code, request::Body as RequestBody,
};

use crate::harness::{Client, LONG_TTL_MS, Running, SECRET, acquire, fresh_id, open, resume};

#[test]
fn unknown_protocol_gets_an_explanatory_error() {
    let server = Running::start();
    let mut stream = server.connect_raw();
    stream.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03").unwrap();
    let message = Client::after_handshake(stream).goodbye();
    assert!(message.contains("neither Lockkeeper's native protocol nor HTTP"), "{message}");
    server.assert_serves();
}

#[test]
fn unsupported_protocol_version_is_rejected_with_a_reason() {
    let server = Running::start();
    let mut stream = server.connect_raw();
    stream.write_all(&wire::MAGIC).unwrap();
    stream.write_all(&7_u32.to_be_bytes()).unwrap();
    let message = Client::after_handshake(stream).goodbye();
    assert!(
        message.contains("supports version 1") && message.contains("not version 7"),
        "{message}"
    );
    server.assert_serves();
}

#[test]
fn incomplete_handshake_times_out() {
    let server = Running::start_with(|config| {
        config.handshake_timeout = Duration::from_secs(5);
    });
    let mut handshake = BytesMut::new();
    wire::greet(&mut handshake);
    let mut slow = server.connect_raw();
    for byte in &handshake {
        slow.write_all(&[*byte]).unwrap();
    }
    Client::after_handshake(slow).open(fresh_id());

    let idle = [0, 1, 11].map(|sent| {
        let mut idle = server.connect_raw();
        idle.write_all(&handshake[..sent]).unwrap();
        (idle, sent)
    });
    for (mut idle, sent) in idle {
        let mut response = Vec::new();
        idle.read_to_end(&mut response).unwrap();
        assert!(response.is_empty(), "{response:?} after {sent} bytes");
    }
    server.assert_serves();
}

#[test]
fn oversized_frame_closes_the_connection() {
    let server = Running::start();
    for length in [REQUEST_BYTES_MAX + 1, u32::MAX as usize] {
        let mut client = server.connect();
        let length = u32::try_from(length).unwrap();
        client.stream.write_all(&length.to_be_bytes()).unwrap();
        client.stream.write_all(&[0; 100]).unwrap();
        let message = client.goodbye();
        assert!(message.contains(&format!("{length} bytes exceeds the 65536")), "{message}");
    }
    server.assert_serves();
}

#[test]
fn a_malformed_frame_closes_the_connection() {
    let not_utf8: &[u8] = &[0xa2, 0x01, 0x04, 0x0a, 0x02, 0xff, 0xfe];
    let cut_short: &[u8] = &[0x52, 0xff, 0xff, 0xff, 0xff, 0x0f];
    let server = Running::start();
    for message in [not_utf8, cut_short, b"GET / HTTP/1.1"] {
        let mut client = server.connect();
        let mut frame = BytesMut::new();
        frame.put_u32(u32::try_from(message.len()).unwrap());
        frame.put_slice(message);
        client.stream.write_all(&frame).unwrap();
        let goodbye = client.goodbye();
        assert!(goodbye.contains("malformed protobuf message"), "{goodbye}");
    }
    server.assert_serves();
}

#[test]
fn invalid_requests_are_rejected_without_closing_the_connection() {
    let server = Running::start();
    let mut client = server.connect();
    client.request(0, acquire("a"));
    let refused = client.rejection(0);
    assert_eq!(refused.code(), Code::BadRequest);
    client.send(&Request { id: 1, floor: 1, body: None });
    assert_eq!(client.rejection(1).code(), Code::BadRequest);
    // These requests require a session.
    for (id, body) in [
        (2, acquire("a")),
        (3, RequestBody::Release(Release { acquire: 1 })),
        (4, RequestBody::Heartbeat(wire::Heartbeat {})),
        (5, RequestBody::Confirm(wire::Confirm { acquire: 1 })),
        (6, RequestBody::EndSession(wire::EndSession { session: 0, secret: Vec::new() })),
    ] {
        client.request(id, body);
        let refused = client.rejection(id);
        assert_eq!(refused.code(), Code::BadRequest, "{id}: {}", refused.message);
    }
    client.request(7, RequestBody::StopWatch(StopWatch { watch: 5 }));
    assert_eq!(client.rejection(7).code(), Code::NotFound);
    server.assert_serves();
}

#[test]
fn unknown_sessions_and_wrong_secrets_are_rejected() {
    let server = Running::start();
    let (mine, unknown) = (fresh_id(), fresh_id());
    let mut owner = server.connect();
    owner.open(mine);

    let mut other = server.connect();
    other.request(1, resume(unknown, &SECRET));
    let refused = other.rejection(1);
    assert_eq!(refused.code(), Code::UnknownSession);
    assert!(refused.message.contains(&format!("session {unknown:016x}")), "{}", refused.message);
    let end = |session, secret: &[u8]| {
        RequestBody::EndSession(wire::EndSession { session, secret: secret.to_vec() })
    };
    let wrong = b"another secret!!";
    for (id, body, code) in [
        (2, resume(mine, wrong), Code::WrongSecret),
        (3, resume(mine, b"short"), Code::BadRequest),
        (4, resume(0, &SECRET), Code::BadRequest),
        (5, end(mine, wrong), Code::WrongSecret),
        (6, end(unknown, &SECRET), Code::UnknownSession),
        (7, end(mine, b""), Code::BadRequest),
    ] {
        other.request(id, body);
        assert_eq!(other.rejection(id).code(), code, "{id}");
    }
    // Opening a session with an existing ID fails, and gives no access to that session.
    let secret = wrong.to_vec();
    let steal = OpenSession { session: mine, secret, ttl_ms: 10_000, ..Default::default() };
    other.request(8, RequestBody::OpenSession(steal));
    assert_eq!(other.rejection(8).code(), Code::WrongSecret);
    other.request(9, acquire("a"));
    assert_eq!(other.rejection(9).code(), Code::BadRequest);
    // The session's owner is unaffected.
    owner.acquire(2, "a");
    server.assert_serves();
}

#[test]
fn connection_cannot_have_a_second_session() {
    let server = Running::start();
    let (first, second) = (fresh_id(), fresh_id());
    let mut client = server.connect();
    client.open(first);
    client.request(2, open(second, 10_000));
    let refused = client.rejection(2);
    assert_eq!(refused.code(), Code::BadRequest);
    assert!(refused.message.contains(&format!("session {first:016x}")), "{}", refused.message);
    client.request(3, resume(second, &SECRET));
    assert_eq!(client.rejection(3).code(), Code::BadRequest);
    // Opening the same session again is idempotent.
    client.request(4, open(first, 10_000));
    assert_eq!(client.session_state(4).session, first);
    client.acquire(5, "a");
    server.assert_serves();
}

#[test]
fn out_of_range_ttl_is_rejected_with_the_limit() {
    let server = Running::start_with(|config| config.node.ttl_max = Duration::from_secs(900));
    let mut client = server.connect();
    for (id, ttl_ms, limit, max) in [
        (1, 0, "ttl_min", 200),
        (2, 199, "ttl_min", 200),
        (3, 900_001, "ttl_max", 900_000),
        (4, u32::MAX, "ttl_max", 900_000),
    ] {
        client.request(id, open(fresh_id(), ttl_ms));
        let refused = client.rejection(id);
        assert_eq!(refused.code(), Code::LimitReached, "{}", refused.message);
        assert_eq!((refused.limit.as_str(), refused.limit_max), (limit, max));
        assert!(refused.message.contains(&format!("{max} ms")), "{}", refused.message);
    }
    server.assert_serves();
}

#[test]
fn oversized_owner_metadata_is_rejected_with_the_limit() {
    let server = Running::start();
    let mut client = server.connect();
    let label = || wire::Label { key: "k".to_owned(), value: "v".to_owned() };
    let owner = |change: fn(&mut wire::Owner)| {
        let mut owner = wire::Owner::default();
        change(&mut owner);
        owner
    };
    let labels = std::iter::repeat_with(label).take(17).collect();
    let labels = wire::Owner { labels, ..wire::Owner::default() };
    for (id, owner, limit) in [
        (1, owner(|owner| owner.host = "h".repeat(257)), "owner_field_bytes"),
        (2, owner(|owner| owner.purpose = "p".repeat(60_000)), "owner_field_bytes"),
        (3, labels, "labels"),
    ] {
        let open = OpenSession {
            session: fresh_id(),
            secret: SECRET.to_vec(),
            ttl_ms: 10_000,
            owner: Some(owner),
            supports_gateway: false,
        };
        client.request(id, RequestBody::OpenSession(open));
        assert_eq!(client.rejection(id).limit, limit);
    }
    server.assert_serves();
}

#[test]
fn invalid_lock_names_are_rejected_and_escaped_in_the_error() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    for (id, name) in (2..).zip(["", "/a", "a/", "a//b", "a/../b", "a\nb", "a\u{7f}", "a\u{9b}31m"])
    {
        client.request(id, acquire(name));
        let refused = client.rejection(id);
        assert_eq!(refused.code(), Code::InvalidName, "{name:?}");
        assert!(!refused.message.chars().any(char::is_control), "{:?}", refused.message);
        assert!(refused.message.contains(&format!("{name:?}")), "{}", refused.message);
    }
    for (id, length) in [(20, 1_025), (21, 60_000)] {
        client.request(id, acquire(&"x".repeat(length)));
        let refused = client.rejection(id);
        assert_eq!(refused.code(), Code::LimitReached);
        assert!(refused.message.contains("1024 bytes"), "{}", refused.message);
    }
    client.acquire(22, &"x".repeat(1_024));
    client.acquire(23, "Ünïcode: ﷽ and spaces");
    server.assert_serves();
}

#[test]
fn out_of_range_permit_counts_are_rejected() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    for (id, take, of, code) in [
        (2, 0, 3, Code::BadPermits),
        (3, 4, 3, Code::BadPermits),
        (4, 1, 0, Code::BadPermits),
        (5, 1, u32::MAX, Code::LimitReached),
    ] {
        let kind = Some(mode::Kind::Permits(Permits { take, of }));
        let acquire = wire::Acquire {
            lock: "pool".to_owned(),
            mode: Some(wire::Mode { kind }),
            ..wire::Acquire::default()
        };
        client.request(id, RequestBody::Acquire(acquire));
        assert_eq!(client.rejection(id).code(), code, "{take} of {of}");
    }
    server.assert_serves();
}

#[test]
fn invalid_request_numbers_and_low_watermarks_are_rejected() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    let token = client.acquire(10, "a");
    let request = |id, floor, body| Request { id, floor, body: Some(body) };

    // A repeated request gets the same response and does not acquire twice.
    client.send(&request(10, 1, acquire("a")));
    assert_eq!(
        client.response(10),
        wire::response::Body::Granted(wire::Granted { token, begun: None })
    );
    // The request number was already used for a different request.
    client.send(&request(10, 1, acquire("b")));
    assert_eq!(client.rejection(10).code(), Code::NumberReused);
    // The low watermark is above the request number.
    client.send(&request(11, 12, acquire("b")));
    assert_eq!(client.rejection(11).code(), Code::NumberReused);
    // The request number is too far above the low watermark.
    client.send(&request(u64::MAX, 1, acquire("b")));
    assert_eq!(client.rejection(u64::MAX).limit, "open_requests");
    // The request number is below the low watermark.
    client.acquire_with_floor(20, 15);
    client.send(&request(14, 14, acquire("b")));
    assert_eq!(client.rejection(14).code(), Code::TooOld);
    // The acquire was cancelled before it arrived.
    client.send(&request(31, 15, RequestBody::Cancel(Cancel { acquire: 30, undo: false })));
    assert_eq!(client.response(31), wire::response::Body::Done(wire::Done {}));
    client.send(&request(30, 15, acquire("c")));
    assert_eq!(client.rejection(30).code(), Code::AlreadyCancelled);
    // Two releases of a lock that was never acquired.
    for id in [40, 41] {
        client.send(&request(id, 15, RequestBody::Release(Release { acquire: 39 })));
        assert_eq!(client.rejection(id).code(), Code::NotHeld);
    }
    server.assert_serves();
}

impl Client {
    fn acquire_with_floor(&mut self, id: u64, floor: u64) {
        self.send(&Request { id, floor, body: Some(acquire("with-floor")) });
        let response = self.response(id);
        assert!(matches!(response, wire::response::Body::Granted(_)), "{response:?}");
    }
}

#[test]
fn a_native_client_that_does_not_read_is_disconnected() {
    let server = Running::start();
    let mut client = server.connect();
    let mut request = BytesMut::new();
    let body = Some(RequestBody::StopWatch(StopWatch { watch: 9 }));
    wire::encode(&Request { id: 1, floor: 0, body }, REQUEST_BYTES_MAX, &mut request).unwrap();
    let many = request.repeat(10_000);
    // Each response is a few hundred bytes. Send until the server's limit on unread output is
    // reached.
    while client.stream.write_all(&many).is_ok() {}
    // Drain the output that was sent before the connection closed.
    while client.receive().is_some() {}
    server.assert_serves();
}

#[test]
fn an_idle_connection_is_closed() {
    let server = Running::start_with(|config| config.idle_timeout = Duration::from_secs(5));
    let mut holder = server.connect();
    holder.open(fresh_id());
    let mut watcher = server.connect();
    watcher.request(1, RequestBody::Watch(wire::Watch { prefix: String::new() }));
    watcher.response(1);

    let message = server.connect().goodbye();
    assert!(message.contains("no session and no requests"), "{message}");
    // Connections with a session or a watch stay open.
    holder.acquire(2, "a");
    assert_eq!(watcher.receive().unwrap().id, 1);
    server.assert_serves();
}

#[test]
fn connection_above_the_limit_is_rejected_with_a_reason() {
    let server = Running::start_with(|config| config.connections_max = 2);
    let mut first = server.connect();
    let mut second = server.connect();
    first.open(fresh_id());
    second.open(fresh_id());
    let message = server.connect().goodbye();
    assert!(message.contains("limit of 2 connections"), "{message}");
    // Closing a connection frees a slot, but the server may notice with a delay.
    drop(first);
    let mut third = std::iter::repeat_with(|| server.connect())
        .find_map(|mut client| {
            client.request(1, open(fresh_id(), LONG_TTL_MS));
            let response = client.receive()?;
            (response.id == 1).then_some(client)
        })
        .unwrap();
    third.acquire(2, "a");
    second.acquire(2, "b");
}
