//! Tests that simulations pass and are deterministic in every mode.

use lockkeeper_sim::lasting_fault::LastingFault;
use lockkeeper_sim::runner::run_seed;
use lockkeeper_sim::simulation::{Options, Suite};

use crate::{passes, run_simulator};

#[test]
fn same_seed_produces_the_same_trace() {
    for seed in [1, 2] {
        let [first, second] = [0, 1].map(|_| run_seed(seed, &Options::default()));
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert!(first.stats.held > 0, "seed {seed} granted no locks");
    }
}

#[test]
fn seed_produces_the_same_trace_in_another_process() {
    let here = run_seed(3, &Options::default());
    let there = run_simulator("--seed 3");
    let output = String::from_utf8_lossy(&there.stdout);
    let expected = format!("seed 3, trace {:016x}: ", here.trace);
    assert!(output.starts_with(&expected), "expected {expected:?}, got {output:?}");
}

#[test]
fn different_seeds_produce_different_traces() {
    let [one, other] = [4, 5].map(|seed| run_seed(seed, &Options::default()));
    assert_ne!(one.trace, other.trace);
}

#[test]
fn simulations_exercise_once_jobs() {
    std::thread::scope(|scope| {
        for seed in [6, 156] {
            scope.spawn(move || {
                let outcome = passes(seed, &Options::default());
                assert!(outcome.stats.side_effects > 5, "seed {seed}: {}", outcome.stats);
            });
        }
    });
}

#[test]
fn simulations_pass_with_the_zookeeper_backend() {
    let options = Options { through_zookeeper: true, ..Options::default() };
    std::thread::scope(|scope| {
        for seed in [1, 2] {
            let options = &options;
            scope.spawn(move || {
                let outcome = passes(seed, options);
                assert!(outcome.stats.held > 10, "seed {seed}: {}", outcome.stats);
                assert!(!outcome.stats.progress.is_empty(), "seed {seed} had no healthy majority");
            });
        }
    });
}

#[test]
fn etcd_simulations_pass_and_are_deterministic() {
    let options = Options { with_etcd: true, ..Options::default() };
    let [first, again, _] = [1, 1, 2].map(|seed| {
        let outcome = passes(seed, &options);
        assert!(outcome.stats.key_changes > 50, "seed {seed}: {}", outcome.stats);
        outcome.trace
    });
    assert_eq!(first, again);
}

#[test]
fn consul_simulations_pass_and_are_deterministic() {
    let options = Options { with_consul: true, ..Options::default() };
    let [first, again, _] = [1, 1, 2].map(|seed| {
        let outcome = passes(seed, &options);
        assert!(outcome.stats.key_changes > 50, "seed {seed}: {}", outcome.stats);
        outcome.trace
    });
    assert_eq!(first, again);
}

#[test]
fn two_voters_that_are_down_when_the_faults_end_keep_their_link() {
    passes(3_026_258_263_691, &Options { with_consul: true, ..Options::default() });
}

#[test]
fn directed_scenarios_pass() {
    for seed in 1..=5 {
        passes(seed, &Options { suite: Suite::Scenarios, ..Options::default() });
    }
}

#[test]
fn replay_arguments_select_the_same_simulation() {
    for options in [
        Options { suite: Suite::Scenarios, ..Options::default() },
        Options { suite: Suite::Bootstrap, ..Options::default() },
        Options { suite: Suite::Progress(Some(LastingFault::LeaderCrash)), ..Options::default() },
        Options {
            with_etcd: true,
            through_zookeeper: true,
            without_raw_zookeeper: true,
            ..Options::default()
        },
    ] {
        let replay = run_simulator(&options.replay_arguments(3));
        let expected = format!("seed 3, trace {:016x}: ", run_seed(3, &options).trace);
        assert!(replay.stdout.starts_with(expected.as_bytes()), "{options:?}: {replay:?}");
    }
}

#[test]
fn search_of_zero_seeds_is_an_error() {
    for mode in ["", "bootstrap ", "scenarios ", "progress ", "core "] {
        let result = run_simulator(&format!("{mode}--seeds 0"));
        assert_eq!(result.status.code(), Some(2), "{result:?}");
        assert!(String::from_utf8_lossy(&result.stderr).contains("--seeds"), "{result:?}");
    }
}
