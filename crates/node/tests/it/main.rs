//! Tests of complete nodes in one process. Each node has a dedicated thread and runtime, a real
//! data directory and loopback connections. The tests use only [`lockkeeper_node::NodeHandle`].
//!
//! Tests that wait for timers belong in `crates/sim/src/simulation/scenarios/node_tests`.

mod client;
mod client_connection;
mod client_environment;
mod cluster;
mod disks;

mod durability;
mod exclusion;
mod failover;
mod feature_level;
mod members;
mod remaining_grants;
mod restart_membership;
mod snapshots;
mod tokens;
mod tree;
