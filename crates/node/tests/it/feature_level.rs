//! Raising the cluster feature level, and membership changes around it.

use lockkeeper_core::FeatureLevel;
use lockkeeper_node::{ClientAddresses, ClusterMember, Member, NodeHandle, NodeId, Role, Start};
use lockkeeper_test_support::level_proxy::{LevelProxy, Queries};

use crate::cluster::{Cluster, eventually, free_address};
use crate::members::joining;

/// The minimum level of the servers in these tests. It is below the highest level, so that the
/// leader has a level to raise even if the release's minimum is its highest level.
const INITIAL: FeatureLevel = FeatureLevel::SUCCESSION;

fn start(cluster: &mut Cluster, proxy: &LevelProxy, start: Start) {
    let mut config = cluster.config(proxy.member.id);
    proxy.configure(&mut config);
    config.start = start;
    config.feature_levels = INITIAL..=FeatureLevel::SUPPORTED;
    cluster.start_with(config, |config| config);
}

fn bootstrap(count: NodeId, queries: Queries) -> (Cluster, Vec<LevelProxy>) {
    let mut cluster = Cluster::empty();
    let proxies: Vec<_> =
        (1..=count).map(|id| LevelProxy::start(id, free_address(), queries)).collect();
    let members: Vec<_> = proxies.iter().map(|proxy| proxy.member.clone()).collect();
    proxies.iter().for_each(|proxy| start(&mut cluster, proxy, Start::Together(members.clone())));
    cluster.leader();
    (cluster, proxies)
}

fn old_joiner(cluster: &mut Cluster, id: NodeId) -> LevelProxy {
    let proxy = LevelProxy::start(id, free_address(), Queries::Rejected);
    start(cluster, &proxy, Start::Join);
    proxy
}

fn level(node: &NodeHandle) -> FeatureLevel {
    node.query(|state, _| state.feature_level())
}

fn all_at(cluster: &Cluster, expected: FeatureLevel) -> bool {
    cluster.nodes.values().all(|node| level(node.handle()) == expected)
}

fn await_raised(cluster: &Cluster) {
    eventually("the level is raised", || all_at(cluster, FeatureLevel::SUPPORTED));
}

/// Asserts that the feature level is unchanged after the leader has queried all members once.
fn assert_held_back(cluster: &Cluster, by: &LevelProxy) {
    let before = by.query_count();
    eventually("two more queries", || {
        assert!(cluster.nodes.values().all(|node| level(node.handle()) <= INITIAL));
        by.query_count() >= before + 2
    });
}

#[test]
fn new_cluster_reaches_the_highest_supported_feature_level() {
    let single = Cluster::single();
    eventually("a level", || !all_at(&single, FeatureLevel::BASE));
    assert!(all_at(&single, FeatureLevel::SUPPORTED));
    await_raised(&Cluster::bootstrap(3));
}

#[test]
fn feature_level_is_not_raised_if_an_old_learner_joins_during_the_version_check() {
    let (mut cluster, proxies) = bootstrap(2, Queries::Delayed);
    eventually("a query is pending", || proxies.iter().any(|proxy| proxy.query_count() > 0));
    let old = LevelProxy::start(3, free_address(), Queries::Forwarded);
    let mut config = cluster.config(3);
    old.configure(&mut config);
    config.start = Start::Join;
    config.feature_levels = INITIAL..=INITIAL;
    cluster.start_with(config, |config| config);
    let member = old.member.clone();
    cluster.nodes[&1].run(async |node| node.add_learner(member).await).unwrap();
    proxies.iter().for_each(|proxy| proxy.set(Queries::Forwarded));
    assert_held_back(&cluster, &old);

    cluster.nodes[&1].run(async |node| node.remove_member(3).await).unwrap();
    cluster.kill(3);
    await_raised(&cluster);
}

#[test]
fn feature_level_is_not_raised_until_a_downgraded_member_is_upgraded_again() {
    let (cluster, proxies) = bootstrap(3, Queries::Rejected);
    let followers = cluster.followers();
    let [first, second] = [0, 1].map(|at| &proxies[followers[at] as usize - 1]);
    first.set(Queries::Forwarded);
    let before = first.query_count();
    eventually("the first follower reports support", || first.query_count() > before);
    first.set(Queries::Rejected);
    eventually("the next round begins", || first.query_count() > before + 1);
    second.set(Queries::Forwarded);
    assert_held_back(&cluster, first);

    cluster.nodes[&1].run(async |node| node.transfer_leadership(None).await).unwrap();
    proxies.iter().for_each(|proxy| proxy.set(Queries::Forwarded));
    await_raised(&cluster);
}

#[test]
fn server_with_a_lower_feature_level_is_rejected_by_every_way_of_adding_a_member() {
    let (mut cluster, _proxies) = bootstrap(1, Queries::Forwarded);
    await_raised(&cluster);
    let old = old_joiner(&mut cluster, 2);
    let (_running, new) = joining(&cluster, 3);
    let member = old.member.clone();
    let errors = cluster.nodes[&1].run(async move |node| {
        let outcomes = [
            node.add_member(member.clone()).await,
            node.add_learner(member.clone()).await,
            node.add_members(vec![new, member.clone()]).await,
            node.expect_member(member.clone(), Role::Voter).await,
        ];
        let mut errors = outcomes.map(|outcome| outcome.unwrap_err().to_string()).to_vec();
        for role in [Role::Voter, Role::Learner] {
            let (Member { id, peer_address }, mut ensemble) = (member.clone(), node.ensemble());
            let clients = ClientAddresses::default();
            ensemble.members.push(ClusterMember { id, peer_address, clients, role });
            let outcome = node.reconfigure(ensemble.version, ensemble.members).await;
            errors.push(outcome.unwrap_err().to_string());
        }
        errors
    });
    assert!(errors.iter().all(|error| error.contains("supports feature level 0")), "{errors:#?}");
    assert_eq!(cluster.node(1).status().members.len(), 1);
}

#[test]
fn old_version_server_added_while_offline_becomes_a_voter_only_after_an_upgrade() {
    let (mut cluster, _proxies) = bootstrap(1, Queries::Forwarded);
    await_raised(&cluster);
    cluster.nodes[&1].run(async |node| node.snapshot().await).unwrap();
    let old = LevelProxy::start(2, free_address(), Queries::Rejected);
    let member = old.member.clone();
    cluster.nodes[&1].run(async |node| node.expect_member(member, Role::Voter).await).unwrap();
    start(&mut cluster, &old, Start::Join);
    let votes = || cluster.node(1).status().members[1].is_voter;
    eventually("several attempts to promote the learner", || {
        assert!(!votes());
        old.query_count() > 3
    });
    old.set(Queries::Forwarded);
    eventually("the new member is a voter", votes);
    await_raised(&cluster);
}
