//! Each denied request is counted exactly once, in every protocol and in both enforcement modes.

use lockkeeper_tls::{Pin, Token};
use lockkeeper_wire::native::{self as wire, Right, request::Body as RequestBody};

use super::SecuredServer;
use super::zookeeper::logged_in;
use crate::etcd::gateway::Gateway;
use crate::harness::{acquire, fresh_id, http};
use crate::zookeeper::client::{create, get_data};

/// etcd requests that need a permission on `a`.
const ETCD_REQUESTS: [&str; 11] = [
    r#"kv/range {"key":<a/x>}"#,
    r#"kv/put {"key":<a/x>}"#,
    r#"kv/deleterange {"key":<a/>,"range_end":<a0>}"#,
    r#"kv/txn {"success":[{"request_range":{"key":<a/x>}}]}"#,
    r#"kv/txn {"failure":[{"request_put":{"key":<a/x>}},{"request_put":{"key":<a/y>}}]}"#,
    r#"kv/compaction {"revision":1}"#,
    r#"watch {"create_request":{"key":<a/x>}}"#,
    r#"lock/lock {"name":<a/l>}"#,
    r#"lock/unlock {"key":<a/l/1>}"#,
    r#"election/leader {"name":<a/e>}"#,
    "auth/user/list {}",
];

/// Reads the denial counters of a server.
struct Counters {
    secured: SecuredServer,
    reader: String,
    /// The numbers of enforced and of reported denials so far.
    seen: [u64; 2],
}

impl Counters {
    fn start(insecure: bool) -> Self {
        let mut secured = SecuredServer::start_as(tempfile::tempdir().unwrap(), insecure);
        let reader = secured.add_client("reader", Right::Read, "*");
        Self { secured, reader, seen: [0; 2] }
    }

    /// Asserts by how much the two counters have grown.
    #[track_caller]
    fn expect(&mut self, growth: [u64; 2], request: &str) {
        let head =
            format!("GET /metrics HTTP/1.0\r\nAuthorization: Bearer {}\r\n\r\n", self.reader);
        let page = http(&self.secured.server, &head);
        let now = ["refused", "would_be_refused"].map(|name| {
            let name = format!("lockkeeper_access_{name}_total ");
            page.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok()).unwrap()
        });
        assert_eq!([now[0] - self.seen[0], now[1] - self.seen[1]], growth, "{request}");
        self.seen = now;
    }

    /// Sends requests that need a permission on `a`, and expects `growth` after each.
    fn send_all(&mut self, growth: [u64; 2], is_first: bool) {
        let etcd = Gateway::with_token(&self.secured.server, &self.secured.token);
        for request in ETCD_REQUESTS {
            // A second `Lock` call for the same name would wait.
            let request =
                if is_first { request.to_owned() } else { request.replace("<a/l>", "<a/m>") };
            etcd.send(&request);
            self.expect(growth, &request);
        }
        let mut zk = logged_in(&self.secured);
        for request in [create("/a", 0), get_data("/a", false)] {
            zk.call(&request);
            self.expect(growth, &format!("{request:?}"));
        }
        let mut native = self.secured.connect_as(&self.secured.token);
        native.open(fresh_id());
        let get = RequestBody::GetLock(wire::GetLock {
            lock: "a".to_owned(),
            list_max: 0,
            with_same_name: false,
        });
        for (request, id) in [acquire("a"), get].into_iter().zip(2..) {
            native.request(id, request.clone());
            native.response(id);
            self.expect(growth, &format!("{request:?}"));
        }
    }
}

fn assert_counted_once(insecure: bool, growth: [u64; 2]) {
    let mut counters = Counters::start(insecure);
    counters.secured.allow_only(Some((Right::Write, "b")));
    counters.send_all(growth, true);
    counters.secured.allow_only(Some((Right::Admin, "*")));
    counters.send_all([0, 0], false);

    let server = &counters.secured.server;
    let unknown = Token::new(Pin([0; 16]), false, [0; 16]).reveal();
    for client in [Gateway::new(server), Gateway::with_token(server, &unknown)] {
        client.send(ETCD_REQUESTS[1]);
        counters.expect(growth, "a request without a valid access token");
    }
    // Rule changes are always enforced.
    let mut anonymous = counters.secured.server.connect();
    anonymous.request(1, RequestBody::SetAccess(wire::SetAccess::default()));
    anonymous.rejection(1);
    counters.expect([1, 0], "a rule change");
}

#[test]
fn enforced_denials_are_counted_once() {
    assert_counted_once(false, [1, 0]);
}

#[test]
fn reported_denials_are_counted_once() {
    assert_counted_once(true, [0, 1]);
}

#[test]
fn gateway_accepts_a_token_in_the_grpc_metadata_header() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((Right::Read, "*")));
    let head = "POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\nGrpc-Metadata-Token";
    let request = format!("{head}: {}\r\n\r\n{{\"key\":\"YQ==\"}}", secured.token);
    let response = http(&secured.server, &request);
    assert!(response.contains("200 OK"), "{response}");
}
