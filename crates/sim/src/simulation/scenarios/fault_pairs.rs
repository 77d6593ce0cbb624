//! Injects two lasting faults that leave a healthy, pairwise connected majority.
//!
//! The seed selects the layout, as in [`progress`], and also the faults, their servers and the time
//! between them.

use std::time::Duration;

use super::cluster::Cluster;
use super::progress::{self, DURATION, Layout};
use crate::Nanos;
use crate::checker::progress::Window;
use crate::simulation::network::{Impairment, MachineId};
use crate::simulation::{MILLI, Options, Outcome, SECOND};
use crate::workload::canary::Holder;

/// The longest permitted time without a grant.
const GAP_MAX: Nanos = 10 * SECOND;

/// How far cluster time may differ from the correct time. This covers the age of the latest entry.
const TIME_ERROR_MS_MAX: u64 = 15_000;

/// A fault of one server, or of some of its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Crash,
    Silence,
    StalledDisk,
    SlowDisk,
    LowSpace,
    FastClock,
    SlowClock,
    FilteredPorts,
    LosesLargePackets,
    CannotSend,
    CannotReceive,
    CutLinks,
    CutOutgoingLinks,
    CutIncomingLinks,
}

const KINDS: [(Kind, &str); 14] = [
    (Kind::Crash, "crash"),
    (Kind::Silence, "silence"),
    (Kind::StalledDisk, "stalled-disk"),
    (Kind::SlowDisk, "slow-disk"),
    (Kind::LowSpace, "low-space"),
    (Kind::FastClock, "fast-clock"),
    (Kind::SlowClock, "slow-clock"),
    (Kind::FilteredPorts, "filtered-ports"),
    (Kind::LosesLargePackets, "loses-large-packets"),
    (Kind::CannotSend, "cannot-send"),
    (Kind::CannotReceive, "cannot-receive"),
    (Kind::CutLinks, "cut-links"),
    (Kind::CutOutgoingLinks, "cut-outgoing-links"),
    (Kind::CutIncomingLinks, "cut-incoming-links"),
];

#[derive(Clone, Debug)]
struct Fault {
    kind: Kind,
    name: &'static str,
    server: MachineId,
    /// The servers that cannot be in a healthy majority together with `server`.
    peers: Vec<MachineId>,
}

impl Fault {
    /// Draws a fault. At least half of the faults affect the current leader.
    fn draw(cluster: &mut Cluster) -> Self {
        let size = cluster.servers.len() as u64;
        let (kind, name) = *cluster.rng.pick(&KINDS);
        let any = cluster.rng.below(size) as MachineId;
        let server = cluster.leader(None).filter(|_| cluster.rng.one_in(2)).unwrap_or(any);
        let count = match kind {
            Kind::FastClock | Kind::SlowClock => 0,
            Kind::CutLinks | Kind::CutOutgoingLinks | Kind::CutIncomingLinks => {
                cluster.rng.between(1, size - 2)
            }
            _ => size - 1,
        };
        let mut peers = cluster.peers_of(server);
        while peers.len() as u64 > count {
            peers.remove(cluster.rng.below(peers.len() as u64) as usize);
        }
        Self { kind, name, server, peers }
    }

    fn inject(&self, cluster: &mut Cluster) {
        cluster.note(&format!("{self:?}, leader {:?}", cluster.leader(None)));
        let (server, net) = (self.server, cluster.net.clone());
        let disk = cluster.servers[server].disk.clone();
        let block = |from, to| net.set_link(from, to, true, Duration::ZERO);
        let block_outgoing = || self.peers.iter().for_each(|&peer| block(server, peer));
        let block_incoming = || self.peers.iter().for_each(|&peer| block(peer, server));
        let variant = cluster.rng.one_in(2);
        let skew_ms = if variant { 45_000 } else { 30 * 86_400_000 };
        match self.kind {
            Kind::Crash | Kind::Silence => cluster.kill(server, self.kind == Kind::Silence),
            Kind::StalledDisk => cluster.freeze_disks(&[server], 2 * DURATION),
            Kind::SlowDisk => disk.stall(Duration::from_millis(cluster.rng.between(100, 1_500))),
            Kind::LowSpace => disk.report_low_space(),
            Kind::FastClock => cluster.step_clock(server, skew_ms),
            Kind::SlowClock => cluster.step_clock(server, -skew_ms),
            Kind::FilteredPorts => {
                for from in (0..2 * cluster.servers.len()).filter(|&from| from != server) {
                    net.impair(from, server, Some(Impairment::FilteredPorts));
                }
            }
            Kind::LosesLargePackets => {
                for &peer in &self.peers {
                    net.impair(server, peer, Some(Impairment::MtuBlackHole));
                    if variant {
                        net.impair(peer, server, Some(Impairment::MtuBlackHole));
                    }
                }
            }
            Kind::CannotSend | Kind::CutOutgoingLinks => block_outgoing(),
            Kind::CannotReceive | Kind::CutIncomingLinks => block_incoming(),
            Kind::CutLinks => {
                block_outgoing();
                block_incoming();
            }
        }
    }
}

/// Returns whether a majority is healthy and pairwise connected, and a majority has correct clocks.
fn is_tolerable(faults: [&Fault; 2], size: usize) -> bool {
    let is_healthy = |group: u32| {
        let contains = |server: &MachineId| group & (1 << server) != 0;
        !faults.iter().any(|fault| contains(&fault.server) && fault.peers.iter().any(contains))
    };
    let clocks = faults.iter().filter(|it| matches!(it.kind, Kind::FastClock | Kind::SlowClock));
    clocks.count() <= size / 2
        && (0..1_u32 << size).filter(|it| it.count_ones() as usize > size / 2).any(is_healthy)
}

pub(in crate::simulation) fn run(seed: u64, options: &Options) -> Outcome {
    progress::simulate(seed, "fault-pair", options, observe)
}

/// Returns one window for each fault, because each may need its own failover.
fn observe(cluster: &mut Cluster, layout: Layout, errors: &mut Vec<String>) -> Option<Vec<Window>> {
    progress::prepare(cluster, layout, None).map_err(|error| errors.push(error)).ok()?;
    let window = |fault: &Fault, from, until| Window {
        fault: fault.name,
        from,
        until,
        canaries: layout.size,
        gap_max: GAP_MAX,
        survivors: &[Holder::Command],
        recovery: 0,
        forbids_elections: false,
    };
    let (first, begun) = (Fault::draw(cluster), cluster.now);
    first.inject(cluster);
    let pause = if cluster.rng.one_in(2) { 0 } else { cluster.rng.below(12_000) * MILLI };
    progress::run_until(cluster, begun + pause, errors);
    // A second fault of the same server is tolerable, so this ends.
    let second = std::iter::repeat_with(|| Fault::draw(cluster))
        .find(|second| is_tolerable([&first, second], layout.size))?;
    second.inject(cluster);
    let (from, until) = (cluster.now, cluster.now + DURATION);
    progress::run_until(cluster, until, errors);
    let error_ms = cluster.time_error_ms();
    if error_ms > TIME_ERROR_MS_MAX {
        errors.push(format!("cluster time is wrong by {error_ms} ms"));
    }
    Some(vec![window(&first, begun, from), window(&second, from, until)])
}
