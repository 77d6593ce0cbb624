//! The protocol between the nodes of a cluster.
//!
//! Two nodes use several connections, each for one purpose, so that long transfers don't delay
//! urgent messages:
//!
//! | purpose | opened by | carries |
//! |---|---|---|
//! | append | the leader | log entries, pipelined, and their acknowledgements |
//! | call | any node | heartbeats, votes, transfers of leadership: one at a time |
//! | snapshot | the leader | one snapshot in blocks |
//! | forward | a follower | its clients' batches, heartbeat reports, requests |
//!
//! Voters open append and call connections in advance (`spares.rs`).
//!
//! Every connection starts with a handshake (`handshake.rs`) in which both sides exchange and check
//! identities (`admission.rs`). Length-limited, checksummed frames follow (`frame.rs`).

pub(crate) mod addresses;
mod admission;
pub(crate) mod appends;
pub(crate) mod contacts;
mod deferred;
pub(crate) mod dial;
pub(crate) mod fitness;
pub(crate) mod frame;
pub(crate) mod gate;
pub(crate) mod handshake;
pub(crate) mod health;
pub(crate) mod message;
pub(crate) mod network;
pub(crate) mod presence;
pub(crate) mod queries;
pub(crate) mod retirement;
pub(crate) mod server;
mod snapshots;
pub(crate) mod spares;
