//! Integration tests of the simulator.

mod bootstrap;
mod core;
#[cfg(feature = "mutations")]
mod core_mutations;
mod progress;
mod restore;
#[cfg(feature = "mutations")]
mod scenario_mutations;
mod simulations;

use std::process::{Command, Output};

use lockkeeper_sim::runner::{report, run_seed};
use lockkeeper_sim::simulation::{Options, Outcome};

/// Runs one simulation and asserts that it has no violations.
fn passes(seed: u64, options: &Options) -> Outcome {
    let outcome = run_seed(seed, options);
    assert!(outcome.violations.is_empty(), "{}", report(seed, options, &outcome.violations));
    outcome
}

/// Runs the simulator's binary with space-separated arguments.
fn run_simulator(arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockkeeper-sim"));
    command.args(arguments.split(' ')).output().expect("failed to run the simulator")
}
