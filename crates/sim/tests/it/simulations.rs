//! Tests that simulations are deterministic and that the regression seeds pass.

use std::process::Command;

use lockkeeper_sim::runner::{report, run_seed};
use lockkeeper_sim::simulation::{Options, Outcome};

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
    let program = env!("CARGO_BIN_EXE_lockkeeper-sim");
    let there =
        Command::new(program).args(["--seed", "3"]).output().expect("failed to run the simulator");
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
fn regression_seeds_pass() {
    const THREADS: usize = 4;
    let seeds = include_str!("../seeds.txt").lines().filter(|line| !line.starts_with('#'));
    let seeds: Vec<_> = seeds.collect();
    std::thread::scope(|scope| {
        for first in 0..THREADS {
            let share = seeds.iter().skip(first).step_by(THREADS);
            scope.spawn(|| share.for_each(|line| assert_regression_seed_passes(line)));
        }
    });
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
            });
        }
    });
}

/// The new leader's first commit includes lease expiries that earlier leaders proposed. A follower
/// applies them 298 ms before the leader does.
#[test]
fn election_is_recorded_when_a_follower_applies_the_first_entry_of_its_term() {
    let outcome = passes(1_959_588_349_481, &Options { with_etcd: true, ..Options::default() });
    assert!(outcome.stats.faults.contains_key("slow-disks"), "{}", outcome.stats);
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
fn retried_cluster_id_proposal_causes_no_connection_burst() {
    let outcome = passes(20_046, &Options { with_etcd: true, ..Options::default() });
    assert!(outcome.stats.faults.contains_key("slow-disks"), "{}", outcome.stats);
}

#[test]
fn client_with_many_requests_makes_progress_on_slow_disks() {
    let outcome = passes(1_436_374_796_269, &Options { with_etcd: true, ..Options::default() });
    assert!(outcome.stats.faults.contains_key("slow-disks"), "{}", outcome.stats);
}

#[test]
fn leadership_stays_if_all_disks_are_equally_slow() {
    let outcome = passes(2_715_018_950_587, &Options { with_etcd: true, ..Options::default() });
    assert!(outcome.stats.faults.contains_key("slow-disks"), "{}", outcome.stats);
}

#[test]
fn leases_expire_on_time_with_small_log_segments_on_slow_disks() {
    for seed in [1_391_553_845_466, 1_391_553_853_861] {
        let outcome = passes(seed, &Options { with_etcd: true, ..Options::default() });
        assert!(outcome.stats.faults.contains_key("slow-disks"), "{}", outcome.stats);
    }
}

#[test]
fn retry_of_a_periodic_run_does_not_delay_the_next_run() {
    passes(344_634_296_469, &Options { with_etcd: true, ..Options::default() });
}

#[test]
fn directed_scenarios_pass() {
    for seed in 1..=5 {
        passes(seed, &Options { scenarios: true, ..Options::default() });
    }
}

#[test]
fn replay_arguments_select_the_same_simulation() {
    for options in [
        Options { scenarios: true, ..Options::default() },
        Options { with_etcd: true, through_zookeeper: true, ..Options::default() },
    ] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_lockkeeper-sim"));
        let replay = program.args(options.replay_arguments(3).split(' ')).output().unwrap();
        let expected = format!("seed 3, trace {:016x}: ", run_seed(3, &options).trace);
        assert!(replay.stdout.starts_with(expected.as_bytes()), "{options:?}: {replay:?}");
    }
}

/// Asserts that the seed on one line of `seeds.txt` passes.
fn assert_regression_seed_passes(line: &str) {
    let seed = line.split_whitespace().next().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| panic!("no seed in {line:?}"));
    let options = Options::default();
    let outcome = run_seed(seed, &options);
    assert!(
        outcome.violations.is_empty(),
        "{line}\n{}",
        report(seed, &options, &outcome.violations)
    );
}

fn passes(seed: u64, options: &Options) -> Outcome {
    let outcome = run_seed(seed, options);
    assert!(outcome.violations.is_empty(), "{}", report(seed, options, &outcome.violations));
    outcome
}
