//! On-demand renewals on a follower that lags behind the leader.

use std::time::Duration;

use lockkeeper_core::{
    AccessOp, Command, FeatureLevel, IdRef, OwnerRef, Reply, Right, SUPER_SCHEME, SessionId,
};
use lockkeeper_node::{NodeConfig, NodeId, Timers};
use tokio::time::timeout;

use super::client::Client;
use super::cluster::Cluster;
use super::time::eventually;

const LEASE: SessionId = SessionId(7);

/// A cluster with one follower that does not redirect its clients while it lags.
struct Lagging {
    cluster: Cluster,
    follower: NodeId,
    /// A client of the leader.
    client: Client,
}

impl Lagging {
    fn start() -> Self {
        let mut cluster = Cluster::bootstrap(3);
        let follower = cluster.followers()[0];
        let [election_min, election_max] = [1_200, 2_400].map(Duration::from_secs);
        let timers = Timers { election_min, election_max, ..Timers::LAN };
        cluster.stop(follower);
        cluster.start_with(NodeConfig { timers, ..cluster.config(follower) });
        let client = Client::open(cluster.node(cluster.leader()));
        eventually("the level is raised", || {
            cluster.node(follower).query(|it, _| it.feature_level()) == FeatureLevel::SUPPORTED
        });
        Self { cluster, follower, client }
    }

    /// Lets the follower catch up, and then stops it from applying further entries.
    fn stall(&self) {
        self.cluster.node(self.follower).run(async |node| node.read_index().await).unwrap();
        self.cluster.network.lose_large_messages(self.follower);
        // This entry blocks the replication stream. Heartbeats and renewals have other connections.
        Client::open(self.client.node()).spawn_large_acquire().join("the large entry is committed");
    }

    fn commit(&self, command: &Command<'_>) {
        let reply = self.client.execute(|| command.clone());
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }

    fn grant_lease(&self, seconds: u64) {
        self.commit(&Command::GrantLease { lease: LEASE, seconds, owner: OwnerRef::default() });
    }

    fn renews(&self, session: SessionId) -> bool {
        self.cluster.node(self.follower).run(async move |node| node.renew_promptly(session).await)
    }

    /// Asserts that a renewal is confirmed only after the stall, which this function ends.
    fn assert_renewal_waits(&self, session: SessionId) {
        let early = self.cluster.node(self.follower).run(async move |node| {
            timeout(Duration::from_secs(1), node.renew_promptly(session)).await.ok()
        });
        assert_eq!(early, None, "the follower responded from a stale state");
        self.cluster.network.heal();
        assert!(self.renews(session));
    }
}

#[test]
fn renewal_does_not_wait_for_changes_of_other_sessions() {
    let mut test = Lagging::start();
    test.grant_lease(600);
    test.stall();
    test.client.acquire_free("unrelated");
    let (other, follower) = (test.client.session, test.cluster.node(test.follower));
    follower.run(async move |node| {
        let prompt =
            async { node.renew_promptly(LEASE).await && node.renew_with_current_ttl(LEASE).await };
        tokio::select! {
            biased;
            _ = node.renew_promptly(other) => panic!("the other session's grant is not applied"),
            _ = node.renew(LEASE) => panic!("`renew` must wait for all entries"),
            is_renewed = prompt => assert!(is_renewed),
        }
    });
    assert!(follower.query(|state, _| state.lock("unrelated", 1).is_none()));
}

#[test]
fn renewal_is_not_answered_from_an_earlier_lease_with_the_same_id() {
    let test = Lagging::start();
    test.grant_lease(600);
    test.stall();
    test.commit(&Command::RevokeLease { lease: LEASE });
    assert!(!test.renews(LEASE));
    test.grant_lease(300);
    test.assert_renewal_waits(LEASE);
    let seconds = test.cluster.node(test.follower).query(|state, _| state.lease_seconds(LEASE));
    assert_eq!(seconds, Some(300));
}

#[test]
fn renewal_waits_for_changes_of_its_session_and_of_the_access_rules() {
    let mut test = Lagging::start();
    let (session, secret) = (test.client.session, test.client.secret);
    let (released, _) = test.client.acquire_free("released");
    let (_, if_token) = test.client.acquire_free("forced");
    test.stall();
    test.client.release(released);
    test.assert_renewal_waits(session);
    let by = vec![IdRef { scheme: SUPER_SCHEME, id: "" }];
    let id = IdRef::parse("ci").unwrap();
    let ops = vec![AccessOp::Allow { id, right: Right::Read, name: "jobs" }];
    for command in [
        Command::RevokeHold { lock: "forced", if_token, now: true },
        Command::ResumeSession { session, secret, ttl_ms: 700_000, connection: 0 },
        Command::SetAccess { by, ops, if_version: None },
    ] {
        test.stall();
        test.commit(&command);
        test.assert_renewal_waits(session);
    }
    test.stall();
    test.commit(&Command::RevokeSession { session });
    assert!(!test.renews(session));
}
