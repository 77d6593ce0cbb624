//! Tests of the `core` subcommand, which runs the randomized state machine tests.

use lockkeeper_sim::state_machine::{self, Trace};

use crate::run_simulator;

#[test]
fn seed_produces_the_same_trace_in_another_process() {
    for seed in [0, 1, 77] {
        let mut trace = Trace::digest();
        state_machine::run(seed, &mut trace).expect("the seed should pass");
        let output = run_simulator(&format!("core --seed {seed}"));
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        let expected = format!("trace {:016x}", trace.value());
        assert!(output.contains(&expected), "seed {seed}: no {expected} in: {output}");
    }
}

#[test]
fn core_subcommand_prints_statistics() {
    let result = run_simulator("core --seeds 20 --from 7");
    assert!(result.status.success());
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    for word in ["seeds/s", "20 seeds", "commands", "granted", "no violations"] {
        assert!(output.contains(word), "no {word:?} in: {output}");
    }
}
