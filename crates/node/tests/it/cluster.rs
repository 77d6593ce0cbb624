//! In-process nodes on dedicated threads, connected by a network with fault injection.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use lockkeeper_node::{
    BoxFuture, Environment, Member, NodeConfig, NodeHandle, NodeId, PeerStream, Start, StartError,
    Timers, Transport, TransportListener,
};
use lockkeeper_test_support::ports::free_addresses;
use lockkeeper_test_support::wait::Poller;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::disks::{DiskFaults, FaultyDisk};

/// The timeout for waits in tests. Its only purpose is to detect hangs, so it is long enough for a
/// busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

const POLLER: Poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(5) };

/// The minimum free disk space for test nodes. The real disk has more free space than this, and a
/// simulated full disk has less.
pub(crate) const DISK_RESERVE_BYTES: u64 = 1;

/// A set of nodes with their data directories and network.
pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) network: Arc<Network>,
    members: Vec<Member>,
    root: TempDir,
}

/// A running node. Dropping it stops its thread immediately, which simulates a crash.
pub(crate) struct Node {
    pub(crate) handle: Option<NodeHandle>,
    runtime: tokio::runtime::Handle,
    end: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    pub(crate) fn handle(&self) -> &NodeHandle {
        self.handle.as_ref().expect("the node runs")
    }

    /// Runs `work` on the node's runtime and waits for the result.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(NodeHandle) -> T + Send + 'static,
    ) -> T
    where
        for<'a> BoxFuture<'a, T>: Send,
    {
        let handle = self.handle().clone();
        let (sender, receiver) = mpsc::channel();
        let local = self.runtime.clone();
        std::thread::spawn(move || {
            sender.send(local.block_on(work(handle))).ok();
        });
        receiver.recv_timeout(TIMEOUT).expect("the work completes in time")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.handle = None;
        self.end = None;
        if let Some(thread) = self.thread.take() {
            thread.join().expect("a node's thread doesn't panic");
        }
    }
}

impl Cluster {
    /// Bootstraps a cluster of `count` nodes.
    pub(crate) fn bootstrap(count: u64) -> Self {
        let cluster = Self::starting(count);
        cluster.leader();
        cluster
    }

    /// Like [`Cluster::bootstrap`], but does not wait for the bootstrap.
    pub(crate) fn starting(count: u64) -> Self {
        let members =
            (1..=count).map(|id| Member { id, peer_address: free_address() }).collect::<Vec<_>>();
        let mut cluster = Self { members, ..Self::empty() };
        (1..=count).for_each(|id| cluster.start(id));
        cluster
    }

    /// Starts a single-node cluster.
    pub(crate) fn single() -> Self {
        let mut cluster = Self::empty();
        cluster.start_with(cluster.config(1), |config| config);
        cluster.leader();
        cluster
    }

    pub(crate) fn empty() -> Self {
        Self {
            nodes: BTreeMap::new(),
            network: Arc::default(),
            members: Vec::new(),
            root: tempfile::tempdir().expect("a directory for the test"),
        }
    }

    pub(crate) fn directory(&self, id: NodeId) -> PathBuf {
        self.root.path().join(id.to_string())
    }

    pub(crate) fn config(&self, id: NodeId) -> NodeConfig {
        let address = self.members.iter().find(|member| member.id == id);
        NodeConfig {
            timers: Timers::LAN,
            start: if self.members.is_empty() {
                Start::Single
            } else {
                Start::Together(self.members.clone())
            },
            listen_peer: address.map(|member| member.peer_address.clone()),
            segment_bytes: 1 << 20,
            free_space_bytes_min: DISK_RESERVE_BYTES,
            ..NodeConfig::new(id, self.directory(id))
        }
    }

    pub(crate) fn start(&mut self, id: NodeId) {
        self.start_with(self.config(id), |config| config);
    }

    pub(crate) fn start_with(
        &mut self,
        config: NodeConfig,
        change: impl FnOnce(NodeConfig) -> NodeConfig,
    ) {
        let config = change(config);
        let id = config.id;
        let node = self.try_start(config).expect("the node starts");
        self.nodes.insert(id, node);
    }

    pub(crate) fn try_start(&self, config: NodeConfig) -> Result<Node, StartError> {
        let environment = self.network.environment(config.id);
        start_node(config, environment)
    }

    /// Stops a node without a graceful shutdown, and waits until it has released its data
    /// directory.
    pub(crate) fn kill(&mut self, id: NodeId) {
        self.nodes.remove(&id).expect("the node runs");
        let (disk, directory) = (Environment::system().disk, self.config(id).data_dir);
        eventually("the node's threads have exited", || {
            disk.take_dir(&directory).unwrap().is_some()
        });
    }

    /// Stops a node gracefully.
    pub(crate) fn stop(&mut self, id: NodeId) {
        let node = self.nodes.remove(&id).expect("the node runs");
        node.run(async |node| node.stop().await);
    }

    pub(crate) fn node(&self, id: NodeId) -> &NodeHandle {
        self.nodes[&id].handle()
    }

    /// Waits until all running nodes are ready and agree on a leader, and returns its ID.
    pub(crate) fn leader(&self) -> NodeId {
        let statuses = || self.nodes.values().map(|node| node.handle().status());
        let what = || format!("a leader that all agree on: {:#?}", statuses().collect::<Vec<_>>());
        POLLER.until_some(what, || {
            let leader = statuses().next()?.leader?;
            let is_agreed = self.nodes.contains_key(&leader)
                && statuses().all(|status| status.is_ready && status.leader == Some(leader));
            is_agreed.then_some(leader)
        })
    }

    /// Returns the leader's ID and term.
    pub(crate) fn leadership(&self) -> (NodeId, u64) {
        let leader = self.leader();
        (leader, self.node(leader).status().term)
    }

    /// Returns the IDs of the running nodes other than the leader.
    pub(crate) fn followers(&self) -> Vec<NodeId> {
        let leader = self.leader();
        self.nodes.keys().copied().filter(|&id| id != leader).collect()
    }
}

pub(crate) fn start_node(config: NodeConfig, environment: Environment) -> Result<Node, StartError> {
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let (sender, started) = mpsc::channel();
    let thread = std::thread::Builder::new().name(format!("node-{}", config.id));
    let thread = thread.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let handle = NodeHandle::start(config, environment).await;
            let is_started = handle.is_ok();
            sender.send((handle, tokio::runtime::Handle::current())).unwrap();
            if is_started {
                // The sender is dropped with the node.
                let _ = ended.await;
            }
        });
        runtime.shutdown_timeout(Duration::from_secs(5));
    });
    let thread = thread.expect("a thread for the node");
    let (handle, runtime) = started.recv_timeout(TIMEOUT).expect("the node starts in time");
    let handle = Some(handle?);
    Ok(Node { handle, runtime, end: Some(end), thread: Some(thread) })
}

/// Checks `condition` every 5 ms until it is true.
pub(crate) fn eventually(what: &str, condition: impl FnMut() -> bool) {
    POLLER.until(what, condition);
}

/// Returns an unused address on a unique loopback IP. If tests shared one IP, another test could
/// take the port before the node starts, and two bootstrapping clusters could merge.
pub(crate) fn free_address() -> String {
    let [address] = free_addresses();
    address
}

/// Fault injection for the nodes' loopback connections and disks.
#[derive(Default)]
pub(crate) struct Network {
    cuts: Mutex<BTreeMap<NodeId, watch::Sender<Cut>>>,
    /// Faults between two nodes, keyed with the lower ID first.
    between: Mutex<BTreeMap<(NodeId, NodeId), watch::Sender<Cut>>>,
    /// The permanent faults of connections that a firewall has forgotten.
    forgotten: Mutex<Vec<watch::Sender<Cut>>>,
    node_by_address: Mutex<BTreeMap<String, NodeId>>,
    /// The number of attempts to connect to each node.
    disks: Mutex<BTreeMap<NodeId, Arc<DiskFaults>>>,
}

/// A network fault that affects a node or a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Cut {
    #[default]
    None,
    /// Messages are dropped. A connection that loses a message, or is opened during the fault,
    /// hangs without an error at either end.
    Lost,
}

impl Network {
    fn switch(&self, id: NodeId) -> watch::Receiver<Cut> {
        self.cuts.lock().entry(id).or_default().subscribe()
    }

    fn cut(&self, id: NodeId, how: Cut) {
        self.cuts.lock().entry(id).or_default().send_replace(how);
    }

    /// Drops all messages to and from a node.
    pub(crate) fn lose(&self, id: NodeId) {
        self.cut(id, Cut::Lost);
    }

    /// Waits for `count` connections between two nodes, and then drops their messages. New
    /// connections work.
    pub(crate) fn forget_connections(&self, one: NodeId, other: NodeId, count: usize) {
        let pair = (one.min(other), one.max(other));
        // `forward` has two receivers for each connection.
        let open = || self.between.lock().entry(pair).or_default().receiver_count() / 2;
        eventually("the connections are open", || open() >= count);
        let old = self.between.lock().remove(&pair).expect("the pair has connections");
        old.send_replace(Cut::Lost);
        self.forgotten.lock().push(old);
    }

    pub(crate) fn heal(&self) {
        for cut in self.cuts.lock().values() {
            cut.send_replace(Cut::None);
        }
    }

    pub(crate) fn environment(self: &Arc<Self>, id: NodeId) -> Environment {
        let system = Environment::system();
        let wire = FaultyTransport { id, network: Arc::clone(self), system: system.transport };
        let disk = FaultyDisk { disk: system.disk, faults: self.disk_faults(id) };
        Environment { transport: Arc::new(wire), disk: Arc::new(disk), ..system }
    }

    /// Returns the fault controls for a node's disk. No fault is active initially.
    pub(crate) fn disk_faults(&self, id: NodeId) -> Arc<DiskFaults> {
        Arc::clone(self.disks.lock().entry(id).or_default())
    }
}

struct FaultyTransport {
    id: NodeId,
    network: Arc<Network>,
    system: Arc<dyn Transport>,
}

impl Transport for FaultyTransport {
    fn connect<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, std::io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let target = self.network.node_by_address.lock().get(address).copied();
            let switches = [Some(self.id), target].into_iter().flatten();
            let mut switches: Vec<_> = switches.map(|id| self.network.switch(id)).collect();
            if let Some(target) = target {
                let pair = (self.id.min(target), self.id.max(target));
                switches.push(self.network.between.lock().entry(pair).or_default().subscribe());
            }
            for cut in &switches {
                hang_if_lost(cut).await;
            }
            let theirs = self.system.connect(address).await?;
            let (ours, inside) = tokio::io::duplex(1 << 20);
            tokio::spawn(forward(inside, theirs, switches));
            Ok(Box::new(ours) as Box<dyn PeerStream>)
        })
    }

    fn listen<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, std::io::Result<Box<dyn TransportListener>>> {
        Box::pin(async move {
            let listener = self.system.listen(address).await?;
            self.network.node_by_address.lock().insert(listener.local_address(), self.id);
            Ok(listener)
        })
    }
}

/// Forwards bytes in both directions, subject to the active faults.
async fn forward(
    inside: tokio::io::DuplexStream,
    outside: Box<dyn PeerStream>,
    switches: Vec<watch::Receiver<Cut>>,
) {
    let (from_inside, to_inside) = tokio::io::split(inside);
    let (from_outside, to_outside) = tokio::io::split(outside);
    tokio::select! {
        () = forward_one_way(from_inside, to_outside, switches.clone()) => {}
        () = forward_one_way(from_outside, to_inside, switches) => {}
    }
}

async fn forward_one_way(
    mut from: impl tokio::io::AsyncRead + Unpin,
    mut to: impl tokio::io::AsyncWrite + Unpin,
    switches: Vec<watch::Receiver<Cut>>,
) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        for cut in &switches {
            hang_if_lost(cut).await;
        }
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Hangs forever if messages are currently being dropped, so the caller must time out.
async fn hang_if_lost(cut: &watch::Receiver<Cut>) {
    let is_lost = *cut.borrow() == Cut::Lost;
    if is_lost {
        std::future::pending::<()>().await;
    }
}
