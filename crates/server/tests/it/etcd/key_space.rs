//! Reports of a filling or full key space, and the limit on lease TTLs.

use std::time::Duration;

use lockkeeper_server::EtcdSettings;
use lockkeeper_wire::native::{self as wire, request::Body as RequestBody, response::Body};

use super::gateway::Gateway;
use crate::harness::{Running, http};

/// Asserts that the cluster status, the metrics, the etcd status and the alarm list agree.
#[track_caller]
fn assert_reported(server: &Running, is_filling: bool, is_full: bool) {
    let mut client = server.connect();
    client.request(1, RequestBody::ClusterStatus(wire::ClusterStatus::default()));
    let Body::Cluster(cluster) = client.response(1) else { panic!("no cluster status") };
    let space = cluster.key_space.unwrap();
    assert_eq!((space.is_filling, space.is_full), (is_filling, is_full), "{space:?}");
    let metrics = http(server, "GET /metrics HTTP/1.0\r\n\r\n");
    for (name, value) in [("filling", is_filling), ("full", is_full)] {
        let line = format!("\nlockkeeper_key_space_{name} {}\n", u8::from(value));
        assert!(metrics.contains(&line), "no {line} in {metrics}");
    }
    for request in ["maintenance/status {}", "maintenance/alarm {}"] {
        let response = Gateway::new(server).send(request);
        assert_eq!(response.contains("NOSPACE"), is_full, "{response}");
    }
}

#[test]
fn full_key_space_is_reported_without_a_quota_and_compaction_alone_frees_it() {
    let server = Running::start_with(|config| config.etcd = Some(EtcdSettings::default()));
    let etcd = Gateway::new(&server);
    // `etcdctl endpoint status` panics on a size of 0.
    etcd.expect("maintenance/status {}", r#""dbSize":"1""#);
    etcd.ok(&format!(r#"kv/put {{"key":<k>,"value":<{}>}}"#, "v".repeat(1_500_000)));
    assert_reported(&server, false, false);

    // Each version counts in full, although the versions share one value in memory.
    let rewrite = r#"kv/put {"key":<k>,"ignore_value":true}"#;
    (1..1_200).for_each(|_| etcd.ok(rewrite));
    assert_reported(&server, true, false);
    for path in ["/health", "/readyz", "/livez"] {
        assert!(http(&server, &format!("GET {path} HTTP/1.0\r\n\r\n")).contains("200 OK"));
    }

    (1_200..1_431).for_each(|_| etcd.ok(rewrite));
    etcd.expect(rewrite, "database space exceeded");
    assert_reported(&server, true, true);

    etcd.ok(r#"kv/compaction {"revision":1432,"physical":true}"#);
    assert_reported(&server, false, false);
    etcd.ok(rewrite);
}

#[test]
fn lease_ttl_is_limited_by_its_own_setting_and_not_by_ttl_max() {
    let server = Running::start_with(|config| {
        config.node.ttl_max = Duration::from_secs(60);
        let lease_ttl_max = Some(Duration::from_secs(7_200));
        config.etcd = Some(EtcdSettings { lease_ttl_max, ..Default::default() });
    });
    let etcd = Gateway::new(&server);
    etcd.ok(r#"lease/grant {"TTL":7200}"#);
    etcd.expect(r#"lease/grant {"TTL":7201}"#, "too large lease TTL");
}
