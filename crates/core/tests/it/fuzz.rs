//! Short runs of the fuzz targets for command decoding, command application and snapshot reading.

use std::path::Path;

use lockkeeper_core::{Reply, StateMachine};

use crate::{scenarios, state};

fn corpora() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus"))
}

#[test]
fn command_decoder_handles_fuzzed_input() {
    state::COMMANDS.check_short(corpora(), 1_500);
}

#[test]
fn state_machine_handles_fuzzed_commands() {
    state::APPLY.check_short(corpora(), 1_500);
}

#[test]
fn snapshot_reader_handles_fuzzed_input() {
    state::STATE.check_short(corpora(), 1_500);
}

/// A seed whose commands are rejected would leave its feature unfuzzed.
#[test]
fn every_command_of_the_seed_scenarios_succeeds() {
    for (index, scenario) in scenarios::SCENARIOS.map(|scenario| scenario()).iter().enumerate() {
        let mut state = StateMachine::default();
        for commands in [&scenario.setup, &scenario.follow_up] {
            let replies = scenarios::replay(&mut state, commands);
            let is_rejected = |reply: &Reply| matches!(reply, Reply::Refused(_));
            assert!(
                !replies.is_empty() && !replies.iter().any(is_rejected),
                "{index}: {replies:?}"
            );
        }
    }
}
