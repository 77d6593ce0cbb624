//! Reads and renewals that a follower confirms together with the leader, in one round trip.
//!
//! Most tests block the leader's quorum rounds, so that only such a pair can confirm a request.
//! Each of their rules has a mutation, which must make the request succeed.

use std::time::Duration;

use lockkeeper_core::mutation::Mutation;
use lockkeeper_core::{FeatureLevel, SessionId};
use lockkeeper_node::{NodeId, Timers};
use tokio::time::timeout;

use super::client::Client;
use super::cluster::{Cluster, NODES_MAX};
use super::time::{Instant, eventually, sleep};

const LONG: Duration = Duration::from_secs(30);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A cluster whose leader stays in place while its messages are lost.
struct Test {
    cluster: Cluster,
    leader: NodeId,
    follower: NodeId,
    /// Another follower.
    other: NodeId,
    session: SessionId,
}

impl Test {
    fn start(count: NodeId) -> Self {
        let [election_min, election_max] = [5, 10].map(Duration::from_secs);
        let cluster =
            Cluster::with_timers(count, Timers { election_min, election_max, ..Timers::LAN });
        let (leader, followers) = (cluster.leader(), cluster.followers());
        let session = Client::open_with_ttl(cluster.node(leader), 600_000).session;

        for &id in &followers {
            eventually("the level is raised", || {
                cluster.node(id).query(|it, _| it.feature_level()) == FeatureLevel::SUPPORTED
            });
        }
        sleep(ms(2_000));
        Self { cluster, leader, follower: followers[0], other: followers[1], session }
    }

    /// Keeps all other nodes from acknowledging the messages of `leader`.
    fn block_rounds(&self, leader: NodeId) {
        let others = (1..=NODES_MAX).filter(|id| *id != leader);
        others.for_each(|id| self.cluster.network.filter_inbound(id));
    }

    fn renews(&self, id: NodeId) -> bool {
        let session = self.session;
        let renew = async move |node: lockkeeper_node::NodeHandle| {
            timeout(ms(300), node.renew_promptly(session)).await == Ok(true)
        };
        self.cluster.node(id).run(renew)
    }

    fn reads(&self, id: NodeId) -> bool {
        self.cluster
            .node(id)
            .run(async |node| timeout(ms(300), node.read_index()).await == Ok(Ok(())))
    }

    fn confirms_any(&self, id: NodeId) -> bool {
        self.block_rounds(self.leader);
        self.renews(id) || self.reads(id)
    }

    fn start_transfer(&self, to: NodeId) {
        let leader = self.cluster.node(self.leader);
        leader.spawn(async move |node| node.transfer_leadership(Some(to)).await);
    }
}

/// Asserts that a scenario confirms a request only with `mutation`.
#[track_caller]
fn assert_needs(mutation: Mutation, is_confirmed: fn() -> bool) {
    assert!(!is_confirmed(), "the request was confirmed");
    assert!(mutation.during(is_confirmed), "{mutation:?} was not detected");
}

#[test]
fn follower_and_leader_of_three_need_no_round() {
    let test = Test::start(3);
    test.block_rounds(test.leader);
    assert!(test.renews(test.follower) && test.reads(test.follower));
    assert!(!test.renews(test.leader) && !test.reads(test.leader));
}

#[test]
fn requests_of_a_distant_follower_take_one_round_trip_and_overlap() {
    let test = Test::start(3);
    for id in [test.follower, test.other] {
        test.cluster.network.slow_down(id, ms(50));
    }

    let (node, session) = (test.cluster.node(test.follower), test.session);
    let start = || {
        sleep(ms(25));
        let both =
            node.spawn(async move |node| tokio::join!(node.read_index(), node.renew(session)));
        (Instant::now(), both)
    };
    for (started, both) in [start(), start(), start(), start()] {
        assert_eq!(both.join("both are confirmed"), (Ok(()), true));
        assert!(started.elapsed() < ms(140), "{:?}", started.elapsed());
    }
}

#[test]
fn five_voters_need_a_round() {
    assert_needs(Mutation::CountAnyPair, || {
        let test = Test::start(5);
        assert!(test.renews(test.follower) && test.reads(test.follower));
        test.confirms_any(test.follower)
    });
}

#[test]
fn learner_needs_a_round() {
    assert_needs(Mutation::CountAnyPair, || {
        let mut test = Test::start(3);
        let learner = test.cluster.start_joining(4);
        test.cluster.node(test.leader).run(async |node| node.add_learner(learner).await).unwrap();
        eventually("the learner serves reads", || test.reads(4));
        test.confirms_any(4)
    });
}

#[test]
fn pending_membership_change_needs_a_round() {
    assert_needs(Mutation::IgnorePendingMembership, || {
        let mut test = Test::start(3);
        let learner = test.cluster.start_joining(4);
        let _stall = test.cluster.stall_disks(&[test.follower, test.other], LONG);
        test.cluster.node(test.leader).spawn(async |node| node.add_learner(learner).await);
        sleep(ms(300));
        test.confirms_any(test.follower)
    });
}

/// A removed server whose ID was reused is such a follower.
#[test]
fn follower_without_the_present_membership_needs_a_round() {
    assert_needs(Mutation::CountStaleMember, || {
        let mut test = Test::start(3);
        let learner = test.cluster.start_joining(4);
        test.cluster.network.filter_inbound(test.follower);
        test.cluster.node(test.leader).run(async |node| node.add_learner(learner).await).unwrap();
        test.confirms_any(test.follower)
    });
}

/// openraft publishes no metrics while it stores a vote.
#[test]
fn follower_that_has_voted_later_rejects_the_response() {
    assert_needs(Mutation::IgnoreFollowerVote, || {
        let test = Test::start(3);
        let _stall = test.cluster.stall_disks(&[test.follower], LONG);
        test.start_transfer(test.follower);
        sleep(ms(100));
        assert_eq!(test.cluster.node(test.follower).status().leader, Some(test.leader));
        test.confirms_any(test.follower)
    });
}

#[test]
fn leader_that_has_voted_later_attests_nothing() {
    assert_needs(Mutation::IgnoreLeaderVote, || {
        let test = Test::start(3);
        let _stall = test.cluster.stall_disks(&[test.leader], LONG);
        test.cluster.network.partition(test.follower, test.other);
        test.start_transfer(test.other);
        sleep(ms(100));
        assert!(test.cluster.node(test.leader).leads());
        test.confirms_any(test.follower)
    });
}

#[test]
fn leader_without_an_applied_entry_of_its_term_needs_a_round() {
    assert_needs(Mutation::ConfirmBeforeFirstEntry, || {
        let test = Test::start(3);
        test.cluster.set_sync_latency(&[test.leader, test.follower], ms(400));
        test.start_transfer(test.other);
        eventually("the follower knows the new leader", || {
            test.cluster.node(test.follower).status().leader == Some(test.other)
        });
        test.block_rounds(test.other);
        test.reads(test.follower)
    });
}

#[test]
fn read_never_joins_a_request_that_was_sent_before_it() {
    assert_needs(Mutation::JoinSentRead, || {
        let test = Test::start(3);
        test.cluster.network.slow_down(test.follower, ms(100));
        let node = test.cluster.node(test.follower);
        node.spawn(async |node| node.read_index().await);
        sleep(ms(120));

        let session = Client::open(test.cluster.node(test.leader)).session;
        node.run(async move |node| {
            node.read_index().await.unwrap();
            node.query(|state, _| state.lease(session).is_none())
        })
    });
}
