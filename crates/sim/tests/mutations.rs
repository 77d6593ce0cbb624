//! Mutation tests. Each test injects a bug into the node, a front end or the client, and checks
//! that the simulator detects it within a given number of seeds. As a control, the detecting seed
//! must pass without the bug.

use lockkeeper::mutation::Mutation as OfClient;
use lockkeeper_core::Mutation as OfCore;
use lockkeeper_node::mutation::Mutation as OfNode;
use lockkeeper_server::mutation::Mutation as OfServer;
use lockkeeper_sim::checker::Violation;
use lockkeeper_sim::runner::{report, run_seed};
use lockkeeper_sim::simulation::{Options, Outcome, Suite};

/// A mutation of any crate.
#[derive(Clone, Copy, Debug)]
enum Bug {
    Client(OfClient),
    Core(OfCore),
    Node(OfNode),
    Server(OfServer),
}

impl Bug {
    fn run(self, seed: u64, options: &Options) -> Outcome {
        let simulate = || run_seed(seed, options);
        match self {
            Self::Client(mutation) => mutation.during(simulate),
            Self::Core(mutation) => mutation.during(simulate),
            Self::Node(mutation) => mutation.during(simulate),
            Self::Server(mutation) => mutation.during(simulate),
        }
    }
}

/// Runs seeds until one detects `bug`, asserts that this seed passes without the bug, and returns
/// the violations.
#[expect(clippy::print_stdout, reason = "reports which seed detects each mutation")]
fn assert_detected_within(bug: Bug, seeds_max: u64, options: &Options) -> Vec<Violation> {
    let (seed, violations) = (0..seeds_max)
        .map(|seed| (seed, bug.run(seed, options).violations))
        .find(|(_, violations)| !violations.is_empty())
        .unwrap_or_else(|| panic!("{bug:?}: not detected within {seeds_max} seeds"));
    println!("{bug:?}: detected by seed {seed}\n  {}", violations[0]);
    let control = run_seed(seed, options).violations;
    assert!(control.is_empty(), "the control for {bug:?} {}", report(seed, options, &control));
    violations
}

fn node(mutation: OfNode, seeds_max: u64) {
    assert_detected_within(Bug::Node(mutation), seeds_max, &Options::default());
}

#[test]
fn detects_acknowledgement_before_fsync() {
    node(OfNode::AcknowledgeBeforeSync, 300);
}

#[test]
fn detects_read_without_quorum() {
    node(OfNode::ReadWithoutQuorum, 300);
}

#[test]
fn detects_leader_that_expires_sessions_using_leases_from_an_earlier_term() {
    node(OfNode::ExpireInAnyTerm, 300);
}

#[test]
fn detects_heartbeat_confirmation_without_quorum() {
    node(OfNode::ConfirmWithoutQuorum, 300);
}

#[test]
fn detects_leader_that_counts_delayed_acknowledgements() {
    node(OfNode::CountDelayedAcks, 300);
}

#[test]
fn detects_entries_applied_twice_after_restart() {
    node(OfNode::ApplyTwiceAfterRestart, 300);
}

#[test]
fn detects_bootstrap_by_a_member_of_an_existing_cluster() {
    let options = Options { suite: Suite::Bootstrap, ..Options::default() };
    assert_detected_within(Bug::Node(OfNode::FoundThoughCalled), 300, &options);
}

#[test]
fn detects_each_missing_restore_protection() {
    let options = Options { suite: Suite::Restore, ..Options::default() };
    for mutation in [
        OfNode::ForgetSuccessor,
        OfNode::SkipOldClusterProbe,
        OfNode::ForgetSighting,
        OfNode::DropSightingAsFollower,
        OfNode::EndSuspensionAtOnce,
        OfNode::CountReplayedRestart,
        OfNode::JoinWithoutStartMarker,
        OfNode::ForgetRetirement,
        OfNode::IgnoreRetiredWork,
    ] {
        assert_detected_within(Bug::Node(mutation), 100, &options);
    }
}

#[test]
fn detects_lease_measured_from_response_time() {
    // The bug needs a late heartbeat confirmation, which occurs in about 1 of 300 seeds.
    assert_detected_within(Bug::Client(OfClient::CountFromReceipt), 1_000, &Options::default());
}

#[test]
fn detects_server_that_responds_without_a_recent_session_confirmation() {
    assert_detected_within(Bug::Server(OfServer::AnswerUnconfirmed), 400, &Options::default());
}

#[test]
fn detects_client_that_treats_pings_as_lease_renewals() {
    // Lockkeeper responds to a ping only if the session was confirmed recently. The server mutation
    // removes that check, which matches ZooKeeper's behaviour. It stays active in the control. Raw
    // ZooKeeper clients rely on the check, so they would cause violations without `TrustPings`.
    let options =
        Options { through_zookeeper: true, without_raw_zookeeper: true, ..Options::default() };
    let violations = OfServer::AnswerUnconfirmed
        .during(|| assert_detected_within(Bug::Client(OfClient::TrustPings), 400, &options));
    let outlived_session = |it: &Violation| ["deadlines", "exclusion"].contains(&it.checker);
    assert!(violations.iter().any(outlived_session), "{violations:#?}");
}

#[test]
fn detects_once_job_that_starts_without_being_recorded() {
    assert_detected_within(Bug::Core(OfCore::BeginUnrecorded), 30, &Options::default());
}

#[test]
fn detects_result_stored_after_losing_the_lock() {
    assert_detected_within(Bug::Client(OfClient::StoreWhenLost), 400, &Options::default());
}

#[test]
fn detects_stale_consul_reads_and_early_session_expiry() {
    let options = Options { with_consul: true, ..Options::default() };
    for mutation in [OfServer::ReadKeysLocally, OfServer::RenewLocally] {
        assert_detected_within(Bug::Server(mutation), 30, &options);
    }
}

#[test]
fn detects_stale_etcd_reads_watch_gaps_and_early_lease_expiry() {
    let options = Options { with_etcd: true, ..Options::default() };
    for mutation in [OfServer::ReadKeysLocally, OfServer::SkipFirstRevision, OfServer::RenewLocally]
    {
        assert_detected_within(Bug::Server(mutation), 30, &options);
    }
}
