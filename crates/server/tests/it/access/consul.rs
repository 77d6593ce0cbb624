//! Access control for the Consul API.

use lockkeeper_test_support::consul::Client;
use lockkeeper_wire::native::Right;

use super::{Scopes, SecuredServer, compare, table};

fn connect(secured: &SecuredServer, token: &str) -> Client {
    let mut client = Client::connect(secured.server.consul.unwrap());
    token.clone_into(&mut client.token);
    client
}

/// Each request's name, method and path. `OWN` and `OTHER` stand for sessions. The name of a
/// transaction ends with its verb.
const REQUESTS: [(&str, &str, &str); 33] = [
    ("kv get", "GET", "kv/a/b"),
    ("kv list", "GET", "kv/a/b?recurse"),
    ("kv put", "PUT", "kv/a/b"),
    ("kv acquire", "PUT", "kv/a/b?acquire=OWN"),
    ("kv acquire for other", "PUT", "kv/a/b?acquire=OTHER"),
    ("kv release", "PUT", "kv/a/b?release=OWN"),
    ("kv delete", "DELETE", "kv/a/b"),
    ("kv delete below", "DELETE", "kv/a/b/?recurse"),
    ("kv delete prefix", "DELETE", "kv/a/b?recurse"),
    ("txn get", "PUT", "txn"),
    ("txn get-tree", "PUT", "txn"),
    ("txn check-session", "PUT", "txn"),
    ("txn set", "PUT", "txn"),
    ("txn delete-tree", "PUT", "txn"),
    ("session create", "PUT", "session/create"),
    ("session renew", "PUT", "session/renew/OWN"),
    ("session renew other", "PUT", "session/renew/OTHER"),
    ("session destroy", "PUT", "session/destroy/OWN"),
    ("session destroy other", "PUT", "session/destroy/OTHER"),
    ("session info", "GET", "session/info/OWN"),
    ("session info other", "GET", "session/info/OTHER"),
    ("session list", "GET", "session/list"),
    ("session node", "GET", "session/node/lockkeeper-1"),
    ("status/leader", "GET", "status/leader"),
    ("status/peers", "GET", "status/peers"),
    ("agent/self", "GET", "agent/self"),
    ("agent/members", "GET", "agent/members"),
    ("agent/checks", "GET", "agent/checks"),
    ("agent/services", "GET", "agent/services"),
    ("catalog/datacenters", "GET", "catalog/datacenters"),
    ("catalog/nodes", "GET", "catalog/nodes"),
    ("health/node", "GET", "health/node/lockkeeper-1"),
    ("health/state", "GET", "health/state/any"),
];

#[test]
fn each_route_requires_the_expected_permission() {
    const SCOPES: Scopes = Scopes { itself: "a/b", parent: "a", child: "a/b/c", sibling: "a/b2" };

    let routes = include_str!("../../../src/protocols/consul/routes.rs").lines();
    for route in routes.filter(|line| line.contains("\", Route::")) {
        let start = route.split('"').nth(1).unwrap();
        assert!(REQUESTS.iter().any(|(.., path)| path.starts_with(start)), "{start} is not tested");
    }
    let mut secured = SecuredServer::start().at_newest_level();
    let other = secured.add_client("other", Right::Write, "*");
    let (mut other, mut client) = (connect(&secured, &other), connect(&secured, &secured.token));
    // A client without a rule cannot create sessions, so create one for each attempt now.
    secured.allow_only(Some((Right::Read, "a")));
    let mut own: Vec<_> = (0..20).map(|_| client.create_session(r#"{"LockDelay":0}"#)).collect();
    let names = REQUESTS.map(|(name, ..)| name.to_owned());
    let found = table(&mut secured, &SCOPES, &names, |_, name| {
        let (_, method, path) = REQUESTS.into_iter().find(|(own, ..)| *own == name).unwrap();
        let mut path = path.replace("OWN", &own[0]);
        if path.contains("OTHER") {
            path = path.replace("OTHER", &other.create_session(r#"{"LockDelay":0}"#));
        }
        let verb = name.strip_prefix("txn ");
        let body = verb.map(|verb| format!(r#"[{{"KV":{{"Verb":"{verb}","Key":"a/b"}}}}]"#));
        assert!(other.put("kv/a/b", ""));
        let response = client.call(method, &path, &body.unwrap_or_default());
        assert!([200, 403, 404, 409].contains(&response.status), "{name}: {response:?}");
        if name == "session destroy" {
            own.remove(0);
        }
        // Lists omit what the client may not read.
        ![403, 404].contains(&response.status) && response.text != "[]"
    });
    compare("consul.txt", &found);
}

#[test]
fn client_without_a_valid_token_is_rejected() {
    let secured = SecuredServer::start();
    for (token, part) in [("", "Permission denied"), ("wrong", "ACL not found")] {
        for (method, path) in [("GET", "kv/?keys"), ("PUT", "kv/a"), ("PUT", "session/create")] {
            let response = connect(&secured, token).call(method, path, "");
            assert!(response.status == 403 && response.text.contains(part), "{response:?}");
        }
    }
}

#[test]
fn token_applies_only_to_the_request_that_carries_it() {
    let mut secured = SecuredServer::start().at_newest_level();
    secured.allow_only(Some((Right::Write, "a")));
    let mut client = connect(&secured, &secured.token);
    assert!(client.put("kv/a", ""));
    client.token.clear();
    assert_eq!(client.get("kv/a").status, 403);
}

#[test]
fn withdrawing_a_right_ends_blocking_queries_and_the_holder_can_still_end_its_session() {
    let mut secured = SecuredServer::start().at_newest_level();
    secured.allow_only(Some((Right::Write, "a")));
    let [mut monitor, mut holder] = [(); 2].map(|()| connect(&secured, &secured.token));
    monitor.send("GET", "kv/a?index=9999999999999999999", "");
    let session = holder.create_session("");
    assert!(holder.acquire("a", &session) && !monitor.has_response());
    secured.allow_only(None);
    assert_eq!(monitor.receive().status, 403);
    assert!(holder.put(&format!("session/destroy/{session}"), ""));
}

#[test]
fn metrics_token_cannot_create_sessions() {
    let mut secured = SecuredServer::start().at_newest_level();
    secured.add_client("other", Right::Write, "a");
    for (name, status) in [("@metrics", 403), ("*", 200), ("a", 200)] {
        secured.allow_only(Some((Right::Read, name)));
        let response = connect(&secured, &secured.token).call("PUT", "session/create", "");
        assert_eq!(response.status, status, "{name}: {response:?}");
    }
}

#[test]
fn denied_prefix_deletion_suggests_the_prefix_that_is_allowed() {
    let mut secured = SecuredServer::start().at_newest_level();
    secured.allow_only(Some((Right::Write, "a")));
    let mut client = connect(&secured, &secured.token);
    for (prefix, end) in [("a", "use the prefix \"a/\""), ("b/", "write b"), ("a/", "true")] {
        let text = client.call("DELETE", &format!("kv/{prefix}?recurse"), "").text;
        assert!(text.ends_with(end) && !text.contains('*'), "{text}");
    }
}

#[test]
fn index_of_a_list_follows_exactly_the_keys_that_the_client_may_read() {
    let mut secured = SecuredServer::start().at_newest_level();
    let other = secured.add_client("other", Right::Write, "*");
    let (mut other, mut client) = (connect(&secured, &other), connect(&secured, &secured.token));
    for (rule, readable) in [("a", ["a", "a/b"]), ("/", ["/", "/b"])] {
        secured.allow_only(Some((Right::Read, rule)));
        for key in ["a", "a/b", "ab", "b/c", "/", "/b"] {
            for method in ["PUT", "DELETE"] {
                let prefixes = ["", "a", "a/", "b/", "/", "/b"];
                let mut index = |prefix: &str| client.get(&format!("kv/{prefix}?keys")).index();
                let before = prefixes.map(&mut index);
                assert_eq!(other.call(method, &format!("kv/{key}"), "").status, 200);
                for (prefix, before) in prefixes.into_iter().zip(before) {
                    let is_listed = readable.contains(&key) && key.starts_with(prefix);
                    assert_eq!(index(prefix) > before, is_listed, "{rule}: {key} in {prefix}");
                }
            }
        }
    }
}
