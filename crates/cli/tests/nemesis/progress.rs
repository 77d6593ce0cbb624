//! Observes real servers with canaries during one lasting fault, for the progress checker.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::{Client, ClientBuilder};
use lockkeeper_sim::lasting_fault::{LONG_LOG_ENTRIES, LastingFault};
use lockkeeper_sim::workload::canary::{Canary, Holder, Host};
use lockkeeper_sim::{Attempt, ClientId, Nanos, Observation, Rng};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::harness::{EXITED, Harness};
use crate::proxy::{Endpoint, Flow, WORKERS};
use crate::rng::TestRng;
use crate::servers::{INITIAL_SERVERS, health, listener};
use crate::{clock, lasting_faults, runs};

/// The endpoint of the canary beside each server.
pub(crate) const CANARIES: [Endpoint; 3] = [WORKERS + 400, WORKERS + 401, WORKERS + 402];

/// How long a fault is observed. This exceeds the longest TTL and the largest bound.
const DURATION: Duration = Duration::from_secs(22);

/// The margin that debug builds on a busy machine need beyond the simulator's bounds.
const MARGIN: Duration = Duration::from_secs(2);

/// How long a cluster without faults may take to reach a steady state.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The source of client and attempt IDs. It counts down, because the workers' IDs count up.
static NEXT_ID: AtomicU32 = AtomicU32::new(u32::MAX - 1);

/// Injects `fault`, and adds its window to the harness. No other fault may be active.
pub(crate) async fn observe(harness: &Harness, fault: LastingFault, rng: &mut TestRng) {
    timeout(SETUP_TIMEOUT, prepare(harness, fault)).await.expect("the cluster did not recover");
    let hosts = join_all((0..CANARIES.len()).map(|number| RealHost::new(harness, number))).await;
    let canaries = join_all(hosts.iter().enumerate().map(|(number, host)| {
        let canary = Canary {
            number,
            holders: &Holder::ALL,
            probe_interval: Duration::from_millis(200),
            has_large_writes: fault == LastingFault::LeaderMtu,
        };
        canary.run(host, Rng::new(rng.below(u64::MAX)))
    }));
    let test = async {
        let holding = join_all(hosts.iter().map(RealHost::wait_for_locks));
        timeout(SETUP_TIMEOUT, holding).await.expect("the canaries did not acquire their locks");
        record_window(harness, fault, rng).await;
        hosts.iter().for_each(RealHost::end_sessions);
    };
    tokio::select! {
        _ = canaries => unreachable!("canaries run until they are dropped"),
        () = test => {}
    }
    harness.net.heal();
}

/// Waits until all servers are ready and the preferred server leads.
async fn prepare(harness: &Harness, fault: LastingFault) {
    for id in INITIAL_SERVERS {
        harness.servers.lock().start(id);
        while !health(id, "/readyz").await.starts_with("HTTP/1.1 200") {
            sleep(POLL_INTERVAL).await;
        }
    }
    let is_wan = harness.servers.lock().is_wan;
    while is_wan && let Some(leader @ 2..) = harness.wait_for_leader().await {
        lasting_faults::transfer(harness, leader, 1).await;
        sleep(POLL_INTERVAL).await;
    }
    if fault == LastingFault::LeaderCrashLongLog {
        let url = format!("lockkeeper://{}", listener(1));
        let client = Client::connect(url).await.expect("failed to connect");
        for _ in 0..LONG_LOG_ENTRIES / 2 {
            let guard = client.lock("long-log").acquire().await.expect("failed to acquire");
            guard.release().await.expect("failed to release");
        }
    }
}

async fn record_window(harness: &Harness, fault: LastingFault, rng: &mut TestRng) {
    let Some(mut leader) = harness.wait_for_leader().await else { return };
    if fault == LastingFault::SilentFollower {
        let ends = || INITIAL_SERVERS.iter().enumerate().chain(CANARIES.iter().enumerate());
        for (site, &from) in ends() {
            for (_, &to) in ends().filter(|(other, _)| *other != site) {
                harness.net.set_flow(from, to, Flow::Delay(Duration::from_millis(100)));
            }
        }
    }
    // Vary the phase of the session heartbeats.
    sleep(rng.millis(2_000, 5_000)).await;
    leader = crate::servers::leader(&INITIAL_SERVERS).await.unwrap_or(leader);
    let exits = || harness.counts.lock().get(EXITED).copied();
    let (name, earlier_exits) = (fault.name(), exits());
    harness.log(&format!("lasting fault: {name}, with leader {leader}"));
    harness.count(name);
    let from = clock::now() - harness.begun;
    let injection = lasting_faults::inject(harness, fault, leader, DURATION, rng);
    let ((), stalls) = tokio::join!(injection, runs::wait_and_measure_stalls(harness, DURATION));
    harness.log(&format!("ended: {name}"));
    // A server cannot complete its exit until strace has detached.
    sleep(Duration::from_millis(500)).await;
    harness.supervise();
    if exits() != earlier_exits {
        harness.report_violation(format!("{name}: a server exited"));
    }
    let mut window = fault.window(from..from + DURATION.as_nanos() as Nanos, CANARIES.len(), false);
    window.gap_max += (MARGIN + stalls).as_nanos() as Nanos;
    window.forbids_elections &= stalls.is_zero();
    harness.windows.lock().push(window);
}

/// Runs a canary in the test's process, behind its own proxies.
struct RealHost<'a> {
    harness: &'a Harness,
    url: String,
    clients: Mutex<Vec<ClientId>>,
    held: Mutex<BTreeSet<Attempt>>,
}

impl<'a> RealHost<'a> {
    async fn new(harness: &'a Harness, number: usize) -> Self {
        let url = harness.url_of(CANARIES[number]).await;
        let mut servers: Vec<_> = url.trim_start_matches("lockkeeper://").split(',').collect();
        servers.rotate_left(number);
        let url = format!("lockkeeper://{}", servers.join(","));
        Self { harness, url, clients: Mutex::default(), held: Mutex::default() }
    }

    async fn wait_for_locks(&self) {
        while self.held.lock().len() < Holder::ALL.len() {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn end_sessions(&self) {
        self.clients.lock().iter().for_each(|&client| self.record(Observation::Ended { client }));
    }
}

impl Host for RealHost<'_> {
    fn builder(&self) -> ClientBuilder {
        Client::builder().url(&self.url)
    }

    fn now(&self) -> Nanos {
        clock::now()
    }

    fn to_global(&self, boottime: u64) -> Nanos {
        clock::from_boottime(boottime)
    }

    fn record(&self, observed: Observation) {
        match &observed {
            Observation::Held { attempt, .. } => _ = self.held.lock().insert(*attempt),
            Observation::Releasing { attempt } | Observation::Lost { attempt, .. } => {
                self.held.lock().remove(attempt);
            }
            _ => {}
        }
        self.harness.recorder.record(clock::now(), observed);
    }

    fn client(&self) -> ClientId {
        let client = ClientId(NEXT_ID.fetch_sub(1, Ordering::Relaxed));
        self.clients.lock().push(client);
        client
    }

    fn attempt(&self) -> Attempt {
        Attempt(u64::from(NEXT_ID.fetch_sub(1, Ordering::Relaxed)) << 32)
    }
}
