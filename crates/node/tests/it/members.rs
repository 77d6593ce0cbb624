//! Adding and removing members.

use lockkeeper_core::{ENSEMBLE_PATH, Listing};
use lockkeeper_node::{
    ClientAddresses, ClusterMember, Member, MembershipError, NodeConfig, NodeId, ReconfigureError,
    Role, Start,
};

use crate::client::Client;
use crate::cluster::{Cluster, Node, eventually, free_address};

/// Starts a node that waits to be added to the cluster.
pub(crate) fn joining(cluster: &Cluster, id: NodeId) -> (Node, Member) {
    let peer_address = free_address();
    let config = NodeConfig {
        start: Start::Join,
        listen_peer: Some(peer_address.clone()),
        ..cluster.config(id)
    };
    let node = cluster.try_start(config).expect("the joining node starts");
    (node, Member { id, peer_address })
}

fn voters(cluster: &Cluster, at: NodeId) -> Vec<NodeId> {
    let members = cluster.node(at).status().members;
    members.iter().filter(|member| member.is_voter).map(|member| member.member.id).collect()
}

#[test]
fn a_cluster_of_one_grows_to_three_and_shrinks_again() {
    let mut cluster = Cluster::empty();
    let listen_peer = Some(free_address());
    cluster.start_with(cluster.config(1), |config| NodeConfig { listen_peer, ..config });
    cluster.leader();
    let mut client = Client::open(cluster.node(1));
    let (held, token) = client.acquire_free("kept");
    for id in [2, 3] {
        let (node, member) = joining(&cluster, id);
        cluster.nodes.insert(id, node);
        // Send the first request to the leader and the second to a follower.
        let added = cluster.nodes[&(id - 1)].run(async |node| node.add_member(member).await);
        added.expect("the member is added");
    }
    eventually("every node lists three voters", || {
        (1..=3).all(|id| voters(&cluster, id) == [1, 2, 3])
    });
    cluster.leader();
    client.switch_to(cluster.node(3));
    let again = client.request(held, &crate::client::acquire("kept"));
    assert_eq!(again, lockkeeper_core::Reply::Granted { token });

    // A leader transfers its leadership before it is removed.
    let leader = cluster.leader();
    let via = cluster.followers()[0];
    let removed = cluster.nodes[&via].run(async move |node| node.remove_member(leader).await);
    removed.expect("the member is removed");
    cluster.kill(leader);
    let left: Vec<_> = cluster.nodes.keys().copied().collect();
    cluster.leader();
    eventually("two voters remain", || left.iter().all(|&id| voters(&cluster, id) == left));
    Client::open(cluster.node(left[0])).acquire_free("with-two");
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let cluster = Cluster::single();
    let outcomes = cluster.nodes[&1].run(async |node| {
        let nowhere = Member { id: 2, peer_address: free_address() };
        [
            node.add_member(nowhere).await,
            node.remove_member(1).await,
            node.remove_member(9).await,
            node.transfer_leadership(Some(9)).await.map(|_| ()),
        ]
    });
    assert!(
        matches!(
            &outcomes,
            [
                Err(MembershipError::Unreachable { node: 2, .. }),
                Err(MembershipError::Refused(_)),
                Err(MembershipError::Refused(_)),
                Err(MembershipError::Refused(_)),
            ]
        ),
        "{outcomes:?}"
    );
}

#[test]
fn node_of_another_cluster_cannot_be_added() {
    let cluster = Cluster::bootstrap(3);
    let mut other = Cluster::empty();
    let reachable = |config: NodeConfig, address: &str| NodeConfig {
        listen_peer: Some(address.to_owned()),
        ..config
    };
    other.start_with(other.config(1), |config| reachable(config, &free_address()));
    other.leader();
    let member = Member { id: 7, peer_address: free_address() };
    other.start_with(other.config(7), |config| NodeConfig {
        start: Start::Join,
        ..reachable(config, &member.peer_address)
    });
    let joined = member.clone();
    other.nodes[&1].run(async |node| node.add_member(joined).await).expect("the member is added");
    other.leader();
    Client::open(other.node(7)).acquire_free("of-another-cluster");
    let added = cluster.nodes[&1].run(async |node| node.add_member(member).await);
    assert!(matches!(added, Err(MembershipError::Unreachable { node: 7, .. })), "{added:?}");
    let state = other.node(7).query(|state, _| state.lock("of-another-cluster", 1));
    assert!(state.is_some(), "the foreign node's state must be unchanged");
}

fn listing(port: u16) -> Option<Listing> {
    Some(Listing { election_port: 3888, client: format!("127.0.0.1:{port}") })
}

fn listed(member: Member, port: u16, is_voter: bool) -> ClusterMember {
    let Member { id, peer_address } = member;
    let role = if is_voter { Role::Voter } else { Role::Learner };
    let clients = ClientAddresses { zookeeper: listing(port) };
    ClusterMember { id, peer_address, clients, role }
}

/// Returns the member list that ZooKeeper clients read from node `at`.
fn member_list(cluster: &Cluster, at: NodeId) -> String {
    cluster.node(at).query(|state, _| {
        let node = state.tree().node(ENSEMBLE_PATH).expect("the ensemble znode exists");
        let version = format!("version={:x}", node.stat.mzxid.0);
        let data = String::from_utf8(node.data.unwrap_or_default().to_vec()).expect("text");
        assert!(data.is_empty() || data.ends_with(&version), "{data:?} {version}");
        data
    })
}

fn reconfigure(
    cluster: &Cluster,
    at: NodeId,
    base: u64,
    members: Vec<ClusterMember>,
) -> Result<(), ReconfigureError> {
    cluster.nodes[&at].run(async move |node| node.reconfigure(base, members).await)
}

#[test]
fn reconfigure_changes_several_members_atomically() {
    let mut cluster = Cluster::bootstrap(3);
    let via = cluster.followers()[0];
    assert_eq!(member_list(&cluster, via), "", "no member is listed yet");
    for id in 1..=3 {
        let client = format!("127.0.0.1:{}", 2180 + id);
        cluster.nodes[&id].run(async move |node| node.keep_listed(Some(client), false));
    }
    eventually("all members are listed", || {
        (1..=3).all(|id| member_list(&cluster, id).matches(";127").count() == 3)
    });
    let before = cluster.node(via).ensemble();

    // Add a voter, add an observer that is not running, and remove the leader, all in one change.
    let leader = cluster.leader();
    let (node, joins) = joining(&cluster, 4);
    cluster.nodes.insert(4, node);
    let mut target: Vec<_> =
        before.members.iter().filter(|member| member.id != leader).cloned().collect();
    target.push(listed(joins, 2184, true));
    target.push(listed(Member { id: 9, peer_address: free_address() }, 2189, false));
    reconfigure(&cluster, via, before.version, target.clone())
        .expect("the reconfiguration succeeds");
    let stay = [1, 2, 3, 4].into_iter().filter(|&id| id != leader).collect::<Vec<_>>();
    eventually("the member list is updated", || {
        stay.iter().all(|&id| {
            let member_list = member_list(&cluster, id);
            member_list.contains("server.4=") && member_list.contains(":observer;127.0.0.1:2189\n")
        })
    });
    assert!(stay.iter().all(|&id| voters(&cluster, id) == stay));
    assert!(!member_list(&cluster, via).contains(&format!("server.{leader}=")));
    let texts: Vec<_> = stay.iter().map(|&id| member_list(&cluster, id)).collect();
    assert!(texts.windows(2).all(|pair| pair[0] == pair[1]), "{texts:?}");

    // A change based on an outdated membership version has no effect.
    let late = reconfigure(&cluster, via, before.version, target);
    assert_eq!(late, Err(ReconfigureError::Moved));
    Client::open(cluster.node(4)).acquire_free("with-the-new-one");
    // Query the remaining members, because the removed server may no longer know the leader.
    eventually("the leader no longer lists the removed member", || {
        let leads = |&id: &NodeId| cluster.node(id).leads();
        stay.iter().copied().find(leads).is_some_and(|id| {
            let members = cluster.node(id).status().members;
            members.iter().all(|member| member.member.id != leader)
        })
    });
}

#[test]
fn client_address_is_published_once_there_is_a_quorum() {
    let mut cluster = Cluster::bootstrap(3);
    let alone = cluster.leader();
    let others = cluster.followers();
    others.iter().for_each(|&id| cluster.stop(id));
    eventually("only one node remains", || !cluster.node(alone).status().is_ready);
    let client = format!("127.0.0.1:{}", 2180 + alone);
    cluster.nodes[&alone].run(async move |node| node.keep_listed(Some(client), false));
    others.iter().for_each(|&id| cluster.start(id));
    let own = format!(";127.0.0.1:{}", 2180 + alone);
    eventually("the member list is updated", || {
        (1..=3).all(|id| member_list(&cluster, id).contains(&own))
    });
}

#[test]
fn reconfigure_is_rejected_if_the_new_membership_has_no_quorum() {
    let cluster = Cluster::bootstrap(3);
    let via = cluster.followers()[0];
    eventually("the node lists three members", || cluster.node(via).ensemble().members.len() == 3);
    let before = cluster.node(via).ensemble();
    let unknown = |id| listed(Member { id, peer_address: free_address() }, 2181, true);
    let mut target = before.members.clone();
    target.extend((4..=7).map(unknown));
    let refused = reconfigure(&cluster, via, before.version, target);
    assert_eq!(refused, Err(ReconfigureError::NoQuorum));
    let empty = reconfigure(&cluster, via, before.version, Vec::new());
    assert!(matches!(empty, Err(ReconfigureError::Refused(_))), "{empty:?}");
    assert_eq!(cluster.node(via).ensemble(), before);

    // A new voter may be down as long as the running voters form a quorum.
    let mut target = before.members.clone();
    target.push(unknown(4));
    reconfigure(&cluster, via, before.version, target).expect("three of four voters form a quorum");
    eventually("the new member is a voter", || voters(&cluster, via) == [1, 2, 3, 4]);
    Client::open(cluster.node(via)).acquire_free("without-the-fourth");
}

#[test]
fn removal_that_would_lose_the_quorum_is_rejected() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let [alive, dead] = cluster.followers()[..] else { panic!("there are two followers") };
    cluster.kill(dead);
    for id in [alive, leader] {
        let removed = cluster.nodes[&alive].run(async move |node| node.remove_member(id).await);
        let Err(MembershipError::Refused(why)) = removed else { panic!("{removed:?}") };
        assert!(why.contains(&format!("cluster remove {dead}")), "{why}");
    }
    Client::open(cluster.node(alive)).acquire_free("goes-on");

    let removed = cluster.nodes[&alive].run(async move |node| node.remove_member(dead).await);
    removed.expect("the failed member can be removed");
    eventually("two voters remain", || !voters(&cluster, alive).contains(&dead));
    let removed = cluster.nodes[&leader].run(async move |node| node.remove_member(alive).await);
    removed.expect("the running member can then be removed");
    eventually("only one node remains", || voters(&cluster, leader) == [leader]);
    Client::open(cluster.node(leader)).acquire_free("alone");
}
