//! The randomized state machine tests detect injected bugs. Requires the `mutations` feature.
//!
//! `MUTATION_COUNTS=1` also counts the seeds that detect each mutation, as `make proof` does.

use lockkeeper_core::mutation::Mutation;
use lockkeeper_sim::state_machine::{self, Failure, Trace};

/// Each mutation must be detected within this many seeds.
const SEEDS_MAX: u64 = 200;

/// Runs seeds until one detects `mutation`, and returns that seed's failure.
fn find(mutation: Mutation) -> Option<Failure> {
    mutation.during(|| {
        (0..SEEDS_MAX).find_map(|seed| state_machine::run(seed, &mut Trace::off()).err())
    })
}

#[test]
#[expect(clippy::print_stdout, reason = "reports how many seeds detect each mutation")]
fn every_mutation_is_detected() {
    for mutation in Mutation::OF_CORE {
        let failure = find(mutation);
        let failure = failure.unwrap_or_else(|| panic!("{mutation:?} was not detected"));
        let Failure { seed, messages } = failure;
        let control = state_machine::run(seed, &mut Trace::off());
        assert!(control.is_ok(), "seed {seed} also fails without {mutation:?}: {control:?}");
        println!("{mutation:?}: first detected by seed {seed}: {}", messages[0]);
        if std::env::var_os("MUTATION_COUNTS").is_some() {
            let fails = |&seed: &u64| state_machine::run(seed, &mut Trace::off()).is_err();
            let hits = mutation.during(|| (0..SEEDS_MAX).filter(fails).count());
            println!("{mutation:?}: detected by {hits} of {SEEDS_MAX} seeds");
        }
    }
}

#[test]
fn failing_seed_reproduces_the_same_failure() {
    let failure = find(Mutation::SkipWaiter).expect("the mutation should be detected");
    let again = Mutation::SkipWaiter.during(|| {
        state_machine::run(failure.seed, &mut Trace::off()).expect_err("should fail again")
    });
    assert_eq!(failure, again);
    assert!(state_machine::run(failure.seed, &mut Trace::off()).is_ok());
}
