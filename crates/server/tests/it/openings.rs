//! Sessions that open with their first acquire, over the native protocol and over HTTP.

use lockkeeper_api::detached::HANDLE_START_HEADER;
use lockkeeper_types::responses::expand_holds;
use lockkeeper_wire::native::refused::Code;
use lockkeeper_wire::native::request::Body as RequestBody;
use lockkeeper_wire::native::response::Body;
use lockkeeper_wire::native::{self as wire, end_once};
use serde_json::{Value, json};

use crate::detached::{Api, BUSY, HOUR_MS, INVALID, LOST, end, handle, with};
use crate::harness::{Client, LONG_TTL_MS, Running, SECRET, eventually, fresh_id, http};

/// The ID of a request that has no sequence number.
pub(crate) const UNNUMBERED: u64 = 1 << 63;

fn start() -> (Running, wire::Opening) {
    let server = Running::start();
    let opening = await_opening(&mut server.connect());
    (server, opening)
}

pub(crate) fn await_opening(client: &mut Client) -> wire::Opening {
    let mut opening = None;
    eventually("the cluster supports openings", || {
        client.request(1, RequestBody::GetOpening(wire::GetOpening {}));
        if let Body::Opening(it) = client.response(1) {
            opening = Some(it);
        }
        opening.is_some()
    });
    opening.unwrap()
}

pub(crate) fn opening_of_another_cluster() -> wire::Opening {
    wire::Opening { cluster: vec![1; 16], revision: 1 }
}

pub(crate) fn open_and_acquire(opening: &wire::Opening, session: u64, is_job: bool) -> RequestBody {
    let (secret, ttl_ms) = (SECRET.to_vec(), LONG_TTL_MS);
    let begin = is_job.then(|| wire::BeginOnce {
        now_stamp_ms: std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64,
        ..Default::default()
    });
    RequestBody::OpenAndAcquire(wire::OpenAndAcquire {
        open: Some(wire::OpenSession { session, secret, ttl_ms, ..Default::default() }),
        opening: Some(opening.clone()),
        id: 1,
        acquire: Some(wire::Acquire { lock: "a".to_owned(), begin, ..Default::default() }),
    })
}

pub(crate) fn holder(mut client: Client, request: RequestBody) -> Client {
    client.request(UNNUMBERED, request);
    client.session_state(UNNUMBERED);
    assert!(matches!(client.response(1), Body::Granted(_)));
    client
}

pub(crate) fn release_and_close(end: Option<end_once::End>) -> RequestBody {
    let end = end.map(|end| wire::EndOnce { acquire: 1, end: Some(end), ..Default::default() });
    RequestBody::ReleaseAndClose(wire::ReleaseAndClose { acquire: 1, end })
}

fn session_count(server: &Running) -> usize {
    Api(server, "").get("sessions")["sessions"].as_array().unwrap().len()
}

#[test]
fn delayed_opening_is_refused_after_its_session_has_ended_or_was_abandoned() {
    let (server, opening) = start();
    let (closed, abandoned) = (fresh_id(), fresh_id());
    let mut client = holder(server.connect(), open_and_acquire(&opening, closed, false));
    client.request(2, release_and_close(None));
    assert!(matches!(client.response(2), Body::Released(_)));

    let mut client = server.connect();
    let abandon = wire::AbandonOpening { session: abandoned, secret: SECRET.to_vec(), acquire: 1 };
    client.request(UNNUMBERED, RequestBody::AbandonOpening(abandon));
    assert!(matches!(client.response(UNNUMBERED), Body::Done(_)));

    let foreign = opening_of_another_cluster();
    for (opening, session) in [(&opening, closed), (&opening, abandoned), (&foreign, fresh_id())] {
        client.request(UNNUMBERED, open_and_acquire(opening, session, false));
        assert_eq!(client.rejection(UNNUMBERED).code(), Code::UnknownSession);
    }
    assert_eq!(session_count(&server), 0);
}

#[test]
fn rejected_outcome_leaves_the_session_open() {
    let (server, opening) = start();
    let mut client = holder(server.connect(), open_and_acquire(&opening, fresh_id(), true));
    let done = |bytes| {
        Some(end_once::End::Done(wire::Output { result: vec![b'x'; bytes], errors: Vec::new() }))
    };

    client.request(2, release_and_close(done(40_000)));
    client.rejection(2);
    assert_eq!(session_count(&server), 1);

    client.request(3, release_and_close(done(10)));
    assert!(matches!(client.response(3), Body::Released(_)));
    assert_eq!(session_count(&server), 0);
}

#[test]
fn release_closes_only_its_own_session_and_only_with_its_last_lock() {
    let (server, opening) = start();
    let mut client = holder(server.connect(), open_and_acquire(&opening, fresh_id(), false));
    client.acquire(2, "b");
    client.acquire(3, "c");

    for client in [&mut server.connect(), &mut client] {
        client.request(4, release_and_close(None));
        client.rejection(4);
    }
    assert_eq!(Api(&server, "").get("lock?name=a")["holder_count"], 1);
}

#[test]
fn compact_listing_expands_to_the_full_one() {
    let server = Running::start();
    let mut clients = ["alice", "bob"].map(|user| {
        let mut client = server.connect();
        let owner = Some(wire::Owner { user: user.to_owned(), ..Default::default() });
        let (session, secret, ttl_ms) = (fresh_id(), SECRET.to_vec(), LONG_TTL_MS);
        let open = wire::OpenSession { session, secret, ttl_ms, owner, ..Default::default() };
        client.request(1, RequestBody::OpenSession(open));
        client.session_state(1);
        client
    });
    for id in 2..12 {
        clients[id as usize % 2].acquire(id, &format!("lock/{id}"));
    }

    let [full, mut compact] = [false, true].map(|compact| {
        let query = wire::ListLocks { compact, ..Default::default() };
        clients[0].request(UNNUMBERED, RequestBody::ListLocks(query));
        let Body::Locks(page) = clients[0].response(UNNUMBERED) else { panic!("no listing") };
        page.locks
    });
    let holds = |locks: &[wire::Lock]| -> Vec<_> {
        let holds = locks.iter().flat_map(|lock| lock.holds.clone());
        holds.map(|hold| (hold.lock, hold.token, hold.owner.map(|owner| owner.user))).collect()
    };
    assert_eq!(holds(&compact).iter().filter(|hold| hold.2.is_some()).count(), 2);
    expand_holds(&mut compact);
    assert_eq!((holds(&compact), full.len()), (holds(&full), 10));
}

/// Returns a request for `name` with a handle that the client has created.
fn created(server: &Running, name: &str) -> Value {
    let head = "POST /api/v1/status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
    let rest = "Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}";
    let response = http(server, &format!("{head}{rest}"));
    let prefix = format!("{HANDLE_START_HEADER}: ");
    let start = response.lines().find_map(|line| line.strip_prefix(&prefix)).expect(&response);

    let handle = format!("{start}{:016x}{}", fresh_id(), "5e".repeat(16));
    json!({ "handle": handle, "name": name, "ttl_ms": HOUR_MS, "open": { "ttl_ms": HOUR_MS } })
}

#[test]
fn created_handle_is_opened_at_most_once() {
    let (server, _) = start();
    let api = Api(&server, "");
    let (first, busy, unused) =
        (created(&server, "a"), created(&server, "a"), created(&server, "a"));
    let granted = api.ok("acquire", &first);
    assert!((HOUR_MS * 97 / 100..HOUR_MS).contains(&granted["valid_ms"].as_u64().unwrap()));
    assert_eq!(api.ok("acquire", &first)["token"], granted["token"]);
    assert_eq!(api.ok("renew", &handle(&first))["token"], granted["token"]);
    api.fails("acquire", &busy, BUSY);

    assert_eq!(api.ok("release", &handle(&first))["was_held"], true);
    assert_eq!(api.ok("release", &handle(&unused))["was_held"], false);
    for delayed in [first, busy, unused] {
        api.fails("acquire", &delayed, LOST);
    }
    assert_eq!(session_count(&server), 0);
}

#[test]
fn created_handle_waits_with_the_short_ttl_of_a_waiter() {
    let (server, _) = start();
    let api = Api(&server, "");
    let (first, second) = (created(&server, "a"), created(&server, "a"));
    let second = with(&second, json!({ "wait_ms": 1 }));
    api.ok("acquire", &first);
    assert_eq!(api.fails("acquire", &second, BUSY)["position"], 1);

    api.ok("release", &handle(&first));
    assert_eq!(api.get("lock?name=a")["holders"][0]["ttl_ms"], 10_000);
    api.ok("acquire", &second);
    assert_eq!(api.get("lock?name=a")["holders"][0]["ttl_ms"], HOUR_MS);
}

#[test]
fn created_handle_runs_and_replays_only_one_time_jobs() {
    let (server, _) = start();
    let api = Api(&server, "");
    let request = created(&server, "a");
    let begun = api.ok("once/begin", &request);
    assert_eq!(api.ok("once/begin", &request)["token"], begun["token"]);
    api.ok("once/end", &with(&end(&request, &begun, "completed"), json!({ "result": 7 })));

    for request in [request, created(&server, "a")] {
        assert_eq!(api.ok("once/begin", &request)["result"], 7);
    }
    api.fails("once/begin", &with(&created(&server, "b"), json!({ "every_ms": HOUR_MS })), INVALID);
    assert_eq!(session_count(&server), 0);
    api.fails("acquire", &with(&api.request("c"), json!({ "open": {} })), INVALID);
}
