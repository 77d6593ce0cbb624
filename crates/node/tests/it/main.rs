//! Tests of complete nodes in one process. Each node has a dedicated thread and runtime, a real
//! data directory and loopback connections. The tests use only [`lockkeeper_node::NodeHandle`].

mod client;
mod client_connection;
mod cluster;
mod disks;

mod durability;
mod exclusion;
mod failover;
mod feature_level;
mod links;
mod members;
mod once_retention;
mod partial_failures;
mod preferred_leader;
mod remaining_grants;
mod renewals;
mod restart_membership;
mod sessions;
mod snapshots;
mod tokens;
mod tree;
