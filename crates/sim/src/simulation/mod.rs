//! A deterministic, single-threaded simulation of a cluster and its clients.
//!
//! Each step advances the global clock by 1 ms, delivers the messages that are due, and runs each
//! process until its local clock has caught up. The nodes, front ends and client library are the
//! production code. Only the clocks, RNGs, disks and network are simulated.

pub mod bootstrap;
mod canary_host;
mod delayed_acks;
mod disk;
mod faults;
mod health;
mod network;
mod process;
mod read_probes;
pub mod restore;
pub mod scenarios;
mod server;
mod time;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_node::{Member, NodeId};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};

use self::faults::Faults;
use self::health::Health;
use self::network::{MachineId, Net, Sockets};
use self::process::{Machine, ProcessState};
use self::read_probes::ReadProbes;
use self::server::Server;
pub(crate) use self::server::{CONSUL_PORT, ETCD_PORT};
pub(crate) use self::time::GlobalClock;
pub use self::time::{ClientClock, MachineClock};
use crate::checker::progress::{self, Measurement};
use crate::checker::{self, Violation};
use crate::lasting_fault::LastingFault;
use crate::recorder::{Record, Recorder};
use crate::rng::Rng;
use crate::workload::{self, ClientContext, canary};
use crate::{ClientId, History, Nanos, Observation, OnceObservation};

const MILLI: Nanos = 1_000_000;
const SECOND: Nanos = 1_000 * MILLI;

/// The maximum number of servers in a simulation, including members added later.
const NODES_MAX: usize = 7;

/// A salt that is combined with the seed to decide whether the simulation has a read-only client.
/// Using a separate RNG keeps the simulation's other random choices unchanged.
const READER: u64 = 0x7c47;

/// A salt that is combined with the seed to decide whether all disks are slow.
const SLOW_DISKS: u64 = 0x510d;

/// A salt that is combined with the seed to decide whether native clients send bursts of requests,
/// which exercise group commit.
const BURSTS: u64 = 0xc42e;

/// A salt that is combined with the seed to decide whether servers stall periodically.
const STALLS: u64 = 0x1a7e;

/// A salt that is combined with the seed to decide whether sessions with many locks end
/// simultaneously.
const LARGE_SESSIONS: u64 = 0x40a7;

/// A salt that is combined with the seed to decide whether clients execute run-once jobs. If they
/// do, the wall clocks are synchronized at the start, because these clocks determine when a run is
/// due.
const ONCE: u64 = 0x2a00;

/// A salt that is combined with the seed to decide whether the simulation has [`ReadProbes`]. Their
/// extra Raft heartbeats could hide other bugs, so most simulations have none.
const READ_PROBES: u64 = 0x7a61;

/// A salt that is combined with the seed to choose the Raft timers.
const TIMERS: u64 = 0x713e;

/// The maximum number of times per second that a server may try to connect to a peer that is down.
/// Several tasks make such attempts, each with an increasing backoff.
const REFUSED_MAX: u64 = 40;

/// The interval between stalls, for servers that stall periodically.
const STALL_INTERVAL: Nanos = 250 * MILLI;

/// The configuration of a simulation.
#[derive(Clone, Debug)]
pub struct Options {
    /// The simulated duration of the fault-injection phase.
    pub fault_phase: Duration,
    /// The duration of the fault-free phase that follows fault injection. Pending requests must
    /// complete during this phase.
    pub healed_phase: Duration,
    /// Whether to keep the trace as text.
    pub verbose: bool,
    /// Whether the client library uses its ZooKeeper backend, as it would with a third-party
    /// ZooKeeper server.
    pub through_zookeeper: bool,
    /// Whether to run etcd clients in addition to the other clients.
    pub with_etcd: bool,
    /// Whether to run Consul clients in addition to the other clients.
    pub with_consul: bool,
    /// Whether to omit the clients that use the ZooKeeper protocol without the client library.
    pub without_raw_zookeeper: bool,
    /// The kind of simulation to run.
    pub suite: Suite,
}

/// A kind of cluster simulation.
#[derive(Clone, Copy, Debug)]
pub enum Suite {
    /// Client workloads with random faults.
    RandomFaults,
    /// The directed [`scenarios`].
    Scenarios,
    /// A cluster [`bootstrap`] with operator mistakes.
    Bootstrap,
    /// A [`restore`] from a backup, after which the old cluster returns.
    Restore,
    /// One lasting fault. If none is given, the seed selects it.
    Progress(Option<LastingFault>),
    /// Two lasting faults, which the seed selects.
    FaultPairs,
}

impl Options {
    /// The simulator's command-line arguments that replay `seed` with these options.
    #[must_use]
    pub fn replay_arguments(&self, seed: u64) -> String {
        let flag = |is_set: bool, text: &'static str| if is_set { text } else { "" };
        let subcommand = match self.suite {
            Suite::RandomFaults => "",
            Suite::Scenarios => "scenarios ",
            Suite::Bootstrap => "bootstrap ",
            Suite::Restore => "restore ",
            Suite::Progress(None) => "progress ",
            Suite::Progress(Some(fault)) => &format!("progress --fault {} ", fault.name()),
            Suite::FaultPairs => "progress --pairs ",
        };
        format!(
            "{subcommand}--seed {seed}{}{}{}{}",
            flag(self.without_raw_zookeeper, " --without-raw-zookeeper"),
            flag(self.through_zookeeper, " --through-zookeeper"),
            flag(self.with_etcd, " --with-etcd"),
            flag(self.with_consul, " --with-consul"),
        )
    }
}

impl Default for Options {
    fn default() -> Self {
        let (fault_phase, healed_phase) = (Duration::from_secs(30), Duration::from_secs(20));
        Self {
            fault_phase,
            healed_phase,
            verbose: false,
            through_zookeeper: false,
            with_etcd: false,
            with_consul: false,
            without_raw_zookeeper: false,
            suite: Suite::RandomFaults,
        }
    }
}

/// The result of a simulation.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The violations, if any.
    pub violations: Vec<Violation>,
    /// A hash of all recorded events.
    pub trace: u64,
    /// The trace as text. It is kept only in verbose mode.
    pub text: Option<String>,
    /// The simulation's statistics.
    pub stats: Stats,
}

/// Statistics for one or more simulations.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The simulated time.
    pub simulated: Duration,
    /// The number of injected faults, by name.
    pub faults: BTreeMap<&'static str, u64>,
    /// How often each coverage mark was reached. See [`Recorder::mark`].
    pub marks: BTreeMap<&'static str, u64>,
    /// The number of grants that clients other than canaries received.
    pub held: u64,
    /// The number of times that a client lost a lock.
    pub lost: u64,
    /// The number of side effects of run-once jobs.
    pub side_effects: u64,
    /// The number of etcd and Consul key changes.
    pub key_changes: u64,
    /// The number of log entries.
    pub entries: u64,
    /// The number of terms that had a leader.
    pub terms: u64,
    /// The progress during faults, by the name of the fault.
    pub progress: BTreeMap<String, Measurement>,
}

impl Stats {
    /// Computes the statistics that a history contains.
    fn of(history: &History, simulated: Nanos) -> Self {
        let effects = history.once.iter().map(|entry| &entry.observed);
        let effects = effects.filter(|it| matches!(it, OnceObservation::SideEffect { .. }));
        let terms: BTreeSet<u64> = history.leaders.iter().map(|leader| leader.term).collect();
        let mut stats = Self {
            simulated: Duration::from_nanos(simulated),
            side_effects: effects.count() as u64,
            key_changes: (history.keys.log.len() + history.consul.log.len()) as u64,
            entries: history.commits.iter().map(|commit| commit.index).max().unwrap_or(0),
            terms: terms.len() as u64,
            ..Self::default()
        };
        for entry in canary::other_observations(history) {
            stats.held += u64::from(matches!(entry.observed, Observation::Held { .. }));
            stats.lost += u64::from(matches!(entry.observed, Observation::Lost { .. }));
        }
        for (window, measurement) in history.windows.iter().zip(progress::measure(history)) {
            stats.progress.entry(window.fault.to_owned()).or_default().add(&measurement);
        }
        stats
    }

    /// Returns how often the coverage mark or fault `name` occurred.
    #[must_use]
    pub fn count(&self, name: &str) -> u64 {
        self.marks.get(name).or_else(|| self.faults.get(name)).copied().unwrap_or(0)
    }

    /// Adds the counters of `other` to `self`.
    pub fn add(&mut self, other: &Self) {
        self.simulated += other.simulated;
        for (kind, count) in &other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (mark, count) in &other.marks {
            *self.marks.entry(mark).or_default() += count;
        }
        for (fault, measurement) in &other.progress {
            self.progress.entry(fault.clone()).or_default().add(measurement);
        }
        self.held += other.held;
        self.lost += other.lost;
        self.side_effects += other.side_effects;
        self.key_changes += other.key_changes;
        self.entries += other.entries;
        self.terms += other.terms;
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated.as_secs_f64() / 3_600.0;
        write!(
            f,
            "{hours:.1} simulated hours, {} entries, {} terms, {} holds, {} of them lost, {} \
             run-once side effects, {} key changes; faults:",
            self.entries, self.terms, self.held, self.lost, self.side_effects, self.key_changes
        )?;
        self.faults.iter().try_for_each(|(kind, count)| write!(f, " {kind} {count}"))?;
        if !self.marks.is_empty() {
            write!(f, "; marks:")?;
        }
        self.marks.iter().try_for_each(|(mark, count)| write!(f, " {mark} {count}"))
    }
}

/// Runs one simulation and checks its history.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Outcome {
    match options.suite {
        Suite::RandomFaults => Simulation::new(seed, options).run(options),
        Suite::Scenarios => scenarios::run(seed, options),
        Suite::Bootstrap => bootstrap::run(seed, options),
        Suite::Restore => restore::run(seed, options),
        Suite::Progress(fault) => scenarios::progress::run(seed, fault, options),
        Suite::FaultPairs => scenarios::fault_pairs::run(seed, options),
    }
}

/// The state of a running simulation.
struct Simulation {
    now: Nanos,
    global_clock: GlobalClock,
    rng: Rng,
    net: Net,
    recorder: Recorder,
    machines: Vec<Machine>,
    servers: Vec<Server>,
    clients: Vec<ClientMachine>,
    canary: MachineId,
    health: Health,
    has_bursts: bool,
    has_large_sessions: bool,
    has_once_jobs: bool,
    through_zookeeper: bool,
    /// How long each periodic server stall lasts, or `None` if servers do not stall.
    late: Option<Nanos>,
    has_slow_disks: bool,
    faults: Faults,
    read_probes: Option<ReadProbes>,
    /// Violations that are detected outside the history checkers.
    violations: Vec<String>,
}

/// The protocol that a client machine uses.
#[derive(Clone, Copy)]
enum Protocol {
    Native,
    ZooKeeper,
    Etcd,
    Consul,
}

/// A machine that runs a client process.
struct ClientMachine {
    machine: MachineId,
    protocol: Protocol,
    /// Whether the ZooKeeper clients send continuous reads instead of pings.
    only_reads: bool,
    current: Arc<Mutex<Option<ClientId>>>,
}

/// Returns the extra latency of each disk operation if all disks are slow with this seed. A write
/// plus a sync then exceeds the election timeout, and sometimes exceeds 1 s.
fn slow_disk_latency(seed: u64) -> Option<Duration> {
    let mut rng = Rng::new(seed ^ SLOW_DISKS);
    rng.one_in(8).then(|| Duration::from_millis(rng.between(30, 150) * rng.pick(&[1, 4, 1])))
}

/// Chooses the protocol of each client machine, and whether that client is read-only.
fn choose_clients(seed: u64, options: &Options, rng: &mut Rng) -> Vec<(Protocol, bool)> {
    let (natives, zookeepers) = (rng.between(2, 4), rng.below(3));
    let zookeepers = if options.without_raw_zookeeper { 0 } else { zookeepers };
    // A read-only client needs other ZooKeeper clients to write the data.
    let has_reader = zookeepers > 0 && Rng::new(seed ^ READER).one_in(2);
    let kinds = [
        (natives, (Protocol::Native, false)),
        (zookeepers, (Protocol::ZooKeeper, false)),
        (u64::from(has_reader), (Protocol::ZooKeeper, true)),
        (if options.with_etcd { 3 } else { 0 }, (Protocol::Etcd, false)),
        (if options.with_consul { 3 } else { 0 }, (Protocol::Consul, false)),
    ];
    kinds.into_iter().flat_map(|(count, kind)| (0..count).map(move |_| kind)).collect()
}

impl Simulation {
    fn new(seed: u64, options: &Options) -> Self {
        let mut rng = Rng::new(seed);
        let net = Net::new(rng.fork());
        let recorder = if options.verbose { Recorder::verbose() } else { Recorder::default() };
        let node_count = if rng.one_in(4) { 5 } else { 3 };
        let members: Vec<Member> = (1..=node_count).map(server::member).collect();
        let disk_latency = slow_disk_latency(seed);
        let settings = server::Settings::choose(&mut rng);
        let global_clock = GlobalClock::default();
        let mut machines = Vec::new();
        let mut add = |name: String, rng: &mut Rng| {
            let id = machines.len();
            net.name(id, &name);
            machines.push(Machine::new(name, rng.fork(), global_clock.clone()));
            id
        };
        let servers: Vec<Server> = (1..=NODES_MAX as NodeId)
            .map(|node| {
                let machine = add(server::host(node), &mut rng);
                let initial_members = (node <= node_count).then(|| members.clone());
                let settings = settings.vary_timers(node, Rng::new(seed ^ TIMERS));
                Server::new(node, machine, initial_members, settings, rng.fork())
            })
            .collect();
        let clients = choose_clients(seed, options, &mut rng).into_iter().enumerate();
        let clients = clients
            .map(|(count, (protocol, only_reads))| {
                let machine = add(format!("c{count}"), &mut rng);
                ClientMachine { machine, protocol, only_reads, current: Arc::default() }
            })
            .collect();
        let canary = add("canary".to_owned(), &mut rng);
        let mut faults = Faults::new(rng.fork(), options.fault_phase.as_nanos() as Nanos);
        if let Some(base_latency) = disk_latency {
            servers.iter().for_each(|server| server.disk.set_base_latency(base_latency));
            faults.count("slow-disks");
        }
        let mut lateness = Rng::new(seed ^ STALLS);
        let has_once_jobs = Rng::new(seed ^ ONCE).one_in(3);
        if has_once_jobs {
            machines.iter().for_each(Machine::set_wall_clock);
        }
        let late = lateness.one_in(10).then(|| lateness.between(20, 60) * MILLI);
        if late.is_some() {
            faults.count("late-servers");
        }
        let mut probing = Rng::new(seed ^ READ_PROBES);
        Self {
            now: 0,
            global_clock,
            rng,
            net,
            recorder,
            machines,
            servers,
            clients,
            canary,
            health: Health::default(),
            has_bursts: Rng::new(seed ^ BURSTS).one_in(6),
            has_large_sessions: Rng::new(seed ^ LARGE_SESSIONS).one_in(24),
            has_once_jobs,
            through_zookeeper: options.through_zookeeper,
            late,
            has_slow_disks: disk_latency.is_some(),
            faults,
            read_probes: probing.one_in(3).then(|| ReadProbes::new(probing)),
            violations: Vec::new(),
        }
    }

    fn run(mut self, options: &Options) -> Outcome {
        let heal_at = options.fault_phase.as_nanos() as Nanos;
        let finish_at = heal_at + options.healed_phase.as_nanos() as Nanos;
        let mut is_healed = false;
        while self.now < finish_at {
            self.now += MILLI;
            self.global_clock.set(self.now);
            if self.now >= heal_at && !is_healed {
                is_healed = true;
                self.heal();
            }
            if !is_healed {
                self.inject_faults();
            }
            if let Some(probes) = &mut self.read_probes {
                probes.step(self.now, &self.servers, &self.machines);
            }
            self.net.advance(self.now);
            self.track_health();
            self.stall_servers();
            self.turn();
        }
        self.finish(options)
    }

    /// Pauses each server briefly in turn, as an overloaded host would.
    fn stall_servers(&mut self) {
        let Some(late) = self.late else { return };
        for (index, server) in self.servers.iter().enumerate() {
            let machine = &mut self.machines[server.machine];
            let is_due = self.now % STALL_INTERVAL == index as Nanos * 40 * MILLI;
            if is_due && machine.condition == ProcessState::Running {
                machine.condition =
                    ProcessState::Paused { since: self.now, until: self.now + late };
            }
        }
    }

    /// Runs every machine for one step.
    fn turn(&mut self) {
        // Start at a random machine, so that the order of processes within a step varies.
        let first = self.rng.below(self.machines.len() as u64) as usize;
        for offset in 0..self.machines.len() {
            let id = (first + offset) % self.machines.len();
            match self.machines[id].condition {
                ProcessState::Down(at) if at <= self.now => self.start(id),
                ProcessState::Paused { until, .. } if until <= self.now => {
                    self.machines[id].resume(self.now)
                }
                _ => {}
            }
            let has_activity = self.net.take_activity(id);
            let _span = tracing::error_span!("sim", ms = self.now / MILLI, machine = id).entered();
            self.machines[id].step(self.now, has_activity);
        }
        self.reap_servers();
    }

    /// Stops the servers that were removed from the cluster, and schedules a restart for servers
    /// that have exited.
    fn reap_servers(&mut self) {
        for index in 0..self.servers.len() {
            let server = &self.servers[index];
            if !server.is_enabled() && self.machines[server.machine].is_up() {
                let machine = server.machine;
                self.kill(machine, false, Nanos::MAX - self.now);
                continue;
            }
            let Some(exit_reason) = self.servers[index].ended() else { continue };
            let machine = self.servers[index].machine;
            self.recorder
                .note(self.now, &format!("{} exits: {exit_reason}", self.machines[machine].name));
            if !self.servers[index].may_end(&exit_reason) {
                let node = self.servers[index].node;
                self.violations.push(format!("node {node} exited unexpectedly: {exit_reason}"));
            }
            let downtime = self.rng.between(100, 3_000) * MILLI;
            self.kill(machine, false, downtime);
        }
    }

    /// Starts the process of a machine.
    fn start(&mut self, id: MachineId) {
        let now = self.now;
        if let Some(server) = self.servers.iter_mut().find(|server| server.machine == id) {
            let sockets = self.net.boot(id);
            let recorder = self.recorder.clone();
            match server.prepare(sockets, recorder) {
                Some(main) => self.machines[id].start(now, main),
                None => self.machines[id].condition = ProcessState::Down(Nanos::MAX),
            }
            return;
        }
        if id == self.canary {
            let (sockets, recorder, rng) =
                (self.net.boot(id), self.recorder.clone(), self.rng.fork());
            let main =
                |clock| canary_host::run(health::CANARY, NODES_MAX, sockets, clock, recorder, rng);
            return self.machines[id].start(now, main);
        }
        let Some(client) = self.clients.iter().find(|client| client.machine == id) else { return };
        let network = ClientNetwork::new(self.net.boot(id), self.rng.fork());
        let (recorder, rng) = (self.recorder.clone(), self.rng.fork());
        let (host, current) = (self.machines[id].name.clone(), Arc::clone(&client.current));
        let mut servers: Vec<String> =
            (1..=NODES_MAX as NodeId).map(server::client_address).collect();
        let first = self.rng.below(servers.len() as u64) as usize;
        servers.rotate_left(first);
        let servers = servers.join(",");
        let zookeepers = (1..=NODES_MAX as NodeId).map(server::zookeeper_address).collect();
        let (protocol, only_reads) = (client.protocol, client.only_reads);
        let (has_bursts, has_once_jobs) = (self.has_bursts, self.has_once_jobs);
        let through_zookeeper = self.through_zookeeper;
        // Two large sessions are enough to end simultaneously.
        let has_large_sessions =
            self.has_large_sessions && self.clients[..2].iter().any(|it| it.machine == id);
        self.machines[id].start(now, move |clock| {
            let context = ClientContext {
                clock,
                network,
                recorder,
                rng,
                host,
                servers,
                zookeepers,
                through_zookeeper,
                has_bursts,
                has_once_jobs,
                has_large_sessions,
                only_reads,
                current,
            };
            async move {
                match protocol {
                    Protocol::Native => workload::native::run(context).await,
                    Protocol::ZooKeeper => workload::zookeeper::run(context).await,
                    Protocol::Etcd => workload::etcd::run(context).await,
                    Protocol::Consul => workload::consul::run(context).await,
                }
            }
        });
    }

    /// Kills a machine's process and schedules its restart. If `is_unreachable` is set, peers
    /// receive no connection resets.
    fn kill(&mut self, id: MachineId, is_unreachable: bool, downtime: Nanos) {
        self.net.halt(id, is_unreachable);
        if let Some(client) = self.clients.iter().find(|client| client.machine == id)
            && let Some(client) = client.current.lock().take()
        {
            // A paused process has done nothing since the pause began.
            let ended = match self.machines[id].condition {
                ProcessState::Paused { since, .. } => since,
                ProcessState::Running | ProcessState::Down(_) => self.now,
            };
            self.recorder.record(ended, Observation::Ended { client });
        }
        self.machines[id].kill(self.now, self.now + downtime);
        if let Some(server) = self.servers.iter_mut().find(|server| server.machine == id) {
            server.forget();
        }
    }

    /// Heals all faults: restores links and disks, resumes paused processes and restarts killed
    /// ones.
    fn heal(&mut self) {
        self.faults.end_all();
        self.net.heal();
        for server in &self.servers {
            server.disk.heal();
        }
        for machine in &mut self.machines {
            match &mut machine.condition {
                ProcessState::Running => {}
                ProcessState::Paused { until, .. } => *until = self.now,
                ProcessState::Down(at) => *at = (*at).min(self.now),
            }
        }
        for server in &self.servers {
            if !server.is_enabled() {
                self.machines[server.machine].condition = ProcessState::Down(Nanos::MAX);
            }
        }
        if self.rng.one_in(3) {
            self.break_one_link();
        }
        self.recorder.record(self.now, Observation::Healed);
    }

    /// Permanently breaks one link between two nodes. The cluster must still make progress.
    fn break_one_link(&mut self) {
        let enabled: Vec<MachineId> =
            self.servers.iter().filter(|s| s.is_enabled()).map(|server| server.machine).collect();
        let (one, other) = (*self.rng.pick(&enabled), *self.rng.pick(&enabled));
        // A failed membership change can leave only two voters, which need their link.
        let has_two_voters = self.servers.iter().any(|server| server.voter_count() == Some(2));
        if one != other && !has_two_voters {
            let names = [one, other].map(|machine| self.machines[machine].name.clone());
            self.recorder
                .note(self.now, &format!("permanently blocking the link between {names:?}"));
            self.net.set_link(one, other, true, Duration::ZERO);
            self.net.set_link(other, one, self.rng.one_in(2), Duration::ZERO);
        }
    }

    fn finish(mut self, options: &Options) -> Outcome {
        self.recorder.record(self.now, Observation::Finished);
        let servers: BTreeSet<MachineId> =
            self.servers.iter().map(|server| server.machine).collect();
        if let Some((from, to, times)) = self.net.most_refused(&servers, REFUSED_MAX) {
            let [from, to] = [from, to].map(|machine| &self.machines[machine].name);
            self.violations.push(format!(
                "{from} tried to connect to {to} {times} times in one second, although the port \
                 was closed"
            ));
        }
        let delivered = self.net.delivered();
        self.recorder.note(self.now, &format!("{delivered} bytes delivered"));
        for machine in 0..self.machines.len() {
            self.net.halt(machine, true);
            self.machines[machine].kill(self.now, Nanos::MAX);
        }
        let Record { mut history, contradictions, marks, trace, text } = self.recorder.finish();
        history.bound = Some(options.healed_phase.as_nanos() as Nanos * 3 / 4);
        self.health.end_window(self.now);
        history.windows = self.health.windows;
        history.keys.has_slow_servers = self.has_slow_disks || self.late.is_some();
        history.keys.retransmissions = self.net.retransmissions(&servers);
        let mut violations = checker::check_all(&history);
        if self.through_zookeeper {
            // These checkers compare holds with native locks in the log, but these locks are
            // znodes.
            violations.retain(|violation| {
                !["durability", "linearizability"].contains(&violation.checker)
            });
        }
        let others =
            contradictions.into_iter().map(|message| Violation { checker: "replicas", message });
        violations.extend(others);
        violations.extend(self.read_probes.and_then(ReadProbes::finish));
        let direct = self.violations.drain(..);
        violations.extend(direct.map(|message| Violation { checker: "processes", message }));
        let stats = Stats { marks, ..self.faults.stats(&history, self.now) };
        Outcome { violations, trace, text, stats }
    }
}

/// A client process's access to the simulated network.
pub struct ClientNetwork {
    sockets: Sockets,
    rng: Mutex<Rng>,
}

impl ClientNetwork {
    fn new(sockets: Sockets, rng: Rng) -> Self {
        Self { sockets, rng: Mutex::new(rng) }
    }
}

impl fmt::Debug for ClientNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sockets.fmt(f)
    }
}

/// The read and write halves of a client connection.
type Halves = (Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>);

impl ClientNetwork {
    /// Connects to a server.
    pub(crate) async fn reach(&self, host: &str, port: u16) -> io::Result<Halves> {
        let (reader, writer) = tokio::io::split(self.sockets.connect(host, port).await?);
        Ok((Box::new(reader), Box::new(writer)))
    }
}

impl lockkeeper::network::Network for ClientNetwork {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> lockkeeper::network::Connecting<'a> {
        Box::pin(async move {
            let (reader, writer) = self.reach(host, port).await?;
            Ok(lockkeeper::network::Connection { reader, writer })
        })
    }

    fn random(&self) -> io::Result<u64> {
        Ok(self.rng.lock().next_u64())
    }
}
