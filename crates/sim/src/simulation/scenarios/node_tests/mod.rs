//! Tests of nodes without front ends, in virtual time and with production timers.
//!
//! A test is ordinary blocking code, and the simulation advances whenever the test waits. Tests
//! must pass with any seed, because one extra packet changes all later delays. `NODE_TEST_SEED`
//! selects the seed.

#[expect(dead_code, reason = "only the tests on real sockets use some of the methods")]
#[path = "../../../../../node/tests/it/client.rs"]
mod client;
mod client_environment;
mod cluster;
mod network;
mod node;
mod time;

mod addresses;
mod disks;
mod failover;
mod links;
mod members;
mod minimum_level;
mod once_retention;
#[cfg(feature = "mutations")]
mod pairs;
mod partial_failures;
mod preferred_leader;
mod renewals;
mod sessions;
