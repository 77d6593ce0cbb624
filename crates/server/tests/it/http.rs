//! The HTTP endpoints on the native protocol's port.

use std::io::{Read, Write};

use lockkeeper_node::Start;
use lockkeeper_server::ServerConfig;
use lockkeeper_wire::native::{
    Acquire, AddMember, Cancel, EndSession, Release, Revoke, refused::Code,
    request::Body as RequestBody, response::Body,
};

use crate::harness::{
    Client, LONG_TTL_MS, Members, Running, acquire, eventually, fresh_id, http, open,
};
use crate::lifecycle::with_a_lock_at_the_leader;

#[test]
fn health_checks_are_served_on_the_native_port() {
    let server = Running::start();
    server.assert_serves();
    for (path, status, part) in [
        ("/livez", "200 OK", "ok\n"),
        ("/readyz", "200 OK", "ok\n"),
        ("/health", "200 OK", r#"{"health":"true"}"#),
        ("/version", "200 OK", r#"{"lockkeeper":""#),
        ("/metrics", "200 OK", "\nlockkeeper_longest_stall_seconds "),
        ("/", "403 Forbidden", "http_names"),
    ] {
        let response = get(&server, path);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {response}");
        assert!(response.contains(part), "{path}: {response}");
    }
    let response = http(&server, "POST /livez HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    assert!(response.starts_with("HTTP/1.1 405"), "{response}");
    server.assert_serves();
}

#[test]
fn http_request_sent_byte_by_byte_is_served() {
    let server = Running::start();
    let mut stream = server.connect_raw();
    for byte in b"GET /livez HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n" {
        stream.write_all(&[*byte]).unwrap();
    }
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn metrics_have_bounded_labels() {
    let server = Running::start();
    let mut client = server.connect();
    client.open(fresh_id());
    for n in 0..40 {
        client.acquire(2 + 2 * n, &format!("class-{n}/\"quoted\""));
    }
    client.request(100, RequestBody::Release(Release { acquire: 2 }));
    client.response(100);
    let metrics = get(&server, "/metrics");
    for line in [
        "lockkeeper_sessions 1",
        "lockkeeper_holds 39",
        "lockkeeper_waiters 0",
        "lockkeeper_ready 1",
        "lockkeeper_raft_is_leader 1",
        "lockkeeper_raft_voters 1",
        "lockkeeper_acquire_seconds_count{class=\"class-0\",outcome=\"granted\"} 1",
        "lockkeeper_acquire_seconds_count{class=\"other\",outcome=\"granted\"} ",
        "lockkeeper_hold_seconds_count{class=\"class-0\"} 1",
        "lockkeeper_connections 2",
    ] {
        assert!(metrics.contains(line), "{line} is missing in {metrics}");
    }
    assert_eq!(metrics.matches("lockkeeper_acquire_seconds_count{").count(), 33);
}

#[test]
fn metrics_format_follows_the_accept_header() {
    let server = Running::start();
    let openmetrics = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5";
    for (accept, kind, first) in [
        (openmetrics, "application/openmetrics-text; version=1.0.0", "lockkeeper_build info"),
        ("text/plain;version=0.0.4", "text/plain; version=0.0.4", "lockkeeper_build_info gauge"),
        ("*/*", "text/plain; version=0.0.4", "lockkeeper_build_info gauge"),
    ] {
        let request = format!("GET /metrics HTTP/1.0\r\nHost: a\r\nAccept: {accept}\r\n\r\n");
        let response = http(&server, &request);
        let (head, text) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-type: {kind}; charset=utf-8")), "{head}");
        assert_eq!(text.lines().nth(1), Some(&*format!("# TYPE {first}")));
        assert_eq!(text.ends_with("# EOF\n"), accept == openmetrics);
    }
}

/// Returns all samples of a metric. Each sample consists of its labels and its value.
fn metric_values(server: &Running, metric: &str) -> Vec<(String, f64)> {
    let text = get(server, "/metrics");
    let metric_values =
        text.lines().filter_map(|line| line.strip_prefix("lockkeeper_")).filter_map(|line| {
            let (name, metric_value) = line.rsplit_once(' ')?;
            let labels = name
                .strip_prefix(metric)
                .filter(|labels| labels.is_empty() || labels.starts_with('{'))?;
            Some((labels.to_owned(), metric_value.parse().ok()?))
        });
    metric_values.collect()
}

/// Returns the value of the sample with the given labels, if it exists.
fn metric_value(server: &Running, metric: &str, labels: &str) -> Option<f64> {
    let metric_values = metric_values(server, metric);
    metric_values
        .into_iter()
        .find_map(|(found, metric_value)| (found == labels).then_some(metric_value))
}

/// Waits until a metric has the expected value. Metrics may be updated after the response is sent.
fn wait_for_metric(server: &Running, metric: &str, labels: &str, expected: f64) {
    eventually(&format!("{metric}{labels} is {expected}"), || {
        metric_value(server, metric, labels) == Some(expected)
    });
}

#[test]
fn metrics_count_acquires_by_outcome() {
    let server = Running::start();
    let (mut holder, mut waiter) = (server.connect(), server.connect());
    holder.open(fresh_id());
    waiter.open(fresh_id());
    holder.acquire(2, "a/b");
    waiter.request(2, acquire("a/b"));
    assert!(matches!(waiter.response(2), Body::Queued(_)));
    waiter.request(3, RequestBody::Cancel(Cancel { acquire: 2, undo: false }));
    waiter.response(3);
    let try_it = Acquire { lock: "a/b".to_owned(), wait: false, ..Acquire::default() };
    waiter.request(4, RequestBody::Acquire(try_it));
    assert_eq!(waiter.rejection(4).code(), Code::Busy);
    waiter.request(5, acquire("a/b"));
    assert!(matches!(waiter.response(5), Body::Queued(_)));
    waiter.request(6, RequestBody::EndSession(EndSession::default()));
    while waiter.receive().expect("the connection is open").id != 6 {}

    let count = "acquire_seconds_count";
    for outcome in ["granted", "cancelled", "busy", "ended"] {
        let labels = format!("{{class=\"a\",outcome=\"{outcome}\"}}");
        wait_for_metric(&server, count, &labels, 1.0);
    }
    assert_eq!(metric_values(&server, count).len(), 4);
    assert_eq!(metric_value(&server, "refused_total", "{code=\"BUSY\"}"), Some(1.0));
    assert_eq!(metric_value(&server, "ttl_seconds_count", ""), Some(2.0));
    assert_eq!(metric_value(&server, "lease_margin_ratio_bucket", "{le=\"0.5\"}"), Some(0.0));
    // Each request was a log entry that this node proposed.
    assert!(
        metric_value(&server, "raft_commit_seconds_count", "").is_some_and(|count| count >= 7.0)
    );
    assert!(metric_value(&server, "raft_commit_seconds_sum", "").is_some_and(|sum| sum > 0.0));
    assert!(metric_value(&server, "log_disk_free_bytes", "").is_some_and(|bytes| bytes > 0.0));
    assert_eq!(metric_value(&server, "disk_full", ""), Some(0.0));
}

#[test]
fn metrics_record_handover_time_by_cause() {
    let server = Running::start();
    let session = |ttl_ms| {
        let mut client = server.connect();
        client.request(1, open(fresh_id(), ttl_ms));
        client.session_state(1);
        client
    };
    let mut next = session(LONG_TTL_MS);
    let mut wait_behind = |id, lock: &str| {
        next.request(id, acquire(lock));
        // Events for earlier requests may arrive first.
        let mut received =
            std::iter::repeat_with(|| next.receive().expect("the connection is open"));
        match received
            .find(|received| received.id != 0)
            .and_then(|response| response.body)
            .expect("a response")
        {
            Body::Queued(_) => true,
            Body::Granted(_) => {
                next.request(id + 1, RequestBody::Release(Release { acquire: id }));
                next.response(id + 1);
                false
            }
            other => panic!("{other:?}"),
        }
    };
    // The holder's session may expire before the waiter is queued. Retry in that case.
    let is_lost_too_soon = |id| {
        session(3_000).acquire(2, "expiry");
        !wait_behind(id, "expiry")
    };
    assert!(!(2..).step_by(2).map(is_lost_too_soon).take(20).all(|is_lost| is_lost));

    let names = ["release", "disconnect", "revoke"];
    let [mut releasing, mut leaving, mut revoked] = [LONG_TTL_MS; 3].map(session);
    releasing.acquire(2, "release");
    leaving.acquire(2, "disconnect");
    let if_token = revoked.acquire(2, "revoke");
    for (id, name) in (100..).zip(names) {
        assert!(wait_behind(id, name), "{name}");
    }
    releasing.request(3, RequestBody::Release(Release { acquire: 2 }));
    leaving.request(3, RequestBody::EndSession(EndSession::default()));
    revoked.request(
        3,
        RequestBody::Revoke(Revoke {
            lock: "revoke".to_owned(),
            if_token,
            now: true,
            reason: String::new(),
        }),
    );
    let names = ["release", "disconnect", "revoke", "expiry"];
    for name in names {
        let labels = format!("{{class=\"{name}\",cause=\"{name}\"}}");
        wait_for_metric(&server, "handover_seconds_count", &labels, 1.0);
    }
    assert_eq!(metric_values(&server, "handover_seconds_count").len(), names.len());
    let sum =
        metric_value(&server, "handover_seconds_sum", "{class=\"release\",cause=\"release\"}");
    assert!(sum.is_some_and(|sum| sum > 0.0), "{sum:?}");
}

#[test]
fn queue_metrics_survive_a_restart() {
    let server = Running::start();
    let (mut holder, mut waiter) = (server.connect(), server.connect());
    holder.open(fresh_id());
    waiter.open(fresh_id());
    holder.acquire(2, "a/1");
    holder.acquire(3, "a/2");
    for (id, lock) in [(2, "a/1"), (3, "a/2"), (4, "a/1")] {
        waiter.request(id, acquire(lock));
        assert!(matches!(waiter.response(id), Body::Queued(_)));
    }
    let class = "{class=\"a\"}";
    wait_for_metric(&server, "queue_length", class, 3.0);
    eventually("the age of the oldest waiter increases", || {
        metric_value(&server, "queue_oldest_seconds", class).is_some_and(|seconds| seconds > 0.1)
    });

    let server = Running::start_in(server.stop(), |_| {});
    server.assert_serves();
    wait_for_metric(&server, "queue_length", class, 3.0);
    let oldest = metric_value(&server, "queue_oldest_seconds", class);
    assert!(oldest.is_some_and(|seconds| seconds > 0.1), "{oldest:?}");
    // The restarted server continues from the recovered queue length.
    let mut waiter = server.connect();
    waiter.open(fresh_id());
    waiter.request(2, acquire("a/1"));
    assert!(matches!(waiter.response(2), Body::Queued(_)));
    wait_for_metric(&server, "queue_length", class, 4.0);
    waiter.request(3, RequestBody::Cancel(Cancel { acquire: 2, undo: false }));
    waiter.response(3);
    wait_for_metric(&server, "queue_length", class, 3.0);
}

#[test]
fn metrics_are_correct_after_installing_a_snapshot() {
    let members = Members::three();
    let small = |config: &mut ServerConfig| config.node.snapshot_log_bytes = 4 << 10;
    let of_two = |config: &mut ServerConfig| {
        small(config);
        if let Start::Together(members) = &mut config.node.start {
            members.truncate(2);
        }
    };
    let mut servers: Vec<Running> = (1..=2).map(|id| members.start(id, of_two)).collect();
    let (_, mut client, _) = with_a_lock_at_the_leader(&servers, fresh_id());
    let queue = |client: &mut Client, id| {
        assert!(matches!(client.call_with_retry(id, &acquire("a")), Body::Queued(_)));
    };
    queue(&mut client, 4);
    // Write more entries than the leader retains for followers, so that the new member needs a
    // snapshot.
    for id in (10..700).step_by(2) {
        assert!(matches!(client.call_with_retry(id, &acquire("b")), Body::Granted(_)));
        let release = RequestBody::Release(Release { acquire: id });
        assert!(matches!(client.call_with_retry(id + 1, &release), Body::Released(_)));
    }
    let mut peer_address = String::new();
    servers.push(members.start(3, |config| {
        small(config);
        config.node.start = Start::Join;
        peer_address = config.node.listen_peer.clone().expect("the peer listener is configured");
    }));
    let third = AddMember { node: 3, peer_address, learner: false };
    assert!(matches!(client.call_with_retry(900, &RequestBody::AddMember(third)), Body::Done(_)));
    let class = "{class=\"a\"}";
    wait_for_metric(&servers[2], "queue_length", class, 1.0);
    queue(&mut client, 1_000);
    wait_for_metric(&servers[2], "queue_length", class, 2.0);

    // Query the current leader, because a slow disk may have caused a leadership transfer.
    eventually("the leader reports the round-trip time to both peers", || {
        let leads = |server: &&Running| metric_value(server, "raft_is_leader", "") == Some(1.0);
        servers.iter().find(leads).is_some_and(|leader| {
            let round_trips = metric_values(leader, "peer_rtt_seconds");
            round_trips.len() == 2
                && round_trips.iter().all(|(_, seconds)| *seconds > 0.0)
                && metric_values(leader, "peer_silence_seconds").len() == 2
        })
    });
}

#[test]
fn health_checks_are_served_even_when_the_connection_limit_is_reached() {
    let server = Running::start_with(|config| config.connections_max = 2);
    let clients = [0; 2].map(|_| {
        let mut client = server.connect();
        client.open(fresh_id());
        client
    });
    for path in ["/livez", "/readyz", "/metrics"] {
        let response = get(&server, path);
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
    let message = server.connect().goodbye();
    assert!(message.contains("limit of 2 connections"), "{message}");
    assert_eq!(metric_value(&server, "connections_turned_away_total", ""), Some(1.0));
    drop(clients);
}

#[test]
fn half_closed_http_connection_receives_its_response() {
    let server = Running::start();
    for request in ["GET /livez HTTP/1.0\r\n\r\n", "GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n"] {
        let mut stream = server.connect_raw();
        stream.write_all(request.as_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains(" 200 OK\r\n"), "{response}");
    }
}

#[test]
fn hundreds_of_concurrent_http_requests_are_served() {
    let server = Running::start();
    let mut streams: Vec<_> = (0..400).map(|_| server.connect_raw()).collect();
    for stream in &mut streams {
        stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
    }
    for mut stream in streams {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains(" 200 OK\r\n"), "{response}");
    }
}

#[test]
fn oversized_http_header_is_rejected() {
    let server = Running::start();
    let with_cookie = |length| {
        let cookie = "x".repeat(length);
        let request = format!("GET /livez HTTP/1.1\r\nHost: a\r\nCookie: {cookie}\r\n");
        http(&server, &format!("{request}Connection: close\r\n\r\n"))
    };
    let response = with_cookie(12 << 10);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let response = with_cookie(17 << 10);
    assert!(response.starts_with("HTTP/1.1 431"), "{response}");
}

#[test]
fn http2_is_rejected_with_a_readable_response() {
    let server = Running::start();
    let response = http(&server, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    assert!(response.starts_with("HTTP/1.1 505"), "{response}");
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(response.contains(&format!("Content-Length: {}\r\n", body.len())), "{response}");
    server.assert_serves();
}

#[test]
fn malformed_http_request_gets_status_400() {
    let server = Running::start();
    let response = http(&server, "GET \0\0\0 nonsense\r\n\r\n");
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    server.assert_serves();
}

fn get(server: &Running, path: &str) -> String {
    http(server, &format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"))
}
