//! Mutation tests. Each test injects a bug into the node, a front end or the client, and checks
//! that the simulator detects it within a given number of seeds.

#![cfg(feature = "mutations")]

use lockkeeper::mutation::Mutation as OfClient;
use lockkeeper_core::Mutation as OfCore;
use lockkeeper_node::mutation::Mutation as OfNode;
use lockkeeper_server::mutation::Mutation as OfServer;
use lockkeeper_sim::runner::run_seed;
use lockkeeper_sim::simulation::{Options, Outcome, bootstrap};

/// Runs seeds until one detects the mutation, and prints that seed.
#[expect(clippy::print_stdout, reason = "reports which seed detects each mutation")]
fn assert_detected_within(name: &str, seeds_max: u64, run_one: impl Fn(u64) -> Outcome) {
    for seed in 0..seeds_max {
        let outcome = run_one(seed);
        if !outcome.violations.is_empty() {
            println!("{name}: detected by seed {seed}\n  {}", outcome.violations[0]);
            return;
        }
    }
    panic!("{name}: not detected within {seeds_max} seeds");
}

fn node(mutation: OfNode, seeds_max: u64) {
    let run_one = |seed| mutation.during(|| run_seed(seed, &Options::default()));
    assert_detected_within(&format!("{mutation:?}"), seeds_max, run_one);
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
#[expect(clippy::print_stdout, reason = "reports which seed detects the mutation")]
fn detects_bootstrap_by_a_member_of_an_existing_cluster() {
    let is_detected = |&seed: &u64| {
        !OfNode::FoundThoughCalled.during(|| bootstrap::run(seed)).violations.is_empty()
    };
    let seed = (0..300).find(is_detected).expect("not detected within 300 seeds");
    println!("FoundThoughCalled: detected by seed {seed}");
}

#[test]
fn detects_lease_measured_from_response_time() {
    let run_one = |seed| OfClient::CountFromReceipt.during(|| run_seed(seed, &Options::default()));
    // The bug needs a late heartbeat confirmation, which occurs in about 1 of 300 seeds.
    assert_detected_within("CountFromReceipt", 1_000, run_one);
}

#[test]
fn detects_server_that_responds_without_a_recent_session_confirmation() {
    let run_one = |seed| OfServer::AnswerUnconfirmed.during(|| run_seed(seed, &Options::default()));
    assert_detected_within("AnswerUnconfirmed", 400, run_one);
}

#[test]
fn detects_client_that_treats_pings_as_lease_renewals() {
    // Lockkeeper responds to a ping only if the session was confirmed recently. The server mutation
    // removes that check, which matches ZooKeeper's behaviour.
    let options = Options { through_zookeeper: true, ..Options::default() };
    let run_one = |seed| {
        OfServer::AnswerUnconfirmed
            .during(|| OfClient::TrustPings.during(|| run_seed(seed, &options)))
    };
    assert_detected_within("TrustPings", 400, run_one);
}

#[test]
fn detects_once_job_that_starts_without_being_recorded() {
    let run_one = |seed| OfCore::BeginUnrecorded.during(|| run_seed(seed, &Options::default()));
    assert_detected_within("BeginUnrecorded", 30, run_one);
}

#[test]
fn detects_result_stored_after_losing_the_lock() {
    let run_one = |seed| OfClient::StoreWhenLost.during(|| run_seed(seed, &Options::default()));
    assert_detected_within("StoreWhenLost", 400, run_one);
}

#[test]
fn detects_stale_consul_reads_and_early_session_expiry() {
    let options = Options { with_consul: true, ..Options::default() };
    for mutation in [OfServer::ReadKeysLocally, OfServer::RenewLocally] {
        let run_one = |seed| mutation.during(|| run_seed(seed, &options));
        assert_detected_within(&format!("{mutation:?}"), 30, run_one);
    }
}

#[test]
fn detects_stale_etcd_reads_watch_gaps_and_early_lease_expiry() {
    let options = Options { with_etcd: true, ..Options::default() };
    for mutation in [OfServer::ReadKeysLocally, OfServer::SkipFirstRevision, OfServer::RenewLocally]
    {
        let run_one = |seed| mutation.during(|| run_seed(seed, &options));
        assert_detected_within(&format!("{mutation:?}"), 30, run_one);
    }
}
