//! Tests that the directed scenarios detect the bugs that they were written for.

use lockkeeper_core::mutation::Mutation;
use lockkeeper_sim::runner::run_seed;
use lockkeeper_sim::simulation::{Options, Suite};

use crate::passes;

#[test]
fn scenarios_detect_a_leader_that_counts_delayed_acknowledgements() {
    let options = Options { suite: Suite::Scenarios, ..Options::default() };
    passes(1, &options);
    let outcome = Mutation::CountDelayedAcks.during(|| run_seed(1, &options));
    let violations: Vec<_> =
        outcome.violations.iter().map(|violation| &violation.message).collect();
    assert_eq!(
        violations,
        [
            "the deposed leader served a read that misses a committed write",
            "the deposed leader confirmed a heartbeat of an expired session",
            "the deposed leader confirmed a heartbeat of an expired session",
        ]
    );
}

#[test]
fn scenarios_detect_needless_retries_and_transfers() {
    let options = Options { suite: Suite::Scenarios, ..Options::default() };
    for (mutation, expected) in [
        (Mutation::RetryClusterIdAtOnce, "the leader retried the cluster ID without a pause"),
        (Mutation::RestartLeaderTasks, "the leader started its tasks twice"),
        (
            Mutation::StepDownAfterRecovery,
            "the leader changed although all disks were similarly slow",
        ),
    ] {
        let violations = mutation.during(|| run_seed(1, &options)).violations;
        assert!(violations.iter().any(|it| it.message == expected), "{mutation:?}: {violations:?}");
    }
}

#[test]
fn scenarios_detect_a_zookeeper_session_that_is_resumed_without_confirmation() {
    let options = Options { suite: Suite::Scenarios, ..Options::default() };
    let mutation = Mutation::AnswerUnconfirmed;
    let violations = mutation.during(|| run_seed(1, &options)).violations;
    let expected = "a server resumed a session that the leader had decided to expire";
    assert!(violations.iter().any(|it| it.message == expected), "{violations:?}");
}

#[test]
fn scenarios_detect_a_delayed_copy_that_opens_a_session_again() {
    let options = Options { suite: Suite::Scenarios, ..Options::default() };
    let violations = Mutation::ReopenSpentSession.during(|| run_seed(1, &options)).violations;
    let expected = "a delayed copy opened a session again";
    assert!(violations.iter().any(|it| it.message == expected), "{violations:?}");
}
