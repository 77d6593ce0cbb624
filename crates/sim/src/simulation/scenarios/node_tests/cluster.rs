//! Starts and stops nodes on simulated machines. A test can set any option of a node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_node::{
    Environment, Member, NodeConfig, NodeHandle, NodeId, Start, Threads, Timers,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::network::Network;
use super::node::Node;
use super::time::{Instant, SIMULATION, eventually, sleep, with_simulation};
use crate::recorder::Recorder;
use crate::simulation::disk;
use crate::simulation::network::MachineId;
use crate::simulation::process::Machine;
use crate::simulation::scenarios::cluster::Cluster as Simulation;
use crate::simulation::server::{Seeded, host, member};
use crate::{Nanos, Rng};

pub(super) const NODES_MAX: NodeId = 5;

/// Returns the machine that runs a node.
pub(super) fn machine(id: NodeId) -> MachineId {
    id as MachineId - 1
}

/// The nodes of a test. Dropping the cluster ends the thread's simulation.
pub(super) struct Cluster {
    pub(super) network: Network,
    pub(super) timers: Timers,
    nodes: BTreeMap<NodeId, Node>,
    disks: Vec<disk::Machine>,
    start: Start,
}

impl Cluster {
    /// Creates the machines, but starts no node.
    pub(super) fn empty() -> Self {
        let seed = std::env::var("NODE_TEST_SEED");
        let mut rng = Rng::new(seed.map_or(1, |it| it.parse().expect("the seed is a number")));
        let mut simulation = Simulation::start_with(rng.fork(), Vec::new(), Recorder::default());
        let mut disks = Vec::new();
        for id in 1..=NODES_MAX {
            simulation.net.name(machine(id), &host(id));
            let machine = Machine::new(host(id), rng.fork(), simulation.global_clock.clone());
            machine.set_wall_clock();
            simulation.machines.push(machine);
            disks.push(disk::Machine::new(rng.fork()));
        }
        let network = Network::new(simulation.net.clone());
        assert!(SIMULATION.replace(Some(simulation)).is_none(), "the test already has a cluster");
        Self { network, timers: Timers::LAN, nodes: BTreeMap::new(), disks, start: Start::Single }
    }

    /// Starts a single-node cluster.
    pub(super) fn single() -> Self {
        let mut cluster = Self::empty();
        cluster.start(1);
        cluster.leader();
        cluster
    }

    /// Bootstraps a cluster of `count` nodes.
    pub(super) fn bootstrap(count: NodeId) -> Self {
        Self::with_timers(count, Timers::LAN)
    }

    pub(super) fn with_timers(count: NodeId, timers: Timers) -> Self {
        let mut cluster = Self::empty();
        cluster.timers = timers;
        cluster.start = Start::Together((1..=count).map(member).collect());
        (1..=count).for_each(|id| cluster.start(id));
        cluster.leader();
        cluster
    }

    pub(super) fn config(&self, id: NodeId) -> NodeConfig {
        NodeConfig {
            timers: self.timers,
            start: self.start.clone(),
            listen_peer: Some(member(id).peer_address),
            segment_bytes: 1 << 20,
            free_space_bytes_min: 1,
            ..NodeConfig::new(id, PathBuf::from("/data"))
        }
    }

    pub(super) fn start(&mut self, id: NodeId) {
        self.start_with(self.config(id));
    }

    /// Starts a node that waits to be added to the cluster.
    pub(super) fn start_joining(&mut self, id: NodeId) -> Member {
        self.start_with(NodeConfig { start: Start::Join, ..self.config(id) });
        member(id)
    }

    pub(super) fn start_with(&mut self, config: NodeConfig) {
        let id = config.id;
        let (disk, transport) = (self.disk(id).mount(), self.network.boot(id));
        let (sender, mut started) = oneshot::channel();
        with_simulation(|it| {
            let random = Arc::new(Seeded(Mutex::new(it.rng.fork())));
            it.machines[machine(id)].start(it.now, |clock| async move {
                let (threads, observer) = (Threads::None, None);
                let environment = Environment { clock, random, disk, transport, threads, observer };
                let _ = sender.send(NodeHandle::start(config, environment).await.map(Node::new));
            });
        });
        eventually("the startup ends", || !started.is_empty());
        self.nodes.insert(id, started.try_recv().unwrap().expect("the node starts"));
    }

    /// Stops a node without a graceful shutdown.
    pub(super) fn kill(&mut self, id: NodeId) {
        self.halt(id, false);
    }

    /// Stops a node's machine, so that its peers do not learn that their connections have ended.
    pub(super) fn power_off(&mut self, id: NodeId) {
        self.halt(id, true);
    }

    fn halt(&mut self, id: NodeId, is_silent: bool) {
        self.disk(id).unmount();
        with_simulation(|it| {
            it.net.halt(machine(id), is_silent);
            it.machines[machine(id)].kill(it.now, Nanos::MAX);
        });
        self.nodes.remove(&id).expect("the node runs");
    }

    /// Stops a node gracefully.
    pub(super) fn stop(&mut self, id: NodeId) {
        self.node(id).run(async |node| node.stop().await);
        self.kill(id);
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[&id]
    }

    /// Waits until all running nodes are ready and agree on a leader, and returns its ID.
    #[track_caller]
    pub(super) fn leader(&self) -> NodeId {
        let agreed = || {
            let mut statuses = self.nodes.values().map(Node::status).peekable();
            let leader = statuses.peek()?.leader.filter(|id| self.nodes.contains_key(id))?;
            statuses.all(|it| it.is_ready && it.leader == Some(leader)).then_some(leader)
        };
        eventually("all nodes agree on a leader", || agreed().is_some());
        agreed().unwrap()
    }

    /// Returns the leader's ID and term.
    pub(super) fn leadership(&self) -> (NodeId, u64) {
        let leader = self.leader();
        (leader, self.node(leader).status().term)
    }

    /// Returns the IDs of the running nodes other than the leader.
    pub(super) fn followers(&self) -> Vec<NodeId> {
        let leader = self.leader();
        self.nodes.keys().copied().filter(|&id| id != leader).collect()
    }

    pub(super) fn disk(&self, id: NodeId) -> &disk::Machine {
        &self.disks[machine(id)]
    }

    /// Sets the time that a log write and its fsync take together.
    pub(super) fn set_sync_latency(&self, ids: &[NodeId], latency: Duration) {
        ids.iter().for_each(|&id| self.disk(id).stall(latency / 2));
    }

    /// Blocks all disk operations of these nodes for `duration`.
    pub(super) fn stall_disks(&self, ids: &[NodeId], duration: Duration) -> Stall {
        with_simulation(|it| {
            let until = it.now + duration.as_nanos() as Nanos;
            ids.iter().for_each(|&id| self.disk(id).freeze(until, &it.global_clock));
        });
        Stall { started: Instant::now(), duration }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        SIMULATION.take();
    }
}

/// A disk stall with a fixed duration.
#[must_use]
pub(super) struct Stall {
    started: Instant,
    duration: Duration,
}

impl Stall {
    /// Asserts that the disks are still stalled, and waits until they recover.
    #[track_caller]
    pub(super) fn wait_for_end(self) {
        // A fast local clock ends the stall slightly early.
        let elapsed = self.started.elapsed();
        assert!(elapsed < self.duration * 99 / 100, "the test outlasted the stall: {elapsed:?}");
        sleep(self.duration.saturating_sub(elapsed));
    }
}
