//! The test harness for one run: servers, workers, proxies and recorded observations.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use lockkeeper_sim::checker::progress::Window;
use lockkeeper_sim::{Leadership, Nanos, Observation};
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::clock;
use crate::conformance::agent::Agent;
use crate::history::Recorder;
use crate::proxy::{Endpoint, Net, WORKERS};
use crate::register;
use crate::rng::TestRng;
use crate::servers::{
    INITIAL_SERVERS, Servers, leader, peer_listener, peer_proxy, status, url_for,
};
use crate::sites::{self, Sites};
use crate::worker::WorkerConfig;
use crate::workers::WorkerProcess;

/// The processes and the recorded state of one test run.
pub(crate) struct Harness {
    pub(crate) directory: PathBuf,
    pub(crate) net: Arc<Net>,
    pub(crate) servers: Mutex<Servers>,
    /// The workers, indexed by endpoint. When a worker is killed, its replacement uses the same
    /// endpoint.
    pub(crate) workers: Mutex<BTreeMap<Endpoint, WorkerProcess>>,
    /// The agents of the conformance suite. Faults treat them like workers.
    pub(crate) agents: Mutex<BTreeMap<Endpoint, Weak<Agent>>>,
    urls: Mutex<BTreeMap<Endpoint, String>>,
    next_worker: AtomicU32,
    next_server: AtomicU32,
    pub(crate) recorder: Recorder,
    pub(crate) begun: Nanos,
    pub(crate) counts: Mutex<BTreeMap<&'static str, u32>>,
    pub(crate) violations: Mutex<Vec<String>>,
    pub(crate) leaders: Mutex<Vec<Leadership>>,
    pub(crate) windows: Mutex<Vec<Window>>,
}

/// The timers and placement of the servers.
#[derive(Clone, Copy)]
pub(crate) enum Layout<'a> {
    /// The default settings.
    Lan,
    /// The `wan` timers and a witness, without added latency.
    Wan,
    /// The `wan` timers, in separate data centres.
    Sites(&'a Sites),
}

/// The counter of the servers that exited without being killed.
pub(crate) const EXITED: &str = "servers that exited by themselves";

/// How long a healthy cluster may take to elect a leader.
const LEADER_LIMIT: Duration = Duration::from_secs(60);

impl Harness {
    /// Starts three servers, waits for a leader, and then starts the given workers.
    pub(crate) async fn start(name: &str, workers: &[Endpoint], rng: &mut TestRng) -> Arc<Self> {
        Self::start_in(name, workers, Layout::Lan, rng).await
    }

    /// Like [`Self::start`], but with the given layout.
    pub(crate) async fn start_in(
        name: &str,
        workers: &[Endpoint],
        layout: Layout<'_>,
        rng: &mut TestRng,
    ) -> Arc<Self> {
        let net = Arc::new(Net::default());
        if let Layout::Sites(sites) = layout {
            sites.set_latencies(&net, workers);
        }
        let mut servers = Servers::new(name);
        servers.is_wan = matches!(layout, Layout::Wan);
        let directory = servers.cluster.directory().to_owned();
        for id in INITIAL_SERVERS {
            net.peers(peer_proxy(id), id, peer_listener(id))
                .await
                .expect("failed to bind the proxy");
            servers.start(id);
        }
        let recorder = Recorder::default();
        register::serve(&directory.join("register"), &recorder);
        let harness = Arc::new(Self {
            directory,
            net,
            servers: Mutex::new(servers),
            workers: Mutex::default(),
            agents: Mutex::default(),
            urls: Mutex::default(),
            next_worker: AtomicU32::new(1),
            next_server: AtomicU32::new(4),
            recorder,
            begun: clock::now(),
            counts: Mutex::default(),
            violations: Mutex::default(),
            leaders: Mutex::default(),
            windows: Mutex::default(),
        });
        harness.wait_for_leader().await;
        for &worker in workers {
            harness.start_worker(worker, rng).await;
        }
        if crate::backend::selected().is_none() {
            tokio::spawn(watch_leaders(Arc::clone(&harness)));
        }
        harness
    }

    /// Returns the URL of an endpoint's proxies, which the first call starts.
    pub(crate) async fn url_of(&self, endpoint: Endpoint) -> String {
        let known = self.urls.lock().get(&endpoint).cloned();
        let url = match known {
            Some(url) => url,
            None => url_for(&self.net, endpoint).await,
        };
        self.urls.lock().insert(endpoint, url.clone());
        url
    }

    /// Starts a worker process on an endpoint that has no running worker.
    pub(crate) async fn start_worker(&self, endpoint: Endpoint, rng: &mut TestRng) {
        let url = self.url_of(endpoint).await;
        let number = self.next_worker.fetch_add(1, Ordering::Relaxed);
        let register = self.directory.join("register");
        // An election across data centres takes longer than the short leases.
        let ttl_factor = if sites::are_used() { 2 } else { 1 };
        let config = WorkerConfig { number, url, register, seed: rng.below(u64::MAX), ttl_factor };
        let log = self.directory.join(format!("worker-{}.log", endpoint - WORKERS + 1));
        let worker = WorkerProcess::start(&config, log, &self.recorder);
        self.workers.lock().insert(endpoint, worker);
    }

    /// Stops the servers before their directories and network namespaces are removed.
    pub(crate) fn stop_servers(&self) {
        for id in self.server_ids() {
            self.servers.lock().kill(id);
        }
    }

    /// Allocates an unused server ID.
    pub(crate) fn next_server(&self) -> Endpoint {
        self.next_server.fetch_add(1, Ordering::Relaxed)
    }

    /// Starts a server that waits to be added to the cluster.
    pub(crate) async fn add_server(&self, id: Endpoint) -> io::Result<()> {
        self.net.peers(peer_proxy(id), id, peer_listener(id)).await?;
        self.servers.lock().start(id);
        let limit = Instant::now() + LEADER_LIMIT;
        while Instant::now() < limit {
            if TcpStream::connect(peer_listener(id)).await.is_ok() {
                return Ok(());
            }
            sleep(Duration::from_millis(20)).await;
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    pub(crate) fn count(&self, fault: &'static str) {
        *self.counts.lock().entry(fault).or_default() += 1;
    }

    pub(crate) fn report_violation(&self, violation: impl Into<String>) {
        let violation = violation.into();
        println!("VIOLATION: {violation}");
        self.violations.lock().push(violation);
    }

    pub(crate) fn log(&self, message: &str) {
        println!("{:8.3} {message}", clock::span(self.begun, clock::now()).as_secs_f64());
    }

    pub(crate) fn server_ids(&self) -> Vec<Endpoint> {
        self.servers.lock().ids()
    }

    pub(crate) fn worker_endpoints(&self) -> Vec<Endpoint> {
        self.workers.lock().keys().chain(self.agents.lock().keys()).copied().collect()
    }

    /// Sends a signal to the agent at `endpoint`, if there is one.
    pub(crate) fn signal_agent(&self, endpoint: Endpoint, signal: Signal) {
        if let Some(agent) = self.agents.lock().get(&endpoint).and_then(Weak::upgrade) {
            agent.signal(signal);
        }
    }

    /// Waits for a leader, and records a violation if none is elected in time.
    pub(crate) async fn wait_for_leader(&self) -> Option<Endpoint> {
        let begun = Instant::now();
        while begun.elapsed() < LEADER_LIMIT {
            self.supervise();
            if let Some(leader) = leader(&self.server_ids()).await {
                return Some(leader);
            }
            sleep(Duration::from_millis(50)).await;
        }
        self.report_violation(format!("no leader within {LEADER_LIMIT:?}"));
        None
    }

    /// Restarts the servers that have exited by themselves.
    pub(crate) fn supervise(&self) {
        let mut servers = self.servers.lock();
        for (id, status) in servers.supervise() {
            self.log(&format!("server {id} exited by itself: {status}"));
            self.count(EXITED);
        }
    }

    /// Heals all faults: restores the network, resumes or restarts all servers, and resumes all
    /// workers.
    pub(crate) async fn heal(&self) {
        self.net.heal();
        for id in self.server_ids() {
            let mut servers = self.servers.lock();
            servers.resume(id);
            servers.start(id);
        }
        self.workers.lock().values_mut().for_each(WorkerProcess::resume);
        self.wait_for_leader().await;
        self.recorder.record(clock::now(), Observation::Healed);
    }

    /// Shuts down the workers, records the end of the run, and checks the logs for panics.
    pub(crate) fn finish(&self) {
        let workers = std::mem::take(&mut *self.workers.lock());
        for (endpoint, worker) in workers {
            if let Some(violation) = worker.finish() {
                self.report_violation(format!("worker {}: {violation}", endpoint - WORKERS + 1));
            }
        }
        self.recorder.record(clock::now(), Observation::Finished);
        let logged_panics = self.servers.lock().logged_panics();
        logged_panics.into_iter().for_each(|violation| self.report_violation(violation));
    }
}

/// Periodically records the current leader, restarts exited servers and reports exited workers.
async fn watch_leaders(harness: Arc<Harness>) {
    loop {
        sleep(Duration::from_millis(250)).await;
        for id in harness.server_ids() {
            let Some(status) = status(id).await else { continue };
            if status.leader == Some(status.node) {
                let at = clock::now().saturating_sub(harness.begun);
                let (node, term) = (status.node, status.term);
                harness.leaders.lock().push(Leadership { at, node, term });
            }
        }
        harness.supervise();
        harness.workers.lock().retain(|_, worker| match worker.has_ended() {
            Some(violation) => {
                harness.report_violation(violation);
                false
            }
            None => true,
        });
    }
}
