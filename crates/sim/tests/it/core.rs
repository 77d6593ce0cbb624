//! Tests of the `core` subcommand, which runs the randomized state machine tests.

use std::process::{Command, Output};

use lockkeeper_sim::state_machine::{self, Trace};

fn run_core(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockkeeper-sim"));
    command.arg("core").args(arguments).output().expect("failed to run the simulator")
}

#[test]
fn seed_produces_the_same_trace_in_another_process() {
    for seed in [0, 1, 77] {
        let mut trace = Trace::digest();
        state_machine::run(seed, &mut trace).expect("the seed should pass");
        let output = run_core(&["--seed", &seed.to_string()]);
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        let expected = format!("trace {:016x}", trace.value());
        assert!(output.contains(&expected), "seed {seed}: no {expected} in: {output}");
    }
}

/// A run completes with a retention of 12 hours. The next run has the default retention, but its
/// attempts are discarded and undone.
#[test]
fn completed_run_keeps_its_retention_if_a_later_run_is_discarded() {
    state_machine::run(616_664_285_701, &mut Trace::digest()).expect("the seed should pass");
}

#[test]
fn core_subcommand_prints_statistics() {
    let result = run_core(&["--seeds", "20", "--from", "7"]);
    assert!(result.status.success());
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    for word in ["seeds/s", "20 seeds", "commands", "granted", "no violations"] {
        assert!(output.contains(word), "no {word:?} in: {output}");
    }
}
