//! The data of a cluster that a dead learner has kept at feature level 0.

use std::path::PathBuf;

use lockkeeper_core::FeatureLevel;
use lockkeeper_node::{Environment, Member, NodeConfig, NodeHandle, Role, Start, Timers};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::ports::free_addresses;
use crate::wait::soon;

/// The ID of the learner, which never runs.
pub const LEARNER: u64 = 9;

/// Returns the data directory of server 1, which is the only voter.
pub fn directory() -> TempDir {
    let (directory, [address]) = (tempfile::tempdir().unwrap(), free_addresses());
    create(&[(address, directory.path().to_owned())]);
    directory
}

/// Creates the data of the voters 1, 2, and so on, given each one's peer address and directory.
pub fn create(voters: &[(String, PathBuf)]) {
    let member =
        |(id, (address, _)): (u64, &(String, _))| Member { id, peer_address: address.clone() };
    let members: Vec<_> = (1..).zip(voters).map(member).collect();
    Runtime::new().unwrap().block_on(soon("a cluster with a learner", async {
        let mut nodes = Vec::new();
        for (id, (address, directory)) in (1..).zip(voters) {
            let config = NodeConfig {
                listen_peer: Some(address.clone()),
                start: Start::Together(members.clone()),
                timers: Timers::RELAXED,
                free_space_bytes_min: 0,
                feature_levels: FeatureLevel::BASE..=FeatureLevel::BASE,
                ..NodeConfig::new(id, directory.clone())
            };
            nodes.push(NodeHandle::start(config, Environment::system()).await.unwrap());
        }
        nodes[0].key_news().wait_for(|news| news.is_open).await.unwrap();
        let [peer_address] = free_addresses();
        nodes[0].expect_member(Member { id: LEARNER, peer_address }, Role::Learner).await.unwrap();
        for node in &nodes {
            node.read_index().await.unwrap();
        }
        for node in nodes {
            node.stop().await;
        }
    }));
}
