//! A single node for the unit tests of front ends.

use std::time::Duration;

use lockkeeper_core::FeatureLevel;
use lockkeeper_node::{Environment, NodeHandle};
use tokio::time::timeout;

use crate::ServerConfig;

/// Runs a test with a node at the newest feature level. Fails if the test hangs.
pub(crate) async fn with_node(test: impl AsyncFnOnce(&NodeHandle, &ServerConfig, Environment)) {
    let data_dir = tempfile::tempdir().unwrap();
    let mut config = ServerConfig::loopback(1, data_dir.path().to_owned());
    config.node.free_space_bytes_min = 0;
    let node = NodeHandle::start(config.node.clone(), Environment::system()).await.unwrap();
    let run = async {
        node.key_news().wait_for(|it| it.feature_level == FeatureLevel::SUPPORTED).await.unwrap();
        test(&node, &config, Environment::system()).await;
    };
    timeout(Duration::from_secs(60), run).await.expect("the test finishes");
    node.stop().await;
}
