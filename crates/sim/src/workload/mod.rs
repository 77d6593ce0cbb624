//! The client workloads that run in a simulation, with one module per protocol.

pub mod canary;
pub mod consul;
pub mod etcd;
pub mod native;
mod once;
pub mod zookeeper;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::ClientId;
use crate::recorder::Recorder;
use crate::rng::Rng;
use crate::simulation::{ClientNetwork, MachineClock};

/// The environment and configuration of one client process.
pub struct ClientContext {
    /// The clock of the client's machine.
    pub clock: Arc<MachineClock>,
    /// The network interface of the client's machine.
    pub network: ClientNetwork,
    /// Records the client's observations.
    pub recorder: Recorder,
    /// The process's own RNG.
    pub rng: Rng,
    /// The host name of the client's machine.
    pub host: String,
    /// The servers' addresses for the native protocol, formatted as `host:port,…`.
    pub servers: String,
    /// The servers' ZooKeeper addresses.
    pub zookeepers: Vec<(String, u16)>,
    /// Whether the client library uses its ZooKeeper backend.
    pub through_zookeeper: bool,
    /// Whether native clients send synchronized bursts of requests.
    pub has_bursts: bool,
    /// Whether the process also executes run-once jobs.
    pub has_once_jobs: bool,
    /// Whether each session acquires 1,500 locks and closes at the same time as other such
    /// sessions.
    pub has_large_sessions: bool,
    /// Whether ZooKeeper clients send continuous reads instead of pings.
    pub only_reads: bool,
    /// The current session. It is shared so that the simulation can record the end of the session
    /// when it kills the process.
    pub current: Arc<Mutex<Option<ClientId>>>,
}
