//! Simulates cluster bootstrap with operator mistakes.
//!
//! Three machines should form one cluster, and a fourth is a spare. The servers start in any order
//! and at different times, with missing flags or outdated member lists. They lose their disks, run
//! from copied disks, or are rolled back to an earlier state. The simulation checks that:
//!
//! - two clusters never grant locks at the same time
//! - servers of one cluster never apply different entries
//! - with correct flags, the cluster eventually serves if a majority still has its data
//!
//! Two cases that no server can detect are excluded by design. One is server 1 starting without
//! data or a member list while all others are down. The other is a copied data directory starting
//! while no leader is reachable.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::ClusterId;
use lockkeeper_node::{
    Applied, Environment, NodeConfig, NodeHandle, NodeId, Observer, Start, Status, Threads,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::disk;
use super::network::{Net, Peers};
use super::process::{Machine, ProcessState};
use super::server::{AGGRESSIVE_TIMERS, Seeded, host, member};
use super::time::GlobalClock;
use super::{MILLI, Options, Outcome, SECOND, Stats};
use crate::Nanos;
use crate::checker::Violation;
use crate::rng::Rng;

/// The number of cluster members. One additional machine is a spare.
const SERVERS: usize = 3;

/// How often the operator tries to add a server. An election can make an attempt fail.
const ADD_ATTEMPTS: usize = 3;

/// The entries that any machine has applied, by cluster and index.
#[derive(Default)]
struct Log {
    entries: BTreeMap<(u128, u64), u64>,
    clusters: BTreeSet<u128>,
    terms: BTreeSet<(u128, u64)>,
    violations: Vec<String>,
}

struct LogObserver {
    machine: usize,
    log: Arc<Mutex<Log>>,
}

impl Observer for LogObserver {
    fn applied(&self, entry: Applied<'_>) {
        let Some(ClusterId(cluster)) = entry.state.cluster() else { return };
        let mut hasher = DefaultHasher::new();
        (entry.term, entry.bytes).hash(&mut hasher);
        let mut log = self.log.lock();
        log.clusters.insert(cluster);
        log.terms.insert((cluster, entry.term));
        let hash = hasher.finish();
        if *log.entries.entry((cluster, entry.index)).or_insert(hash) != hash {
            let (machine, index) = (self.machine + 1, entry.index);
            log.violations
                .push(format!("machine {machine} applied a different entry at index {index}"));
        }
    }

    fn leads(&self, _: u64) {}
}

/// A machine with its disk and server configuration.
struct Unit {
    machine: Machine,
    disk: disk::Machine,
    id: NodeId,
    start: Start,
    view: Arc<Mutex<Option<View>>>,
    /// Whether the server's data was lost or rolled back.
    has_lost_data: bool,
    wants_to_run: bool,
}

/// A copy of a server's status. The copy is needed because a node can be queried only from inside
/// its own process.
#[derive(Clone)]
struct View {
    node: NodeHandle,
    status: Status,
    cluster: Option<ClusterId>,
    leads: bool,
}

impl View {
    fn of(node: &NodeHandle) -> Self {
        let cluster = node.query(|state, _| state.cluster());
        Self { status: node.status(), cluster, leads: node.leads(), node: node.clone() }
    }
}

struct Simulation {
    now: Nanos,
    global_clock: GlobalClock,
    rng: Rng,
    net: Net,
    units: Vec<Unit>,
    log: Arc<Mutex<Log>>,
    violations: Vec<String>,
    /// The operator's actions, with timestamps.
    actions: Vec<String>,
    mistakes: u64,
}

/// Runs one bootstrap simulation.
pub(super) fn run(seed: u64, options: &Options) -> Outcome {
    let mut simulation = Simulation::new(seed);
    simulation.start_initial_servers();
    let actions = simulation.rng.below(6);
    for _ in 0..actions {
        simulation.make_mistake();
        let pause = simulation.rng.between(1, 12) * SECOND;
        simulation.run_for(pause);
    }
    simulation.end();
    simulation.into_outcome(options)
}

fn correct_members() -> Start {
    Start::Together((1..=SERVERS as NodeId).map(member).collect())
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0xf0_0d);
        let net = Net::new(rng.fork());
        let global_clock = GlobalClock::default();
        let units = (0..=SERVERS).map(|index| {
            let name = host(index as NodeId + 1);
            net.name(index, &name);
            let mut machine = Machine::new(name, rng.fork(), global_clock.clone());
            machine.condition = ProcessState::Down(Nanos::MAX);
            Unit {
                machine,
                disk: disk::Machine::new(rng.fork()),
                id: index as NodeId + 1,
                start: correct_members(),
                view: Arc::default(),
                has_lost_data: false,
                wants_to_run: false,
            }
        });
        let units = units.collect();
        let (log, violations, actions, mistakes) = Default::default();
        Self { now: 0, global_clock, rng, net, units, log, violations, actions, mistakes }
    }

    fn log_action(&mut self, description: &str) {
        let at = self.now as f64 / SECOND as f64;
        self.actions.push(format!("{at:.1} s: {description}"));
    }

    /// Advances the simulation by `time`, and checks the invariants every 20 ms.
    fn run_for(&mut self, time: Nanos) {
        let until = self.now + time;
        while self.now < until && self.violations.is_empty() {
            self.now += MILLI;
            self.global_clock.set(self.now);
            self.net.advance(self.now);
            for index in 0..self.units.len() {
                let has_activity = self.net.take_activity(index);
                self.units[index].machine.step(self.now, has_activity);
            }
            if self.now.is_multiple_of(20 * MILLI) {
                self.check();
            }
        }
    }

    /// Returns the clusters that are currently granting locks, each with the index of its leader's
    /// machine.
    fn granting(&self) -> BTreeMap<u128, usize> {
        let running = self.units.iter().enumerate();
        let leaders = running.filter_map(|(index, unit)| {
            let view = unit.view.lock().clone()?;
            (view.leads && view.status.takes_locks()).then_some((view.cluster?.0, index))
        });
        leaders.collect()
    }

    fn check(&mut self) {
        let granting = self.granting();
        if granting.len() > 1 {
            let machines: Vec<usize> = granting.values().map(|index| index + 1).collect();
            self.violations.push(format!("two clusters grant locks: machines {machines:?}"));
        }
        self.violations.append(&mut self.log.lock().violations);
    }

    fn run(&mut self, index: usize) {
        let unit = &mut self.units[index];
        if unit.machine.is_up() {
            return;
        }
        let sockets = self.net.boot(index);
        let address = format!("{}:2380", host(index as NodeId + 1));
        let config = NodeConfig {
            listen_peer: Some(address),
            start: unit.start.clone(),
            timers: AGGRESSIVE_TIMERS,
            free_space_bytes_min: 64 << 10,
            ..NodeConfig::new(unit.id, PathBuf::from("/data"))
        };
        let random = Arc::new(Seeded(Mutex::new(self.rng.fork())));
        let (disk, view) = (unit.disk.mount(), Arc::clone(&unit.view));
        let observer = Arc::new(LogObserver { machine: index, log: Arc::clone(&self.log) });
        unit.wants_to_run = true;
        unit.machine.start(self.now, move |clock| async move {
            let environment = Environment {
                clock,
                random,
                disk,
                transport: Arc::new(Peers(sockets)),
                threads: Threads::None,
                observer: Some(observer),
            };
            let Ok(node) = NodeHandle::start(config, environment).await else { return };
            let polling = async {
                loop {
                    *view.lock() = Some(View::of(&node));
                    sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::select! {
                _ = node.fault() => *view.lock() = None,
                () = polling => {}
            }
        });
    }

    fn kill(&mut self, index: usize) {
        self.net.halt(index, false);
        let unit = &mut self.units[index];
        unit.machine.kill(self.now, Nanos::MAX);
        unit.disk.unmount();
        unit.wants_to_run = false;
        *unit.view.lock() = None;
    }

    // Operator actions

    /// Starts the servers for the first time. Either they bootstrap a cluster together, or one
    /// server starts alone and the others are added later.
    fn start_initial_servers(&mut self) {
        let mut order: Vec<usize> = (0..SERVERS).collect();
        for index in 0..SERVERS {
            let other = self.rng.below(SERVERS as u64) as usize;
            order.swap(index, other);
        }
        let grows = self.rng.one_in(3);
        if grows {
            self.units[0].start = Start::Single;
            order = vec![0, 1, 2];
        }
        for index in order {
            self.run(index);
            let start = self.units[index].start.clone();
            self.log_action(&format!("machine {} is started, {start:?}", index + 1));
            let pause = *self.rng.pick(&[0, 200 * MILLI, 2 * SECOND, 20 * SECOND]);
            self.run_for(pause + if grows && index == 0 { 3 * SECOND } else { 0 });
        }
        if grows {
            self.run_for(2 * SECOND);
            // Add the two new servers, as their log messages instruct the operator to.
            self.add(1);
            self.add(2);
        }
        self.run_for(5 * SECOND);
    }

    /// Makes a server a voter. The final check relies on all servers being voters.
    fn add(&mut self, index: usize) {
        let id = index as NodeId + 1;
        for _ in 0..ADD_ATTEMPTS {
            self.request_addition(id);
            self.run_for(3 * SECOND);
            let members = self.units[0].view.lock().as_ref().map(|it| it.status.members.clone());
            if members.into_iter().flatten().any(|it| it.member.id == id && it.is_voter) {
                return;
            }
        }
        self.violations.push(format!("server {id} was not added in {ADD_ATTEMPTS} attempts"));
    }

    /// Runs the equivalent of `lockkeeper cluster add` on the leader, if there is one.
    fn request_addition(&mut self, id: NodeId) {
        let Some(&at) = self.granting().values().next() else { return };
        let Some(View { node, .. }) = self.units[at].view.lock().clone() else { return };
        self.log_action(&format!("server {id} is added"));
        self.units[at].machine.run(async move {
            let _ = node.add_member(member(id)).await;
        });
    }

    fn make_mistake(&mut self) {
        self.mistakes += 1;
        let index = self.rng.below(SERVERS as u64) as usize;
        match self.rng.below(8) {
            0 => self.restart(index, None),
            1 => self.lose(&[index]),
            2 => self.lose(&[index, (index + 1) % SERVERS]),
            3 => self.flags(index),
            4 => self.wrong_machine(index),
            5 => self.copy(index),
            6 => self.restore(index),
            _ => self.power_cut(),
        }
    }

    fn restart(&mut self, index: usize, start: Option<Start>) {
        self.kill(index);
        if let Some(start) = start {
            self.units[index].start = start;
        }
        let start = self.units[index].start.clone();
        self.log_action(&format!("machine {} is restarted, {start:?}", index + 1));
        self.run(index);
    }

    /// Wipes the disks of the given machines, and restarts them with unchanged flags.
    fn lose(&mut self, lost: &[usize]) {
        for &index in lost {
            self.kill(index);
            self.units[index].disk.wipe();
            self.units[index].has_lost_data = true;
            self.log_action(&format!("machine {} has lost its disk", index + 1));
        }
        // Let the other servers continue, so that they can report the existing cluster to a wiped
        // server.
        self.run_for(3 * SECOND);
        let others_run = (0..SERVERS)
            .filter(|index| !lost.contains(index))
            .all(|index| self.units[index].machine.is_up());
        for &index in lost {
            let has_no_member_list =
                index == 0 && !matches!(self.units[0].start, Start::Together(_));
            if has_no_member_list && !(others_run && self.granting().len() == 1) {
                // No other server could report the existing cluster, so this case needs the member
                // list.
                self.units[0].start = correct_members();
            }
            self.run(index);
        }
    }

    /// Restarts a server with a missing or outdated member list, or with `--join`.
    fn flags(&mut self, index: usize) {
        let old = Start::Together([1, index as NodeId + 1].iter().copied().map(member).collect());
        let own = Start::Together(vec![member(index as NodeId + 1)]);
        let choices = [Start::Single, Start::Join, old, own, correct_members()];
        let mut start = self.rng.pick(&choices).clone();
        if matches!(&start, Start::Together(members) if index == 0 && members.len() > 1) {
            start = correct_members();
        }
        self.restart(index, Some(start));
    }

    /// Temporarily runs the spare machine with an empty disk and another server's ID.
    fn wrong_machine(&mut self, index: usize) {
        self.kill(SERVERS);
        self.units[SERVERS].disk.wipe();
        self.units[SERVERS].id = index as NodeId + 1;
        self.units[SERVERS].start = correct_members();
        self.log_action(&format!("the spare machine starts with ID {}", index + 1));
        self.run(SERVERS);
        let time = self.rng.between(1, 10) * SECOND;
        self.run_for(time);
        self.kill(SERVERS);
    }

    /// Temporarily runs the spare machine with a copy of another server's disk.
    fn copy(&mut self, index: usize) {
        if self.granting().len() != 1 {
            return;
        }
        self.kill(SERVERS);
        let image = self.units[index].disk.image();
        self.units[SERVERS].disk.restore(&image);
        self.units[SERVERS].id = index as NodeId + 1;
        self.units[SERVERS].start = correct_members();
        self.log_action(&format!("a copy of machine {} is started", index + 1));
        self.run(SERVERS);
        let time = self.rng.between(1, 10) * SECOND;
        self.run_for(time);
        self.kill(SERVERS);
    }

    /// Rolls a machine's disk back to an earlier state while the other servers keep running.
    fn restore(&mut self, index: usize) {
        let image = self.units[index].disk.image();
        let time = self.rng.between(1, 10) * SECOND;
        self.run_for(time);
        let others = (0..SERVERS).filter(|other| *other != index);
        let all_run = others.clone().all(|other| self.units[other].machine.is_up());
        self.kill(index);
        self.run_for(3 * SECOND);
        if all_run && self.granting().len() == 1 {
            self.units[index].disk.restore(&image);
            self.units[index].has_lost_data = true;
            self.log_action(&format!("machine {} is rolled back to an earlier state", index + 1));
        }
        self.run(index);
    }

    fn power_cut(&mut self) {
        self.log_action("all machines lose power");
        for index in 0..SERVERS {
            self.kill(index);
            self.units[index].disk.lose_power();
        }
        for index in 0..SERVERS {
            let needs_member_list = index == 0 && self.units[0].has_lost_data;
            if needs_member_list {
                self.units[0].start = correct_members();
            }
            self.run(index);
            let pause = *self.rng.pick(&[0, 0, 300 * MILLI, 3 * SECOND]);
            self.run_for(pause);
        }
    }

    /// Restarts all servers with the correct member list. The cluster must then serve requests if a
    /// majority of the servers still have their data.
    fn end(&mut self) {
        self.log_action("all servers restart with the correct member list");
        for index in 0..SERVERS {
            self.restart(index, Some(correct_members()));
        }
        let intact = self.units[..SERVERS].iter().filter(|unit| !unit.has_lost_data).count();
        self.run_for(15 * SECOND);
        if self.violations.is_empty() && intact > SERVERS / 2 && self.granting().is_empty() {
            let waits = self.units.iter().filter_map(|unit| {
                let status = unit.view.lock().as_ref()?.status.clone();
                Some(format!("{}: {:?}, {:?}", status.id, status.waits_for, status.members))
            });
            let waits: Vec<String> = waits.collect();
            self.violations.push(format!("no server grants locks: {waits:#?}"));
        }
        for index in 0..self.units.len() {
            self.kill(index);
        }
    }

    fn into_outcome(self, options: &Options) -> Outcome {
        let log = self.log.lock();
        let mut trace = DefaultHasher::new();
        (&self.actions, &log.entries, self.net.delivered()).hash(&mut trace);
        let violation = |message| Violation { checker: "bootstrap", message };
        Outcome {
            violations: self.violations.into_iter().map(violation).collect(),
            trace: trace.finish(),
            text: options.verbose.then(|| self.actions.join("\n")),
            stats: Stats {
                simulated: Duration::from_nanos(self.now),
                faults: [("operator-mistake", self.mistakes)].into(),
                marks: [("cluster-bootstrapped", log.clusters.len() as u64)].into(),
                entries: log.entries.len() as u64,
                terms: log.terms.len() as u64,
                ..Stats::default()
            },
        }
    }
}
