//! A cluster that stays at feature level 0, as during a rolling upgrade.

use std::time::Duration;

use lockkeeper_core::FeatureLevel;
use lockkeeper_node::{Environment, NodeConfig, NodeHandle, Role, Start, Timers};
use lockkeeper_test_support::level_proxy::{LevelProxy, Queries};
use lockkeeper_test_support::ports::free_addresses;
use tempfile::TempDir;

use crate::etcd::client::soon;
use crate::harness::runtime;

/// Returns a data directory for server 1, which is the only voter. The cluster also has a learner
/// that is not running, which keeps the feature level at 0.
pub(crate) fn directory() -> TempDir {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let addresses: [String; 2] = free_addresses();
    let proxies = [1, 2]
        .map(|id| LevelProxy::start(id, addresses[id as usize - 1].clone(), Queries::Rejected));
    runtime().block_on(soon("a cluster with a learner", async {
        let mut nodes = Vec::new();
        for (proxy, directory) in proxies.iter().zip(&directories) {
            let mut config = NodeConfig::new(1, directory.path().to_owned());
            proxy.configure(&mut config);
            config.start = Start::Together(proxies.iter().map(|it| it.member.clone()).collect());
            (config.timers, config.free_space_bytes_min) = (Timers::RELAXED, 0);
            nodes.push(NodeHandle::start(config, Environment::system()).await.unwrap());
        }
        nodes[0].key_news().wait_for(|news| news.can_change).await.unwrap();
        loop {
            let mut ensemble = nodes[0].ensemble();
            ensemble.members[1].role = Role::Learner;
            if nodes[0].reconfigure(ensemble.version, ensemble.members).await.is_ok() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(nodes[0].query(|state, _| state.feature_level()), FeatureLevel::BASE);
        for node in nodes {
            node.stop().await;
        }
    }));
    let [first, _] = directories;
    first
}
