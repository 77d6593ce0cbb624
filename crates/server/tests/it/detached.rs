//! Detached locks and jobs over HTTP.

use std::io::Write;
use std::time::{Duration, Instant};

use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::response::Body;
use lockkeeper_wire::native::{self as wire, request};
use serde_json::{Value, json};

use crate::harness::{Running, acquire, eventually, fresh_id};
use crate::web::send;

pub(crate) const HOUR_MS: u64 = 3_600_000;

/// A client of the API, with the request headers that it sends.
pub(crate) struct Api<'a>(pub(crate) &'a Running, pub(crate) &'a str);

impl Api<'_> {
    /// Sends a request, and checks that the OpenAPI document has the fields of the response.
    #[track_caller]
    pub(crate) fn post(&self, route: &str, body: &Value) -> (u16, Value) {
        let (status, text) =
            send(self.0, &format!("POST /api/v1/{route}"), self.1, &body.to_string());
        let found: Value = serde_json::from_str(&text).expect(&text);
        let document: Value = serde_json::from_str(lockkeeper_api::OPENAPI).unwrap();
        let responses = &document["paths"][format!("/{route}")]["post"]["responses"];
        let response = &responses[if status == 200 { "200" } else { "default" }];
        if let Some(schema) = response["content"]["application/json"]["schema"]["$ref"].as_str() {
            let fields = &document.pointer(&schema[1..]).unwrap()["properties"];
            assert!(
                found.as_object().unwrap().keys().all(|it| fields.get(it).is_some()),
                "{found}"
            );
        }
        (status, found)
    }

    #[track_caller]
    pub(crate) fn ok(&self, route: &str, body: &Value) -> Value {
        let (status, found) = self.post(route, body);
        assert_eq!(status, 200, "{route}: {found}");
        found
    }

    #[track_caller]
    pub(crate) fn fails(&self, route: &str, body: &Value, expected: (u16, &str)) -> Value {
        let (status, found) = self.post(route, body);
        let code = found["error"]["code"].as_str().unwrap_or_default();
        assert_eq!((status, code), expected, "{route} {body}: {found}");
        found
    }

    /// Returns a request for `name` with a new handle.
    pub(crate) fn request(&self, name: &str) -> Value {
        json!({ "handle": self.ok("open", &json!({}))["handle"], "name": name, "ttl_ms": HOUR_MS })
    }

    pub(crate) fn get(&self, route: &str) -> Value {
        serde_json::from_str(&send(self.0, &format!("GET /api/v1/{route}"), self.1, "").1).unwrap()
    }

    pub(crate) fn unlock(&self, name: &str, token: &Value, now: bool) {
        self.ok("unlock", &json!({ "name": name, "if_token": token, "now": now }));
    }
}

pub(crate) fn handle(request: &Value) -> Value {
    json!({ "handle": request["handle"] })
}

pub(crate) fn with(request: &Value, fields: Value) -> Value {
    let mut request = request.clone();
    let Value::Object(fields) = fields else { panic!("{fields} is not an object") };
    request.as_object_mut().unwrap().extend(fields);
    request
}

pub(crate) fn end(request: &Value, begun: &Value, outcome: &str) -> Value {
    let fields = json!({ "name": request["name"], "token": begun["token"], "outcome": outcome });
    with(&handle(request), fields)
}

pub(crate) const LOST: (u16, &str) = (410, "LK-LOST");
pub(crate) const BUSY: (u16, &str) = (409, "LK-BUSY");
pub(crate) const INVALID: (u16, &str) = (400, "LK-BAD-REQUEST");

#[test]
fn repeated_calls_never_acquire_a_released_lock() {
    let server = Running::start();
    let api = Api(&server, "");
    let request = api.request("a");
    let granted = api.ok("acquire", &request);
    let valid_ms = granted["valid_ms"].as_u64().unwrap();
    assert!((HOUR_MS * 97 / 100..HOUR_MS).contains(&valid_ms), "{granted}");
    assert_eq!(api.ok("acquire", &request)["token"], granted["token"]);
    assert_eq!(api.ok("renew", &handle(&request))["token"], granted["token"]);
    assert_eq!(api.ok("status", &handle(&request))["token"], granted["token"]);
    // A repetition with a shorter TTL must not shorten the lease that the client relies on.
    api.ok("acquire", &with(&request, json!({ "ttl_ms": 10_000 })));
    assert_eq!(api.get("lock?name=a")["holders"][0]["ttl_ms"], HOUR_MS);

    assert_eq!(api.ok("release", &handle(&request))["was_held"], true);
    assert_eq!(api.ok("release", &handle(&request))["was_held"], false);
    api.fails("acquire", &request, LOST);
    api.fails("renew", &handle(&request), LOST);
    assert_eq!(api.ok("status", &handle(&request))["is_live"], false);
    assert_eq!(api.get("lock?name=a")["holder_count"], 0);
    assert_eq!(api.get("sessions")["sessions"], json!([]));
}

#[test]
fn http_and_native_clients_share_one_queue() {
    let server = Running::start();
    let api = Api(&server, "");
    let (first, second) = (api.request("a"), with(&api.request("a"), json!({ "wait_ms": 1 })));
    let token = api.ok("acquire", &first)["token"].clone();
    let tried = api.request("a");
    let busy = api.fails("acquire", &tried, BUSY);
    assert_eq!((&busy["holder"]["token"], &busy["position"]), (&token, &Value::Null));
    api.fails("acquire", &tried, LOST);

    assert_eq!(api.fails("acquire", &second, BUSY)["position"], 1);
    let mut third = server.connect();
    third.open(fresh_id());
    third.request(2, acquire("a"));
    assert!(matches!(third.response(2), Body::Queued(queued) if queued.place == 2));
    assert_eq!(api.fails("acquire", &second, BUSY)["position"], 1);
    api.fails("renew", &handle(&second), BUSY);
    let granted = std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| api.ok("acquire", &with(&second, json!({ "wait_ms": HOUR_MS }))));
        api.ok("release", &handle(&first));
        waiting.join().unwrap()
    });
    assert!(granted["token"].as_u64() > token.as_u64());
    assert_eq!(api.get("lock?name=a")["waiter_count"], 1);
}

#[test]
fn waiter_stays_queued_only_while_it_is_connected() {
    let server = Running::start();
    let api = Api(&server, "");
    api.ok("acquire", &api.request("a"));
    let wait = |queued: u64| {
        let body = with(&api.request("a"), json!({ "wait_ms": 25_000 })).to_string();
        let mut socket = server.connect_raw();
        let head = format!("Host: localhost\r\nContent-Length: {}", body.len());
        write!(socket, "POST /api/v1/acquire HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
        eventually("the call waits", || api.get("lock?name=a")["waiter_count"] == queued);
        socket
    };
    let _connected = wait(1);
    let first = api.get("lock?name=a")["waiters"][0]["session"].clone();
    drop(wait(2));
    eventually("a waiter expires", || api.get("lock?name=a")["waiter_count"] == 1);
    assert_eq!(api.get("lock?name=a")["waiters"][0]["session"], first);
}

#[test]
fn lock_expires_after_its_ttl_without_being_called_unresponsive() {
    let server = Running::start();
    let api = Api(&server, "");
    let (request, sent) = (with(&api.request("a"), json!({ "ttl_ms": 13_000 })), Instant::now());
    let valid = Duration::from_millis(api.ok("acquire", &request)["valid_ms"].as_u64().unwrap());
    let mut waiter = server.connect();
    waiter.open(fresh_id());
    waiter.request(2, acquire("a"));
    while api.ok("status", &handle(&request))["is_live"] == true {
        let explanation = api.get("explain?name=a").to_string();
        assert!(!explanation.contains("unresponsive"), "{explanation}");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(sent.elapsed() > valid && valid > Duration::from_secs(12), "{valid:?}");
    api.fails("renew", &handle(&request), LOST);
}

#[test]
fn renewal_reports_a_revocation_and_a_forced_release() {
    let server = Running::start();
    let api = Api(&server, "");
    let request = with(&api.request("a"), json!({ "ttl_ms": 60_000 }));
    let token = &api.ok("acquire", &request)["token"];
    api.unlock("a", token, false);
    api.fails("renew", &handle(&request), (410, "LK-REVOKED"));
    api.fails("acquire", &with(&request, json!({ "ttl_ms": HOUR_MS })), (410, "LK-REVOKED"));
    assert_eq!(api.get("lock?name=a")["holders"][0]["ttl_ms"], 60_000);
    api.unlock("a", token, true);
    api.fails("renew", &handle(&request), LOST);
    api.fails("acquire", &request, LOST);
    assert_eq!(api.ok("release", &handle(&request))["was_held"], false);
}

#[test]
fn invalid_and_cross_site_calls_leave_the_handle_usable() {
    let server = Running::start_with(|config| config.node.ttl_max = Duration::from_millis(HOUR_MS));
    let api = Api(&server, "");
    let request = with(&api.request("a"), json!({ "mode": "shared" }));
    let text = request["handle"].as_str().unwrap();
    let forged = format!("{}{}", &text[..text.len() - 32], "0".repeat(32));
    for (fields, expected) in [
        (json!({ "name": "a//b" }), INVALID),
        (json!({ "name": "a".repeat(1_025) }), (400, "LK-LIMIT")),
        (json!({ "ttl_ms": 9_999 }), (400, "LK-LIMIT")),
        (json!({ "ttl_ms": HOUR_MS + 1 }), (400, "LK-LIMIT")),
        (json!({ "ttl_ms": "1h" }), INVALID),
        (json!({ "wait": 5 }), INVALID),
        (json!({ "purpose": "x".repeat(257) }), (400, "LK-LIMIT")),
        (json!({ "purpose": "x".repeat(17 << 10) }), (413, "LK-LIMIT")),
        (json!({ "permits": { "take": 3, "of": 2 } }), INVALID),
        (json!({ "handle": "mine" }), INVALID),
        (json!({ "handle": forged }), (403, "LK-DENIED")),
    ] {
        let error = api.fails("acquire", &with(&request, fields), expected);
        assert!(!error.to_string().contains(text));
    }
    for headers in ["Origin: http://other.example\r\n", "Host: other.example\r\n"] {
        for route in ["open", "acquire", "renew", "release", "status", "once/begin", "once/end"] {
            Api(&server, headers).fails(route, &request, (403, "LK-DENIED"));
        }
    }
    assert_eq!(send(&server, "GET /api/v1/open", "", "").0, 405);
    assert_eq!(send(&server, &format!("POST /api/v1/release?handle={text}"), "", "").0, 400);
    api.fails("open", &json!({ "host": "x".repeat(257) }), (400, "LK-LIMIT"));
    assert_eq!(api.get("lock?name=a")["holder_count"], 0);

    api.ok("acquire", &request);
    // A shared hold must not be reported as an exclusive one.
    api.fails("acquire", &with(&request, json!({ "mode": "exclusive" })), INVALID);
    api.fails("acquire", &with(&request, json!({ "name": "b" })), INVALID);
    api.ok("renew", &handle(&request));
    api.ok("acquire", &with(&api.request("a"), json!({ "mode": "shared" })));
}

#[test]
fn job_runs_once_and_its_outcome_can_be_sent_again() {
    let server = Running::start();
    let api = Api(&server, "");
    let request = || with(&api.request("pay"), json!({ "input": { "b": null, "a": 1 } }));
    let first = request();
    let begun = api.ok("once/begin", &first);
    assert_eq!((&begun["run"], &begun["interrupted"]), (&json!(true), &json!([])));
    assert_eq!(api.ok("once/begin", &first)["token"], begun["token"]);
    api.fails("once/begin", &request(), BUSY);

    let completed = end(&first, &begun, "completed");
    let largest = "x".repeat((32 << 10) - 2);
    api.fails(
        "once/end",
        &with(&completed, json!({ "result": format!("{largest}x") })),
        (413, "LK-LIMIT"),
    );
    api.fails("once/end", &with(&completed, json!({ "token": 1 })), INVALID);
    for _ in 0..2 {
        api.ok("once/end", &with(&completed, json!({ "result": largest })));
    }
    api.fails("once/end", &end(&first, &begun, "failed"), LOST);
    api.fails("once/end", &end(&first, &begun, "undone"), LOST);

    // A replay needs neither the lock nor a live handle.
    let holder = api.request("pay");
    api.ok("acquire", &holder);
    for request in [request(), first] {
        let replay = api.ok("once/begin", &request);
        assert_eq!((&replay["run"], &replay["token"]), (&json!(false), &begun["token"]));
        assert_eq!(replay["result"], largest);
    }
    api.ok("release", &handle(&holder));
    assert!(!api.get("history?name=pay").to_string().contains("closed"));
    api.fails("once/begin", &with(&request(), json!({ "input": null })), (409, "LK-OTHER-INPUT"));
    assert_eq!(api.get("sessions")["sessions"], json!([]));
}

#[test]
fn unfinished_job_runs_again_only_on_request() {
    let server = Running::start();
    let api = Api(&server, "");
    let undone = api.request("job");
    let undo = end(&undone, &api.ok("once/begin", &undone), "undone");
    (0..2).for_each(|_| drop(api.ok("once/end", &undo)));

    let lost = api.request("job");
    let first = api.ok("once/begin", &lost);
    api.unlock("job", &first["token"], true);
    api.fails("once/end", &end(&lost, &first, "completed"), LOST);
    api.fails("once/end", &end(&lost, &first, "undone"), LOST);
    api.fails("once/begin", &lost, LOST);
    let rejection = api.fails("once/begin", &api.request("job"), (409, "LK-ONCE-INTERRUPTED"));
    assert_eq!(rejection["interrupted"], json!([first["token"]]));

    let again = || with(&api.request("job"), json!({ "again": true }));
    let failing = again();
    let second = api.ok("once/begin", &failing);
    assert_eq!(second["interrupted"], json!([first["token"]]));
    api.ok("once/end", &end(&failing, &second, "failed"));
    let last = again();
    api.ok("once/end", &end(&last, &api.ok("once/begin", &last), "completed"));
    api.ok("once/end", &end(&failing, &second, "failed"));
    assert_eq!(api.ok("once/begin", &api.request("job"))["has_result"], false);
}

/// Returns the fields of a schedule whose start delay of four years lets no call be late.
pub(crate) fn on_time(schedule: &str) -> Value {
    json!({ "schedule": schedule, "tz": "UTC", "start_delay_ms": 1_461 * 24 * HOUR_MS })
}

#[test]
fn call_that_is_nearer_to_the_next_time_can_only_take_over() {
    const LATE: (u16, &str) = (409, "LK-LATE-CALL");
    let server = Running::start();
    let api = Api(&server, "");
    let at = jiff::Timestamp::now() - Duration::from_millis(20 * HOUR_MS);
    let job = json!({ "schedule": at.strftime("%M %H * * *").to_string(), "tz": "UTC" });
    let request = |delay_ms: u64| {
        let options = json!({ "start_delay_ms": delay_ms, "again": true });
        with(&with(&api.request("job"), job.clone()), options)
    };

    // The repetition stands for a lost response.
    let refused = request(0);
    api.fails("once/begin", &refused, LATE);
    api.fails("once/begin", &refused, LATE);

    let (delayed, takeover) = (request(21 * HOUR_MS), request(0));
    api.ok("once/end", &end(&delayed, &api.ok("once/begin", &delayed), "failed"));
    let begun = api.ok("once/begin", &takeover);
    assert_eq!(api.ok("once/begin", &takeover)["token"], begun["token"]);
    api.ok("once/end", &end(&takeover, &begun, "completed"));
    api.fails("once/begin", &request(0), LATE);
}

#[test]
fn paused_call_ends_its_handle_and_can_be_repeated() {
    const PAUSED: (u16, &str) = (409, "LK-PAUSED");
    let server = Running::start();
    let api = Api(&server, "");
    let request = |name, every_ms| with(&api.request(name), json!({ "every_ms": every_ms }));
    let mut operator = server.connect();
    let mut change = |id, name: &str, resolution| {
        let resolve = wire::ResolveOnce { name: name.to_owned(), if_token: 0, resolution };
        let response = operator.call_with_retry(id, &request::Body::ResolveOnce(resolve));
        assert!(!matches!(response, Body::Refused(_)), "{response:?}");
    };

    let (first, lost) = (request("due", 1_000), request("lost", HOUR_MS));
    api.ok("once/end", &end(&first, &api.ok("once/begin", &first), "completed"));
    api.unlock("lost", &api.ok("once/begin", &lost)["token"], true);
    let until_stamp_ms = jiff::Timestamp::now().as_millisecond().unsigned_abs() + HOUR_MS;
    let pause = Some(Resolution::Paused(wire::Pause { until_stamp_ms, ..Default::default() }));
    change(1, "due", pause.clone());
    change(2, "lost", pause);

    // A pause must not hide that a run has started.
    api.ok("release", &handle(&lost));
    api.fails("once/begin", &lost, LOST);

    eventually("the interval has passed", || {
        api.post("once/begin", &request("due", 1_000)).0 != 200
    });
    let refused = request("due", 1_000);
    let rejection = api.fails("once/begin", &refused, PAUSED);
    assert_eq!(api.get("lock?name=due")["holder_count"], 0);
    assert_eq!(api.get("sessions")["sessions"], json!([]));
    // The repetition stands for a lost response.
    assert_eq!(api.fails("once/begin", &refused, PAUSED), rejection);

    change(3, "due", Some(Resolution::Resumed(wire::Resume { last: None })));
    api.fails("once/begin", &refused, LOST);
    assert_eq!(api.ok("once/begin", &request("due", 1_000))["run"], true);
}

#[test]
fn scheduled_job_runs_once_for_equivalent_schedules() {
    let server = Running::start();
    let api = Api(&server, "");
    let request = |schedule| with(&api.request("job"), on_time(schedule));
    api.fails("once/begin", &request("61 * * * *"), INVALID);
    api.fails("once/begin", &with(&request("@daily"), json!({ "keep_ms": 0 })), INVALID);
    api.fails("once/end", &end(&request("@daily"), &json!({ "token": 5 }), "undone"), LOST);
    api.fails("once/begin", &with(&request("@daily"), json!({ "tz": null })), INVALID);
    let first = request("0 0 29 2 *");
    let begun = api.ok("once/begin", &first);
    assert!(begun["scheduled_at"].as_str().unwrap().contains("-02-29T00:00:00"), "{begun}");
    api.ok("once/end", &with(&end(&first, &begun, "completed"), json!({ "result": null })));
    let replay = api.ok("once/begin", &request("0 0 29 feb *"));
    assert_eq!((&replay["run"], &replay["has_result"]), (&json!(false), &json!(true)));
    api.fails("once/begin", &request("@daily"), (409, "LK-OTHER-SCHEDULE"));
}

#[test]
fn call_that_fits_only_the_other_dialect_warns_and_is_replayed() {
    let server = Running::start();
    let api = Api(&server, "");
    // Kubernetes matches every day, and cron only the weekday of 2 days ago.
    let day = jiff::Timestamp::now() - Duration::from_millis(48 * HOUR_MS);
    let schedule = day.strftime("* * */2,2-30/2 * %w").to_string();
    for runs in [true, false] {
        let request = with(&api.request("job"), json!({ "schedule": schedule, "tz": "UTC" }));
        let begun = api.ok("once/begin", &request);
        assert_eq!(begun["run"], runs);
        assert!(begun["warnings"][0].as_str().unwrap().contains("kubernetes dialect"), "{begun}");
        if runs {
            api.ok("once/end", &end(&request, &begun, "completed"));
        }
    }
}

#[test]
fn start_delay_is_kept_unless_the_call_declares_one() {
    let server = Running::start();
    let api = Api(&server, "");
    api.fails("once/begin", &with(&api.request("job"), json!({ "start_delay_ms": 1 })), INVALID);
    let at = jiff::Timestamp::now() - Duration::from_millis(2 * HOUR_MS);
    let job = json!({ "schedule": at.strftime("%M %H * * *").to_string(), "tz": "UTC" });
    let delays = [None, Some(0), Some(HOUR_MS), Some(3 * HOUR_MS), Some(u64::MAX)];
    for (stored, declared) in delays.into_iter().flat_map(|first| delays.map(|it| (first, it))) {
        let request = |delay: Option<u64>| {
            let request = with(&api.request(&format!("{stored:?}/{declared:?}")), job.clone());
            with(&request, json!({ "start_delay_ms": delay, "again": true }))
        };
        let (first, retry) = (request(stored), request(declared));
        api.ok("once/end", &end(&first, &api.ok("once/begin", &first), "failed"));
        let (begun, delay_ms) = (api.ok("once/begin", &retry), declared.or(stored).unwrap_or(0));
        assert_eq!(begun.get("warnings").is_some(), delay_ms > 24 * HOUR_MS, "{retry}");
        assert_eq!(api.ok("once/begin", &retry)["token"], begun["token"]);
        api.ok("once/end", &end(&retry, &begun, "completed"));
        let replay = api.ok("once/begin", &request(None));
        assert_eq!(replay.get("warnings").is_some(), delay_ms < 2 * HOUR_MS, "{retry}");
    }
}

#[test]
fn call_belongs_to_the_interval_in_which_its_handle_was_opened() {
    let server = Running::start();
    let api = Api(&server, "");
    let request = || with(&api.request("job"), json!({ "every_ms": 6_000 }));
    let (first, late) = (request(), request());
    api.ok("once/end", &end(&first, &api.ok("once/begin", &first), "completed"));
    // A waiting call keeps its handle alive while the interval passes.
    let (holder, late) = (api.request("job"), with(&late, json!({ "wait_ms": 6_500 })));
    api.ok("acquire", &holder);
    api.fails("once/begin", &late, BUSY);
    api.ok("release", &handle(&holder));
    assert_eq!(api.ok("once/begin", &late)["run"], false);
    assert_eq!(api.ok("once/begin", &request())["run"], true);
}

#[test]
fn lock_survives_a_restart_but_not_a_reboot_of_an_embedded_server() {
    let start = |dir| Running::start_in(dir, |config| config.ends_sessions_of_earlier_boots = true);
    let server = start(tempfile::tempdir().unwrap());
    let request = Api(&server, "").request("a");
    Api(&server, "").ok("acquire", &request);
    let server = start(server.stop());
    Api(&server, "").ok("renew", &handle(&request));
    let directory = server.stop();
    std::fs::write(directory.path().join("boot-id"), "another boot").unwrap();
    Api(&start(directory), "").fails("renew", &handle(&request), LOST);
}
