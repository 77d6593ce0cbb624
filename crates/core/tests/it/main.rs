//! Integration tests of the state machine.

mod fuzz;
mod model;
mod reference;
mod scripts;

// The fuzz targets import each other from the crate root.
#[path = "../../../../fuzz/src/harness.rs"]
#[expect(unreachable_pub, reason = "`fuzz/` exports it")]
mod harness;
#[path = "../../../../fuzz/src/scenarios.rs"]
mod scenarios;
#[path = "../../../../fuzz/src/state.rs"]
#[expect(unreachable_pub, reason = "`fuzz/` exports it")]
mod state;
