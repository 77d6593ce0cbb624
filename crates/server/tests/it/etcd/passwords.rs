//! Setting etcd user passwords as plaintext or as a hash.

use serde_json::Value;

use super::client::start;
use super::gateway::Gateway;
use crate::harness::Running;

/// The bcrypt hash of "secret".
pub(super) const HASH: &str = "$2a$04$xq/aSr24cPH1pa8.Y7OVnudBWsgtHN.J2cOLKsI.tZrhjI8MDutKW";

fn body(response: &str) -> Value {
    serde_json::from_str(&response[response.find('{').unwrap()..]).unwrap()
}

/// Enables authentication, and returns a client that is logged in as root.
pub(super) fn root(server: &Running) -> Gateway {
    let client = Gateway::new(server);
    client.ok(r#"auth/user/add {"name":"root","password":"root"}"#);
    client.ok(r#"auth/user/grant {"user":"root","role":"root"}"#);
    client.ok("auth/enable {}");
    let login = body(&client.send(r#"auth/authenticate {"name":"root","password":"root"}"#));
    Gateway::with_token(server, login["token"].as_str().unwrap())
}

#[track_caller]
fn assert_accepts(client: &Gateway, user: &str, expected: &[&str]) {
    let mut passwords = vec!["", "plain", "secret"];
    passwords.retain(|password| {
        let login = format!(r#"auth/authenticate {{"name":"{user}","password":"{password}"}}"#);
        client.send(&login).contains("200 OK")
    });
    assert_eq!(passwords, expected);
}

fn set_hash(hash: &str) -> String {
    format!(r#"auth/user/changepw {{"name":"ann","hashedPassword":<{hash}>}}"#)
}

fn assert_missing_passwords_match_nothing(root: &Gateway) {
    root.ok(r#"auth/user/add {"name":"ann","password":"plain"}"#);
    root.ok(r#"auth/user/changepw {"name":"ann","password":""}"#);
    assert_accepts(root, "ann", &[]);
    root.ok(r#"auth/user/changepw {"name":"ann","password":"plain"}"#);
    assert_accepts(root, "ann", &["plain"]);
    root.ok(r#"auth/user/add {"name":"bob","options":{"no_password":true}}"#);
    root.ok(r#"auth/user/changepw {"name":"bob","password":"plain"}"#);
    root.expect(r#"auth/authenticate {"name":"bob","password":"plain"}"#, "no password user");
}

#[test]
fn password_changes_behave_as_in_etcd() {
    let server = start();
    let root = root(&server);
    assert_missing_passwords_match_nothing(&root);
    root.ok(&set_hash(HASH));
    assert_accepts(&root, "ann", &["secret"]);
    root.ok(&set_hash(HASH).replace('}', r#","password":"plain"}"#));
    root.expect(r#"auth/user/changepw {"name":"ann","hashedPassword":"!"}"#, "no password user");
    assert_accepts(&root, "ann", &["plain"]);
    root.ok(r#"auth/user/add {"name":"eve"}"#);
    assert_accepts(&root, "eve", &[""]);
}

#[test]
fn malformed_or_too_expensive_password_hashes_are_rejected() {
    let server = start();
    let root = root(&server);
    root.ok(&set_hash(HASH).replace("changepw", "add"));
    for hash in ["text", &HASH[..59], &HASH.replace("$04$", "$15$"), &HASH.replace("$04$", "$03$")]
    {
        root.expect(&set_hash(hash), "bcrypt hash with a cost of 4 to 14");
    }
    assert_accepts(&root, "ann", &["secret"]);
}

#[test]
fn misspelled_password_field_creates_no_user() {
    let server = start();
    let root = root(&server);
    for field in ["hashed_password", "HashedPassword", "passwd"] {
        root.expect(&format!(r#"auth/user/add {{"name":"ann","{field}":<{HASH}>}}"#), field);
        assert_accepts(&root, "ann", &[]);
    }
    root.ok(r#"auth/user/add {"name":"ann","password":"plain","comment":"ignored"}"#);
    assert_accepts(&root, "ann", &["plain"]);
}
