//! One tenant can't interfere with another tenant's etcd lease.

use lockkeeper_wire::native::Right;

use super::SecuredServer;
use crate::etcd::gateway::Gateway;

fn tenant(secured: &mut SecuredServer, name: &str) -> Gateway {
    let token = secured.add_client(name, Right::Write, name);
    Gateway::with_token(&secured.server, &token)
}

fn assert_lease_is_protected(mut secured: SecuredServer) {
    let (a, b) = (tenant(&mut secured, "a"), tenant(&mut secured, "b"));
    let assert_denied = || {
        let put = r#"{"request_put":{"key":<b/x>,"lease":1}}"#;
        for request in [
            r#"kv/put {"key":<b/x>,"lease":1}"#,
            &format!(r#"kv/txn {{"success":[{put}]}}"#),
            &format!(r#"kv/txn {{"success":[{{"request_txn":{{"failure":[{put}]}}}}]}}"#),
            r#"lock/lock {"name":<b/x>,"lease":1}"#,
            r#"election/campaign {"name":<b/x>,"lease":1}"#,
            r#"election/proclaim {"leader":{"key":<b/x>,"lease":1}}"#,
            r#"lease/revoke {"ID":1}"#,
        ] {
            b.expect(request, "permission denied");
        }
    };
    a.ok(r#"lease/grant {"ID":1,"TTL":600}"#);
    assert_denied();
    a.ok(r#"lock/lock {"name":<a/deploy>,"lease":1}"#);
    assert_denied();
    a.expect(r#"lease/keepalive {"ID":1}"#, r#""TTL":"600""#);
    a.ok(r#"lease/revoke {"ID":1}"#);
    b.expect(r#"kv/put {"key":<b/x>,"lease":1}"#, "lease not found");
    b.ok(r#"lock/lock {"name":<b/x>}"#);

    // Reusing the ID must not make the revoked lease appear alive to its former owner.
    b.ok(r#"lease/grant {"ID":1,"TTL":600}"#);
    a.expect(r#"lease/keepalive {"ID":1}"#, r#""ID":"1"}"#);
    b.expect(r#"lease/keepalive {"ID":1}"#, r#""TTL":"600""#);
}

#[test]
fn using_the_lease_of_another_tenant_is_denied() {
    assert_lease_is_protected(SecuredServer::start());
}

#[test]
fn using_the_lease_of_another_tenant_is_denied_in_a_cluster_that_was_at_level_0() {
    assert_lease_is_protected(SecuredServer::start_in(
        lockkeeper_test_support::base_level::directory(),
    ));
}
