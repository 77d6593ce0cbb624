//! The faults that are injected into servers, workers and the network.
//!
//! Each fault heals by itself, and several can be active at the same time. Each fault has its own
//! RNG, so a seed determines the sequence of faults. Their timing still depends on the host.

use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use lockkeeper_core::Token;
use lockkeeper_sim::Observation;
use lockkeeper_sim::lasting_fault::LastingFault;
use rustix::process::{Pid, Signal};
use tokio::time::{Instant, sleep, timeout};

use crate::clock;
use crate::harness::Harness;
use crate::lasting_faults;
use crate::proxy::{Endpoint, Flow, Link};
use crate::rng::TestRng;
use crate::servers::{FAKE_CLOCK, INITIAL_SERVERS, SMALL_DISK, operator};
use crate::sites::{self, Cut};
use crate::worker::{EXCLUSIVE, SEMAPHORES};
use crate::workers::signal;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    KillServer,
    KillAll,
    PauseServer,
    RestartServer,
    PauseWorker,
    KillWorker,
    IsolateLeader,
    IsolateServer,
    OneWay,
    OneLink,
    Bridge,
    SlowNetwork,
    NarrowNetwork,
    LostReplies,
    CutClients,
    HoldClients,
    Flapping,
    FullDisk,
    FsyncError,
    FsyncDelay,
    ClockJump,
    Transfer,
    Membership,
    Revoke,
    Force,
    SiteMute,
    SiteApart,
    /// A lasting fault with a random duration, which other faults may overlap.
    Partial(LastingFault),
}

/// The relative weight of each fault, and its name in the summary.
const KINDS: [(Fault, u64, &str); 34] = [
    (Fault::KillServer, 10, "kill -9 of a server"),
    (Fault::KillAll, 2, "kill -9 of all servers"),
    (Fault::PauseServer, 8, "SIGSTOP of a server"),
    (Fault::RestartServer, 4, "graceful restart"),
    (Fault::PauseWorker, 8, "SIGSTOP of a worker"),
    (Fault::KillWorker, 6, "kill -9 of a worker"),
    (Fault::IsolateLeader, 6, "leader isolated from its peers"),
    (Fault::IsolateServer, 4, "server isolated from everybody"),
    (Fault::OneWay, 6, "flows stopped one way"),
    (Fault::OneLink, 4, "one directed link reset"),
    (Fault::Bridge, 4, "one pair of servers cut apart"),
    (Fault::SlowNetwork, 5, "delays"),
    (Fault::NarrowNetwork, 3, "limited bandwidth"),
    (Fault::LostReplies, 6, "replies swallowed"),
    (Fault::CutClients, 5, "clients' connections reset"),
    (Fault::HoldClients, 6, "client black-holed"),
    (Fault::Flapping, 3, "network flapping"),
    (Fault::FullDisk, 3, "full disk"),
    (Fault::FsyncError, 3, "fdatasync fails with EIO"),
    (Fault::FsyncDelay, 3, "fdatasync takes long"),
    (Fault::ClockJump, 4, "wall clock jumps"),
    (Fault::Transfer, 5, "leadership transferred"),
    (Fault::Membership, 4, "member added and removed"),
    (Fault::Revoke, 5, "unlock --if-token"),
    (Fault::Force, 3, "unlock --if-token --now"),
    (Fault::SiteMute, 20, "a site's packets dropped"),
    (Fault::SiteApart, 20, "packets between two sites dropped"),
    (Fault::Partial(LastingFault::Latency300), 2, "peer round trips of 300 ms"),
    (Fault::Partial(LastingFault::PacketLoss), 2, "peer packet loss"),
    (Fault::Partial(LastingFault::LeaderFiltered), 3, "leader's ports filtered"),
    (Fault::Partial(LastingFault::LeaderMtu), 3, "leader's large packets dropped"),
    (Fault::Partial(LastingFault::DisksStall6), 1, "all disks stall"),
    (Fault::Partial(LastingFault::LeaderDiskStall), 2, "leader's disk stalls"),
    (Fault::Partial(LastingFault::TransferTargetDies), 2, "transfer to a dying server"),
];

impl Fault {
    /// Picks a random fault among those that this host supports.
    pub(crate) fn draw(rng: &mut TestRng, harness: &Harness) -> Self {
        let (small_disk, fake_clock) = {
            let servers = harness.servers.lock();
            (servers.has_small_disk, servers.has_fake_clock)
        };
        let can = |fault| match fault {
            Self::FullDisk => small_disk,
            Self::ClockJump => fake_clock,
            Self::Membership => !sites::are_used(),
            Self::SiteMute | Self::SiteApart => sites::are_used(),
            Self::FsyncError | Self::FsyncDelay => has_strace(),
            Self::Partial(fault) if lasting_faults::stalls_disks(fault) => has_strace(),
            _ => true,
        };
        let weights = KINDS.iter().map(|&(fault, weight, _)| (fault, weight));
        let among: Vec<_> = weights.filter(|&(fault, _)| can(fault)).collect();
        let mut draw = rng.below(among.iter().map(|(_, weight)| weight).sum());
        for (fault, weight) in among {
            if draw < weight {
                return fault;
            }
            draw -= weight;
        }
        Self::KillServer
    }

    fn name(self) -> &'static str {
        KINDS.iter().find(|(fault, ..)| *fault == self).map_or("", |(_, _, name)| name)
    }

    /// Injects the fault, and returns after it has healed.
    pub(crate) async fn inject(self, harness: Arc<Harness>, mut rng: TestRng) {
        let (harness, rng) = (&*harness, &mut rng);
        harness.log(self.name());
        harness.count(self.name());
        match self {
            Self::KillServer => kill_server(harness, rng).await,
            Self::KillAll => kill_all(harness, rng).await,
            Self::PauseServer => pause_server(harness, rng).await,
            Self::RestartServer => restart_server(harness, rng).await,
            Self::PauseWorker => pause_worker(harness, rng).await,
            Self::KillWorker => kill_worker(harness, rng).await,
            Self::IsolateLeader => isolate_leader(harness, rng).await,
            Self::IsolateServer => isolate_server(harness, rng).await,
            Self::OneWay => one_way(harness, rng).await,
            Self::OneLink => one_link(harness, rng).await,
            Self::Bridge => bridge(harness, rng).await,
            Self::SlowNetwork => slow_network(harness, rng).await,
            Self::NarrowNetwork => narrow_network(harness, rng).await,
            Self::LostReplies => lost_replies(harness, rng).await,
            Self::CutClients => cut_clients(harness, rng).await,
            Self::HoldClients => hold_clients(harness, rng).await,
            Self::Flapping => flapping(harness, rng).await,
            Self::FullDisk => full_disk(harness, rng).await,
            Self::FsyncError => fsync_error(harness, rng).await,
            Self::FsyncDelay => fsync_delay(harness, rng).await,
            Self::ClockJump => clock_jump(harness, rng).await,
            Self::Transfer => transfer(harness, rng).await,
            Self::Membership => membership(harness, rng).await,
            Self::Revoke => revoke(harness, rng, false).await,
            Self::Force => revoke(harness, rng, true).await,
            Self::SiteMute => site_mute(harness, rng).await,
            Self::SiteApart => site_apart(harness, rng).await,
            Self::Partial(fault) => {
                let (fallback, length) = (random_server(rng), fault_duration(rng));
                let leader = crate::servers::leader(&INITIAL_SERVERS).await.unwrap_or(fallback);
                lasting_faults::inject(harness, fault, leader, length, rng).await;
            }
        }
        harness.log(&format!("ended: {}", self.name()));
    }
}

// ------------------------------------------------------------------ processes

/// Picks one of the initial servers.
fn random_server(rng: &mut TestRng) -> Endpoint {
    *rng.pick(&INITIAL_SERVERS)
}

async fn kill_server(harness: &Harness, rng: &mut TestRng) {
    let id = random_server(rng);
    harness.servers.lock().kill(id);
    sleep(rng.millis(0, 4_000)).await;
    harness.servers.lock().start(id);
}

async fn kill_all(harness: &Harness, rng: &mut TestRng) {
    for id in INITIAL_SERVERS {
        harness.servers.lock().kill(id);
        sleep(rng.millis(0, 30)).await;
    }
    for id in INITIAL_SERVERS {
        sleep(rng.millis(0, 700)).await;
        harness.servers.lock().start(id);
    }
}

async fn pause_server(harness: &Harness, rng: &mut TestRng) {
    let id = random_server(rng);
    harness.servers.lock().pause(id);
    sleep(if rng.percent(30) { rng.millis(3_000, 8_000) } else { rng.millis(50, 3_000) }).await;
    harness.servers.lock().resume(id);
}

async fn restart_server(harness: &Harness, rng: &mut TestRng) {
    let id = random_server(rng);
    // Allow enough time for a graceful shutdown, and then kill the server.
    let limit = Instant::now() + Duration::from_secs(15);
    while !harness.servers.lock().stop(id) {
        if Instant::now() > limit {
            harness.servers.lock().resume(id);
            harness.servers.lock().kill(id);
        }
        sleep(Duration::from_millis(100)).await;
    }
    sleep(rng.millis(0, 1_000)).await;
    harness.servers.lock().start(id);
}

async fn pause_worker(harness: &Harness, rng: &mut TestRng) {
    let endpoint = *rng.pick(&harness.worker_endpoints());
    if let Some(worker) = harness.workers.lock().get_mut(&endpoint) {
        worker.pause();
    }
    harness.signal_agent(endpoint, Signal::STOP);
    // Leases last 1.5 to 3 s, so the pause may or may not exceed them.
    sleep(rng.millis(200, 7_000)).await;
    if let Some(worker) = harness.workers.lock().get_mut(&endpoint) {
        worker.resume();
    }
    harness.signal_agent(endpoint, Signal::CONT);
}

async fn kill_worker(harness: &Harness, rng: &mut TestRng) {
    let endpoint = *rng.pick(&harness.worker_endpoints());
    harness.signal_agent(endpoint, Signal::KILL);
    let worker = harness.workers.lock().remove(&endpoint);
    if let Some(worker) = worker {
        worker.kill();
        sleep(rng.millis(0, 2_000)).await;
        harness.start_worker(endpoint, rng).await;
    }
}

// ------------------------------------------------------------------ networks

/// Picks the duration of a network fault, from shorter than a lease to much longer.
fn fault_duration(rng: &mut TestRng) -> Duration {
    if rng.percent(60) { rng.millis(100, 2_000) } else { rng.millis(2_000, 9_000) }
}

/// Randomly chooses whether blocked traffic is delayed or dropped.
fn blocking_flow(rng: &mut TestRng) -> Flow {
    if rng.percent(60) { Flow::Hold } else { Flow::Swallow }
}

/// Applies `flow` to the given pairs of endpoints for a random duration.
async fn stop_flows(
    harness: &Harness,
    pairs: &[(Endpoint, Endpoint)],
    flow: Flow,
    rng: &mut TestRng,
) {
    pairs.iter().for_each(|&(from, to)| harness.net.set_flow(from, to, flow));
    sleep(fault_duration(rng)).await;
    pairs.iter().for_each(|&(from, to)| harness.net.set_flow(from, to, Flow::Pass));
}

/// Applies `link` to the given pairs of endpoints for a random duration.
async fn break_links(
    harness: &Harness,
    pairs: &[(Endpoint, Endpoint)],
    link: Link,
    rng: &mut TestRng,
) {
    pairs.iter().for_each(|&(from, to)| harness.net.set_link(from, to, link));
    sleep(fault_duration(rng)).await;
    pairs.iter().for_each(|&(from, to)| harness.net.set_link(from, to, Link::Open));
}

pub(crate) fn both_ways(pairs: &[(Endpoint, Endpoint)]) -> Vec<(Endpoint, Endpoint)> {
    pairs.iter().flat_map(|&(from, to)| [(from, to), (to, from)]).collect()
}

/// Pairs `id` with every endpoint in `others` except itself.
pub(crate) fn around(id: Endpoint, others: &[Endpoint]) -> Vec<(Endpoint, Endpoint)> {
    others.iter().filter(|&&other| other != id).map(|&other| (id, other)).collect()
}

/// Returns all pairs of endpoints that communicate. Each pair is either two servers, or a worker
/// and a server.
fn all_links(harness: &Harness) -> Vec<(Endpoint, Endpoint)> {
    let servers = harness.server_ids();
    let ends = servers.iter().copied().chain(harness.worker_endpoints());
    ends.flat_map(|from| around(from, &servers)).collect()
}

fn some(mut pairs: Vec<(Endpoint, Endpoint)>, rng: &mut TestRng) -> Vec<(Endpoint, Endpoint)> {
    rng.shuffle(&mut pairs);
    let count = 1 + rng.below(pairs.len() as u64);
    pairs.truncate(usize::try_from(count).unwrap_or(1));
    pairs
}

/// Partitions the leader from its peers, but not from its clients (RC-6, OP-2).
async fn isolate_leader(harness: &Harness, rng: &mut TestRng) {
    let servers = harness.server_ids();
    let Some(leader) = crate::servers::leader(&servers).await else { return };
    let pairs = both_ways(&around(leader, &servers));
    stop_flows(harness, &pairs, blocking_flow(rng), rng).await;
}

async fn isolate_server(harness: &Harness, rng: &mut TestRng) {
    let id = random_server(rng);
    let mut others = harness.server_ids();
    others.extend(harness.worker_endpoints());
    let pairs = both_ways(&around(id, &others));
    stop_flows(harness, &pairs, blocking_flow(rng), rng).await;
}

/// Creates a one-way partition between a server and its peers (PA-1).
async fn one_way(harness: &Harness, rng: &mut TestRng) {
    let id = random_server(rng);
    let mut pairs = around(id, &harness.server_ids());
    if rng.percent(40) {
        pairs.truncate(1);
    }
    if rng.percent(50) {
        pairs.iter_mut().for_each(|pair| *pair = (pair.1, pair.0));
    }
    stop_flows(harness, &pairs, blocking_flow(rng), rng).await;
}

async fn one_link(harness: &Harness, rng: &mut TestRng) {
    let (from, to) = (random_server(rng), random_server(rng));
    break_links(harness, &[(from, to)], Link::Cut, rng).await;
}

/// Partitions two servers from each other, while both can reach the third.
async fn bridge(harness: &Harness, rng: &mut TestRng) {
    let mut ids = INITIAL_SERVERS;
    rng.shuffle(&mut ids);
    let pairs = both_ways(&[(ids[0], ids[1])]);
    match rng.percent(50) {
        true => break_links(harness, &pairs, Link::Cut, rng).await,
        false => stop_flows(harness, &pairs, blocking_flow(rng), rng).await,
    }
}

async fn slow_network(harness: &Harness, rng: &mut TestRng) {
    let pairs = some(both_ways(&all_links(harness)), rng);
    let flow = Flow::Delay(rng.millis(2, 150));
    stop_flows(harness, &pairs, flow, rng).await;
}

async fn narrow_network(harness: &Harness, rng: &mut TestRng) {
    let pairs = some(both_ways(&all_links(harness)), rng);
    let rate = u32::try_from(2_000 + rng.below(40_000)).unwrap_or(2_000);
    stop_flows(harness, &pairs, Flow::Limit(rate), rng).await;
}

/// Delivers requests but drops their responses (ST-1).
async fn lost_replies(harness: &Harness, rng: &mut TestRng) {
    let pairs = some(all_links(harness), rng);
    break_links(harness, &pairs, Link::NoReplies, rng).await;
}

/// Resets the connections between some clients and some servers (ME-2).
async fn cut_clients(harness: &Harness, rng: &mut TestRng) {
    let workers = harness.worker_endpoints();
    let pairs = workers.iter().flat_map(|&worker| around(worker, &INITIAL_SERVERS)).collect();
    break_links(harness, &some(pairs, rng), Link::Cut, rng).await;
}

/// Silently blocks one client's traffic to all servers (ME-4).
async fn hold_clients(harness: &Harness, rng: &mut TestRng) {
    let worker = *rng.pick(&harness.worker_endpoints());
    let pairs = around(worker, &INITIAL_SERVERS);
    let pairs = if rng.percent(70) { both_ways(&pairs) } else { pairs };
    stop_flows(harness, &pairs, blocking_flow(rng), rng).await;
}

async fn flapping(harness: &Harness, rng: &mut TestRng) {
    let pairs = some(all_links(harness), rng);
    for _ in 0..10 {
        for link in [Link::Cut, Link::Open] {
            pairs.iter().for_each(|&(from, to)| harness.net.set_link(from, to, link));
            sleep(rng.millis(5, 200)).await;
        }
    }
}

/// Drops all packets that one data centre sends. That data centre still receives packets.
async fn site_mute(harness: &Harness, rng: &mut TestRng) {
    drop_packets(harness, &[Cut::From(random_server(rng))], rng).await;
}

/// Partitions two data centres from each other, while both can reach the third.
async fn site_apart(harness: &Harness, rng: &mut TestRng) {
    let mut ids = INITIAL_SERVERS;
    rng.shuffle(&mut ids);
    drop_packets(harness, &[Cut::Between(ids[0], ids[1]), Cut::Between(ids[1], ids[0])], rng).await;
}

async fn drop_packets(harness: &Harness, cuts: &[Cut], rng: &mut TestRng) {
    let cut = cuts.iter().try_for_each(sites::cut);
    sleep(fault_duration(rng)).await;
    // This also heals any concurrent packet-dropping fault.
    if let Err(error) = cut.and_then(|()| sites::heal()) {
        harness.report_violation(error);
    }
}

// ------------------------------------------------------------------ disks and clocks

/// Fills a server's disk, and sometimes restarts the server while the disk is full (DI-2, DI-3).
async fn full_disk(harness: &Harness, rng: &mut TestRng) {
    if harness.servers.lock().fill_disk(true).is_err() {
        return;
    }
    if rng.percent(30) {
        harness.servers.lock().kill(SMALL_DISK);
        harness.servers.lock().start(SMALL_DISK);
    }
    sleep(rng.millis(500, 5_000)).await;
    // A concurrent full-disk fault may already have freed the space.
    drop(harness.servers.lock().fill_disk(false));
}

/// Returns whether strace is available to inject system call failures.
pub(crate) fn has_strace() -> bool {
    static IS_AVAILABLE: LazyLock<bool> =
        LazyLock::new(|| crate::servers::run("strace", &["-e", "trace=fdatasync", "true"]).is_ok());
    *IS_AVAILABLE
}

pub(crate) fn strace(pid: Pid, injection: &str) -> Option<Child> {
    let injection = format!("inject=fdatasync:{injection}");
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()]);
    command.args(["-e", "trace=fdatasync", "-e", &injection]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
}

pub(crate) async fn end_strace(mut tracer: Child) {
    signal(&tracer, Signal::INT);
    for _ in 0..100 {
        if tracer.try_wait().is_ok_and(|status| status.is_some()) {
            return;
        }
        sleep(Duration::from_millis(20)).await;
    }
    drop(tracer.kill());
    drop(tracer.wait());
}

/// Makes one `fdatasync` call fail. The server must exit, and is then restarted (DI-1).
async fn fsync_error(harness: &Harness, rng: &mut TestRng) {
    let pid = harness.servers.lock().pid(random_server(rng));
    let Some(tracer) = pid.and_then(|pid| strace(pid, "error=EIO:when=1")) else { return };
    sleep(rng.millis(500, 2_000)).await;
    end_strace(tracer).await;
}

async fn fsync_delay(harness: &Harness, rng: &mut TestRng) {
    let pid = harness.servers.lock().pid(random_server(rng));
    let delay = format!("delay_enter={}", 1_000 * (20 + rng.below(500)));
    let Some(tracer) = pid.and_then(|pid| strace(pid, &delay)) else { return };
    sleep(fault_duration(rng)).await;
    end_strace(tracer).await;
}

/// Makes a server's wall clock jump. The jump must not affect any of the server's decisions (CL-1).
async fn clock_jump(harness: &Harness, rng: &mut TestRng) {
    let offset = *rng.pick(&["+3600", "-3600", "+31536000", "-86400", "+5", "-5"]);
    for offset in [offset, "+0"] {
        if let Err(error) = harness.servers.lock().set_clock(offset) {
            harness
                .report_violation(format!("cannot set the clock of server {FAKE_CLOCK}: {error}"));
        }
        sleep(rng.millis(200, 4_000)).await;
    }
}

// ------------------------------------------------------------------ operators

/// The timeout for operator requests during faults.
const TIMEOUT: Duration = Duration::from_secs(8);

async fn transfer(harness: &Harness, rng: &mut TestRng) {
    let Some(client) = operator(&INITIAL_SERVERS).await else { return };
    let to = rng.percent(50).then(|| u64::from(random_server(rng)));
    // The request may fail if there is no suitable successor.
    let done = timeout(TIMEOUT, client.admin().transfer_leadership(to)).await;
    harness.log(&format!("leadership transferred: {done:?}"));
}

/// Adds a server and removes it again while other faults are active (MB-1 to MB-3).
async fn membership(harness: &Harness, rng: &mut TestRng) {
    let id = harness.next_server();
    if let Err(error) = harness.add_server(id).await {
        harness.report_violation(format!("cannot start server {id}: {error}"));
        return;
    }
    let address = crate::servers::peer_proxy(id).to_string();
    for _ in 0..3 {
        let Some(client) = operator(&INITIAL_SERVERS).await else { continue };
        let result = timeout(TIMEOUT, client.admin().add_member(u64::from(id), &address)).await;
        harness.log(&format!("server {id} added: {result:?}"));
        if matches!(result, Ok(Ok(()))) {
            break;
        }
    }
    sleep(rng.millis(0, 4_000)).await;
    if rng.percent(30) {
        harness.servers.lock().kill(id);
    }
    remove(harness, id).await;
}

/// Removes a member, retrying for up to 2 minutes because other faults may be active.
async fn remove(harness: &Harness, id: Endpoint) {
    let limit = Instant::now() + Duration::from_secs(120);
    while Instant::now() < limit {
        let Some(client) = operator(&INITIAL_SERVERS).await else { continue };
        let result = timeout(TIMEOUT, client.admin().remove_member(u64::from(id))).await;
        harness.log(&format!("server {id} removed: {result:?}"));
        let members = client.admin().cluster_status().await;
        let is_gone = members
            .is_ok_and(|cluster| cluster.members.iter().all(|member| member.node != u64::from(id)));
        if is_gone {
            harness.servers.lock().forget(id);
            return;
        }
        sleep(Duration::from_millis(500)).await;
    }
    harness.report_violation(format!("server {id} could not be removed within two minutes"));
}

async fn revoke(harness: &Harness, rng: &mut TestRng, now: bool) {
    let names: Vec<_> = EXCLUSIVE.into_iter().chain(SEMAPHORES).collect();
    let Some(client) = operator(&INITIAL_SERVERS).await else { return };
    for _ in 0..20 {
        let lock = *rng.pick(&names);
        let Ok(Ok(Some(view))) = timeout(TIMEOUT, client.admin().get_lock(lock, 10)).await else {
            continue;
        };
        let Some(hold) = view.holds.first() else { continue };
        if now {
            let (lock, token) = (lock.to_owned(), Token(hold.token));
            harness.recorder.record(clock::now(), Observation::Forced { lock, token });
        }
        // The request fails if the hold has already ended.
        let result = timeout(TIMEOUT, client.admin().revoke(lock, hold.token, now)).await;
        if matches!(result, Ok(Ok(()))) {
            return;
        }
    }
}
