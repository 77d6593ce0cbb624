//! A follower that can reach the leader but receives no log entries.

use lockkeeper_node::{Start, Timers};
use lockkeeper_server::EtcdSettings;
use lockkeeper_test_support::level_proxy::{LevelProxy, Queries};
use lockkeeper_test_support::ports::free_addresses;

use super::gateway::Gateway;
use crate::harness::{Running, eventually};

#[test]
fn keep_alive_never_returns_the_ttl_of_an_earlier_lease_with_the_same_id() {
    let addresses: [String; 3] = free_addresses();
    let proxies = [1, 2, 3]
        .map(|id| LevelProxy::start(id, addresses[id as usize - 1].clone(), Queries::Forwarded));
    let servers = proxies.each_ref().map(|proxy| {
        Running::start_with(|config| {
            proxy.configure(&mut config.node);
            config.node.start =
                Start::Together(proxies.iter().map(|it| it.member.clone()).collect());
            config.node.timers = Timers::RELAXED;
            config.node.leader_priority = u32::from(proxy.member.id != 3);
            config.etcd = Some(EtcdSettings::default());
        })
    });
    let (current, lagging) = (Gateway::new(&servers[0]), Gateway::new(&servers[2]));
    // A retry may find that the first attempt has succeeded.
    let retry = |gateway: &Gateway, request: &str, outcomes: &[&str]| {
        eventually(request, || {
            let response = gateway.send(request);
            outcomes.iter().any(|outcome| response.contains(outcome))
        });
    };
    let keep_alive = r#"lease/keepalive {"ID":7}"#;
    retry(&current, r#"lease/grant {"ID":7,"TTL":900}"#, &["200 OK", "already exists"]);
    retry(&lagging, keep_alive, &[r#""TTL":"900""#]);

    proxies[2].hold_appends(true);
    retry(&current, r#"lease/revoke {"ID":7}"#, &["200 OK", "not found"]);
    retry(&current, r#"lease/grant {"ID":7,"TTL":300}"#, &["200 OK", "already exists"]);
    let response = lagging.send(keep_alive);
    assert!(response.contains("etcdserver: no leader") && !response.contains("TTL"), "{response}");

    proxies[2].hold_appends(false);
    retry(&lagging, keep_alive, &[r#""TTL":"300""#]);
}
