//! A simulated server process that runs the real node and front ends.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockkeeper_node::{
    Environment, LEADER_PRIORITY_DEFAULT, Member, NodeConfig, NodeHandle, NodeId, Random, Start,
    Threads, Timers,
};
use lockkeeper_server::{
    Consul, ConsulSettings, Etcd, EtcdSettings, Native, ZooKeeper, ZooKeeperClient,
    ZooKeeperSettings,
};
use parking_lot::Mutex;

use super::disk;
use super::network::{MachineId, Peers, Sockets};
use super::time::MachineClock;
use crate::recorder::Recorder;
use crate::rng::Rng;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The port for etcd clients. They need a separate port, because the simulator's listeners cannot
/// detect which protocol a client uses.
pub(crate) const ETCD_PORT: u16 = 2378;
pub(crate) const CONSUL_PORT: u16 = 8500;
const ZOOKEEPER_PORT: u16 = 2181;

/// Short timers, which provoke many more elections than the defaults.
pub(super) const AGGRESSIVE_TIMERS: Timers = Timers {
    heartbeat: Duration::from_millis(40),
    election_min: Duration::from_millis(100),
    election_max: Duration::from_millis(200),
};

/// Timers between the aggressive ones and the defaults.
const MODERATE_TIMERS: Timers = Timers {
    heartbeat: Duration::from_millis(60),
    election_min: Duration::from_millis(300),
    election_max: Duration::from_millis(600),
};

/// The longest lease that servers with random settings grant.
const TTL_MAX: Duration = Duration::from_secs(10);

/// Returns a node's host name.
pub(crate) fn host(node: NodeId) -> String {
    format!("n{node}")
}

/// Returns a node's address for native clients.
pub(crate) fn client_address(node: NodeId) -> String {
    format!("{}:{CLIENT_PORT}", host(node))
}

/// Returns a node's address for ZooKeeper clients.
pub(crate) fn zookeeper_address(node: NodeId) -> (String, u16) {
    (host(node), ZOOKEEPER_PORT)
}

/// Returns a node's membership record, with its peer address.
pub(crate) fn member(id: NodeId) -> Member {
    Member { id, peer_address: format!("{}:{PEER_PORT}", host(id)) }
}

/// The settings of a node.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    timers: Timers,
    leader_priority: u32,
    ttl_max: Duration,
    snapshot_log_bytes: u64,
    segment_bytes: u64,
}

impl Settings {
    /// Chooses random settings. Small segments and frequent snapshots exercise more edge cases.
    pub(crate) fn choose(rng: &mut Rng) -> Self {
        Self {
            timers: if rng.one_in(4) { MODERATE_TIMERS } else { AGGRESSIVE_TIMERS },
            leader_priority: LEADER_PRIORITY_DEFAULT,
            ttl_max: TTL_MAX,
            snapshot_log_bytes: *rng.pick(&[4 << 10, 16 << 10, 64 << 10, 1 << 20]),
            segment_bytes: *rng.pick(&[4 << 10, 8 << 10, 32 << 10]),
        }
    }

    /// Returns the settings of `node`. One in ten simulations uses the default timers, one uses the
    /// WAN timers, and one gives each server its own timers.
    pub(crate) fn vary_timers(&self, node: NodeId, mut rng: Rng) -> Self {
        let all = [AGGRESSIVE_TIMERS, MODERATE_TIMERS, Timers::LAN, Timers::WAN];
        let timers = match rng.below(10) {
            0 => Timers::LAN,
            1 => Timers::WAN,
            2 => *Rng::new(rng.next_u64() ^ node).pick(&all),
            _ => self.timers,
        };
        Self { timers, ..*self }
    }

    /// Returns settings like those of a real deployment, where snapshots are rare.
    pub(crate) const fn production(timers: Timers, leader_priority: u32) -> Self {
        Self {
            timers,
            leader_priority,
            ttl_max: Duration::from_secs(60),
            snapshot_log_bytes: 64 << 20,
            segment_bytes: 256 << 10,
        }
    }
}

/// The state that a server process shares with the simulation.
#[derive(Default)]
struct Control {
    node: Option<NodeHandle>,
    /// Why the process exited, if it did.
    exit_reason: Option<String>,
}

/// One server and its machine's disk.
pub(crate) struct Server {
    pub(crate) node: NodeId,
    pub(crate) machine: MachineId,
    pub(crate) disk: disk::Machine,
    /// Whether the server is a cluster member or will become one. The simulation starts only such
    /// servers.
    is_enabled: Arc<AtomicBool>,
    /// Whether the node is allowed to exit because a disk error was injected.
    pub(crate) may_fail: bool,
    start: Start,
    settings: Settings,
    rng: Rng,
    control: Arc<Mutex<Control>>,
    /// The number of voters when the node last ran.
    last_voter_count: Option<usize>,
}

impl Server {
    pub(crate) fn new(
        node: NodeId,
        machine: MachineId,
        initial_members: Option<Vec<Member>>,
        settings: Settings,
        mut rng: Rng,
    ) -> Self {
        Self {
            node,
            machine,
            disk: disk::Machine::new(rng.fork()),
            is_enabled: Arc::new(AtomicBool::new(initial_members.is_some())),
            may_fail: false,
            start: initial_members.map_or(Start::Join, Start::Together),
            settings,
            rng,
            control: Arc::default(),
            last_voter_count: None,
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Enables the server, so that the simulation starts it.
    pub(crate) fn enable(&mut self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Returns a callback that disables the server after its removal from the cluster.
    pub(crate) fn removal(&self) -> impl FnOnce() + Send + 'static {
        let is_enabled = Arc::clone(&self.is_enabled);
        move || is_enabled.store(false, Ordering::Relaxed)
    }

    /// Returns the main task for a new server process, or `None` if the server is disabled.
    pub(crate) fn prepare(
        &mut self,
        sockets: Sockets,
        recorder: Recorder,
    ) -> Option<impl FnOnce(Arc<MachineClock>) -> lockkeeper_node::BoxFuture<'static, ()> + use<>>
    {
        if !self.is_enabled() {
            return None;
        }
        self.control = Arc::default();
        let control = Arc::clone(&self.control);
        let config = NodeConfig {
            listen_peer: Some(member(self.node).peer_address),
            start: self.start.clone(),
            timers: self.settings.timers,
            snapshot_log_bytes: self.settings.snapshot_log_bytes,
            segment_bytes: self.settings.segment_bytes,
            free_space_bytes_min: 64 << 10,
            ttl_max: self.settings.ttl_max,
            leader_priority: self.settings.leader_priority,
            ..NodeConfig::new(self.node, PathBuf::from("/data"))
        };
        let random = Arc::new(Seeded(Mutex::new(self.rng.fork())));
        let disk = self.disk.mount();
        let node = self.node;
        Some(move |clock: Arc<MachineClock>| {
            let observer = recorder.observer(node, Arc::clone(&clock));
            let environment = Environment {
                clock,
                random,
                disk,
                transport: Arc::new(Peers(sockets.clone())),
                threads: Threads::None,
                observer: Some(observer),
            };
            let main = async move {
                let exit_reason = serve(config, environment, &sockets, &control).await;
                control.lock().exit_reason = Some(exit_reason);
            };
            Box::pin(main) as lockkeeper_node::BoxFuture<'static, ()>
        })
    }

    /// The running node, if it has started.
    pub(crate) fn handle(&self) -> Option<NodeHandle> {
        self.control.lock().node.clone()
    }

    /// Returns the number of voters in this node's log, even if it is down or restarting. Raft uses
    /// a membership before it is committed.
    pub(crate) fn voter_count(&self) -> Option<usize> {
        let Some(node) = self.handle() else {
            return self.last_voter_count.filter(|_| self.is_enabled());
        };
        Some(node.voters().len())
    }

    /// Returns whether this node considers itself the leader.
    pub(crate) fn leads(&self) -> bool {
        self.handle().is_some_and(|node| node.leads())
    }

    /// Returns a task that shuts the node down gracefully and ends the process.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + 'static {
        let (control, node) = (Arc::clone(&self.control), self.handle());
        async move {
            if let Some(node) = node {
                node.stop().await;
                control.lock().exit_reason = Some(STOPPED.to_owned());
            }
        }
    }

    /// Takes the exit reason, if the process has exited.
    pub(crate) fn ended(&mut self) -> Option<String> {
        self.control.lock().exit_reason.take()
    }

    /// Returns whether an injected fault explains why the process exited. An exit because of a
    /// corrupted log is never acceptable.
    pub(crate) fn may_end(&self, exit_reason: &str) -> bool {
        exit_reason == STOPPED || self.may_fail && !exit_reason.contains("corrupted")
    }

    /// Discards the state of a killed process.
    pub(crate) fn forget(&mut self) {
        self.last_voter_count = self.voter_count();
        self.disk.unmount();
        self.control = Arc::default();
    }
}

/// The exit reason after a graceful shutdown.
const STOPPED: &str = "stopped";

async fn serve(
    config: NodeConfig,
    environment: Environment,
    sockets: &Sockets,
    control: &Arc<Mutex<Control>>,
) -> String {
    let ttl_max = config.ttl_max;
    let (clock, random) = (Arc::clone(&environment.clock), Arc::clone(&environment.random));
    let node = match NodeHandle::start(config.clone(), environment).await {
        Ok(node) => node,
        Err(error) => return format!("failed to start: {error}"),
    };
    control.lock().node = Some(node.clone());
    let native = Arc::new(Native::new(node.clone(), ttl_max));
    let mut accept = match sockets.bind(CLIENT_PORT) {
        Ok(accept) => accept,
        Err(error) => return format!("cannot listen for native clients: {error}"),
    };
    let accepting = async {
        while let Ok((stream, _)) = accept.next().await {
            let native = Arc::clone(&native);
            tokio::spawn(async move { native.serve(stream).await });
        }
    };
    let settings = EtcdSettings { progress_interval: Duration::from_secs(1), ..Default::default() };
    let etcd = Etcd::new(node.clone(), &config, settings, Arc::clone(&clock), Arc::clone(&random));
    let accepting_etcd = async {
        let Ok(mut accept) = sockets.bind(ETCD_PORT) else { return };
        let etcd = etcd.start();
        while let Ok((stream, _)) = accept.next().await {
            tokio::spawn(Arc::clone(&etcd).serve_stream(stream, Vec::new()));
        }
    };
    let settings =
        ConsulSettings { session_ttl_min: Duration::from_millis(500), ..Default::default() };
    let consul = Arc::new(Consul::new(node.clone(), &config, settings, Arc::clone(&random)));
    let accepting_consul = async {
        let Ok(mut accept) = sockets.bind(CONSUL_PORT) else { return };
        while let Ok((stream, _)) = accept.next().await {
            tokio::spawn(Arc::clone(&consul).serve_stream(stream, None, Vec::new()));
        }
    };
    let zookeeper = ZooKeeper::new(node.clone(), zookeeper_settings(), clock, random);
    let mut accept_zookeeper = match sockets.bind(ZOOKEEPER_PORT) {
        Ok(accept) => accept,
        Err(error) => return format!("cannot listen for ZooKeeper clients: {error}"),
    };
    let accepting_zookeeper = async {
        while let Ok((stream, _)) = accept_zookeeper.next().await {
            let zookeeper = zookeeper.clone();
            let address = ([10, 0, 0, 1], 1).into();
            let client = ZooKeeperClient { address, ids: Vec::new() };
            tokio::spawn(async move { zookeeper.serve(stream, client).await });
        }
    };
    tokio::select! {
        biased;
        fault = node.fault() => format!("fatal error: {fault}"),
        () = accepting => "the native listener stopped".to_owned(),
        () = accepting_etcd => "the etcd listener stopped".to_owned(),
        () = accepting_consul => "the Consul listener stopped".to_owned(),
        () = accepting_zookeeper => "the ZooKeeper listener stopped".to_owned(),
    }
}

/// Returns the settings for the ZooKeeper front end. They allow session timeouts that are as short
/// as the leases of native clients.
fn zookeeper_settings() -> ZooKeeperSettings {
    let min_session_timeout = Duration::from_millis(500);
    ZooKeeperSettings {
        min_session_timeout,
        max_session_timeout: TTL_MAX,
        container_check_interval: Duration::from_secs(2),
        ..ZooKeeperSettings::default()
    }
}

pub(super) struct Seeded(pub(super) Mutex<Rng>);

impl Random for Seeded {
    fn next_u64(&self) -> u64 {
        self.0.lock().next_u64()
    }
}
