//! The JSON gateway of the etcd API.

use std::io::{BufRead, BufReader, Write};

use serde_json::{Value, json};

use super::client::start;
use crate::harness::{Running, http};

fn post(server: &Running, path: &str, body: &str) -> (String, Value) {
    let length = body.len();
    let response = http(
        server,
        &format!(
            "POST {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {length}\r\n\
             \r\n{body}"
        ),
    );
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().to_owned();
    (status, serde_json::from_str(body).unwrap_or(Value::Null))
}

#[test]
fn json_field_names_and_errors_match_etcd() {
    let server = start();
    let (status, put) = post(&server, "/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#);
    assert_eq!((&*status, &put["header"]["revision"]), ("200", &json!("2")));
    let (_, range) = post(&server, "/v3/kv/range", r#"{"key":"YQ==","rangeEnd":"AA==","what":1}"#);
    let key = json!({
        "key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "MQ=="
    });
    assert_eq!((&range["kvs"][0], &range["count"]), (&key, &json!("1")));
    let txn = r#"{
        "compare": [{"key": "YQ==", "target": "CREATE", "create_revision": 0}],
        "success": [{"requestPut": {"key": "YQ=="}}],
        "failure": [{"request_delete_range": {"key": "YQ=="}}]
    }"#;
    let (_, txn) = post(&server, "/v3beta/kv/txn", txn);
    assert_eq!(txn["succeeded"], Value::Null, "false values must be omitted");
    assert_eq!(txn["responses"][0]["response_delete_range"]["deleted"], "1");
    for (body, status, text) in [
        ("{}", "400", "etcdserver: key is not provided"),
        ("", "400", "etcdserver: key is not provided"),
        (r#"{"key":1}"#, "400", "invalid type"),
        (r#"{"key":"YQ=="}{"#, "400", "trailing characters"),
        (r#"{"key":"YQ==","lease":"5"}"#, "404", "etcdserver: requested lease not found"),
    ] {
        let (found, error) = post(&server, "/v3/kv/put", body);
        assert_eq!(found, status, "{body}");
        assert!(error["message"].as_str().unwrap().contains(text), "{error}");
    }
}

#[test]
fn json_watch_returns_one_line_per_response() {
    let server = start();
    let mut stream = server.connect_raw();
    // Send the body in chunks, as a streaming client does.
    let head = "POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    for piece in
        [r#"{"create_request":"#, r#"{"key":"YQ=="}}{"create_"#, r#"request":{"key":"Yg=="}}"#]
    {
        stream.write_all(format!("{:x}\r\n{piece}\r\n", piece.len()).as_bytes()).unwrap();
    }
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut responses = lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok());
    let mut next = || responses.find(|response| response.is_object()).unwrap()["result"].take();
    assert_eq!((&next()["created"], &next()["watch_id"]), (&json!(true), &json!("1")));
    post(&server, "/v3/kv/put", r#"{"key":"Yg==","value":"MQ=="}"#);
    assert_eq!(next()["events"][0]["kv"]["value"], "MQ==");
}

#[test]
fn client_that_is_still_sending_its_body_receives_the_rejection() {
    let server = start();
    // The body exceeds the socket buffers, so the server responds before the client has sent it.
    let (status, body) = post(&server, "/v3/kv/put", &" ".repeat(32 << 20));
    assert!(status.starts_with('4'), "{status} {body}");
}
