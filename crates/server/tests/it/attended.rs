//! What client libraries need from the HTTP API: attended handles, batches and resolutions.

use serde_json::{Value, json};

use crate::detached::{Api, BUSY, HOUR_MS, INVALID, LOST, end, handle, on_time, with};
use crate::harness::{Members, Running, eventually, http};

const INTERRUPTED: (u16, &str) = (409, "LK-ONCE-INTERRUPTED");
const LIMIT: (u16, &str) = (400, "LK-LIMIT");

impl Api<'_> {
    /// Adds a new attended handle to a request, which has a long TTL by default.
    fn attended(&self, request: &Value) -> Value {
        let request = with(&json!({ "ttl_ms": HOUR_MS }), request.clone());
        with(&request, self.ok("open", &json!({ "ttl_ms": request["ttl_ms"] })))
    }

    /// Starts a job, and ends its handle without an outcome. Returns the handle and the token.
    fn interrupt(&self, job: &Value) -> (Value, Value) {
        let request = self.attended(job);
        let token = self.ok("once/begin", &request)["token"].clone();
        self.ok("release", &handle(&request));
        (request["handle"].clone(), token)
    }

    /// Sends a request twice, as after a lost response.
    #[track_caller]
    fn twice(&self, route: &str, request: &Value) -> Value {
        let responses = [self.ok(route, request), self.ok(route, request)];
        let [first, second] =
            responses.map(|it| with(&it, json!({ "valid_ms": 0, "warnings": 0 })));
        assert_eq!(first, second, "{request}");
        first
    }
}

/// Returns a job of each kind.
fn jobs(prefix: &str) -> [Value; 3] {
    [
        json!({ "name": format!("{prefix}/single"), "input": 1 }),
        json!({ "name": format!("{prefix}/interval"), "every_ms": HOUR_MS }),
        with(&on_time("0 0 29 2 *"), json!({ "name": format!("{prefix}/scheduled") })),
    ]
}

#[test]
fn call_that_has_waited_neither_extends_the_ttl_nor_starts_a_job() {
    let server = Running::start();
    let api = Api(&server, "");
    let cases = ["acquire", "once/begin"].map(|route| [(route, 10_000), (route, HOUR_MS)]);
    for (route, ttl_ms) in cases.into_iter().flatten() {
        let name = format!("{route}/{ttl_ms}");
        let (holder, lock) = (api.request(&name), || api.get(&format!("lock?name={name}")));
        api.ok("acquire", &holder);
        let waiter = api.attended(&json!({ "name": name, "ttl_ms": ttl_ms, "wait_ms": HOUR_MS }));
        let (status, response) = std::thread::scope(|scope| {
            let waiting = scope.spawn(|| api.post(route, &waiter));
            eventually("the call waits", || lock()["waiter_count"] == 1);
            api.ok("release", &handle(&holder));
            waiting.join().unwrap()
        });
        let needs_nothing = (route, ttl_ms) == ("acquire", 10_000);
        assert!(response["position"] == 0 || (needs_nothing && status == 200), "{response}");
        assert_eq!(lock()["holders"][0]["ttl_ms"], 10_000);
        assert!(!api.get("jobs").to_string().contains(&name));
        assert!(api.ok(route, &waiter)["valid_ms"].as_u64().unwrap() > ttl_ms * 9 / 10);
    }
}

#[test]
fn waiter_expires_after_its_own_ttl() {
    let server = Running::start();
    let api = Api(&server, "");
    api.fails("open", &json!({ "ttl_ms": 999 }), LIMIT);
    api.ok("acquire", &api.request("a"));
    let waiter = api.attended(&json!({ "name": "a", "ttl_ms": 3_000, "wait_ms": HOUR_MS }));
    api.fails("acquire", &with(&waiter, json!({ "ttl_ms": 2_999 })), LIMIT);
    assert_eq!(api.fails("acquire", &waiter, BUSY)["position"], 1);
    eventually("the waiter expires", || api.get("lock?name=a")["waiter_count"] == 0);
    api.fails("acquire", &waiter, LOST);
}

#[test]
fn every_step_of_every_kind_of_job_can_be_repeated() {
    let server = Running::start();
    let api = Api(&server, "");
    for job in jobs("a") {
        let request = api.attended(&job);
        let begun = api.twice("once/begin", &request);
        api.twice("once/end", &with(&end(&request, &begun, "completed"), json!({ "result": 7 })));
        let detached = with(&api.request(""), job.clone());
        for request in [request, api.attended(&job), detached] {
            assert_eq!(api.twice("once/begin", &request)["result"], 7);
        }
    }
    assert_eq!(api.get("sessions")["sessions"], json!([]));
}

#[test]
fn undo_restores_the_key_at_every_step() {
    let server = Running::start();
    let api = Api(&server, "");
    for step in ["opened", "queued", "granted", "begun"] {
        for job in jobs(step) {
            let (holder, request) =
                (api.request(job["name"].as_str().unwrap()), api.attended(&job));
            api.ok("acquire", &holder);
            if step != "opened" {
                api.fails("once/begin", &with(&request, json!({ "wait_ms": 1 })), BUSY);
            }
            if step != "queued" {
                api.ok("release", &handle(&holder));
            }
            if step == "begun" {
                api.ok("once/begin", &request);
            }
            let undo = with(&handle(&request), json!({ "undo": true }));
            assert_eq!(api.ok("release", &undo)["was_held"], matches!(step, "granted" | "begun"));
            api.ok("release", &handle(&holder));
            api.fails("once/begin", &request, LOST);

            // Neither a repetition nor a retry that is undone affects another handle's attempt.
            let (_, token) = api.interrupt(&job);
            api.ok("release", &undo);
            let retry = api.attended(&with(&job, json!({ "again": true })));
            api.ok("once/begin", &retry);
            api.ok("release", &with(&undo, handle(&retry)));
            let rejection = api.fails("once/begin", &api.attended(&job), INTERRUPTED);
            assert_eq!(rejection["interrupted"], json!([token]));
        }
    }
}

#[test]
fn new_handle_settles_only_the_attempt_of_a_handle_that_it_replaces() {
    let server = Running::start();
    let api = Api(&server, "");
    for job in jobs("a") {
        let replacing = |old: &Value| api.attended(&with(&job, json!({ "replaces": [old] })));
        let (first, _) = api.interrupt(&job);
        let second = replacing(&first);
        let begun = api.twice("once/begin", &second);
        assert_eq!((&begun["run"], &begun["interrupted"]), (&json!(true), &json!([])));
        api.ok("release", &handle(&second));
        api.fails("once/begin", &replacing(&first), INTERRUPTED);
        let (third, _) = api.interrupt(&with(&job, json!({ "again": true })));
        api.fails("once/begin", &replacing(&third), INTERRUPTED);
    }
}

#[test]
fn interrupted_job_is_resolved_only_under_the_hold_that_saw_it() {
    let server = Running::start();
    let api = Api(&server, "");
    for outcome in ["completed", "undone"] {
        for job in jobs(outcome) {
            let (_, interrupted) = api.interrupt(&job);
            let resolver = || api.attended(&with(&job, json!({ "resolve": true })));
            let answer = |request: &Value, asked: &Value| {
                let answer = json!({ "token": asked["token"], "outcome": outcome, "result": 7 });
                with(request, json!({ "resolution": answer }))
            };
            let (lost, request) = (resolver(), resolver());
            let stale = api.ok("once/begin", &lost);
            api.unlock(job["name"].as_str().unwrap(), &stale["token"], true);
            api.fails("once/begin", &answer(&lost, &stale), LOST);
            api.fails("once/begin", &answer(&request, &stale), LOST);

            let asked = api.twice("once/begin", &request);
            assert_eq!((&asked["must_resolve"], &asked["run"]), (&json!(true), &json!(false)));
            assert_eq!(asked["interrupted"], json!([interrupted]));
            api.fails("once/begin", &resolver(), BUSY);
            api.fails("once/begin", &answer(&request, &stale), INVALID);
            let state = api.twice("once/begin", &answer(&request, &asked));
            assert_eq!(state["run"], outcome == "undone");
            if outcome == "undone" {
                // A delayed copy of the first request must not disturb the work.
                api.ok("once/begin", &request);
                let completed = end(&request, &state, "completed");
                api.ok("once/end", &with(&completed, json!({ "result": 7 })));
            }
            assert_eq!(api.ok("once/begin", &resolver())["result"], 7);
        }
    }
}

#[test]
fn callers_clock_selects_the_run_unless_it_is_wrong() {
    const DAY_MS: u64 = 24 * HOUR_MS;
    let server = Running::start();
    let api = Api(&server, "");
    let now = u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap();
    let daily = with(&on_time("@daily"), json!({ "name": "a" }));
    for job in [daily, json!({ "name": "b", "every_ms": DAY_MS })] {
        let times = |called: u64, sent: u64| json!({ "called_at_ms": called, "sent_at_ms": sent });
        let call = |called, sent| api.attended(&with(&job, times(called, sent)));
        let first = call(now - DAY_MS, now);
        api.ok("once/end", &end(&first, &api.ok("once/begin", &first), "completed"));
        assert_eq!(api.twice("once/begin", &call(now - DAY_MS, now))["run"], false);
        // An ended handle must not report an earlier run for a time that is due.
        api.fails("once/begin", &with(&first, times(now, now)), LOST);
        for wrong in [now - DAY_MS, now + DAY_MS] {
            let request = call(wrong, wrong);
            api.fails("once/begin", &request, (409, "LK-CLOCKS-DIFFER"));
            api.fails("once/begin", &request, LOST);
        }
        for absurd in [0, 1 << 62, u64::MAX] {
            assert!(matches!(api.post("once/begin", &call(absurd, absurd)).0, 400 | 409));
        }
        assert_eq!(api.ok("once/begin", &call(now, now))["run"], true);
    }
}

#[test]
fn delayed_request_is_reported_as_a_wrong_clock_only_after_many_handles() {
    let server = Running::start();
    let api = Api(&server, "");
    for (replaced, expected) in [(0, LOST), (8, (409, "LK-CLOCKS-DIFFER"))] {
        let request = api.attended(&json!({ "name": "a", "every_ms": 1_000 }));
        let now = jiff::Timestamp::now().as_millisecond();
        let replaces = vec![&request["handle"]; replaced];
        let fields = json!({ "called_at_ms": now, "sent_at_ms": now, "replaces": replaces });
        std::thread::sleep(std::time::Duration::from_millis(300));
        api.fails("once/begin", &with(&request, fields), expected);
    }
}

#[test]
fn calls_of_a_batch_have_their_own_results_and_never_wait() {
    let server = Running::start();
    let api = Api(&server, "");
    let batch = |route: &str, bodies: &[Value]| {
        let calls = bodies.iter().map(|body| json!({ "route": route, "body": body }));
        json!({ "calls": calls.collect::<Vec<_>>() })
    };
    let send = |route, bodies: &[Value]| -> (Vec<_>, Vec<_>) {
        let response = api.ok("batch", &batch(route, bodies));
        let results = response["results"].as_array().unwrap().iter();
        results.map(|it| (it["status"].as_u64().unwrap(), it["body"].clone())).unzip()
    };
    api.fails("batch", &batch("open", &vec![json!({}); 257]), LIMIT);
    let (_, handles) = send("open", &vec![json!({ "ttl_ms": HOUR_MS }); 256]);
    let permits = json!({ "take": 1, "of": 200 });
    let lock = json!({ "name": "a", "ttl_ms": HOUR_MS, "wait_ms": HOUR_MS, "permits": permits });
    let requests: Vec<_> = handles.iter().map(|it| with(it, lock.clone())).collect();
    let (statuses, _) = send("acquire", &requests);
    assert_eq!(statuses.iter().filter(|status| **status == 200).count(), 200);
    assert_eq!(api.get("lock?name=a")["waiter_count"], 56);
    assert_eq!(send("acquire", &requests).0, statuses);
    assert_eq!(send("renew", &handles).0, statuses);
    assert_eq!(send("release", &handles).0, [200; 256]);
    assert_eq!(send("renew", &[handles[0].clone(), json!(null)]).0, [410, 400]);
    for route in ["batch", "unlock"] {
        assert_eq!(send(route, &[json!({})]).0, [400]);
    }
}

#[test]
fn client_library_may_use_any_host_name() {
    let server = Running::start();
    Api(&server, "Host: other.example\r\nSec-Lockkeeper-Client: go\r\n").request("a");
}

#[test]
fn label_limit_counts_only_the_callers_labels() {
    let server = Running::start();
    let open =
        |count| json!({ "labels": (0..count).map(|it| (format!("l{it}"), "")).collect::<Value>() });
    Api(&server, "").ok("open", &open(15));
    let error = Api(&server, "").fails("open", &open(16), LIMIT);
    assert!(error["error"]["message"].as_str().unwrap().contains("15"), "{error}");
}

#[test]
fn new_job_takes_three_commands_and_its_replay_none() {
    let server = Running::start();
    let api = Api(&server, "");
    let job = json!({ "name": "a", "input": [1] });
    let open = with(&job, json!({ "open": { "ttl_ms": 10_000 } }));
    // Each command advances the revision by one.
    let revision = || api.get("locks")["revision"].as_u64().unwrap();
    api.ok("release", &handle(&api.request("")));
    let before = revision();
    let opened = api.ok("once/open", &open);
    let request = with(&job, json!({ "handle": opened["handle"], "ttl_ms": 10_000 }));
    let begun = api.ok("once/begin", &request);
    api.ok("once/end", &with(&end(&request, &begun, "completed"), json!({ "result": 7 })));
    assert_eq!(revision() - before, 3);

    let replay = api.ok("once/open", &open);
    assert_eq!((&replay["handle"], &replay["cluster"]), (&Value::Null, &opened["cluster"]));
    assert_eq!(replay["completed"], api.ok("once/begin", &request));
    assert_eq!((&replay["completed"]["result"], revision() - before), (&json!(7), 3));
    assert_eq!(api.get("history?name=a").to_string().matches("\"released\"").count(), 1);
}

#[test]
fn only_a_completed_key_with_the_same_input_replays_without_a_handle() {
    let server = Running::start();
    let api = Api(&server, "");
    for outcome in ["completed", "failed", "undone", "running"] {
        for job in jobs(outcome) {
            let request = api.attended(&job);
            let begun = api.ok("once/begin", &request);
            if outcome != "running" {
                api.ok("once/end", &end(&request, &begun, outcome));
            }
            for input in [1, 2] {
                let opened = api.ok("once/open", &json!({ "name": job["name"], "input": input }));
                let replays = outcome == "completed" && job["input"] == input;
                assert_eq!(opened["completed"].is_object(), replays, "{job} {input}");
                assert_eq!(opened["handle"].is_null(), replays);
            }
        }
    }
    api.fails("once/open", &json!({ "name": "a//b" }), INVALID);
}

#[test]
fn batch_has_a_bounded_size_and_larger_results_replay_alone() {
    let server = Running::start();
    let api = Api(&server, "");
    let (request, result) = (api.attended(&json!({ "name": "a" })), "x".repeat(30_000));
    let begun = api.ok("once/begin", &request);
    let body = with(&end(&request, &begun, "completed"), json!({ "result": result }));
    api.ok("batch", &json!({ "calls": [{ "route": "once/end", "body": body }] }));
    let call = json!({ "route": "once/open", "body": { "name": "a" } });
    let response = api.ok("batch", &json!({ "calls": vec![&call; 100] }));
    let results = response["results"].as_array().unwrap();
    let count = |status| results.iter().filter(|it| it["status"] == status).count();
    assert_eq!((count(200), count(413)), (17, 83));
    assert_eq!(api.ok("once/open", &call["body"])["completed"]["result"], result);
}

#[test]
fn observer_waits_until_the_holder_changes() {
    let server = Running::start();
    let api = Api(&server, "");
    let observe = |token: &Value, wait_ms: u64| {
        let request = json!({ "name": "a", "token": token, "wait_ms": wait_ms });
        api.ok("observe", &request)["holder"].clone()
    };
    assert_eq!(observe(&json!(0), 1), Value::Null);
    let request = with(&api.request("a"), json!({ "purpose": "host-1" }));
    let token = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| observe(&json!(0), HOUR_MS));
        api.ok("acquire", &api.request("ab"));
        let token = api.ok("acquire", &request)["token"].clone();
        let holder = waiting.join().unwrap();
        assert_eq!((&holder["token"], &holder["purpose"]), (&token, &json!("host-1")));
        token
    });
    assert_eq!(observe(&token, 1)["token"], token);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| observe(&token, HOUR_MS));
        api.ok("release", &handle(&request));
        assert_eq!(waiting.join().unwrap(), Value::Null);
    });
}

#[test]
fn unavailable_server_closes_the_connection() {
    let server = Members::three().start(1, |_| {});
    let batch = r#"{"calls": [{"route": "open", "body": {}}]}"#;
    std::thread::scope(|scope| {
        for (route, body) in [("open", "{}"), ("batch", batch)] {
            let server = &server;
            scope.spawn(move || {
                let head = format!("Host: localhost\r\nContent-Length: {}", body.len());
                let response =
                    http(server, &format!("POST /api/v1/{route} HTTP/1.1\r\n{head}\r\n\r\n{body}"));
                assert!(response.contains("503") && response.contains("connection: close"));
            });
        }
    });
}

#[test]
fn late_or_different_copy_of_a_start_never_ends_its_attempt() {
    let server = Running::start();
    let api = Api(&server, "");
    for job in jobs("a") {
        let request = api.attended(&job);
        let begun = api.ok("once/begin", &request);
        for change in [json!({ "called_at_ms": 1, "sent_at_ms": 1 }), json!({ "input": 2 })] {
            api.post("once/begin", &with(&request, change));
            assert_eq!(api.ok("renew", &handle(&request))["token"], begun["token"]);
        }
        api.ok("once/end", &end(&request, &begun, "completed"));
    }
}
