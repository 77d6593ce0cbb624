//! Injects random faults into a simulation.
//!
//! Faults start at random intervals, and most of them heal after a random duration. Several faults
//! can be active at the same time. The statistics count faults by name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockkeeper_node::{DiskStep, NodeId};

use super::delayed_acks::DelayedAcks;
use super::network::{Impairment, MachineId};
use super::process::ProcessState;
use super::{MILLI, NODES_MAX, SECOND, Simulation, Stats, server};
use crate::rng::Rng;
use crate::{History, Nanos};

/// The Linux error codes for injected disk errors.
const EIO: i32 = 5;
const ENOSPC: i32 = 28;

/// The fault schedule of one simulation.
pub(crate) struct Faults {
    rng: Rng,
    next: Nanos,
    /// The end of the fault-injection phase.
    heal_at: Nanos,
    /// The maximum interval between two faults in this simulation.
    pause_max: Nanos,
    /// The scheduled actions that will end the active faults, ordered by the time at which they are
    /// due.
    ends: BTreeMap<(Nanos, u64), Recovery>,
    begun: u64,
    stats: BTreeMap<&'static str, u64>,
    /// Members whose removal was requested. Their IDs are never reused.
    pub(super) removed: BTreeSet<NodeId>,
}

/// An action that ends a fault or moves it to its next phase.
#[derive(Clone, Debug)]
enum Recovery {
    /// Stops delaying the responses to a client, and then partitions or pauses that client.
    DelayedResponses(MachineId),
    Links(Vec<(MachineId, MachineId)>),
    Impairments(Vec<(MachineId, MachineId)>),
    Stall(NodeId),
    FreeSpace(NodeId),
    /// The next step of a `delayed-acks` fault.
    DelayedAcks(DelayedAcks),
}

/// The name and relative weight of each fault type.
const KINDS: [(&str, u64); 31] = [
    ("kill-node", 10),
    ("power-loss", 8),
    ("power-loss-everywhere", 2),
    ("stop-node", 4),
    ("pause-node", 8),
    ("swallow-one-way", 8),
    ("swallow-link", 6),
    ("isolate", 8),
    ("split", 4),
    ("split-leader", 8),
    ("delayed-acks", 10),
    ("reset", 6),
    ("slow-link", 6),
    ("slow-disk", 5),
    ("stuck-disk", 3),
    ("frozen-disk", 3),
    ("frozen-disk-everywhere", 1),
    ("failing-disk", 3),
    ("full-disk", 4),
    ("pause-client", 8),
    ("late-news", 6),
    ("kill-client", 5),
    ("clock-jump", 4),
    ("transfer", 5),
    ("snapshot", 5),
    ("peer-latency", 3),
    ("packet-loss", 3),
    ("filtered-ports", 4),
    ("mtu-black-hole", 4),
    ("transfer-target-dies", 3),
    ("pause-everywhere", 1),
];

/// An additional fault type for simulations with a read-only ZooKeeper client.
const PEERS_ONE_WAY: (&str, u64) = ("peers-one-way", 30);

impl Faults {
    pub(crate) fn new(mut rng: Rng, heal_at: Nanos) -> Self {
        let pause_max = *rng.pick(&[500, 1_500, 4_000, 10_000]) * MILLI;
        // Let the cluster bootstrap before the first fault.
        let next = 2 * SECOND + rng.below(2 * SECOND);
        Self {
            rng,
            next,
            heal_at,
            pause_max,
            ends: BTreeMap::new(),
            begun: 0,
            stats: BTreeMap::new(),
            removed: BTreeSet::new(),
        }
    }

    pub(crate) fn end_all(&mut self) {
        self.ends.clear();
    }

    fn until(&mut self, at: Nanos, recovery: Recovery) {
        self.begun += 1;
        self.ends.insert((at, self.begun), recovery);
    }

    pub(super) fn count(&mut self, kind: &'static str) {
        *self.stats.entry(kind).or_default() += 1;
    }

    /// Computes the statistics of a finished simulation.
    pub(crate) fn stats(&self, history: &History, simulated: Nanos) -> Stats {
        Stats { faults: self.stats.clone(), ..Stats::of(history, simulated) }
    }
}

impl Simulation {
    /// Starts and ends the faults that are due.
    pub(super) fn inject_faults(&mut self) {
        while let Some(entry) = self.faults.ends.first_entry()
            && entry.key().0 <= self.now
        {
            let recovery = entry.remove();
            self.recover(&recovery);
        }
        if self.now < self.faults.next {
            return;
        }
        let pause_max = self.faults.pause_max;
        self.faults.next = self.now + self.faults.rng.below(pause_max);
        let has_reader = self.clients.iter().any(|client| client.only_reads);
        let kinds = KINDS.into_iter().chain(has_reader.then_some(PEERS_ONE_WAY));
        let all: u64 = kinds.clone().map(|(_, weight)| weight).sum::<u64>() + MEMBERSHIP_WEIGHT;
        let mut drawn = self.faults.rng.below(all);
        for (kind, weight) in kinds {
            if drawn < weight {
                return self.begin(kind);
            }
            drawn -= weight;
        }
        self.change_members();
    }

    fn recover(&mut self, recovery: &Recovery) {
        self.recorder.note(self.now, &format!("fault ends: {recovery:?}"));
        match recovery {
            Recovery::DelayedResponses(client) => {
                let until = self.now + self.faults.rng.between(1_000, 5_000) * MILLI;
                let links = self.links_of(*client);
                let is_cut_off = self.faults.rng.one_in(2);
                for &(from, to) in &links {
                    self.net.set_link(from, to, is_cut_off, Duration::ZERO);
                }
                if is_cut_off {
                    self.faults.until(until, Recovery::Links(links));
                } else {
                    self.pause(*client, until);
                }
            }
            Recovery::Links(links) => {
                for &(from, to) in links {
                    self.net.set_link(from, to, false, Duration::ZERO);
                }
            }
            Recovery::Impairments(links) => {
                links.iter().for_each(|&(from, to)| self.net.impair(from, to, None));
            }
            Recovery::Stall(node) => self.server(*node).disk.stall(Duration::ZERO),
            Recovery::FreeSpace(node) => self.server(*node).disk.limit_free_space(None),
            Recovery::DelayedAcks(fault) => {
                let mut fault = fault.clone();
                let was_holding = fault.is_holding();
                if let Some(next) = fault.step(&self.net, self.now, &mut self.faults.rng) {
                    if was_holding && let Some(probes) = &mut self.read_probes {
                        // A read should be waiting when the old acknowledgements arrive.
                        probes.schedule_before(next);
                    }
                    self.faults.until(next, Recovery::DelayedAcks(fault));
                }
            }
        }
    }

    fn server(&mut self, node: NodeId) -> &mut server::Server {
        &mut self.servers[node as usize - 1]
    }

    /// Picks a random node among those that are enabled. The leader is more likely to be picked.
    fn some_node(&mut self) -> NodeId {
        if self.faults.rng.one_in(3)
            && let Some(leader) = self.servers.iter().find(|server| server.leads())
        {
            return leader.node;
        }
        let enabled: Vec<NodeId> =
            self.servers.iter().filter(|s| s.is_enabled()).map(|server| server.node).collect();
        *self.faults.rng.pick(&enabled)
    }

    fn some_client(&mut self) -> MachineId {
        let index = self.faults.rng.below(self.clients.len() as u64) as usize;
        self.clients[index].machine
    }

    fn machine_of(&mut self, node: NodeId) -> MachineId {
        self.server(node).machine
    }

    /// Picks a random duration for a fault. It is usually close to an election timeout or a lease
    /// duration, and occasionally longer.
    fn length(&mut self) -> Nanos {
        let most = *self.faults.rng.pick(&[200, 1_000, 1_000, 4_000, 8_000]);
        self.faults.rng.between(10, most) * MILLI
    }

    fn begin(&mut self, kind: &'static str) {
        self.faults.count(kind);
        let length = self.length();
        let at = self.now + length;
        match kind {
            "kill-node" | "power-loss" => {
                let node = self.some_node();
                self.take_down(node, kind == "power-loss", length);
            }
            "power-loss-everywhere" => {
                self.recorder.note(self.now, "power loss everywhere");
                for node in 1..=NODES_MAX as NodeId {
                    let downtime = length + self.faults.rng.below(SECOND);
                    self.take_down(node, true, downtime);
                }
            }
            "stop-node" => {
                let node = self.some_node();
                self.recorder.note(self.now, &format!("stop node {node}"));
                let machine = self.machine_of(node);
                let stopping = self.server(node).stopping();
                self.machines[machine].run(stopping);
            }
            "pause-node" => {
                let node = self.some_node();
                let machine = self.machine_of(node);
                self.pause(machine, at);
            }
            "pause-client" => {
                let machine = self.some_client();
                self.pause(machine, at);
            }
            "late-news" => {
                let client = self.some_client();
                let late = Duration::from_millis(self.faults.rng.between(30, 400));
                let message = format!("responses to machine {client} are delayed by {late:?}");
                self.recorder.note(self.now, &message);
                for &(from, to) in self.links_of(client).iter().filter(|link| link.1 == client) {
                    self.net.set_link(from, to, false, late);
                }
                self.faults.until(at, Recovery::DelayedResponses(client));
            }
            "kill-client" => {
                let machine = self.some_client();
                self.recorder.note(self.now, &format!("kill client on machine {machine}"));
                let is_unreachable = self.faults.rng.one_in(2);
                self.kill(machine, is_unreachable, length);
            }
            "clock-jump" => self.jump_clock(),
            "delayed-acks" => self.delay_acks(),
            "transfer" | "snapshot" => self.send_admin_request(kind),
            "peers-one-way" => self.cut_peers_one_way(),
            "peer-latency" | "packet-loss" | "filtered-ports" | "mtu-black-hole" => {
                self.impair(kind, at)
            }
            "transfer-target-dies" => self.transfer_to_dying_node(length),
            "pause-everywhere" => (0..NODES_MAX).for_each(|machine| self.pause(machine, at)),
            "frozen-disk" | "frozen-disk-everywhere" => self.freeze_disks(kind != "frozen-disk"),
            kind if kind.ends_with("disk") => self.inject_disk_fault(kind, at),
            kind => self.inject_link_fault(kind, at),
        }
    }

    fn take_down(&mut self, node: NodeId, loses_power: bool, downtime: Nanos) {
        let machine = self.machine_of(node);
        if !self.machines[machine].is_up() {
            return;
        }
        let is_unreachable = loses_power && self.faults.rng.one_in(2);
        self.recorder.note(
            self.now,
            &format!("kill node {node}, power loss: {loses_power}, unreachable: {is_unreachable}"),
        );
        self.kill(machine, is_unreachable, downtime);
        if loses_power {
            self.server(node).disk.lose_power();
        }
    }

    fn pause(&mut self, machine: MachineId, until: Nanos) {
        let machine = &mut self.machines[machine];
        if machine.condition == ProcessState::Running {
            machine.condition = ProcessState::Paused { since: self.now, until };
            let message = format!("{} is paused until {until}", machine.name);
            self.recorder.note(self.now, &message);
        }
    }

    fn jump_clock(&mut self) {
        let id = self.faults.rng.below(self.machines.len() as u64) as usize;
        let far = *self.faults.rng.pick(&[1_000, 60_000, 31_536_000_000]);
        let by = self.faults.rng.below(2 * far) as i64 - far as i64;
        self.machines[id].wall_jump_ms.fetch_add(by, Ordering::Relaxed);
        self.recorder.record_clock_jump(self.now);
        self.recorder.note(self.now, &format!("the wall clock of machine {id} jumps {by} ms"));
    }

    /// Requests a leadership transfer or a snapshot on a random node.
    fn send_admin_request(&mut self, kind: &str) {
        let node = self.some_node();
        let other = self.some_node();
        self.recorder.note(self.now, &format!("admin request to node {node}: {kind} ({other})"));
        let machine = self.machine_of(node);
        let Some(handle) = self.server(node).handle() else { return };
        let is_transfer = kind == "transfer";
        if is_transfer {
            self.health.end_window(self.now);
        }
        self.machines[machine].run(async move {
            // The request may fail, because the node can be in any state.
            if is_transfer {
                let _ = handle.transfer_leadership(Some(other)).await;
            } else {
                let _ = handle.snapshot().await;
            }
        });
    }

    /// Requests a leadership transfer to a node that dies before the leader can notice.
    fn transfer_to_dying_node(&mut self, downtime: Nanos) {
        let target = self.some_node();
        if let Some(leader) = self.servers.iter().find(|server| server.leads())
            && let Some(handle) = leader.handle()
        {
            let transfer = async move { drop(handle.transfer_leadership(Some(target)).await) };
            self.machines[leader.machine].run(transfer);
        }
        self.take_down(target, true, downtime);
    }

    /// Impairs the links of one node, or the links between all nodes.
    fn impair(&mut self, kind: &str, at: Nanos) {
        let node = self.some_node();
        let one = self.machine_of(node);
        let rng = &mut self.faults.rng;
        // In a sparse schedule, let some faults outlast the progress checker's bound undisturbed.
        let is_lasting = self.faults.pause_max >= 4 * SECOND && rng.one_in(3);
        let at = if is_lasting { at + 12 * SECOND } else { at };
        if is_lasting {
            self.faults.next = at;
        }
        let impairment = match kind {
            "peer-latency" => Impairment::Latency(rng.between(20, 150) * MILLI),
            "packet-loss" => Impairment::Loss,
            "filtered-ports" => Impairment::FilteredPorts,
            _ => Impairment::MtuBlackHole,
        };
        let all =
            (0..self.machines.len()).flat_map(|from| (0..NODES_MAX).map(move |to| (from, to)));
        let is_affected = |&(from, to): &(MachineId, MachineId)| match impairment {
            _ if from == to => false,
            Impairment::FilteredPorts => to == one,
            Impairment::MtuBlackHole => from < NODES_MAX && (from == one || to == one),
            Impairment::Latency(_) | Impairment::Loss => from < NODES_MAX,
        };
        let links: Vec<_> = all.filter(is_affected).collect();
        self.recorder.note(self.now, &format!("{impairment:?} on links {links:?}"));
        links.iter().for_each(|&(from, to)| self.net.impair(from, to, Some(impairment)));
        self.faults.until(at, Recovery::Impairments(links));
    }

    /// Stalls one disk or all disks for 5 to 15 s. No server may exit because of the stall.
    fn freeze_disks(&mut self, is_everywhere: bool) {
        let node = self.some_node();
        let length = self.faults.rng.between(5_000, 15_000) * MILLI;
        let until = self.faults.heal_at.min(self.now + length);
        for server in self.servers.iter().filter(|it| is_everywhere || it.node == node) {
            let message = format!("the disk of node {} stalls until {until}", server.node);
            self.recorder.note(self.now, &message);
            server.disk.freeze(until, &self.global_clock);
        }
    }

    fn inject_disk_fault(&mut self, kind: &str, at: Nanos) {
        let node = self.some_node();
        self.recorder.note(self.now, &format!("{kind} at node {node}"));
        let rng = &mut self.faults.rng;
        match kind {
            "slow-disk" => {
                let stall = Duration::from_millis(rng.between(20, 400));
                self.server(node).disk.stall(stall);
                self.faults.until(at, Recovery::Stall(node));
            }
            "stuck-disk" => {
                let stall = Duration::from_millis(rng.between(1_000, 7_000));
                self.server(node).disk.stall(stall);
                self.faults.until(at, Recovery::Stall(node));
            }
            "failing-disk" => {
                let step = *rng.pick(&[DiskStep::LogWrite, DiskStep::LogSync]);
                let error = *rng.pick(&[EIO, ENOSPC]);
                let server = self.server(node);
                server.disk.fail_next(step, error);
                server.may_fail = true;
            }
            _ => {
                let free = rng.below(256 << 10);
                let server = self.server(node);
                server.disk.limit_free_space(Some(free));
                server.may_fail = true;
                self.faults.until(at, Recovery::FreeSpace(node));
            }
        }
    }

    /// Returns all links to and from a machine.
    fn links_of(&self, machine: MachineId) -> Vec<(MachineId, MachineId)> {
        let others = (0..self.machines.len()).filter(|&other| other != machine);
        others.flat_map(|other| [(machine, other), (other, machine)]).collect()
    }

    fn inject_link_fault(&mut self, kind: &str, at: Nanos) {
        let node = self.some_node();
        let one = self.machine_of(node);
        let others: Vec<MachineId> =
            (0..self.machines.len()).filter(|&machine| machine != one).collect();
        let other = *self.faults.rng.pick(&others);
        self.recorder.note(self.now, &format!("{kind} at node {node}, machine {other}"));
        let links = match kind {
            "swallow-one-way" => vec![(one, other)],
            "swallow-link" | "slow-link" => vec![(one, other), (other, one)],
            "isolate" => self.links_of(one),
            "split" => self.partition(),
            "split-leader" => self.partition_leader(),
            _ => {
                self.net.reset(one, other);
                return;
            }
        };
        let slow = match kind {
            "slow-link" => Duration::from_millis(self.faults.rng.between(10, 400)),
            _ => Duration::ZERO,
        };
        for &(from, to) in &links {
            self.net.set_link(from, to, kind != "slow-link", slow);
        }
        self.faults.until(at, Recovery::Links(links));
    }

    /// Creates a one-way partition between a server and its peers, often for longer than a session
    /// timeout. The server is the one that the read-only client is connected to. Its client
    /// connections are unaffected.
    fn cut_peers_one_way(&mut self) {
        let reader = self.clients.iter().find(|client| client.only_reads);
        let Some(one) = reader.and_then(|client| self.net.reached_by(client.machine)) else {
            return;
        };
        if !self.servers.iter().any(|server| server.machine == one && server.is_enabled()) {
            return;
        }
        let blocks_outgoing = !self.faults.rng.one_in(3);
        let machines = self.servers.iter().map(|server| server.machine);
        let others = machines.filter(|&machine| machine != one);
        let links: Vec<_> =
            others.map(|other| if blocks_outgoing { (one, other) } else { (other, one) }).collect();
        self.recorder.note(self.now, &format!("blocking links {links:?}"));
        for &(from, to) in &links {
            self.net.set_link(from, to, true, Duration::ZERO);
        }
        let at = self.now + self.faults.rng.between(500, 5_000) * MILLI;
        self.faults.until(at, Recovery::Links(links));
    }

    /// Starts a [`DelayedAcks`] fault at the leader. Clients can still reach every server.
    fn delay_acks(&mut self) {
        let leader = self.servers.iter().find(|server| server.leads());
        let Some(leader) = leader.map(|server| server.machine) else { return };
        let peers = self.servers.iter().map(|server| server.machine).filter(|&it| it != leader);
        self.recorder.note(self.now, &format!("acknowledgements to machine {leader} are delayed"));
        let fault = DelayedAcks::hold(&self.net, leader, peers.collect());
        let mut partition_at = self.now + self.faults.rng.between(5, 150) * MILLI;
        if let Some(probes) = &mut self.read_probes {
            // An old acknowledgement is easiest to mistake for a new one if it covers the leader's
            // whole log. Wait until the leader has stopped accepting writes.
            partition_at += self.faults.rng.between(100, 500) * MILLI;
            // Pause the probes. The partition reschedules them.
            probes.schedule_before(partition_at + SECOND);
        }
        self.faults.until(partition_at, Recovery::DelayedAcks(fault));
    }

    /// Randomly splits the machines into two groups, and returns the links between the groups.
    fn partition(&mut self) -> Vec<(MachineId, MachineId)> {
        let rng = &mut self.faults.rng;
        let sides: Vec<bool> = (0..self.machines.len()).map(|_| rng.one_in(2)).collect();
        between(&sides)
    }

    /// Returns the links that separate the leader and some clients from all other machines.
    fn partition_leader(&mut self) -> Vec<(MachineId, MachineId)> {
        let leader = self.servers.iter().find(|server| server.leads());
        let Some(leader) = leader.map(|server| server.machine) else { return self.partition() };
        let rng = &mut self.faults.rng;
        let clients = &self.clients;
        let sides: Vec<bool> = (0..self.machines.len())
            .map(|machine| {
                let is_client = clients.iter().any(|client| client.machine == machine);
                machine == leader || (is_client && rng.one_in(2))
            })
            .collect();
        between(&sides)
    }

    /// Adds or removes a member. A member is removed only if more than three servers are enabled.
    fn change_members(&mut self) {
        self.faults.count("change-members");
        let enabled = self.servers.iter().filter(|server| server.is_enabled()).count();
        let spare = self
            .servers
            .iter()
            .find(|server| !server.is_enabled() && !self.faults.removed.contains(&server.node));
        let spare = spare.map(|server| server.node);
        let Some(contact) = self.servers.iter().find(|server| server.handle().is_some()) else {
            return;
        };
        let Some(handle) = contact.handle() else { return };
        let machine = contact.machine;
        if let Some(node) = spare.filter(|_| enabled <= 3 || self.faults.rng.one_in(2)) {
            self.recorder.note(self.now, &format!("adding node {node}"));
            let newcomer = self.machine_of(node);
            self.server(node).enable();
            self.machines[newcomer].condition = ProcessState::Down(self.now);
            self.machines[machine].run(async move {
                // If the request fails, the new server keeps waiting to join, which is harmless.
                let _ = handle.add_member(server::member(node)).await;
            });
            return;
        }
        if enabled <= 3 {
            return;
        }
        let node = self.some_node();
        self.recorder.note(self.now, &format!("removing node {node}"));
        let server = self.server(node);
        let gone = server.removal();
        self.faults.removed.insert(node);
        self.machines[machine].run(async move {
            if handle.remove_member(node).await.is_ok() {
                gone();
            }
        });
    }
}

/// Returns the links between machines on different sides of a partition.
fn between(sides: &[bool]) -> Vec<(MachineId, MachineId)> {
    let pairs = (0..sides.len()).flat_map(|from| (0..sides.len()).map(move |to| (from, to)));
    pairs.filter(|&(from, to)| sides[from] != sides[to]).collect()
}

/// The weight of membership changes, relative to the weights in [`KINDS`].
const MEMBERSHIP_WEIGHT: u64 = 5;
