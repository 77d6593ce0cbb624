//! The HTTP API and the console, without access rules.

use lockkeeper_test_support::consul::Client as ConsulClient;
use lockkeeper_wire::native::response::Body;
use serde_json::{Value, json};

use crate::harness::{Client, Running, acquire, fresh_id, http};

/// Sends a request, and returns its status and its body.
pub(crate) fn send(server: &Running, line: &str, headers: &str, body: &str) -> (u16, String) {
    let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
    let length = format!("Content-Length: {}\r\nConnection: close\r\n", body.len());
    let response = http(server, &format!("{line} HTTP/1.1\r\n{host}{headers}{length}\r\n{body}"));
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

fn call(server: &Running, method: &str, route: &str, body: &Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (status, body) = send(server, &format!("{method} /api/v1/{route}"), "", &body);
    (status, serde_json::from_str(&body).expect(&body))
}

#[track_caller]
fn get(server: &Running, route: &str) -> Value {
    let (status, body) = call(server, "GET", route, &Value::Null);
    assert_eq!(status, 200, "{route}: {body}");
    body
}

/// Returns the holder of a lock, its fencing token, and a waiter.
fn contend(server: &Running, lock: &str) -> (Client, u64, Client) {
    let (mut holder, mut waiter) = (server.connect(), server.connect());
    holder.open(fresh_id());
    waiter.open(fresh_id());
    let token = holder.acquire(2, lock);
    waiter.request(2, acquire(lock));
    assert!(matches!(waiter.response(2), Body::Queued(_)));
    (holder, token, waiter)
}

#[test]
fn every_route_of_the_openapi_description_is_served_with_its_fields() {
    let server = Running::start();
    let (_holder, token, _waiter) = contend(&server, "a");
    let id = get(&server, "lock?name=a")["holders"][0]["session"].clone();
    let handle = call(&server, "POST", "open", &json!({})).1["handle"].clone();
    let begin = json!({ "handle": handle, "name": "job", "ttl_ms": 60_000 });
    assert_eq!(call(&server, "POST", "once/begin", &begin).0, 200);
    let description = get(&server, "openapi.json");
    for (path, item) in description["paths"].as_object().unwrap() {
        let (method, operation) = item.as_object().unwrap().iter().next().unwrap();
        // `detached::Api` checks these.
        if operation.get("tags").is_some() {
            continue;
        }
        let (query, body) = match &**path {
            "/job" => ("?name=job".to_owned(), Value::Null),
            "/lock" => ("?name=a".to_owned(), Value::Null),
            "/session" => (format!("?id={}", id.as_str().unwrap()), Value::Null),
            "/unlock" => {
                (String::new(), json!({ "name": "a", "if_token": token, "dry_run": true }))
            }
            "/end-session" => (String::new(), json!({ "id": id, "dry_run": true })),
            _ => (String::new(), Value::Null),
        };
        let (status, found) =
            call(&server, &method.to_uppercase(), &(path[1..].to_owned() + &query), &body);
        assert_eq!(status, 200, "{path}: {found}");
        let parts =
            &operation["responses"]["200"]["content"]["application/json"]["schema"]["allOf"];
        let parts = parts.as_array().unwrap().iter();
        let parts =
            parts.map(|it| description.pointer(&it["$ref"].as_str().unwrap()[1..]).unwrap());
        let mut fields: Vec<_> =
            parts.flat_map(|it| it["properties"].as_object().unwrap().keys()).collect();
        fields.sort();
        fields.dedup();
        assert_eq!(found.as_object().unwrap().keys().collect::<Vec<_>>(), fields, "{path}");
    }
    assert_eq!(get(&server, "lock?name=a")["holders"][0]["is_revoked"], false);
}

#[test]
fn invalid_and_cross_site_requests_change_nothing() {
    let server = Running::start_with(|config| {
        config.etcd = Some(Default::default());
        config.http_names = vec!["locks.example".to_owned()];
    });
    let (_holder, token, _waiter) = contend(&server, "a");
    let unlock = json!({ "name": "a", "if_token": token, "now": true }).to_string();
    let (post, revoke) = ("POST /api/v1/unlock", format!("POST /revoke?name=a&token={token}"));
    for (status, line, headers, body) in [
        (403, post, "Origin: http://other.example\r\n", &*unlock),
        (403, post, "Origin: null\r\n", &unlock),
        (403, post, "Origin: http://localhost:81\r\n", &unlock),
        (403, post, "Sec-Fetch-Site: same-site\r\n", &unlock),
        (403, post, "Host: other.example\r\nOrigin: http://other.example\r\n", &unlock),
        (403, &revoke, "Sec-Fetch-Site: cross-site\r\n", ""),
        (403, "POST /v3/kv/put", "Origin: http://other.example\r\n", r#"{"key":"YQ=="}"#),
        (403, "GET /", "Host: other.example\r\n", ""),
        (200, "GET /", "Host: Locks.Example:443\r\n", ""),
        (200, "GET /", "Host: [::1]:1\r\n", ""),
        (200, &revoke.replace("POST", "GET"), "", ""),
        (400, &format!("{revoke}&now=true"), "", "confirm=b"),
        (405, "GET /api/v1/unlock", "", &unlock),
        (405, "PUT /api/v1/unlock", "", &unlock),
        (400, "POST /api/v1/unlock?dry_run=true", "", &unlock),
        (400, post, "", &unlock.replace("now", "dryrun")),
        (
            400,
            post,
            "",
            &unlock.replace("\"now\":true", &format!("\"reason\":\"{}\"", "x".repeat(257))),
        ),
        (409, post, "", &unlock.replace(&token.to_string(), "1")),
        (413, post, "", &" ".repeat(17 << 10)),
        (404, "POST /api/v1/end-session", "", r#"{"id":"0"}"#),
        (400, "GET /api/v1/locks?limit=0", "", ""),
        (400, "GET /api/v1/lock?name=%ff", "", ""),
        (400, "GET /api/v1/history?at=03:00", "", ""),
        (400, "GET /api/v1/explain?lock=a", "", ""),
        (404, "GET /api/v1/nothing", "", ""),
    ] {
        let (found, text) = send(&server, line, headers, body);
        assert_eq!(found, status, "{line} {headers} {text}");
    }
    let holder = &get(&server, "lock?name=a")["holders"][0];
    assert_eq!((&holder["token"], &holder["is_revoked"]), (&token.into(), &false.into()));
    assert_eq!(send(&server, post, "Origin: http://localhost\r\n", &unlock).0, 200);
    assert_ne!(get(&server, "lock?name=a")["holders"][0]["token"], token);
}

#[test]
fn unknown_api_path_gets_a_json_error() {
    let server = Running::start();
    for route in ["", "locks/", "lock/deploy/prod"] {
        assert_eq!(call(&server, "GET", route, &Value::Null).0, 404, "{route}");
    }
}

#[test]
fn one_name_in_two_protocols_is_listed_twice_and_reported() {
    let server =
        Running::start_with(|config| config.consul.listen = Some("127.0.0.1:0".to_owned()));
    let _clients = contend(&server, "deploy");
    let mut consul = ConsulClient::connect(server.consul.unwrap());
    let session = consul.create_session(r#"{"Name":"Weekly"}"#);
    assert!(["deploy", "deploy/.lock", "z"].iter().all(|key| consul.acquire(key, &session)));
    let listed = |query: &str| {
        let page = get(&server, &format!("locks?{query}"));
        let locks = page["locks"].as_array().unwrap().iter();
        let locks: Vec<_> = locks.map(|it| format!("{}:{}", it["kind"], it["lock"])).collect();
        format!("{} {}", locks.join(" "), page["next"]).replace('"', "")
    };
    assert_eq!(listed("limit=1"), "native:deploy consul:deploy deploy");
    assert_eq!(listed("after=deploy"), "consul:deploy/.lock consul:z null");
    assert_eq!(listed("contains=PLOY&limit=1"), "native:deploy consul:deploy deploy");
    assert_eq!(listed("contains=weekly&after=deploy/.lock"), "consul:z null");
    assert_eq!(get(&server, "lock?name=deploy")["same_name"].as_array().unwrap().len(), 2);
    for route in ["explain", "explain?name=deploy", "explain?name=/deploy"] {
        let problem = &get(&server, route)["problems"][0];
        assert_eq!(problem["cause"], "name_collision", "{route}");
        assert!(problem["advice"].as_str().unwrap().contains("consul://"), "{problem}");
    }
    let (_, metrics) = send(&server, "GET /metrics", "", "");
    for line in ["lockkeeper_name_collisions_total 2\n", "{cause=\"name_collision\"} 1\n"] {
        assert!(metrics.contains(line), "{line}");
    }
}

#[test]
fn consul_session_is_ended_by_its_uuid_and_the_preview_names_its_lock_delay() {
    let server =
        Running::start_with(|config| config.consul.listen = Some("127.0.0.1:0".to_owned()));
    let _clients = contend(&server, "a");
    let mut consul = ConsulClient::connect(server.consul.unwrap());
    let id = consul.create_session(r#"{"TTL":"1h","LockDelay":"42s"}"#);
    let end = |id: &str, dry_run: bool| {
        call(&server, "POST", "end-session", &json!({ "id": id, "now": true, "dry_run": dry_run }))
    };
    let (_, preview) = end(&id, true);
    assert!(preview["effect"].as_str().unwrap().contains("lock-delay of 42"), "{preview}");
    assert_eq!([&id[..35], &format!("{}x", &id[..35])].map(|id| end(id, false).0), [400; 2]);
    assert_eq!(end(&id, false).0, 200);
    assert_eq!(consul.get("session/list").json(), json!([]));
}

#[test]
fn pages_show_hostile_names_as_text() {
    let server = Running::start();
    let name = "<script>\"'&\u{202e}x";
    let (_holder, token, _waiter) = contend(&server, name);
    let encoded = "%3Cscript%3E%22%27%26%E2%80%AEx";
    let revoke = format!("revoke?name={encoded}&token={token}&now=true");
    for page in
        ["", "locks", &format!("locks?q={encoded}"), &format!("lock?name={encoded}"), &revoke]
    {
        let (status, html) = send(&server, &format!("GET /{page}"), "", "");
        assert_eq!(status, 200, "{html}");
        assert!(html.contains("&#60;script&#62;&#34;&#39;&#38;\\u{202e}x"), "{page}: {html}");
        assert!(html.contains(encoded) && !html.contains("<script>"), "{page}: {html}");
    }
}

#[test]
fn explanation_of_many_long_names_is_cut_to_its_size_limit() {
    // The limit on the number of problems admits this many.
    const LOCKS: usize = 50;
    let server = Running::start();
    let mut clients = Vec::new();
    for number in 0..LOCKS {
        // JSON doubles the length of this name.
        let name = format!("{number}{}", "\"".repeat(1_000));
        let (holder, token, waiter) = contend(&server, &name);
        let unlock = json!({ "name": name, "if_token": token });
        assert_eq!(call(&server, "POST", "unlock", &unlock).0, 200);
        clients.push((holder, waiter));
    }
    let explanation = get(&server, "explain");
    assert_eq!(explanation["problem_count"], LOCKS);
    let problems = explanation["problems"].as_array().unwrap();
    assert!((2..LOCKS).contains(&problems.len()));
    // The first problem is listed whatever its size.
    assert!(problems[1..].iter().map(|it| it.to_string().len()).sum::<usize>() <= 256 << 10);
}

#[test]
fn wrong_method_lists_the_allowed_ones() {
    let server = Running::start();
    for (line, allowed) in [
        ("GET /api/v1/unlock", "POST"),
        ("POST /api/v1/locks", "GET, HEAD"),
        ("PUT /revoke", "GET, HEAD, POST"),
    ] {
        let response = http(&server, &format!("{line} HTTP/1.0\r\n\r\n"));
        assert!(response.contains(&format!("\r\nallow: {allowed}\r\n")), "{response}");
    }
}

#[test]
fn api_requires_one_host_header_but_health_checks_do_not() {
    let server = Running::start();
    for (path, count, status) in
        [("/api/v1/locks", 0, "400"), ("/api/v1/locks", 2, "400"), ("/livez", 0, "200")]
    {
        let headers = "Host: localhost\r\n".repeat(count) + "Connection: close\r\n";
        let response = http(&server, &format!("GET {path} HTTP/1.1\r\n{headers}\r\n"));
        assert_eq!(&response[9..12], status, "{response}");
    }
}

#[test]
fn web_page_cannot_write_keys_under_an_unknown_host_name() {
    for (names, status) in [(vec![], 403), (vec!["consul".to_owned()], 200)] {
        let server = Running::start_with(|config| {
            config.etcd = Some(Default::default());
            config.consul.listen = Some("127.0.0.1:0".to_owned());
            config.http_names = names;
        });
        let mut consul = ConsulClient::connect(server.consul.unwrap());
        for (origin, status) in [("", 200), ("\r\nOrigin: http://consul", status)] {
            // A page can send any text as an access token.
            consul.token = format!("invented{origin}");
            assert_eq!(consul.call("PUT", "kv/a", "").status, status);
            let headers = format!("Host: consul\r\nAuthorization: invented{origin}\r\n");
            assert_eq!(send(&server, "POST /v3/kv/put", &headers, r#"{"key":"YQ=="}"#).0, status);
        }
    }
}
