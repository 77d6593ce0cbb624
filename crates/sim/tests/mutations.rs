//! Mutation tests. Each test injects a bug into the node, a front end or the client, and checks
//! that the simulator detects it within a given number of seeds. As a control, the detecting seed
//! must pass without the bug.

use lockkeeper_core::mutation::Mutation;
use lockkeeper_sim::checker::Violation;
use lockkeeper_sim::runner::{report, run_seed};
use lockkeeper_sim::simulation::{Options, Suite};

/// Runs seeds until one detects `bug`, asserts that this seed passes without the bug, and returns
/// the violations.
#[expect(clippy::print_stdout, reason = "reports which seed detects each mutation")]
fn assert_detected_within(bug: Mutation, seeds_max: u64, options: &Options) -> Vec<Violation> {
    let (seed, violations) = (0..seeds_max)
        .map(|seed| (seed, bug.during(|| run_seed(seed, options)).violations))
        .find(|(_, violations)| !violations.is_empty())
        .unwrap_or_else(|| panic!("{bug:?}: not detected within {seeds_max} seeds"));
    println!("{bug:?}: detected by seed {seed}\n  {}", violations[0]);
    let control = run_seed(seed, options).violations;
    assert!(control.is_empty(), "the control for {bug:?} {}", report(seed, options, &control));
    violations
}

fn node(mutation: Mutation, seeds_max: u64) {
    assert_detected_within(mutation, seeds_max, &Options::default());
}

#[test]
fn detects_acknowledgement_before_fsync() {
    node(Mutation::AcknowledgeBeforeSync, 300);
}

#[test]
fn detects_read_without_quorum() {
    node(Mutation::ReadWithoutQuorum, 300);
}

#[test]
fn detects_leader_that_expires_sessions_using_leases_from_an_earlier_term() {
    node(Mutation::ExpireInAnyTerm, 300);
}

#[test]
fn detects_heartbeat_confirmation_without_quorum() {
    node(Mutation::ConfirmWithoutQuorum, 300);
}

#[test]
fn detects_leader_that_counts_delayed_acknowledgements() {
    node(Mutation::CountDelayedAcks, 300);
}

#[test]
fn detects_entries_applied_twice_after_restart() {
    node(Mutation::ApplyTwiceAfterRestart, 300);
}

#[test]
fn detects_bootstrap_by_a_member_of_an_existing_cluster() {
    let options = Options { suite: Suite::Bootstrap, ..Options::default() };
    assert_detected_within(Mutation::FoundThoughCalled, 300, &options);
}

#[test]
fn detects_each_missing_restore_protection() {
    let options = Options { suite: Suite::Restore, ..Options::default() };
    for mutation in [
        Mutation::ForgetSuccessor,
        Mutation::SkipOldClusterProbe,
        Mutation::ForgetSighting,
        Mutation::DropSightingAsFollower,
        Mutation::EndSuspensionAtOnce,
        Mutation::CountReplayedRestart,
        Mutation::JoinWithoutStartMarker,
        Mutation::ForgetRetirement,
        Mutation::IgnoreRetiredWork,
    ] {
        assert_detected_within(mutation, 100, &options);
    }
}

#[test]
fn detects_lease_measured_from_response_time() {
    // The bug needs a late heartbeat confirmation, which occurs in about 1 of 300 seeds.
    assert_detected_within(Mutation::CountFromReceipt, 1_000, &Options::default());
}

#[test]
fn detects_server_that_responds_without_a_recent_session_confirmation() {
    assert_detected_within(Mutation::AnswerUnconfirmed, 400, &Options::default());
}

#[test]
fn detects_client_that_treats_pings_as_lease_renewals() {
    // Lockkeeper responds to a ping only if the session was confirmed recently. The server mutation
    // removes that check, which matches ZooKeeper's behaviour. It stays active in the control. Raw
    // ZooKeeper clients rely on the check, so they would cause violations without `TrustPings`.
    let options =
        Options { through_zookeeper: true, without_raw_zookeeper: true, ..Options::default() };
    let violations = Mutation::AnswerUnconfirmed
        .during(|| assert_detected_within(Mutation::TrustPings, 400, &options));
    let outlived_session = |it: &Violation| ["deadlines", "exclusion"].contains(&it.checker);
    assert!(violations.iter().any(outlived_session), "{violations:#?}");
}

#[test]
fn detects_once_job_that_starts_without_being_recorded() {
    assert_detected_within(Mutation::BeginUnrecorded, 30, &Options::default());
}

#[test]
fn detects_result_stored_after_losing_the_lock() {
    assert_detected_within(Mutation::StoreWhenLost, 400, &Options::default());
}

#[test]
fn detects_stale_consul_reads_and_early_session_expiry() {
    let options = Options { with_consul: true, ..Options::default() };
    for mutation in [Mutation::ReadKeysLocally, Mutation::RenewLocally] {
        assert_detected_within(mutation, 30, &options);
    }
}

#[test]
fn detects_stale_etcd_reads_watch_gaps_and_early_lease_expiry() {
    let options = Options { with_etcd: true, ..Options::default() };
    for mutation in [Mutation::ReadKeysLocally, Mutation::SkipFirstRevision, Mutation::RenewLocally]
    {
        assert_detected_within(mutation, 30, &options);
    }
}
