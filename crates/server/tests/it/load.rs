//! Thousands of concurrent clients. Idle connections time out and do not delay other clients.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use lockkeeper_test_support::wait::TIMEOUT;
use lockkeeper_wire::native::{self as wire, Release, request::Body as RequestBody};

use crate::harness::{Client, Running, acquire, fresh_id, open};

/// A client that sends an incomplete message, and then either stops or continues byte by byte.
struct SlowClient {
    stream: TcpStream,
    is_slow: bool,
}

fn slow_clients(server: &Running, count: usize, first: &[u8], is_slow: bool) -> Vec<SlowClient> {
    let connect = |_| {
        let mut stream = server.connect_raw();
        stream.write_all(first).unwrap();
        stream.set_nonblocking(true).unwrap();
        SlowClient { stream, is_slow }
    };
    (0..count).map(connect).collect()
}

impl SlowClient {
    /// Sends the next byte, and returns whether the server has closed the connection.
    fn send_next_byte(&mut self) -> bool {
        if self.is_slow && self.stream.write_all(b"x").is_err() {
            return true;
        }
        let mut buffer = [0; 1_024];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                Err(_) => return true,
            }
        }
    }
}

fn handshake() -> Vec<u8> {
    let mut handshake = BytesMut::new();
    wire::greet(&mut handshake);
    handshake.to_vec()
}

/// Measures 200 acquire-release pairs and returns the median and 99th percentile latency.
fn latencies(client: &mut Client, mut id: u64) -> [Duration; 2] {
    let mut pairs: Vec<Duration> = Vec::new();
    for _ in 0..200 {
        let started = Instant::now();
        client.acquire(id, "unaffected");
        client.request(id + 1, RequestBody::Release(Release { acquire: id }));
        client.response(id + 1);
        pairs.push(started.elapsed());
        id += 2;
    }
    pairs.sort();
    [pairs[pairs.len() / 2], pairs[pairs.len() * 99 / 100]]
}

#[test]
#[expect(clippy::print_stdout, reason = "prints latencies for docs/reference/performance.md")]
fn half_open_and_idle_connections_time_out() {
    let server = Running::start_with(|config| {
        config.handshake_timeout = Duration::from_secs(4);
        config.frame_timeout = Duration::from_secs(4);
        config.idle_timeout = Duration::from_secs(8);
    });
    let mut client = server.connect();
    client.request(1, open(fresh_id(), 60_000));
    client.session_state(1);
    let mut watcher = server.connect();
    watcher.request(1, RequestBody::Watch(wire::Watch { prefix: "unaffected".to_owned() }));
    watcher.response(1);
    let baseline = latencies(&mut client, 1_000);

    let handshake_bytes = handshake();
    let half_a_frame = [&handshake_bytes[..], &[0, 0, 0xff, 0, 1, 2, 3]].concat();
    let half_a_request = b"GET /livez HTTP/1.1\r\nHost: a";
    let mut slow = slow_clients(&server, 1_500, b"", false);
    slow.extend(slow_clients(&server, 500, &handshake_bytes, false));
    slow.extend(slow_clients(&server, 500, &handshake_bytes[..5], false));
    slow.extend(slow_clients(&server, 500, &half_a_frame, false));
    slow.extend(slow_clients(&server, 500, &half_a_frame, true));
    slow.extend(slow_clients(&server, 500, half_a_request, true));
    let during = latencies(&mut client, 2_000);
    let until = Instant::now() + TIMEOUT;
    while !slow.is_empty() {
        assert!(Instant::now() < until, "{} slow clients are still connected", slow.len());
        slow.retain_mut(|slow_client| !slow_client.send_next_byte());
        std::thread::sleep(Duration::from_millis(50));
    }
    println!(
        "lock and release, p50 and p99: baseline {baseline:?}, with 4,000 slow clients {during:?}"
    );

    // Connections with a session or a watch stay open.
    client.acquire(3_000, "still-here");
    client.request(3_001, acquire("unaffected"));
    client.response(3_001);
    while watcher.receive().expect("the watch is still open").id != 1 {}
    server.assert_serves();
}

#[test]
fn a_slow_second_http_request_times_out() {
    let server = Running::start_with(|config| config.frame_timeout = Duration::from_millis(300));
    // The first request is served. The second never completes, although its bytes keep arriving.
    let mut stream = server.connect_raw();
    stream.write_all(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\nGET /metrics HTTP/1.1\r\n").unwrap();
    stream.set_nonblocking(true).unwrap();
    let mut slow_client = SlowClient { stream, is_slow: true };
    let until = Instant::now() + TIMEOUT;
    while !slow_client.send_next_byte() {
        assert!(Instant::now() < until, "the slow client is still connected");
        std::thread::sleep(Duration::from_millis(10));
    }
    server.assert_serves();
}

/// Returns the scale factor for the number of clients. `LOCKKEEPER_CROWD=100` gives 20,000 sessions
/// and 100,000 waiters.
fn load_factor() -> u64 {
    std::env::var("LOCKKEEPER_CROWD")
        .map_or(1, |load_factor| load_factor.parse().expect("a number"))
}

/// Opens `count` sessions. On each session, sends the requests that `requests` returns and then
/// drops the connection.
fn open_and_drop(
    server: &Running,
    count: u64,
    ttl_ms: u32,
    requests: impl Fn(u64) -> Vec<RequestBody>,
) {
    for number in 0..count {
        let mut client = server.connect();
        client.request(1, open(fresh_id(), ttl_ms));
        client.session_state(1);
        let requests = requests(number);
        let last = requests.len() as u64 + 1;
        for (id, body) in (2..).zip(requests) {
            client.request(id, body);
        }
        for id in 2..=last {
            let response = client.response(id);
            assert!(
                matches!(
                    response,
                    wire::response::Body::Granted(_) | wire::response::Body::Queued(_)
                ),
                "{response:?}"
            );
        }
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "prints latencies for docs/reference/performance.md")]
fn mass_session_expiry_releases_all_holds_and_waits() {
    let server = Running::start();
    let (sessions, waiting) = (200 * load_factor(), 10 * load_factor());
    // Long enough to open all sessions before the first one expires.
    let ttl_ms = u32::try_from(6_000 + 1_000 * load_factor()).unwrap();
    let mut client = server.connect();
    client.request(1, open(fresh_id(), 600_000));
    client.session_state(1);
    client.acquire(2, "queue");
    let baseline = latencies(&mut client, 1_000);
    open_and_drop(&server, sessions, ttl_ms, |number| vec![acquire(&format!("held/{number}"))]);
    open_and_drop(&server, waiting, ttl_ms, |_| vec![acquire("queue"); 100]);
    let held = Instant::now();

    // This client waits for the last session's lock, which is granted only after expiry.
    let mut waiter = server.connect();
    waiter.request(1, open(fresh_id(), 600_000));
    waiter.session_state(1);
    waiter.request(2, acquire(&format!("held/{}", sessions - 1)));
    let response = waiter.response(2);
    let mut granted = matches!(response, wire::response::Body::Granted(_));
    waiter.stream.set_nonblocking(true).unwrap();
    let mut during = Vec::new();
    let mut id = 2_000;
    while !granted || during.is_empty() {
        assert!(held.elapsed() < 10 * TIMEOUT, "the sessions did not expire");
        let started = Instant::now();
        // Advance the low watermark, because this client may send many requests.
        let mut request = |id, floor, body| {
            client.send(&wire::Request { id, floor, body: Some(body) });
            client.response(id);
        };
        request(id, id, acquire("unaffected"));
        request(id + 1, id + 1, RequestBody::Release(Release { acquire: id }));
        during.push(started.elapsed());
        id += 2;
        granted = granted || waiter.stream.read(&mut [0; 64]).is_ok_and(|read| read > 0);
    }
    // The waiters' sessions are the newest, so they expire last.
    let queue =
        RequestBody::Acquire(wire::Acquire { lock: "queue".to_owned(), ..Default::default() });
    let release = RequestBody::Release(Release { acquire: 2 });
    client.send(&wire::Request { id, floor: id, body: Some(release) });
    client.response(id);
    let mut next = server.connect();
    next.request(1, open(fresh_id(), 600_000));
    next.session_state(1);
    let until = Instant::now() + TIMEOUT;
    for id in 2.. {
        assert!(Instant::now() < until, "expired sessions are still queued");
        next.request(id, queue.clone());
        match next.response(id) {
            wire::response::Body::Granted(_) => break,
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
    }
    during.sort();
    let last = during.len() - 1;
    println!(
        "lock and release, p50 and p99: baseline {baseline:?}, with {sessions} sessions \
         and {} waiters that expire [{:?}, {:?}], at most {:?}",
        100 * waiting,
        during[last / 2],
        during[last * 99 / 100],
        during[last]
    );
    server.assert_serves();
}

#[test]
fn full_command_queue_rejects_acquires_and_accepts_releases() {
    let server = Running::start_with(|config| config.node.queue_bytes_max = 16 << 10);
    let mut client = server.connect();
    client.request(1, open(fresh_id(), 60_000));
    client.session_state(1);
    client.acquire(2, "held");
    client.request(3, acquire("held"));
    client.response(3);
    // Send everything in one write, so that the queue fills before any command is applied.
    let mut burst = BytesMut::new();
    let mut encode = |id, body| {
        let request = wire::Request { id, floor: 1, body: Some(body) };
        wire::encode(&request, wire::REQUEST_BYTES_MAX, &mut burst).unwrap();
    };
    let acquires = 10..50;
    acquires.clone().for_each(|id| encode(id, acquire(&format!("{}/{id}", "x".repeat(1_000)))));
    encode(50, RequestBody::Cancel(wire::Cancel { acquire: 3, undo: false }));
    encode(51, RequestBody::Release(Release { acquire: 2 }));
    client.stream.write_all(&burst).unwrap();

    let (mut granted, mut refused, mut freed) = (0, Vec::new(), 0);
    for _ in 10..=51 {
        let response = client.receive().expect("the connection is open");
        match response.body.unwrap() {
            wire::response::Body::Granted(_) => granted += 1,
            wire::response::Body::Done(_) | wire::response::Body::Released(_) => freed += 1,
            wire::response::Body::Refused(no) => {
                assert_eq!(no.code(), wire::refused::Code::Overloaded, "{}", no.message);
                assert!(no.message.contains("Try again after"), "{}", no.message);
                refused.push(response.id);
            }
            other => panic!("{}: {other:?}", response.id),
        }
    }
    assert_eq!(freed, 2, "the cancel and the release went through");
    assert!(granted > 0 && !refused.is_empty(), "{granted} granted, refused {refused:?}");
    assert!(refused.iter().all(|id| acquires.contains(id)), "{refused:?}");
    // Rejected requests had no effect, so their numbers can be reused once the queue has capacity.
    for id in refused {
        client.acquire(id, &format!("{}/{id}", "x".repeat(1_000)));
    }
    client
        .request(60, RequestBody::EndSession(wire::EndSession { session: 0, secret: Vec::new() }));
    // Skip the events for the session's holds.
    while client.receive().expect("the EndSession response").id != 60 {}
    server.assert_serves();
}

#[test]
fn unread_watch_is_cancelled_without_closing_its_connection() {
    let server = Running::start();
    let mut watcher = server.connect();
    rustix::net::sockopt::set_socket_recv_buffer_size(&watcher.stream, 64 << 10).unwrap();
    watcher.request(1, open(fresh_id(), 600_000));
    watcher.session_state(1);
    watcher.request(7, RequestBody::Watch(wire::Watch { prefix: String::new() }));
    watcher.response(7);
    // Each event is about 1 KB. The socket buffers hold a few MB and the server buffers 1 MB more.
    let name = "w".repeat(1_000);
    let mut busy = server.connect();
    busy.request(1, open(fresh_id(), 600_000));
    busy.session_state(1);
    let mut id = 10;
    for _ in 0..40 {
        let first = id;
        for _ in 0..100 {
            busy.request(id, acquire(&name));
            busy.request(id + 1, RequestBody::Release(Release { acquire: id }));
            id += 2;
        }
        (first..id).for_each(|id| drop(busy.response(id)));
    }
    // The watcher reads the buffered events, followed by the reason that the watch ended.
    let reason = loop {
        let response = watcher.receive().expect("the connection stays open");
        if let (7, wire::response::Body::Unavailable(why)) = (response.id, response.body.unwrap()) {
            break why.message;
        }
    };
    assert!(reason.contains("watch"), "{reason}");
    watcher.acquire(20, "still-here");
    server.assert_serves();
}
