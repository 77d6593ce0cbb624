//! Invalid and unsupported requests, which must change nothing.

use super::{connect, start};

const NO_SESSION: &str = "00000000-0000-4000-8000-000000000001";

#[test]
fn rejected_request_has_the_expected_status_and_changes_nothing() {
    let (server, mut client) = start();
    assert!(client.put("kv/a", "kept"));
    let state = || ["kv/?recurse", "session/list"].map(|path| connect(&server).get(path).text);
    let before = state();
    let set = r#"{"KV":{"Verb":"set","Key":"a"}}"#;
    let after_set = |second: &str| format!("[{set},{second}]");
    let (large, many) = ("x".repeat((512 << 10) + 1), after_set(&[set; 128].join(",")));
    let cases: &[(&str, &str, u16, &str)] = &[
        ("PUT kv/", "", 400, "Missing key name"),
        ("PUT kv/%ff", "", 400, "UTF-8"),
        ("PUT kv/a", &large, 413, "too large"),
        (&format!("PUT kv/{}", "k".repeat(4_097)), "", 413, "Key too large"),
        ("PUT kv/a?cas=x", "", 500, "ParseUint"),
        ("PUT kv/a?flags=-1", "", 500, "ParseUint"),
        ("PUT kv/a?cas=1&acquire=b", "", 400, "Conflicting flags"),
        ("PUT kv/a?acquire=", "", 500, "missing session"),
        (&format!("PUT kv/a?acquire={NO_SESSION}"), "", 500, "invalid session"),
        ("PUT kv/a?dc=other", "", 500, "No path to datacenter"),
        ("PUT kv/a?ns=other", "", 400, "not supported"),
        ("POST kv/a", "", 405, "method POST not allowed"),
        ("DELETE kv/", "", 400, "Missing key name"),
        ("DELETE kv/a?recurse&cas=1", "", 400, "Conflicting flags"),
        ("GET kv/a?index=x", "", 400, "Invalid index"),
        ("GET kv/a?index=1&wait=5", "", 400, "Invalid wait time"),
        ("GET kv/a?stale&consistent", "", 400, "conflicting semantics"),
        ("PUT txn", "[", 400, "Failed to parse body"),
        ("PUT txn", &"[".repeat(100_000), 400, "Failed to parse body"),
        ("PUT txn", &many, 413, "too many operations"),
        ("PUT txn", &after_set(r#"{"Node":{}}"#), 400, "only KV operations"),
        ("PUT txn", &after_set(r#"{"KV":{"Verb":"x","Key":"a"}}"#), 409, "unknown KV"),
        ("PUT txn", &after_set(r#"{"KV":{"Verb":"get","Key":"b"}}"#), 409, "doesn't exist"),
        ("PUT session/create", "{", 400, "Request decode failed"),
        ("PUT session/create", r#"{"TTL":"1ms"}"#, 500, "Invalid Session TTL"),
        ("PUT session/create", r#"{"TTL":"25h"}"#, 500, "Invalid Session TTL"),
        ("PUT session/create", r#"{"behavior":"x"}"#, 500, "Invalid Behavior"),
        ("PUT session/create", r#"{"Node":"x"}"#, 500, "Missing node registration"),
        ("PUT session/create", r#"{"Checks":["web"]}"#, 500, "health checks are not supported"),
        (&format!("PUT session/renew/{NO_SESSION}"), "", 404, "not found"),
        ("PUT agent/service/register", "{}", 501, "not supported"),
        ("GET connect/ca/roots", "", 501, "not supported"),
        ("GET other", "", 404, "Invalid URL path"),
    ];
    for (request, body, status, part) in cases {
        let (method, path) = request.split_once(' ').unwrap();
        let response = connect(&server).call(method, path, body);
        assert!(
            response.status == *status && response.text.contains(part),
            "{request}: {response:?}"
        );
        assert_eq!(state(), before, "{request}");
    }
}

#[test]
fn path_without_its_final_slash_is_redirected() {
    let (_server, mut client) = start();
    let response = client.get("kv?recurse");
    assert_eq!((response.status, &*response.headers["location"]), (301, "/v1/kv/?recurse"));
}

#[test]
fn namespace_and_partition_headers_are_rejected() {
    let (_server, mut client) = start();
    for header in ["Namespace", "Partition"] {
        client.token = format!("\r\nX-Consul-{header}: team");
        assert_eq!(client.call("PUT", "kv/a", "").status, 400);
    }
}

#[test]
fn encoded_parameter_name_has_the_same_meaning() {
    let (_server, mut client) = start();
    let sessions = [(); 2].map(|()| client.create_session(""));
    assert_eq!(sessions.map(|id| client.put(&format!("kv/a?%61cquire={id}"), "")), [true, false]);
}

#[test]
fn keys_that_differ_only_in_slashes_or_dots_are_different_locks() {
    let (_server, mut client) = start();
    let keys = ["a/b", "a//b", "//a/b", "a/b/", "a/./b", "c/../a/b", "a%252Fb"];
    for key in keys {
        let session = client.create_session("");
        assert!(client.acquire(key, &session), "{key}");
    }
    let session = client.create_session("");
    assert!(!client.acquire("a%2Fb", &session));
    assert!(!client.acquire("/a/b", &session));
    assert_eq!(client.get("kv/?keys").json().as_array().unwrap().len(), keys.len());
}

#[test]
fn path_with_a_control_character_may_only_read_or_delete_an_existing_key() {
    let (_server, mut client) = start();
    assert_eq!(client.call("PUT", "txn", r#"[{"KV":{"Verb":"set","Key":"a\n"}}]"#).status, 200);
    let methods = ["PUT", "GET", "DELETE", "GET", "DELETE"];
    assert_eq!(methods.map(|it| client.call(it, "kv/a%0A", "").status), [400, 200, 200, 400, 400]);
}
