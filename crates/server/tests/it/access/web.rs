//! Access control for the HTTP API and the console.

use lockkeeper_wire::native::{Right, response::Body};

use super::{Scopes, SecuredServer, compare, table};
use crate::detached::{Api, handle};
use crate::harness::{acquire, fresh_id, http};
use crate::web::send;

const REQUESTS: [&str; 21] = [
    "explain",
    "explain?name=a/b",
    "locks",
    "lock?name=a/b",
    "history",
    "history?name=a/b",
    "jobs",
    "job?name=a/b",
    "sessions",
    "session?id=1",
    "cluster",
    "unlock",
    "end-session",
    "openapi.json",
    "/",
    "/locks",
    "/lock?name=a/b",
    "/sessions",
    "/history",
    "/revoke?name=a/b",
    "/revoke?id=1",
];

#[test]
fn each_route_requires_the_expected_permission() {
    const SCOPES: Scopes = Scopes { itself: "a/b", parent: "a", child: "a/b/c", sibling: "a/b2" };

    let mut secured = SecuredServer::start();
    let found = table(&mut secured, &SCOPES, &REQUESTS.map(str::to_owned), |secured, request| {
        let (method, body) = match request {
            "unlock" => ("POST", r#"{"name":"a/b","if_token":1}"#),
            "end-session" => ("POST", r#"{"id":"1"}"#),
            _ => ("GET", ""),
        };
        let prefix = if request.starts_with('/') { "" } else { "/api/v1/" };
        let token = format!("Authorization: Bearer {}\r\n", secured.token);
        send(&secured.server, &format!("{method} {prefix}{request}"), &token, body).0 != 403
    });
    compare("web.txt", &found);
}

#[test]
fn no_view_shows_a_lock_that_the_client_may_not_read() {
    let mut secured = SecuredServer::start();
    let writer = secured.add_client("writer", Right::Write, "*");
    let mut clients = [(); 3].map(|()| secured.connect_as(&writer));
    clients.iter_mut().for_each(|client| _ = client.open(fresh_id()));
    let [first, second, third] = &mut clients;
    first.acquire(2, "secret/awaited");
    second.acquire(2, "secret/held");
    let token = second.acquire(3, "a/b");
    let lost = third.acquire(2, "secret/lost");
    for (client, lock) in [(second, "secret/awaited"), (third, "a/b")] {
        client.request(4, acquire(lock));
        assert!(matches!(client.response(4), Body::Queued(_)));
    }
    let header = format!("Authorization: Bearer {}\r\n", secured.token);
    let views = |secured: &SecuredServer| {
        let api = ["explain?name=a/b", "locks", "locks?contains=e", "history"]
            .map(|it| format!("api/v1/{it}"));
        let pages = ["", "locks", "locks?q=t", "lock?name=a/b", "history"].map(str::to_owned);
        let all = api.into_iter().chain(pages).chain([format!("revoke?name=a/b&token={token}")]);
        let all = all.map(|page| send(&secured.server, &format!("GET /{page}"), &header, ""));
        all.inspect(|(status, text)| assert_eq!(*status, 200, "{text}"))
            .map(|it| it.1)
            .collect::<Vec<_>>()
    };
    secured.allow_only(Some((Right::Operate, "*")));
    let unlock = format!(r#"{{"name":"secret/lost","if_token":{lost},"now":true}}"#);
    assert_eq!(send(&secured.server, "POST /api/v1/unlock", &header, &unlock).0, 200);
    let all = views(&secured);
    assert!(all.iter().all(|text| text.contains("secret/")), "{all:?}");
    assert!(all[3].contains(r#""revoked_by":"ci""#), "{}", all[3]);
    secured.allow_only(Some((Right::Operate, "a")));
    let limited = views(&secured);
    assert!(limited.iter().all(|text| !text.contains("secret")), "{limited:?}");
    assert!(limited[0].contains("a lock that you may not read"), "{}", limited[0]);
}

#[test]
fn overview_lists_a_lost_lock_after_many_that_the_client_may_not_read() {
    let mut secured = SecuredServer::start();
    let writer = secured.add_client("writer", Right::Write, "*");
    let mut client = secured.connect_as(&writer);
    client.open(fresh_id());
    let header = format!("Authorization: Bearer {}\r\n", secured.token);
    secured.allow_only(Some((Right::Operate, "*")));
    let names = ["a/nightly".to_owned()].into_iter().chain((0..200).map(|n| format!("secret/{n}")));
    let held: Vec<_> =
        (2..).zip(names).map(|(id, name)| (client.acquire(id, &name), name)).collect();
    for (token, name) in held {
        let unlock = format!(r#"{{"name":"{name}","if_token":{token},"now":true}}"#);
        assert_eq!(send(&secured.server, "POST /api/v1/unlock", &header, &unlock).0, 200);
    }
    secured.allow_only(Some((Right::Read, "a")));
    let (_, page) = send(&secured.server, "GET /", &header, "");
    assert!(page.contains("a/nightly") && !page.contains("secret"), "{page}");
}

#[test]
fn sign_in_sets_a_cookie_that_authenticates_and_redirects_within_the_site() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((Right::Read, "*")));
    let (server, token) = (&secured.server, &secured.token);
    let (status, page) = send(server, "GET /locks", "", "");
    assert!(status == 401 && page.contains("Sign in"), "{page}");
    assert_eq!(send(server, "POST /sign-in", "", "token=lk1_wrong").0, 401);
    let form = format!("token=lockkeeper://{token}@host&next=//other.example");
    let head = format!("POST /sign-in HTTP/1.0\r\nContent-Length: {}", form.len());
    let response = http(server, &format!("{head}\r\n\r\n{form}"));
    let cookie = format!("__Host-lockkeeper={token}");
    assert!(response.contains(&format!("{cookie}; Path=/; Secure; HttpOnly; SameSite=Strict")));
    assert!(response.contains("location: .///other.example"), "{response}");
    let (status, page) = send(server, "GET /locks", &format!("Cookie: a=b; {cookie}\r\n"), "");
    assert!(status == 200 && page.contains("Signed in as ci"), "{page}");
}

#[test]
fn detached_lock_requires_write_permission_and_the_opening_identity() {
    let mut secured = SecuredServer::start();
    let rights = [("own", Right::Write), ("second", Right::Write), ("reader", Right::Read)];
    let headers = rights.map(|(name, right)| {
        format!("Authorization: Bearer {}\r\n", secured.add_client(name, right, "a"))
    });
    let [own, other, reader] = headers.each_ref().map(|header| Api(&secured.server, header));
    let denied = (403, "LK-DENIED");
    Api(&secured.server, "").fails("open", &serde_json::json!({}), (401, "LK-DENIED"));
    for route in ["acquire", "once/begin"] {
        reader.fails(route, &reader.request("a/b"), denied);
        own.fails(route, &own.request("b"), denied);
        other.fails(route, &own.request("a/b"), denied);
    }
    let request = own.request("a/b");
    own.ok("acquire", &request);
    for route in ["renew", "release", "status"] {
        other.fails(route, &handle(&request), denied);
    }
    assert_eq!(own.ok("release", &handle(&request))["was_held"], true);
}
